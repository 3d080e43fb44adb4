//! Turns a compose project into the services, networks, secrets and configs of a stack.
//!
//! No compose key is ignored silently. An unsupported key causes a warning if the service works the
//! same without it, and an error otherwise.

mod autoscale;
mod cost;
mod deploy;
mod files;
mod job;
mod network;
mod order;
mod spec;
mod upload;

pub use files::{StackFile, StackFileSource};
pub use upload::Upload;

use crate::model::{Origin, Volume};
use crate::{Place, Project, Report};
use container::overlay::Overlay;
use service::stack::{Dependencies, OnFailure};
use service::{ServiceSpec, check_name};
use std::collections::BTreeMap;
use std::fmt::Display;

/// Everything that `stack deploy` creates for a compose project.
#[derive(Debug, Clone, PartialEq)]
pub struct Stack {
    pub name: String,
    /// The services, named `STACK_SERVICE` and sorted by name.
    pub services: Vec<ServiceSpec>,
    /// The networks that the services use, except the external ones.
    pub networks: Vec<Overlay>,
    /// The secrets and configs that the services use.
    pub files: Vec<StackFile>,
    /// The dependencies of each service that has any.
    pub depends_on: BTreeMap<String, Dependencies>,
    pub on_failure: OnFailure,
    pub quota: Option<service::Quota>,
}

impl Stack {
    /// Translates `project`, whose name becomes the stack's name. The stack must not be deployed if
    /// `report` has errors afterwards.
    pub fn new(mut project: Project, report: &mut Report) -> Self {
        let is_named = match check_name(&project.name) {
            Ok(()) => true,
            Err(_) if project.name.is_empty() => {
                report.error(
                    &Place::default(),
                    "the stack has no name: give it as an argument or as `name:` in the file",
                );
                false
            }
            Err(error) => {
                report.error(&Place::default(), format!("the stack's name: {error}"));
                false
            }
        };
        if project.services.is_empty() {
            report.error(&Place::default(), "the project has no services");
        }
        network::join_default(&mut project);
        project.remove_unused_resources();
        let networks = network::overlays(&project, report);
        check_volumes(&project, report);
        let mut services = Vec::new();
        let on_failure = match project.mesh.on_failure.unwrap_or_default() {
            crate::model::OnFailure::Stop => OnFailure::Stop,
            crate::model::OnFailure::Rollback => OnFailure::Rollback,
        };
        let mut depends_on = BTreeMap::new();
        for (name, service) in &project.services {
            if !cost::allow(&project, name, service, report) {
                break;
            }
            let keys = &mut Keys { section: format!("services.{name}"), origin: &service.origin, report };
            let spec = spec::spec(&project, name, service, keys);
            // Skip this validation if the stack name is invalid. Service and volume names start
            // with the stack name, so each of them would repeat the same error.
            if is_named {
                spec::validate(&spec, keys);
            }
            let dependencies = order::dependencies(&project, service, keys);
            if !dependencies.is_empty() {
                depends_on.insert(spec.name.clone(), dependencies);
            }
            services.push(spec);
        }
        let quota = project.mesh.quota.as_ref().map(|options| quota(options, report));
        // A cancelled translation may have skipped errors, so it must end with its own.
        report.may_continue();
        Self {
            files: files::sources(&project, report),
            name: project.name,
            services,
            networks,
            depends_on,
            on_failure,
            quota,
        }
    }
}

fn quota(options: &crate::model::QuotaOptions, report: &mut Report) -> service::Quota {
    let quota = service::Quota {
        cpu_nanos: options.cpus.map(|cpus| cpus.0),
        memory_bytes: options.memory.and_then(|bytes| bytes.0.try_into().ok()),
        replicas: options.replicas.map(u64::from),
    };
    if quota == service::Quota::default() {
        report.error(&options.origin.place, "x-mesh.quota: expected a limit for cpus, memory or replicas");
    }
    quota
}

fn check_volumes(project: &Project, report: &mut Report) {
    for (key, volume) in &project.volumes {
        let mut keys = Keys { section: format!("volumes.{key}"), origin: &volume.origin, report };
        if !volume.labels.is_empty() {
            keys.warn("labels", "has no effect: each node creates the volume without labels");
        }
        if !["", "local"].contains(&volume.driver.as_str()) {
            let Volume { name, driver, .. } = volume;
            keys.warn("driver", format!("shoal has no plugin {driver}: create the volume {name} on the nodes first"));
        }
    }
}

/// Reports problems with the keys of one section of a compose file.
struct Keys<'a> {
    /// The keys that lead to the section, such as `services.web.deploy`.
    section: String,
    origin: &'a Origin,
    report: &'a mut Report,
}

impl Keys<'_> {
    fn fail(&mut self, key: &str, reason: impl Display) {
        self.report.error(self.origin.of(key), format!("{}.{key}: {reason}", self.section));
    }

    fn warn(&mut self, key: &str, reason: impl Display) {
        self.report.warn(self.origin.of(key), format!("{}.{key}: {reason}", self.section));
    }

    /// Returns the value of `result`, or reports its error.
    fn check<T>(&mut self, key: &str, result: Result<T, impl Display>) -> Option<T> {
        result.map_err(|error| self.fail(key, error)).ok()
    }

    /// Returns the value that `word` stands for among `choices`. An empty word selects the first.
    fn choose<T: Copy>(&mut self, key: &str, word: &str, choices: &[(&str, T)]) -> T {
        let found = choices.iter().find(|(known, _)| *known == word || word.is_empty());
        if found.is_none() {
            let words: Vec<&str> = choices.iter().map(|(known, _)| *known).collect();
            self.fail(key, format!("invalid value {word:?}: expected one of {}", words.join(", ")));
        }
        found.unwrap_or(&choices[0]).1
    }

    /// Returns the reporter for the section below `key`.
    fn below<'a>(&'a mut self, key: &str, origin: &'a Origin) -> Keys<'a> {
        Keys { section: format!("{}.{key}", self.section), origin, report: self.report }
    }
}

#[cfg(test)]
mod tests;
