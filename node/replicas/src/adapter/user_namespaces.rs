//! Puts the containers of projects into user namespaces, and tracks those that cannot have one.

use ::engine::host::container::ID_GROUP_ANNOTATION;
use ::engine::{Engine, EngineError};
use container::{ContainerConfig, MountKind};
use kernel::sync::locked;
use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

/// Holds the reason why a container lacks its user namespace. Unlike a label, an annotation comes
/// from no image and no member.
const MISSING_ANNOTATION: &str = "shoal.userns-missing";

#[derive(Debug, Default)]
pub(super) struct UserNamespaces {
    /// Set once the host has passed the check, so that no later failure drops the safeguard.
    supported: OnceLock<()>,
    /// The result of the check at the node's start.
    was_lacking: OnceLock<bool>,
    /// The reasons by the id of their container, once the containers have been read.
    missing: Mutex<Option<BTreeMap<String, String>>>,
}

impl UserNamespaces {
    /// Gives the container the ids of its project, or the reason why that is impossible.
    pub(super) fn add(
        &self,
        engine: &Engine,
        project_id: &str,
        config: &mut ContainerConfig,
    ) -> Result<(), EngineError> {
        if let Some(reason) = self.obstacle(engine, config)? {
            tracing::warn!("{} gets no user namespace: {reason}", config.name);
            config.annotations.insert(MISSING_ANNOTATION.to_owned(), reason);
        } else {
            config.userns = "auto".into();
            config.annotations.insert(ID_GROUP_ANNOTATION.to_owned(), project_id.to_owned());
        }
        Ok(())
    }

    /// Returns true if the host is known to lack user namespaces. This only guides placement.
    pub(super) fn are_lacking(&self, engine: &Engine) -> bool {
        let check = || matches!(engine.user_namespace_obstacle(), Ok(Some(_)));
        self.supported.get().is_none() && *self.was_lacking.get_or_init(check)
    }

    fn obstacle(&self, engine: &Engine, config: &ContainerConfig) -> Result<Option<String>, EngineError> {
        if self.supported.get().is_none() {
            if let Some(reason) = engine.user_namespace_obstacle()? {
                return Ok(Some(reason));
            }
            self.supported.set(()).ok();
        }
        // Only an operator can create a volume with options.
        let named = config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume && !mount.source.is_empty());
        let is_remote = named
            .filter_map(|mount| engine.volumes().find(&mount.source).ok())
            .any(|volume| volume.options.get("type").is_some_and(|kind| kind != "tmpfs"));
        Ok(is_remote.then(|| "a volume on a file server has no id-mapped mounts".to_owned()))
    }

    pub(super) fn container_created(&self, id: &str, config: &ContainerConfig) {
        if let Some(reason) = config.annotations.get(MISSING_ANNOTATION)
            && let Some(known) = locked(&self.missing).as_mut()
        {
            known.insert(id.to_owned(), reason.clone());
        }
    }

    /// Returns the reason of one running container that lacks its user namespace.
    pub(super) fn missing(&self, engine: &Engine) -> Option<String> {
        let mut missing = locked(&self.missing);
        if missing.is_none() {
            // The next call tries again, and the listing of containers reports the failure.
            let (containers, _) = engine.all().ok()?;
            let reasons = containers.iter().filter_map(|container| {
                Some((container.id().to_owned(), container.record.config.annotations.get(MISSING_ANNOTATION)?.clone()))
            });
            *missing = Some(reasons.collect());
        }
        let known = missing.as_mut()?;
        known.retain(|id, _| engine.roots().container_data(id).exists());
        let is_running = |id: &str| engine.find(id).is_ok_and(|container| container.state.status.is_active());
        known.iter().find(|(id, _)| is_running(id)).map(|(_, reason)| reason.clone())
    }
}
