//! Translates the `volumes` and `tmpfs` of a service.

use super::Keys;
use crate::model::{BindOptions, BindRecursion, MountType, Project, ServiceVolume};
use container::{Mount, MountKind, SUBMOUNTS_WRITABLE, parse_tmpfs};

/// The path at which `use_api_socket` mounts the socket of Docker's API.
pub const API_SOCKET: &str = "/var/run/docker.sock";

pub(super) fn mounts(project: &Project, keys: &mut Keys<'_>) -> Vec<Mount> {
    let service = keys.service;
    let mut mounts: Vec<Mount> = service.volumes.iter().filter_map(|volume| mount(project, volume, keys)).collect();
    mounts.extend(service.tmpfs.iter().filter_map(|text| keys.check("tmpfs", parse_tmpfs(text))));
    if service.use_api_socket && !mounts.iter().any(|mount| mount.target == API_SOCKET) {
        let source = API_SOCKET.to_owned();
        let target = API_SOCKET.to_owned();
        mounts.push(Mount { kind: MountKind::Bind, source, target, ..Mount::default() });
    }
    mounts
}

fn mount(project: &Project, volume: &ServiceVolume, keys: &mut Keys<'_>) -> Option<Mount> {
    // Two fields are ignored. `consistency` only matters to Docker Desktop, and `image` holds the
    // options of `type: image` mounts, which shoal does not support.
    let ServiceVolume {
        kind,
        source,
        target,
        read_only,
        bind,
        volume,
        tmpfs,
        consistency: _,
        image: _,
        extensions: _,
        origin,
    } = volume;
    let subject = format!("services.{}.volumes", keys.name);
    let kind = keys.report.check(&origin.place, &subject, mount_kind(kind.unwrap_or_default()))?;
    let bind = bind.clone().unwrap_or_default();
    let volume = volume.clone().unwrap_or_default();
    let tmpfs = tmpfs.clone().unwrap_or_default();
    if !target.starts_with('/') {
        keys.report.error(&origin.place, format!("{subject}: the target {target:?} is not an absolute path"));
        return None;
    }
    if !volume.labels.is_empty() {
        keys.report.warn(&origin.place, format!("{subject}: labels have no effect here; label a top-level volume"));
    }
    let declared = project.volumes.get(source).filter(|_| kind == MountKind::Volume);
    let driver_options = declared.into_iter().flat_map(|volume| &volume.driver_opts);
    let mode = (tmpfs.mode != 0).then(|| format!("mode={:o}", tmpfs.mode));
    Some(Mount {
        kind,
        source: declared.map_or(source, |volume| &volume.name).clone(),
        target: target.clone(),
        read_only: *read_only,
        tmpfs_bytes: Some(tmpfs.size.or_zero()).filter(|bytes| *bytes > 0),
        options: bind_options(&bind).chain(mode).collect(),
        no_copy: volume.nocopy,
        create_source: bind.create_host_path != Some(false) && kind == MountKind::Bind,
        subpath: volume.subpath,
        anonymous: false,
        driver: declared.map(|volume| volume.driver.clone()).filter(|driver| driver != "local").unwrap_or_default(),
        driver_options: driver_options.map(|(key, value)| format!("{key}={value}")).collect(),
    })
}

fn mount_kind(kind: MountType) -> Result<MountKind, String> {
    match kind {
        MountType::Volume => Ok(MountKind::Volume),
        MountType::Bind => Ok(MountKind::Bind),
        MountType::Tmpfs => Ok(MountKind::Tmpfs),
        MountType::Image | MountType::Cluster | MountType::NamedPipe => {
            Err(format!("type {} is not supported; use volume, bind or tmpfs", kind.as_str()))
        }
    }
}

fn bind_options(bind: &BindOptions) -> impl Iterator<Item = String> {
    let recursion = match bind.recursive.unwrap_or_default() {
        BindRecursion::Enabled => "",
        BindRecursion::Disabled => "bind",
        BindRecursion::Writable => SUBMOUNTS_WRITABLE,
        BindRecursion::ReadOnly => "rro",
    };
    [&bind.selinux, &bind.propagation, recursion].into_iter().filter(|option| !option.is_empty()).map(str::to_owned)
}
