//! Keeps one parent cgroup for each project that has containers on this host.

use ::engine::host::cgroup::parent;
use ::engine::{Engine, EngineError, Roots};
use access::directory::policy::{ContainerPolicy, Policies};
use host::error::HostError;
use kernel::sync::locked;
use service::ServiceSpec;
use std::collections::BTreeMap;
use std::sync::Mutex;

#[derive(Debug)]
pub(super) struct ProjectCgroups {
    /// The cgroup above those of the projects.
    top: String,
    /// True if a container was removed since the last search for unused cgroups. The lock also
    /// keeps that search from removing the cgroup of a container that it has not seen.
    may_be_unused: Mutex<bool>,
}

impl ProjectCgroups {
    pub(super) fn new(roots: &Roots) -> Self {
        Self { top: format!("{}-projects", roots.cgroup()), may_be_unused: Mutex::new(true) }
    }

    /// The id comes from a label, so only its hash is safe in a path.
    fn path(&self, project_id: &str) -> String {
        format!("{}/{:016x}", self.top, text::hash::fnv64(project_id.bytes()))
    }

    /// Returns the parent cgroup of a service's containers, if they have one.
    pub(super) fn parent_of(&self, spec: &ServiceSpec) -> Option<String> {
        let project = spec.project().filter(|_| kernel::user::rootless().is_none())?;
        Some(self.path(spec.project_id().unwrap_or(project)))
    }

    /// Sets the limits for a container that has been created, and is about to start.
    pub(super) fn prepare(&self, spec: &ServiceSpec, policy: &ContainerPolicy) {
        let Some(cgroup) = self.parent_of(spec) else { return };
        let _guard = locked(&self.may_be_unused);
        // `update` tries again, and its failure becomes a condition.
        if let Err(error) = parent::limit(&cgroup, policy.memory_bytes, policy.processes) {
            tracing::warn!("failed to limit the project of {}: {}", spec.name, HostError::of(error));
        }
    }

    pub(super) fn container_removed(&self) {
        *locked(&self.may_be_unused) = true;
    }

    /// Sets the limits of the existing cgroups, and removes the unused ones.
    pub(super) fn update(&self, engine: &Engine, policies: &Policies) -> Result<(), EngineError> {
        if kernel::user::rootless().is_some() && !policies.is_empty() {
            return Err(EngineError::Invalid("the node does not run as root".to_owned()));
        }
        let by_path: BTreeMap<_, _> = policies.iter().map(|(id, policy)| (self.path(id), policy)).collect();
        let mut result = self.remove_unused(engine);
        for cgroup in parent::children(&self.top) {
            // The cgroup of a project that is gone, or not yet known, keeps its limits.
            if let Some(policy) = by_path.get(&cgroup) {
                let limited = parent::limit(&cgroup, policy.memory_bytes, policy.processes);
                result = limited.and(result);
            }
        }
        result
    }

    /// A stopped container keeps its parent, because it can be started without the scheduler.
    fn remove_unused(&self, engine: &Engine) -> Result<(), EngineError> {
        let mut may_be_unused = locked(&self.may_be_unused);
        if !*may_be_unused {
            return Ok(());
        }
        let mut unused = parent::children(&self.top);
        let count = unused.len();
        unused.retain(|cgroup| parent::children(cgroup).is_empty());
        if !unused.is_empty() {
            for container in engine.all_or_fail()? {
                unused.remove(&container.record.config.cgroup_parent);
            }
        }
        for cgroup in unused.iter().chain((unused.len() == count).then_some(&self.top)) {
            parent::remove(cgroup);
        }
        // A scraper can outlast its container for a moment.
        *may_be_unused = !unused.is_disjoint(&parent::children(&self.top));
        Ok(())
    }
}
