//! Translates the four fields that request mounts: `Binds`, `Mounts`, `Tmpfs` and `Volumes`.

use crate::containers::resources::given;
use crate::document::container::mounts::PROPAGATION;
use crate::document::container::types::{self, BindOptions, Set, TmpfsOptions, VolumeDriver, VolumeOptions};
use crate::error::ApiError;
use container::{Mount, MountKind, ParseError, SUBMOUNTS_WRITABLE};
use std::collections::BTreeMap;
use std::path::Path;

/// Labels for new volumes, by mount point.
pub(super) type VolumeLabels = BTreeMap<String, BTreeMap<String, String>>;

/// The mounts of a request.
pub(super) struct Mounts {
    pub(super) mounts: Vec<Mount>,
    /// The anonymous volumes of `Config.Volumes`.
    pub(super) volumes: Vec<Mount>,
    pub(super) volume_labels: VolumeLabels,
}

impl Mounts {
    /// Reads the four fields. `driver` is the volume driver for `binds` and `volumes`.
    pub(super) fn parse(
        binds: &[String],
        long: Vec<types::Mount>,
        tmpfs: &BTreeMap<String, String>,
        volumes: &Set,
        driver: &str,
    ) -> Result<Self, ApiError> {
        let with_driver = |mut mount: Mount| {
            if mount.kind == MountKind::Volume {
                driver.clone_into(&mut mount.driver);
            }
            mount
        };
        let mut mounts = binds.iter().map(|text| bind(text).map(with_driver)).collect::<Result<Vec<_>, _>>()?;
        let mut volume_labels = VolumeLabels::new();
        for mount in long {
            let labels = mount.volume_options.as_ref().and_then(|options| given(options.labels.clone()));
            volume_labels.extend(labels.map(|labels| (mount.target.clone(), labels)));
            mounts.push(long_form(mount)?);
        }
        for (target, options) in tmpfs {
            mounts.push(container::parse_tmpfs(&format!("{target}:{options}")).map_err(invalid)?);
        }
        let anonymous = |target: &String| Mount::new(MountKind::Volume, "", target).map(with_driver).map_err(invalid);
        Ok(Self { mounts, volumes: volumes.keys().map(anonymous).collect::<Result<_, _>>()?, volume_labels })
    }
}

fn invalid(ParseError { text, reason }: ParseError) -> ApiError {
    ApiError::bad_request(format!("invalid volume specification: '{text}': {reason}"))
}

fn bind(text: &str) -> Result<Mount, ApiError> {
    if text.starts_with('.') {
        // A relative path refers to the client's working directory, which the server does not know.
        return Err(invalid(ParseError { text: text.to_owned(), reason: "a host path must be absolute".to_owned() }));
    }
    container::parse_volume(text, Path::new("/")).map_err(invalid)
}

/// Translates an entry of `HostConfig.Mounts`.
pub(crate) fn long_form(wanted: types::Mount) -> Result<Mount, ApiError> {
    let types::Mount { r#type, source, target, read_only, consistency: _, bind_options, volume_options, tmpfs_options } =
        wanted;
    let invalid = |reason: &str| ApiError::bad_request(format!("invalid mount config for type {type:?}: {reason}"));
    let new = r#type.parse().and_then(|kind| Mount::new(kind, &source, &target));
    let mut mount = Mount { read_only, ..new.map_err(|error| invalid(&error.reason))? };
    match (mount.kind, bind_options.and_then(given), volume_options.and_then(given), tmpfs_options.and_then(given)) {
        (_, None, None, None) => {}
        (MountKind::Bind, Some(options), None, None) => {
            if !options.propagation.is_empty() && !PROPAGATION.contains(&options.propagation.as_str()) {
                return Err(invalid(&format!("invalid propagation mode: {}", options.propagation)));
            }
            apply_bind(options, &mut mount);
        }
        (MountKind::Volume, None, Some(options), None) => {
            let VolumeOptions { no_copy, labels: _, subpath, driver_config: VolumeDriver { name, options } } = options;
            (mount.no_copy, mount.subpath, mount.driver) = (no_copy, subpath, name);
            mount.driver_options = options.iter().map(|(key, value)| format!("{key}={value}")).collect();
        }
        (MountKind::Tmpfs, None, None, Some(TmpfsOptions { size_bytes, mode, options })) => {
            mount.tmpfs_bytes = given(size_bytes);
            mount.options.extend(given(mode).map(|mode| format!("mode={mode:o}")));
            mount.options.extend(options.iter().map(|option| option.join("=")));
        }
        _ => return Err(invalid("the options belong to another mount type")),
    }
    Ok(mount)
}

fn apply_bind(options: BindOptions, mount: &mut Mount) {
    let BindOptions {
        propagation,
        non_recursive,
        create_mountpoint,
        read_only_non_recursive,
        read_only_force_recursive,
    } = options;
    let switches =
        [("bind", non_recursive), (SUBMOUNTS_WRITABLE, read_only_non_recursive), ("rro", read_only_force_recursive)];
    mount.options.extend(given(propagation));
    mount.options.extend(switches.into_iter().filter(|(_, is_on)| *is_on).map(|(option, _)| option.to_owned()));
    mount.create_source = create_mountpoint;
}
