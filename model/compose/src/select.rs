//! Narrows a project to the services and resources that a command acts on.

use crate::model::{MountType, Project};
use crate::report::suggestion;
use std::collections::{BTreeMap, BTreeSet};

/// A service named on the command line is not in the project.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no such service: {name}{hint}")]
pub struct SelectError {
    pub name: String,
    hint: String,
}

impl Project {
    /// Disables each service that has profiles, unless one of them is among `profiles` or among the
    /// profiles of the services `named` on the command line.
    pub(crate) fn apply_profiles(&mut self, mut profiles: Vec<String>, named: &[String]) {
        // As in docker compose, the profile with the empty name is active if no other is. Files
        // rely on this in `profiles: ["${VAR}"]`, where the service runs unless `VAR` is set.
        if profiles.is_empty() {
            profiles.push(String::new());
        }
        let mut profiles = BTreeSet::from_iter(profiles);
        let is_enabled = |own: &[String], active: &BTreeSet<String>| {
            own.is_empty() || active.contains("*") || own.iter().any(|profile| active.contains(profile))
        };
        for service in named.iter().filter_map(|name| self.services.get(name)) {
            if !is_enabled(&service.profiles, &profiles) {
                profiles.extend(service.profiles.iter().cloned());
            }
        }
        let all = std::mem::take(&mut self.services);
        (self.services, self.disabled) =
            all.into_iter().partition(|(_, service)| is_enabled(&service.profiles, &profiles));
    }

    /// Keeps the services `names`, and with `dependencies` also every service that they depend on.
    /// The others move to [`Self::disabled`] and are removed from `depends_on`. An empty `names`
    /// keeps all services.
    ///
    /// # Errors
    /// Fails if a name is not an enabled service.
    pub fn select(&mut self, names: &[String], dependencies: bool) -> Result<(), SelectError> {
        if let Some(name) = names.iter().find(|name| !self.services.contains_key(*name)) {
            let hint = suggestion(name, self.services.keys().map(String::as_str));
            return Err(SelectError { name: name.clone(), hint });
        }
        if names.is_empty() {
            return Ok(());
        }
        let graph = self.graph();
        let kept = if dependencies { graph.with_dependencies(names) } else { graph.only(names) };
        self.disabled.extend(self.services.extract_if(.., |name, _| !kept.contains(name)));
        for service in self.services.values_mut() {
            service.depends_on.retain(|name, _| kept.contains(name));
        }
        Ok(())
    }

    /// Removes the networks, volumes, secrets, configs and models that no enabled service uses.
    pub fn remove_unused_resources(&mut self) {
        let services = || self.services.values();
        let volumes = || services().flat_map(|service| &service.volumes);
        let build_secrets = || services().filter_map(|service| service.build.as_ref()).flat_map(|build| &build.secrets);
        let secrets = || services().flat_map(|service| &service.secrets).chain(build_secrets());
        let backups = services().filter_map(|service| service.mesh.as_ref()?.backup.as_ref());
        keep(&mut self.networks, services().flat_map(|service| service.networks.keys()));
        keep(&mut self.models, services().flat_map(|service| service.models.keys()));
        keep(
            &mut self.volumes,
            volumes().filter(|mount| mount.kind == Some(MountType::Volume)).map(|mount| &mount.source),
        );
        keep(
            &mut self.secrets,
            secrets().map(|secret| &secret.source).chain(backups.map(|backup| &backup.credentials)),
        );
        keep(&mut self.configs, services().flat_map(|service| &service.configs).map(|config| &config.source));
    }
}

fn keep<'a, T>(declared: &mut BTreeMap<String, T>, used: impl Iterator<Item = &'a String>) {
    let used: BTreeSet<&String> = used.collect();
    declared.retain(|key, _| used.contains(key));
}
