//! The operations on mirrors, and the claims that protect images from retention.

mod mirrors;

use crate::mirror::Pushes;
use crate::registry::MeshRegistry;
use operation::Operations;
use registry::Accounts as _;
use std::sync::Arc;
use std::time::Duration;

/// The part of a repository's name that marks it as one from which deploys delete images.
pub const BUILDS: &str = "shoal-builds";
/// Maximum time that a deployment waits for the registry. Retention waits 15 s for a slow node.
const RETENTION_WITHIN: Duration = Duration::from_secs(20);

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub registry: MeshRegistry,
    pub pushes: Arc<Pushes>,
}

operation::extend_context!(Context);

impl Context {
    /// Protects an image from retention while `project` deploys it. Call it before the tag is
    /// resolved: it waits for a retention that has missed the claim. Warns if it gives up.
    pub async fn claim_image(&self, project: Option<&str>, image: &str) -> Option<String> {
        let is_own = fleet::registry::may_keep(None, project, image);
        let reference = image.parse::<oci::Reference>().ok()?;
        let repository = self.registry.repository_of(&reference);
        if !is_own && repository.is_none() {
            return None;
        }
        self.process().claims.add(project, reference);
        let repository = repository?;
        let owner = self.fleet.identity().project_of(&repository);
        let party = serve::limiter::Party::Project(lock_of_deletions(&repository, owner)?);
        match tokio::time::timeout(RETENTION_WITHIN, Box::pin(self.registry.exclude(&party))).await {
            Ok(Ok(_)) => None,
            _ => Some(format!("the registry is busy, and retention may be deleting {image}; check that it exists")),
        }
    }
}

/// Returns the name of a lock that is held while unused images of `repository` are being deleted.
fn lock_of_deletions(repository: &str, owner: Option<registry::Project>) -> Option<String> {
    match owner {
        Some(owner) if owner.settings.retention.is_some() => Some(owner.name),
        _ => repository.split('/').any(|part| part == BUILDS).then(|| registry::lock_name(repository, owner)),
    }
}

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        MirrorList, MirrorGet, MirrorAdd, MirrorRemove, Pushed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_waits_for_the_deletion_of_builds_although_no_retention_is_set() {
        let builds = "shop/shoal-builds/web";
        assert_eq!(lock_of_deletions(builds, None), Some(registry::lock_name(builds, None)));
        assert_eq!(lock_of_deletions("shop/web", None), None);
    }
}
