//! Translates the mounts, the health check and the resource limits of a service's container.

use super::connection::refuse;
use crate::docker::error::ApiError;
use container::{HealthCheck, Mount, MountKind, SUBMOUNTS_WRITABLE, Ulimit};
use scheduler::service::STACK_LABEL;
use serde::Deserialize;
use std::collections::BTreeMap;

/// Docker's `Mount`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct DockerMount {
    r#type: String,
    source: String,
    target: String,
    read_only: bool,
    bind_options: BindOptions,
    volume_options: VolumeOptions,
    tmpfs_options: TmpfsOptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct BindOptions {
    propagation: String,
    non_recursive: bool,
    create_mountpoint: bool,
    read_only_non_recursive: bool,
    read_only_force_recursive: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct VolumeOptions {
    no_copy: bool,
    labels: BTreeMap<String, String>,
    subpath: String,
    driver_config: Driver,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Driver {
    name: String,
    options: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TmpfsOptions {
    size_bytes: u64,
    mode: u32,
    options: Vec<Vec<String>>,
}

/// Docker's `HealthConfig`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Health {
    test: Vec<String>,
    interval: u64,
    timeout: u64,
    retries: u32,
    start_period: u64,
    start_interval: u64,
}

/// Docker's `Ulimit`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct DockerUlimit {
    name: String,
    soft: i64,
    hard: i64,
}

impl DockerMount {
    pub(super) fn translate(self, warnings: &mut Vec<String>) -> Result<Mount, ApiError> {
        let Self { r#type, source, target, read_only, bind_options, volume_options, tmpfs_options } = self;
        let kind = if r#type.is_empty() { Ok(MountKind::Bind) } else { r#type.to_ascii_lowercase().parse() };
        let kind = kind.map_err(|error: container::ParseError| ApiError::bad_request(error.reason))?;
        refuse(&[(kind == MountKind::Tmpfs && !source.is_empty(), "a tmpfs cannot have a source")])?;
        let BindOptions {
            propagation,
            non_recursive,
            create_mountpoint,
            read_only_non_recursive,
            read_only_force_recursive,
        } = bind_options;
        let VolumeOptions { no_copy, labels, subpath, driver_config } = volume_options;
        let TmpfsOptions { size_bytes, mode, options } = tmpfs_options;
        if labels.keys().any(|key| key != STACK_LABEL) {
            warnings.push(format!("the labels of volume {source} have no effect: each node creates it without labels"));
        }
        let switches = [
            (!["", "rprivate"].contains(&propagation.as_str()), propagation.as_str()),
            (non_recursive, "bind"),
            (read_only_non_recursive, SUBMOUNTS_WRITABLE),
            (read_only_force_recursive, "rro"),
            (mode != 0, &format!("mode={mode:o}")),
        ];
        let switches = switches.into_iter().filter(|(is_set, _)| *is_set).map(|(_, option)| option.to_owned());
        Ok(Mount {
            kind,
            source,
            target,
            read_only,
            tmpfs_bytes: Some(size_bytes).filter(|bytes| *bytes > 0),
            options: switches.chain(options.iter().map(|parts| parts.join("="))).collect(),
            no_copy,
            create_source: create_mountpoint,
            subpath,
            anonymous: false,
            driver: driver_config.name,
            driver_options: driver_config.options.iter().map(|(key, value)| format!("{key}={value}")).collect(),
        })
    }
}

impl Health {
    pub(super) fn translate(self) -> HealthCheck {
        let Self { test, interval, timeout, retries, start_period, start_interval } = self;
        HealthCheck { test, interval, timeout, retries, start_period, start_interval }
    }
}

impl DockerUlimit {
    pub(super) fn translate(self) -> String {
        let Self { name, soft, hard } = self;
        Ulimit { name, soft, hard }.to_string()
    }
}
