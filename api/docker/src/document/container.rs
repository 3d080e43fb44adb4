//! Builds docker's two documents of a container: the one of `inspect`, and the row in a list.

pub(crate) mod mounts;
mod network;
pub(crate) mod sent;
pub(crate) mod settings;
pub(crate) mod types;

use ::network::Attachment;
use container::MountKind;
use engine::container::record::{State, Status};
use engine::container::selinux::Labels;
use engine::{Container, Engine};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use text::time::rfc3339;

/// Extra data for `inspect` output that is not stored with the container and must be looked up on
/// the host.
#[derive(Debug, Default)]
pub struct Facts {
    /// The container's current network connections.
    pub attachments: Vec<Attachment>,
    /// Maps network names to IDs. Filled only if `attachments` is empty, because each attachment
    /// already contains its network's ID.
    pub network_ids: BTreeMap<String, String>,
    /// Volume directories by volume name.
    pub volumes: BTreeMap<String, PathBuf>,
    /// The container's AppArmor profile; empty on a host without AppArmor.
    pub apparmor: String,
    pub labels: Labels,
    /// The directory of the container's writable layer.
    pub upper: Option<PathBuf>,
    /// Size of the writable layer and total size including the image, in bytes. Set only with
    /// `--size`.
    pub sizes: Option<(u64, u64)>,
    /// The ids of the exec instances that have not finished.
    pub exec_ids: Vec<String>,
}

impl Facts {
    fn look_up(engine: &Engine, container: &Container, size: bool) -> Self {
        use engine::host::apparmor;
        let attachments = attachments(engine, container);
        let network_ids = match attachments.is_empty() {
            // Get the network IDs with `list` rather than `find`, because `find` creates the
            // default network as a side effect and `inspect` should change nothing.
            true => {
                let local = engine.networks().list().unwrap_or_default();
                let overlays = engine.networks().overlays();
                local.into_iter().chain(overlays.records()).map(|one| (one.name, one.id)).collect()
            }
            false => BTreeMap::new(),
        };
        let unconfined = || if apparmor::is_on() { "unconfined".to_owned() } else { String::new() };
        Self {
            attachments,
            network_ids,
            volumes: volume_folders(engine, container),
            apparmor: engine::container::apparmor::profile(&container.record.config, apparmor::for_containers())
                .unwrap_or_else(unconfined),
            // Report empty SELinux labels if the lookup fails. That happens when this container
            // takes its labels from another container that has since been removed.
            labels: engine.labels(container).unwrap_or_default(),
            upper: engine.upper(container),
            sizes: size.then(|| engine.sizes(container)),
            exec_ids: engine.exec_ids(container),
        }
    }
}

/// Returns a container's network attachments. A container that has exited has none, even before
/// its cleanup has released them.
pub fn attachments(engine: &Engine, container: &Container) -> Vec<Attachment> {
    if container.state.status.is_active() { engine.endpoints(container) } else { Vec::new() }
}

fn volume_folders(engine: &Engine, container: &Container) -> BTreeMap<String, PathBuf> {
    let volumes = engine.volumes();
    let mounts = container.record.config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    mounts.filter_map(|mount| Some((mount.source.clone(), volumes.path(&volumes.find(&mount.source).ok()?)))).collect()
}

/// Returns docker's inspect JSON for a container.
pub fn document(engine: &Engine, container: &Container, size: bool) -> Value {
    let mut document = document_of(container, &Facts::look_up(engine, container, size));
    if let Some(sent) = sent::Sent::load(container) {
        sent.restore(&container.record, &mut document);
    }
    document
}

/// Builds docker's inspect JSON from a container and `facts`, without querying the engine. It also
/// has the fields that docker leaves out when they are empty, so that templates can refer to them.
pub fn document_of(container: &Container, facts: &Facts) -> Value {
    let Facts { attachments, network_ids, volumes, apparmor, labels, upper, sizes, exec_ids } = facts;
    let record = &container.record;
    let (entrypoint, command) = record.command();
    let mut argv = entrypoint.iter().chain(command);
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let mut document = json!({
        "Id": record.id,
        "Created": rfc3339(record.created),
        "Path": argv.next().map_or("", String::as_str),
        "Args": argv.collect::<Vec<_>>(),
        "State": state(&container.state),
        "Image": record.image_id,
        "ResolvConfPath": text(&container.data.join("resolv.conf")),
        "HostnamePath": text(&container.data.join("hostname")),
        "HostsPath": text(&container.data.join("hosts")),
        "LogPath": engine::log::file(&record.config.logging, &container.data).as_deref().map(text).unwrap_or_default(),
        "Name": format!("/{}", record.name),
        "RestartCount": container.state.restart_count,
        "Driver": "overlay2",
        "Platform": "linux",
        "AppArmorProfile": apparmor,
        "ProcessLabel": labels.process.as_deref().unwrap_or_default(),
        "MountLabel": labels.files.as_deref().unwrap_or_default(),
        "ExecIDs": Some(exec_ids).filter(|ids| !ids.is_empty()),
        "HostConfig": settings::host_config(record),
        "GraphDriver": {"Name": "overlay2", "Data": {
            "LowerDir": "",
            "UpperDir": upper.as_deref().map(text).unwrap_or_default(),
            "MergedDir": text(&container.run.join("rootfs")),
            "WorkDir": upper.as_ref().map(|upper| text(&upper.with_file_name("work"))).unwrap_or_default(),
        }},
        "Mounts": mount_points(container, volumes),
        "Config": settings::config(record),
        "NetworkSettings": network::settings(container, attachments, network_ids),
    });
    if let Some((own, whole)) = *sizes {
        (document["SizeRw"], document["SizeRootFs"]) = (own.into(), whole.into());
    }
    document
}

fn mount_points(container: &Container, volumes: &BTreeMap<String, PathBuf>) -> Value {
    container.record.config.mounts.iter().map(|mount| mounts::mount_point(mount, volumes)).collect()
}

fn state(state: &State) -> Value {
    let status = state.status;
    let health = state.health.as_ref().map(|health| {
        let log = health.log.iter().map(|entry| {
            let start = rfc3339(entry.start);
            let end = rfc3339(entry.end);
            json!({"Start": start, "End": end, "ExitCode": entry.exit_code, "Output": entry.output})
        });
        json!({"Status": health.status.as_str(), "FailingStreak": health.failing_streak, "Log": Value::from_iter(log)})
    });
    json!({
        "Status": status.as_str(),
        "Running": status.is_active(),
        "Paused": status == Status::Paused,
        "Restarting": status == Status::Restarting,
        "OOMKilled": state.oom_killed,
        "Dead": status == Status::Dead,
        "Pid": if matches!(status, Status::Running | Status::Paused) { state.process.pid } else { 0 },
        "ExitCode": state.exit_code,
        "Error": state.error,
        "Health": health,
        "StartedAt": rfc3339(state.started),
        "FinishedAt": rfc3339(state.finished),
    })
}

/// Builds a container's row in docker's list of containers. The row lacks `Status`, which changes
/// with time, and the sizes.
pub fn summary(engine: &Engine, container: &Container) -> Value {
    let record = &container.record;
    let attachments = attachments(engine, container);
    let (entrypoint, command) = record.command();
    let quoted = |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    let mut ports = Vec::new();
    for ((port, protocol), hosts) in network::ports(record, &attachments) {
        ports.extend(hosts.is_empty().then(|| json!({"PrivatePort": port, "Type": protocol})));
        for host in hosts {
            ports.push(json!({"IP": host.ip(), "PrivatePort": port, "PublicPort": host.port(), "Type": protocol}));
        }
    }
    let mut row = json!({
        "Id": record.id,
        "Names": [format!("/{}", record.name)],
        "Image": record.image,
        "ImageID": record.image_id,
        "Command": entrypoint.iter().chain(command).map(quoted).collect::<Vec<_>>().join(" "),
        "Created": record.created / 1_000_000_000,
        "Ports": ports,
        "Labels": record.labels(),
        "State": container.state.status.as_str(),
        "HostConfig": {"NetworkMode": settings::network_mode(record)},
        "NetworkSettings": {"Networks": network::endpoints(record, &attachments, &BTreeMap::new())},
        "Mounts": mount_points(container, &volume_folders(engine, container)),
    });
    if !record.config.annotations.is_empty() {
        row["HostConfig"]["Annotations"] = json!(record.config.annotations);
    }
    row
}
