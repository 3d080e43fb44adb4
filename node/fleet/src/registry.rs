//! The questions of a registry to each node.

use super::{Caller, Fleet, FleetError, Request, Work};
use base::tables::shared::SERVICES;
use cluster::hosted::{Settings, repository_of};
use engine::Engine;
use kernel::sync::locked;
use observe::Host;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The time within which a deployment writes its service or its release.
const CLAIMED_FOR: Duration = Duration::from_secs(120);
/// Maximum number of the claims of one project. A further one replaces the oldest.
const CLAIMS_MAX: usize = 1_024;

/// Returns true if `project`'s reference keeps `image` from retention. Admission checks the right
/// to read another's repository only under the host names of the mesh's `registry`.
pub fn may_keep(registry: Option<&Settings>, project: Option<&str>, image: &str) -> bool {
    let Some(project) = project.filter(|name| !name.is_empty()) else { return true };
    let Ok(image) = image.parse::<oci::Reference>() else { return false };
    access::rights::owns(project, image.repository()) || repository_of(registry, &image).is_some()
}

/// The images of the deployments at this node that have no row yet, by project.
#[derive(Debug, Default)]
pub struct Claims(Mutex<BTreeMap<String, VecDeque<Claim>>>);

#[derive(Debug)]
struct Claim {
    image: oci::Reference,
    made: Instant,
}

impl Claims {
    /// Protects an image for the time that its deployment needs to write a row.
    pub fn add(&self, project: Option<&str>, image: oci::Reference) {
        self.retain(|claim| claim.made.elapsed() < CLAIMED_FOR);
        let mut claims = locked(&self.0);
        let own = claims.entry(project.unwrap_or_default().to_owned()).or_default();
        own.push_front(Claim { image, made: Instant::now() });
        own.truncate(CLAIMS_MAX);
    }

    /// Ends a project's claims on an image that the row of its service now protects.
    pub fn settle(&self, project: Option<&str>, image: &str) {
        let Ok(image) = image.parse::<oci::Reference>() else { return };
        let tag = image.tag().map(|_| image.without_digest());
        if let Some(own) = locked(&self.0).get_mut(project.unwrap_or_default()) {
            own.retain(|claim| claim.image != image && Some(&claim.image) != tag.as_ref());
        }
    }

    fn images(&self) -> BTreeSet<String> {
        self.retain(|claim| claim.made.elapsed() < CLAIMED_FOR);
        locked(&self.0).values().flatten().map(|claim| claim.image.familiar()).collect()
    }

    fn retain(&self, keeps: impl Fn(&Claim) -> bool) {
        locked(&self.0).retain(|_, own| {
            own.retain(&keeps);
            !own.is_empty()
        });
    }
}

/// Asks for the images of a node's deployments, of the services that it knows, and of its
/// containers. Its newest rows may not have reached the caller yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UsedImages {}

impl Request for UsedImages {
    const KIND: &'static str = "used-images";
    const IS_ESSENTIAL: bool = true;
    type Answer = BTreeSet<String>;

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<BTreeSet<String>, FleetError> {
        let mut images = BTreeSet::new();
        if let Some(process) = fleet.process() {
            // The claims come first, because each ends after its row is written.
            images = process.claims.images();
            let registry = Settings::read(&process.mesh).await?;
            for (_, entry) in SERVICES.entries_below(&process.mesh, "").await? {
                let unreadable = |_| FleetError::failed("the row of a service is unreadable; upgrade shoal");
                let Some(service) = entry.value.map_err(unreadable)? else { continue };
                let counted = service
                    .specs()
                    .filter(|spec| may_keep(registry.as_ref(), spec.project(), &spec.template.container.image));
                images.extend(counted.map(|spec| spec.template.container.image.clone()));
                // A bare digest counts in all repositories, which only administrators may ask for.
                let trusted = service.specs().filter(|spec| spec.project().is_none());
                let names = trusted.filter_map(|spec| spec.template.container.image.split_once('@'));
                images.extend(names.map(|(_, digest)| digest.to_owned()));
            }
        }
        if fleet.host().is_ok() {
            let read = |host: &Host| container_images(host.engine()).map_err(FleetError::failed);
            images.extend(fleet.blocking(Work::Read, read).await?);
        }
        Ok(images)
    }
}

/// Tells a member that another one has refused a push because of its quota.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RefusedPush(pub ::registry::Pusher);

impl Request for RefusedPush {
    const KIND: &'static str = "refused-push";
    type Answer = ();

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<(), FleetError> {
        if let Some(served) = fleet.process().and_then(|process| process.registry.get()) {
            served.note_refusal(&self.0);
        }
        Ok(())
    }
}

/// Returns the images of a host's containers, by their names and by the digests that they have now.
pub fn container_images(engine: &Engine) -> io::Result<BTreeSet<String>> {
    let containers = engine.all_or_fail().map_err(io::Error::other)?;
    let store = engine.images().map_err(io::Error::other)?;
    let manifests = image::rootfs::used_manifests(&store).map_err(io::Error::other)?;
    let mut images: BTreeSet<String> = manifests.iter().map(ToString::to_string).collect();
    for container in containers {
        // The digests protect what a project's container runs from the repositories of others.
        let project = container.record.config.labels.get(service::PROJECT_LABEL).map(String::as_str);
        if may_keep(None, project, &container.record.image) {
            images.insert(container.record.image.clone());
        }
        match store.find(&container.record.image_id) {
            Err(error @ image::StoreError::Io { .. }) => return Err(io::Error::other(error)),
            found => images.extend(found.ok().map(|image| image.target.digest.to_string())),
        }
    }
    Ok(images)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_keeps_the_images_of_others_only_under_the_names_of_the_registry() {
        let former_hosts = BTreeSet::from(["old.test".to_owned()]);
        let registry = Settings { v: 1, host: "r.test".to_owned(), former_hosts, is_enabled: true, cache: None };
        for image in ["r.test/bank/app:1", "old.test/bank/app:1", "other.test/shop/app:1"] {
            assert!(may_keep(Some(&registry), Some("shop"), image), "{image}");
        }
        let pinned = format!("other.test/bank/app@sha256:{}", "a".repeat(64));
        for image in ["other.test/bank/app:1", "bank/app", pinned.as_str()] {
            assert!(!may_keep(Some(&registry), Some("shop"), image), "{image}");
            assert!(may_keep(Some(&registry), None, image), "{image}");
        }
    }

    #[test]
    fn a_project_ends_only_its_own_claims() {
        let claims = Claims::default();
        claims.add(Some("shop"), "app:1".parse().unwrap());
        claims.settle(Some("other"), "app:1");
        assert_eq!(claims.images().len(), 1);
        claims.settle(Some("shop"), "app:1");
        assert!(claims.images().is_empty());
    }
}
