//! Completes a merged project: default values, implied dependencies, names on the host, and the
//! content of `env_file` and `label_file`.

use crate::model::{Dependency, EnvFile, Origin, Project, Service};
use crate::options::Files;
use crate::{Environment, Report, dotenv};
use std::path::Path;

/// The key of the network that services join if they name none.
pub(crate) const DEFAULT_NETWORK: &str = "default";

/// Fills in default values. With `implied`, also adds the default network and the dependencies that
/// other keys imply.
pub(crate) fn fill_defaults(project: &mut Project, implied: bool) {
    for service in project.services.values_mut() {
        service_defaults(service);
        if implied {
            add_implied(service);
        }
    }
    if implied && project.services.values().any(|service| service.networks.contains_key(DEFAULT_NETWORK)) {
        project.networks.entry(DEFAULT_NETWORK.to_owned()).or_default();
    }
    let networks = project.networks.iter_mut().map(|(key, network)| (key, &mut network.name, network.external));
    let volumes = project.volumes.iter_mut().map(|(key, volume)| (key, &mut volume.name, volume.external));
    let files = project.secrets.iter_mut().chain(&mut project.configs);
    let files = files.map(|(key, file)| (key, &mut file.name, file.external));
    for (key, name, external) in networks.chain(volumes).chain(files).filter(|(_, name, _)| name.is_empty()) {
        *name = if external { key.clone() } else { format!("{}_{key}", project.name) };
    }
}

fn service_defaults(service: &mut Service) {
    if service.pull_policy == "if_not_present" {
        "missing".clone_into(&mut service.pull_policy);
    }
    if let Some(build) = &mut service.build {
        if build.dockerfile.is_empty() && build.dockerfile_inline.is_empty() {
            "Dockerfile".clone_into(&mut build.dockerfile);
        }
        build.args.retain(|_, value| value.is_some());
    }
    service.dns.retain(|server| !server.is_empty());
    for dependency in service.depends_on.values_mut() {
        dependency.condition.get_or_insert_default();
        dependency.required.get_or_insert(true);
    }
}

fn add_implied(service: &mut Service) {
    if service.networks.is_empty() && service.network_mode.is_empty() && service.provider.is_none() {
        service.networks.insert(DEFAULT_NETWORK.to_owned(), None);
    }
    let first_part = |text: &String| text.split(':').next().unwrap_or_default().to_owned();
    let namespaces =
        [("network_mode", &service.network_mode), ("ipc", &service.ipc), ("pid", &service.pid), ("uts", &service.uts)];
    let shared =
        namespaces.into_iter().filter_map(|(key, mode)| Some((key, mode.strip_prefix("service:")?.to_owned())));
    let links = service.links.iter().map(|link| ("links", first_part(link)));
    let volumes = service.volumes_from.iter().filter(|from| !from.starts_with("container:"));
    for (key, name) in links.chain(shared).chain(volumes.map(|from| ("volumes_from", first_part(from)))) {
        let started = Dependency::started(Origin::at(service.origin.of(key)));
        service.depends_on.entry(name).or_insert(Dependency { restart: key != "volumes_from", ..started });
    }
}

/// Moves the content of each enabled service's `env_file` into `environment`, and that of its
/// `label_file` into `labels`. Values written in the compose file win.
pub(crate) fn read_env_files(project: &mut Project, files: Files<'_>, skip_env_files: bool, report: &mut Report) {
    for service in project.services.values_mut() {
        if !skip_env_files {
            let lookup =
                |name: &str| project.environment.get(name).or_else(|| service.environment.get(name)?.as_ref()).cloned();
            for (name, value) in read_all(&std::mem::take(&mut service.env_file), &lookup, files, report) {
                service.environment.entry(name).or_insert(Some(value));
            }
        }
        for (name, value) in read_all(&std::mem::take(&mut service.label_file), &|_| None, files, report) {
            service.labels.entry(name).or_insert(value);
        }
    }
}

impl Project {
    /// Parses the `text` of an env file that is given on the command line. `file` names it in
    /// messages.
    pub fn variables_of(&self, file: &str, text: &str, report: &mut Report) -> Environment {
        let mut variables = Environment::new();
        dotenv::parse(file, text, &|name| self.environment.get(name).cloned(), &mut variables, report);
        variables
    }
}

fn read_all(
    list: &[EnvFile],
    lookup: crate::variable::Lookup<'_>,
    files: Files<'_>,
    report: &mut Report,
) -> Environment {
    let mut variables = Environment::new();
    for EnvFile { path, required, format, origin, extensions: _ } in list {
        if !report.may_continue() {
            break;
        }
        let path = Path::new(path);
        if *required == Some(false) && !files.exists(path) {
            continue;
        }
        let text = files.required(path, &origin.place, report).unwrap_or_default();
        if !report.allow_copy(&origin.place, text.len()) {
            break;
        }
        match format.as_str() {
            "" => dotenv::parse(&files.name(path), &text, lookup, &mut variables, report),
            "raw" if text.contains(char::REPLACEMENT_CHARACTER) => {
                report.error(&origin.place, format!("{} is not UTF-8", files.name(path)));
            }
            "raw" => dotenv::parse_raw(&text, lookup, &mut variables, report),
            other => report.error(origin.of("format"), format!("unknown format {other:?}; use raw or leave it out")),
        }
    }
    variables
}
