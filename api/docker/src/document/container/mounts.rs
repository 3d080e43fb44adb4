//! Translates a container's mounts to docker's two views of them: the request in `HostConfig`, and
//! the result in the top-level field `Mounts`.

use super::types::{self, BindOptions, TmpfsOptions, VolumeDriver, VolumeOptions};
use container::{Mount, MountKind, SUBMOUNTS_WRITABLE};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The propagation modes that docker accepts.
pub(crate) const PROPAGATION: [&str; 6] = ["shared", "slave", "private", "rshared", "rslave", "rprivate"];

/// The three fields of `HostConfig` that request mounts. Each mount is in at most one of them,
/// because `create` rejects a mount point that is given twice.
#[derive(Debug, Default)]
pub(super) struct Requested {
    pub(super) binds: Vec<String>,
    pub(super) mounts: Vec<types::Mount>,
    pub(super) tmpfs: BTreeMap<String, String>,
}

impl Requested {
    /// Sorts each mount into the simplest field that can express it.
    pub(super) fn of(mounts: &[Mount]) -> Self {
        let mut requested = Self::default();
        for mount in mounts {
            let long = long_form(mount);
            let has = |option: &str| mount.options.iter().any(|own| own == option);
            let is_long = match mount.kind {
                MountKind::Tmpfs => mount.tmpfs_bytes.is_some(),
                MountKind::Volume if mount.anonymous => mount.read_only || long.volume_options.is_some(),
                _ if mount.source.contains(':') || mount.target.contains(':') || has(SUBMOUNTS_WRITABLE) => true,
                MountKind::Volume => {
                    !(mount.subpath.is_empty() && mount.driver.is_empty() && mount.driver_options.is_empty())
                }
                MountKind::Bind => !mount.create_source && mount.options.iter().all(|option| is_bind_option(option)),
            };
            if is_long {
                requested.mounts.push(long);
            } else if mount.kind == MountKind::Tmpfs {
                requested.tmpfs.insert(mount.target.clone(), options(mount));
            } else if !mount.anonymous {
                // `Config.Volumes` lists the remaining anonymous volumes.
                let text = format!("{}:{}:{}", mount.source, mount.target, options(mount));
                requested.binds.push(text.trim_end_matches(':').to_owned());
            }
        }
        requested
    }
}

/// Returns true if [`BindOptions`] can express the mount option.
fn is_bind_option(option: &str) -> bool {
    PROPAGATION.contains(&option) || ["bind", "rro"].contains(&option)
}

/// Formats a mount's options in the syntax of `-v` and `--tmpfs`.
fn options(mount: &Mount) -> String {
    let mut options = mount.all_options();
    if mount.read_only && !options.iter().any(|option| option == "ro") {
        options.insert(0, "ro".to_owned());
    }
    options.extend(mount.no_copy.then(|| "nocopy".to_owned()));
    options.join(",")
}

fn propagation(mount: &Mount) -> Option<&str> {
    mount
        .options
        .iter()
        .map(String::as_str)
        .find(|option| PROPAGATION.contains(option) || option.ends_with("unbindable"))
}

/// Converts a mount to an entry of `HostConfig.Mounts`.
pub(crate) fn long_form(mount: &Mount) -> types::Mount {
    let Mount {
        kind,
        source,
        target,
        read_only,
        tmpfs_bytes,
        options,
        no_copy,
        create_source,
        subpath,
        anonymous,
        driver,
        driver_options,
    } = mount.clone();
    let has = |option: &str| options.iter().any(|own| own == option);
    let bind = BindOptions {
        propagation: propagation(mount).unwrap_or_default().to_owned(),
        non_recursive: has("bind"),
        create_mountpoint: create_source,
        read_only_non_recursive: has(SUBMOUNTS_WRITABLE),
        read_only_force_recursive: has("rro"),
    };
    let pairs = driver_options.iter().map(|text| text.split_once('=').unwrap_or((text, "")));
    let pairs = pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let driver_config = VolumeDriver { name: driver, options: pairs.collect() };
    let volume = VolumeOptions { no_copy, labels: BTreeMap::new(), subpath, driver_config };
    let mode = |option: &String| u32::from_str_radix(option.strip_prefix("mode=")?, 8).ok();
    let others = options.iter().filter(|option| mode(option).is_none());
    let tmpfs = TmpfsOptions {
        size_bytes: tmpfs_bytes.unwrap_or(0),
        mode: options.iter().find_map(mode).unwrap_or(0),
        options: others.map(|option| option.splitn(2, '=').map(str::to_owned).collect()).collect(),
    };
    types::Mount {
        r#type: kind.name().to_owned(),
        source: if anonymous { String::new() } else { source },
        target,
        read_only,
        consistency: String::new(),
        bind_options: (kind == MountKind::Bind && bind != BindOptions::default()).then_some(bind),
        volume_options: (kind == MountKind::Volume && volume != VolumeOptions::default()).then_some(volume),
        tmpfs_options: (kind == MountKind::Tmpfs).then_some(tmpfs),
    }
}

/// Builds an entry of the top-level `Mounts`. `volumes` maps volume names to their directories.
pub(super) fn mount_point(mount: &Mount, volumes: &BTreeMap<String, PathBuf>) -> Value {
    let mut point = json!({
        "Type": mount.kind.name(),
        "Source": mount.source,
        "Destination": mount.target.trim_end_matches('/'),
        "Mode": options(mount),
        "RW": !mount.read_only,
        "Propagation": if mount.kind == MountKind::Bind { propagation(mount).unwrap_or("rprivate") } else { "" },
    });
    if mount.kind == MountKind::Volume {
        point["Name"] = json!(mount.source);
        point["Source"] = json!(volumes.get(&mount.source).map(|folder| folder.to_string_lossy()).unwrap_or_default());
        point["Driver"] = json!(if mount.driver.is_empty() { "local" } else { &mount.driver });
    }
    point
}
