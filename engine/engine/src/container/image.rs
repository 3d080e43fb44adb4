//! Converts between image and container configuration: `run` takes defaults from the image, and
//! `commit` writes the container's settings back.

use super::record::{ImageDefaults, Record};
use crate::error::EngineError;
use container::{ContainerConfig, HealthCheck, Setting};
use oci::Platform;
use oci::config::{ExecutionConfig, Healthcheck};
use serde_json::json;

/// The minimum health probe interval that an image may set.
const INTERVAL_NS_MIN: u64 = 1_000_000_000;
/// Maximum number of an image's volumes. Each container creates all of them.
const VOLUMES_MAX: usize = 256;
/// Maximum number of an image's variables. Merging compares each with the others.
const VARIABLES_MAX: usize = 4_096;
/// Maximum number of an image's volumes in a project. Each takes disk syncs to create and remove.
const CONFINED_VOLUMES_MAX: usize = 16;
/// Maximum length of an image's other lists in a project. Monitors hold them outside the quota.
const CONFINED_ENTRIES_MAX: usize = 512;

/// Applies the closer limits of a project's container to the lists of its image.
pub(crate) fn check_confined_lists(name: &str, config: &ExecutionConfig) -> Result<(), EngineError> {
    let commands = [&config.entrypoint, &config.cmd, &config.shell].into_iter().flatten();
    let arguments: usize = commands.chain(config.healthcheck.as_ref().map(|health| &health.test)).map(Vec::len).sum();
    for (what, count, max) in [
        ("volumes", config.volumes.len(), CONFINED_VOLUMES_MAX),
        ("labels", config.labels.len(), CONFINED_ENTRIES_MAX),
        ("variables", config.env.len(), CONFINED_ENTRIES_MAX),
        ("arguments", arguments, CONFINED_ENTRIES_MAX),
    ] {
        if count > max {
            return Err(EngineError::Invalid(format!(
                "image {name} has {count} {what}, and a project's limit is {max}: build it with fewer"
            )));
        }
    }
    Ok(())
}

/// Rejects an image whose lists would make each of its containers expensive for the host.
pub(crate) fn check_lists(name: &str, config: &ExecutionConfig) -> Result<(), EngineError> {
    if config.volumes.len() > VOLUMES_MAX || config.env.len() > VARIABLES_MAX {
        return Err(EngineError::Invalid(format!(
            "image {name} has more than {VOLUMES_MAX} volumes or {VARIABLES_MAX} variables: build it with fewer"
        )));
    }
    Ok(())
}

/// Rejects an image built for a newer CPU variant of this host's architecture, because its programs
/// would crash on an illegal instruction. Other architectures are allowed, since they may be
/// emulated.
pub(crate) fn has_processor(name: &str, is: Option<&Platform>, host: &Platform) -> Result<(), EngineError> {
    match is {
        Some(is) if is.architecture == host.architecture && host.rank(is).is_none() => Err(EngineError::Invalid(
            format!("image {name} needs {is}, and this host supports {host}: use --platform {is} to run it anyway"),
        )),
        _ => Ok(()),
    }
}

pub(crate) fn defaults(config: ExecutionConfig) -> ImageDefaults {
    ImageDefaults {
        entrypoint: config.entrypoint.unwrap_or_default(),
        cmd: config.cmd.unwrap_or_default(),
        env: config.env,
        workdir: config.working_dir,
        user: config.user,
        exposed: config.exposed_ports.into_keys().map(Into::into).collect(),
        volumes: config.volumes.into_keys().collect(),
        labels: config.labels,
        stop_signal: config.stop_signal.unwrap_or_default().into(),
        health: config.healthcheck.map(check),
        shell: config.shell.unwrap_or_default(),
    }
}

/// Converts an image's health check. Negative values are treated as unset.
fn check(health: Healthcheck) -> HealthCheck {
    let nanos = |value: i64| u64::try_from(value).unwrap_or(0);
    // Enforce a minimum interval between health probes. The work of starting a probe is done on the
    // host, outside the container's resource limits, so an image with a tiny interval could
    // overload the host.
    let bounded = |value: i64| match nanos(value) {
        0 => 0,
        value => value.max(INTERVAL_NS_MIN),
    };
    HealthCheck {
        test: health.test,
        interval: bounded(health.interval),
        timeout: nanos(health.timeout),
        start_period: nanos(health.start_period),
        start_interval: bounded(health.start_interval),
        retries: u32::try_from(health.retries).unwrap_or(0),
    }
}

/// Measures how close the name of a stored image (`known`) is to the name that the user typed
/// (`given`), for "did you mean" hints. Lower is closer; `None` means too different to suggest.
pub(crate) fn likeness(given: &str, known: &str) -> Option<usize> {
    let untagged = |name: &str| match name.rsplit_once(':') {
        Some((base, tag)) if !tag.contains('/') => base.to_owned(),
        _ => name.to_owned(),
    };
    let short = untagged(given);
    let base = untagged(known);
    let last = |name: &str| name.rsplit('/').next().unwrap_or_default().to_owned();
    if last(&short) == last(&base) {
        // The two image names have the same last path component, so treat them as a close match.
        return Some(1);
    }
    let distance = text::words::edits(&short, &base, 2)?;
    (distance * 2 < last(&short).len()).then_some(distance + 1)
}

/// Copies the options that the container was created with, such as its environment and entrypoint,
/// into the image configuration `config`.
pub(crate) fn changed(config: &mut ExecutionConfig, record: &Record) -> Result<(), EngineError> {
    let container = &record.config;
    for entry in &container.env {
        let name = entry.split('=').next().unwrap_or_default();
        config.env.retain(|known| known.split('=').next() != Some(name));
        if entry.contains('=') {
            config.env.push(entry.clone());
        }
    }
    if let Some(entrypoint) = &container.entrypoint {
        config.entrypoint = (!entrypoint.is_empty()).then(|| entrypoint.clone());
        config.cmd = None;
    }
    if !container.args.is_empty() {
        config.cmd = Some(container.args.clone());
    }
    for (own, given) in [(&mut config.user, &container.user), (&mut config.working_dir, &container.workdir)] {
        if !given.is_empty() {
            own.clone_from(given);
        }
    }
    config.labels.extend(container.labels.clone());
    config.exposed_ports.extend(exposed(container)?.into_iter().map(|port| (port, json!({}))));
    // Declare the mount points of the container's anonymous volumes as volumes of the new image.
    // Leave out named volumes, because they exist only on this host.
    let anonymous = container.mounts.iter().filter(|mount| mount.anonymous);
    config.volumes.extend(anonymous.map(|mount| (mount.target.clone(), json!({}))));
    if !container.stop_signal.is_empty() {
        config.stop_signal = Some(container.stop_signal.to_string());
    }
    if let Some(check) = record.health().filter(|_| container.healthcheck.is_some()) {
        let nanos = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        config.healthcheck = Some(Healthcheck {
            test: check.test,
            interval: nanos(check.interval),
            timeout: nanos(check.timeout),
            start_period: nanos(check.start_period),
            start_interval: nanos(check.start_interval),
            retries: i64::from(check.retries),
            ..Healthcheck::default()
        });
    }
    Ok(())
}

/// Overrides the settings in `config` with those that are not empty in `given`. Variables, labels,
/// ports and volumes are merged. A new entrypoint also resets the command, as in docker.
pub(crate) fn overlay(config: &mut ExecutionConfig, given: ExecutionConfig) {
    let ExecutionConfig {
        user,
        exposed_ports,
        env,
        entrypoint,
        cmd,
        volumes,
        working_dir,
        labels,
        stop_signal,
        healthcheck,
        shell,
        on_build,
        extra,
    } = given;
    for entry in env {
        config.env.retain(|known| known.split('=').next() != entry.split('=').next());
        config.env.push(entry);
    }
    let cmd = cmd.filter(|words| !words.is_empty());
    if cmd.is_some() || entrypoint.as_ref().is_some_and(|words| !words.is_empty()) {
        config.cmd = cmd;
    }
    for (own, given) in [(&mut config.user, user), (&mut config.working_dir, working_dir)] {
        if !given.is_empty() {
            *own = given;
        }
    }
    config.entrypoint = entrypoint.or_else(|| config.entrypoint.take());
    config.stop_signal = stop_signal.or_else(|| config.stop_signal.take());
    config.healthcheck = healthcheck.or_else(|| config.healthcheck.take());
    config.shell = shell.or_else(|| config.shell.take());
    config.exposed_ports.extend(exposed_ports);
    config.volumes.extend(volumes);
    config.labels.extend(labels);
    config.on_build.extend(on_build);
    config.extra.extend(extra);
}

/// Returns the container's exposed and published ports in the form `80/tcp`.
fn exposed(container: &ContainerConfig) -> Result<Vec<String>, EngineError> {
    let published = container.publish.iter().map(|ports| Ok(ports.checked()?.container));
    let mut ports = Vec::new();
    for range in container.expose.iter().map(Setting::checked).chain(published) {
        let range = range.map_err(|error| EngineError::Invalid(error.to_string()))?;
        ports.extend(range.ports().map(|(port, protocol)| format!("{port}/{protocol}")));
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::Mount;

    #[test]
    fn misspelt_image_name_matches_the_intended_one() {
        for (given, known) in [("ngnix", "nginx:latest"), ("bb", "localhost/bb:1"), ("redis:8", "redis:7")] {
            assert!(likeness(given, known).is_some(), "{given} {known}");
        }
        for (given, known) in [("bb", "db:latest"), ("postgres", "redis:7"), ("localhost:5000/a", "localhost:5000/b")] {
            assert_eq!(likeness(given, known), None, "{given} {known}");
        }
    }

    #[test]
    fn run_options_are_committed_to_the_image() {
        let mount = |target: &str, anonymous| Mount { target: target.into(), anonymous, ..Mount::default() };
        let config = ContainerConfig {
            expose: vec!["7000-7001/udp".into()],
            publish: vec!["8080:80".into()],
            mounts: vec![mount("/named", false), mount("/own", true)],
            stop_signal: "INT".into(),
            healthcheck: Some(HealthCheck { interval: 5, ..HealthCheck::default() }),
            ..ContainerConfig::default()
        };
        let mut record = Record { config, ..Record::default() };
        record.defaults.health =
            Some(HealthCheck { test: vec!["CMD".into(), "probe".into()], retries: 2, ..HealthCheck::default() });
        let mut config = ExecutionConfig::default();
        changed(&mut config, &record).unwrap();
        assert_eq!(config.exposed_ports.into_keys().collect::<Vec<_>>(), ["7000/udp", "7001/udp", "80/tcp"]);
        assert_eq!(config.volumes.into_keys().collect::<Vec<_>>(), ["/own"]);
        assert_eq!(config.stop_signal.as_deref(), Some("INT"));
        let check = config.healthcheck.unwrap();
        assert_eq!((check.test, check.interval, check.retries), (vec!["CMD".to_owned(), "probe".to_owned()], 5, 2));
    }

    #[test]
    fn the_volumes_of_an_image_are_bounded() {
        for count in [VOLUMES_MAX, VOLUMES_MAX + 1] {
            let volumes = (0..count).map(|number| (format!("/{number}"), json!({}))).collect();
            let config = ExecutionConfig { volumes, ..ExecutionConfig::default() };
            assert_eq!(check_lists("a", &config).is_ok(), count == VOLUMES_MAX);
        }
    }

    #[test]
    fn the_lists_of_a_confined_image_are_bounded() {
        for excess in [0, 1] {
            let list = |max: usize| Vec::from_iter((0..max + excess).map(|number| format!("/{number}")));
            let mut configs: [ExecutionConfig; 4] = Default::default();
            configs[0].volumes.extend(list(CONFINED_VOLUMES_MAX).into_iter().map(|path| (path, json!({}))));
            configs[1].labels.extend(list(CONFINED_ENTRIES_MAX).into_iter().map(|key| (key, String::new())));
            configs[2].env = list(CONFINED_ENTRIES_MAX);
            configs[3].cmd = Some(list(CONFINED_ENTRIES_MAX));
            assert_eq!(configs.map(|config| check_confined_lists("a", &config).is_ok()), [excess == 0; 4]);
        }
    }
}
