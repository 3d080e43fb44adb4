//! The surroundings of the repositories that `shoal image serve` keeps in this host's store.

use super::cluster::describe;
use ::registry::{Cluster, Event, InUse};
use client::{Client, Problem, request};
use engine::{Engine, Roots};
use fleet::Fleet;
use fleet::registry::container_images;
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
    let storage = host::spawn_blocking(open).await.map_err(|_| Problem::ending())?;
    let storage = storage.map_err(|error| Problem::failed(format!("failed to open this host's registry: {error}")))?;
    Ok((storage, Arc::new(HostCluster { roots: host.engine().roots().clone(), mesh })))
}

/// Returns the images of this host's containers, and those that its mesh uses.
fn used_images(roots: &Roots) -> io::Result<InUse> {
    let images = match roots.data.join("mesh/cluster.json").try_exists()? {
        true => Client::local(&roots.run).call(&request::RegistryInUse).map_err(io::Error::other)?,
        false => Vec::new(),
    };
    let mut in_use = InUse::default();
    images.iter().chain(&container_images(&Engine::open_existing(roots))?).for_each(|image| in_use.add(image));
    Ok(in_use)
}

impl Cluster for HostCluster {
    fn in_use(&self) -> BoxFuture<'_, io::Result<InUse>> {
        Box::pin(async {
            if let Some(mesh) = &self.mesh {
                return mesh.in_use().await;
            }
            let roots = self.roots.clone();
            host::spawn_blocking(move || used_images(&roots)).await?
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
