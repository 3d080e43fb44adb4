//! The surroundings of the repositories that `shoal image serve` keeps in this host's store.

use super::cluster::describe;
use crate::fleet::Fleet;
use ::registry::{Cluster, Event, InUse};
use client::{Client, Problem, request};
use engine::{Engine, Roots};
use futures::future::BoxFuture;
use image::repositories::Storage;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// This host, and its mesh if a node runs.
#[derive(Debug)]
struct HostCluster {
    roots: Roots,
    mesh: Option<Arc<dyn Cluster>>,
}

/// Returns the surroundings of a registry that runs outside of the node.
pub fn host_cluster(roots: Roots) -> Arc<dyn Cluster> {
    Arc::new(HostCluster { roots, mesh: None })
}

/// Opens this host's repositories.
pub(super) async fn open(
    fleet: &Fleet,
    mesh: Option<Arc<dyn Cluster>>,
) -> Result<(Storage, Arc<dyn Cluster>), Problem> {
    let host = Arc::clone(fleet.host()?);
    let own = Arc::clone(&host);
    let open = move || {
        let store = own.engine().images().map_err(io::Error::other)?;
        Storage::open(&store.path().join("registry"), Arc::new(store))
    };
    let storage = crate::spawn_blocking(open).await.map_err(|_| Problem::ending())?;
    let storage = storage.map_err(|error| Problem::failed(format!("failed to open this host's registry: {error}")))?;
    Ok((storage, Arc::new(HostCluster { roots: host.engine().roots().clone(), mesh })))
}

/// Adds the images of this host's containers, by their names and by the digests that they have now.
fn add_containers(roots: &Roots, in_use: &mut InUse) -> io::Result<()> {
    let engine = Engine::open_existing(roots);
    let containers = engine.all_or_fail().map_err(io::Error::other)?;
    let store = engine.images().map_err(io::Error::other)?;
    in_use.digests.extend(image::rootfs::used_manifests(&store).map_err(io::Error::other)?);
    for container in containers {
        in_use.add(&container.record.image);
        match store.find(&container.record.image_id) {
            Err(error @ image::StoreError::Io { .. }) => return Err(io::Error::other(error)),
            found => in_use.digests.extend(found.ok().map(|image| image.target.digest)),
        }
    }
    Ok(())
}

/// Asks this host's node for the images of the services, if the host is in a mesh.
fn add_services(roots: &Roots, in_use: &mut InUse) -> io::Result<()> {
    if roots.data.join("mesh/cluster.json").try_exists()? {
        let images = Client::local(roots).call(&request::RegistryInUse).map_err(io::Error::other)?;
        images.iter().for_each(|image| in_use.add(image));
    }
    Ok(())
}

impl Cluster for HostCluster {
    fn in_use(&self) -> BoxFuture<'_, io::Result<InUse>> {
        Box::pin(async {
            let known = match &self.mesh {
                Some(mesh) => Some(mesh.in_use().await?),
                None => None,
            };
            let roots = self.roots.clone();
            let complete = move || {
                let has_services = known.is_some();
                let mut in_use = known.unwrap_or_default();
                if !has_services {
                    add_services(&roots, &mut in_use)?;
                }
                add_containers(&roots, &mut in_use).map(|()| in_use)
            };
            crate::spawn_blocking(complete).await?
        })
    }

    fn audit(&self, event: &Event) {
        if let Some(mesh) = &self.mesh {
            return mesh.audit(event);
        }
        let (actor, what) = describe(event);
        let attributes = BTreeMap::from([("who".to_owned(), actor.who), ("from".to_owned(), actor.from)]);
        Engine::open_existing(&self.roots).happened("audit", "request", &what, attributes);
    }
}
