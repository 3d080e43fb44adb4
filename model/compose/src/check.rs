//! Checks that the parts of a project fit together, such as that every used volume is declared.

use crate::model::{FileReference, FileSource, MountType, Origin, Project, Service};
use crate::report::{Report, suggestion};
use std::collections::{BTreeMap, BTreeSet};
use yaml::Place;

/// The values of `pull_policy`, besides `every_DURATION`.
const PULL_POLICIES: [&str; 7] = ["always", "never", "build", "missing", "refresh", "daily", "weekly"];

pub(crate) fn project(project: &Project, report: &mut Report) {
    let mut container_names = BTreeMap::new();
    for (name, service) in &project.services {
        if !report.may_continue() {
            return;
        }
        let mut check = Check { section: format!("services.{name}"), origin: &service.origin, report };
        check.name(name);
        check.service(service);
        check.duplicates(service);
        check.references(service, project);
        if !service.container_name.is_empty()
            && let Some(other) = container_names.insert(&service.container_name, name)
        {
            check.fail("container_name", &format!("service {other} has the same container name"));
        }
        project.declared(name, service, report);
    }
    for (key, volume) in &project.volumes {
        let mut check = Check { section: format!("volumes.{key}"), origin: &volume.origin, report };
        check.name(key);
        for option in ["driver", "driver_opts", "labels"].into_iter().filter(|key| volume.origin.has(key)) {
            check.require(!volume.external, option, "an external volume cannot have this key");
        }
    }
    for (kind, sources) in [("secrets", &project.secrets), ("configs", &project.configs)] {
        for (key, source) in sources {
            let mut check = Check { section: format!("{kind}.{key}"), origin: &source.origin, report };
            check.name(key);
            check.file_source(source, kind == "configs");
        }
    }
    cycles(project, report);
}

/// Reports problems in one service or resource.
struct Check<'a> {
    /// The keys that lead to the section, such as `services.web`.
    section: String,
    origin: &'a Origin,
    report: &'a mut Report,
}

impl Check<'_> {
    /// Reports a problem with `key`, or with the whole section if `key` is empty.
    fn fail(&mut self, key: &str, reason: &str) {
        self.fail_at(self.origin.of(key), key, reason);
    }

    fn fail_at(&mut self, place: &Place, key: &str, reason: &str) {
        if !self.report.is_settled(place) {
            let dot = if key.is_empty() { "" } else { "." };
            self.report.error(place, format!("{}{dot}{key}: {reason}", self.section));
        }
    }

    fn require(&mut self, holds: bool, key: &str, reason: &str) {
        if !holds {
            self.fail(key, reason);
        }
    }

    fn name(&mut self, name: &str) {
        self.require(is_name(name), "", "names may only have letters, digits, '.', '_' and '-'");
    }

    fn service(&mut self, service: &Service) {
        let has_image = !service.image.is_empty() || service.build.is_some() || service.provider.is_some();
        self.require(has_image, "", "the service has neither an image nor a build context");
        let one_network_key = service.network_mode.is_empty() || service.networks.is_empty();
        self.require(one_network_key, "network_mode", "network_mode and networks exclude each other");
        if let Some(build) = &service.build {
            let one_file = build.dockerfile.is_empty() || build.dockerfile_inline.is_empty();
            self.require(one_file, "build", "dockerfile and dockerfile_inline exclude each other");
            let is_built = service.platform.is_empty()
                || build.platforms.is_empty()
                || build.platforms.contains(&service.platform);
            self.require(is_built, "platform", "build.platforms does not have this platform");
        }
        let kind = service.healthcheck.as_ref().and_then(|check| check.test.first());
        let is_test = kind.is_none_or(|kind| ["CMD", "CMD-SHELL", "NONE"].contains(&kind.as_str()));
        self.require(is_test, "healthcheck", "test must start with CMD, CMD-SHELL or NONE");
        let policy = service.pull_policy.as_str();
        let is_policy = policy.is_empty() || PULL_POLICIES.contains(&policy) || policy.starts_with("every_");
        self.require(is_policy, "pull_policy", &format!("expected one of {}", PULL_POLICIES.join(", ")));
        self.require((-1000..=1000).contains(&service.oom_score_adj), "oom_score_adj", "expected -1000 to 1000");
        if self.origin.has("container_name") {
            self.require(service.container_name.len() > 1, "container_name", "the name needs at least two characters");
            self.require(service.replicas() <= 1, "container_name", "several replicas cannot share one name");
        }
    }

    /// Checks the settings that can be written in two places.
    fn duplicates(&mut self, service: &Service) {
        let deploy = service.deploy.clone().unwrap_or_default();
        let replicas_agree = service.scale.zip(deploy.replicas).is_none_or(|(scale, replicas)| scale == replicas);
        self.require(replicas_agree, "scale", "deploy.replicas has another value");
        if let Some(limits) = deploy.resources.limits {
            let reason = "deploy.resources.limits has another value";
            self.require(service.cpus.0 == 0 || service.cpus == limits.cpus, "cpus", reason);
            self.require(service.mem_limit.0 == 0 || service.mem_limit == limits.memory, "mem_limit", reason);
            self.require(service.pids_limit == 0 || service.pids_limit == limits.pids, "pids_limit", reason);
        }
        if let Some(reservations) = deploy.resources.reservations {
            let agree = service.mem_reservation.0 == 0 || service.mem_reservation == reservations.memory;
            self.require(agree, "mem_reservation", "deploy.resources.reservations has another value");
        }
        let mut targets: BTreeSet<&str> = service.volumes.iter().map(|mount| mount.target.as_str()).collect();
        for target in service.tmpfs.iter().filter_map(|text| text.split(':').next()) {
            self.require(targets.insert(target), "tmpfs", &format!("{target} is mounted twice"));
        }
    }

    fn references(&mut self, service: &Service, project: &Project) {
        for name in service.networks.keys() {
            self.declared(self.origin.of("networks"), "networks", name, &project.networks);
        }
        for name in service.models.keys() {
            self.declared(self.origin.of("models"), "models", name, &project.models);
        }
        for mount in &service.volumes {
            if mount.kind == Some(MountType::Volume) && !mount.source.is_empty() {
                self.declared(&mount.origin.place, "volumes", &mount.source, &project.volumes);
            }
        }
        let build_secrets = service.build.iter().flat_map(|build| &build.secrets);
        for FileReference { source, origin, .. } in service.secrets.iter().chain(build_secrets) {
            self.declared(&origin.place, "secrets", source, &project.secrets);
        }
        for FileReference { source, origin, .. } in &service.configs {
            self.declared(&origin.place, "configs", source, &project.configs);
        }
        for (name, dependency) in service.depends_on.iter().filter(|(name, _)| !project.services.contains_key(*name)) {
            let reason = match project.disabled.get(name) {
                _ if self.report.is_settled(&dependency.origin.place) => continue,
                Some(_) if !dependency.is_required() => continue,
                // Only warn about an undefined optional dependency. `compose config` omits disabled
                // services but keeps `depends_on` entries for them, and its output must load again.
                None if !dependency.is_required() => {
                    let message = format!("{}.depends_on: the optional service {name} is not defined", self.section);
                    self.report.warn(&dependency.origin.place, message);
                    continue;
                }
                Some(other) => {
                    format!("service {name} is disabled; enable the profile {}", other.profiles.join(" or "))
                }
                None => {
                    format!("undefined service {name}{}", suggestion(name, project.services.keys().map(String::as_str)))
                }
            };
            self.fail_at(&dependency.origin.place, "depends_on", &reason);
        }
    }

    /// Reports `name` unless the top-level key `kind` declares it.
    fn declared<T>(&mut self, place: &Place, kind: &str, name: &str, declared: &BTreeMap<String, T>) {
        if !declared.contains_key(name) && !self.report.is_settled(place) {
            let hint = suggestion(name, declared.keys().map(String::as_str));
            self.fail_at(place, kind, &format!("{name} is not declared in the top-level {kind}{hint}"));
        }
    }

    fn file_source(&mut self, source: &FileSource, is_config: bool) {
        self.require(is_config || !self.origin.has("content"), "content", "a secret needs file or environment");
        let keys = if is_config { "file, environment and content" } else { "file and environment" };
        let count = ["file", "environment", "content"].into_iter().filter(|key| self.origin.has(key)).count();
        let is_elsewhere = source.external || !source.driver.is_empty();
        self.require(count == 1 || (count == 0 && is_elsewhere), "", &format!("exactly one of {keys} must be set"));
    }
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Reports one cycle of services that wait for each other, if there is any.
fn cycles(project: &Project, report: &mut Report) {
    let dependencies =
        |name: &str| project.services.get(name).into_iter().flat_map(|service| service.depends_on.keys());
    // A depth-first search. `is_on_path` has an entry for each visited service, which is true while
    // the search is still following that service's dependencies.
    let mut is_on_path: BTreeMap<&str, bool> = BTreeMap::new();
    for start in project.services.keys() {
        let mut path = vec![(start.as_str(), dependencies(start))];
        while let Some((name, remaining)) = path.last_mut() {
            let next = remaining.next();
            is_on_path.insert(name, next.is_some());
            match next.map(|next| (next, is_on_path.get(next.as_str()))) {
                None => drop(path.pop()),
                Some((next, None)) => path.push((next, dependencies(next))),
                Some((_, Some(false))) => {}
                Some((next, Some(true))) => {
                    let cycle: Vec<&str> = path.iter().map(|(name, _)| *name).skip_while(|name| name != next).collect();
                    let place = project.services[next].origin.of("depends_on");
                    return report.error(place, format!("dependency cycle detected: {} -> {next}", cycle.join(" -> ")));
                }
            }
        }
    }
}
