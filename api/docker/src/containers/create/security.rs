//! Translates the security options and devices of a `create` request.

use crate::containers::resources::given;
use crate::document::container::types;
use crate::error::ApiError;
use container::conversion::{MASKED_PATHS, READONLY_PATHS};
use container::{Device, DeviceRequest, SecurityOption, Setting};
use engine::EngineError;

/// The security settings of a request, as fields of `ContainerConfig`.
pub(super) struct Security {
    pub(super) security_opt: Vec<Setting<SecurityOption>>,
    pub(super) seccomp_profile: Option<String>,
}

impl Security {
    /// Reads `SecurityOpt`, `MaskedPaths` and `ReadonlyPaths`.
    pub(super) fn parse(
        options: Vec<String>,
        masked: Option<Vec<String>>,
        read_only: Option<Vec<String>>,
    ) -> Result<Self, ApiError> {
        let mut security_opt: Vec<Setting<SecurityOption>> = options.into_iter().map(Setting::from).collect();
        let mut seccomp_profile = None;
        for option in &mut security_opt {
            // A client sends the profile itself. The server never opens a file that it names.
            if let Some(profile) = option.seccomp_file() {
                serde_json::from_str::<serde_json::Map<_, _>>(profile)
                    .map_err(|error| ApiError::bad_request(format!("Decoding seccomp profile failed: {error}")))?;
                seccomp_profile = Some(profile.to_owned());
                *option = "seccomp=profile.json".into();
            }
        }
        for option in path_options(masked.as_deref(), read_only.as_deref())?.iter().map(Setting::from) {
            if !security_opt.contains(&option) {
                security_opt.push(option);
            }
        }
        Ok(Self { security_opt, seccomp_profile })
    }
}

/// Returns the security options that turn the default paths into the given ones. `None` keeps a
/// default list.
fn path_options(masked: Option<&[String]>, read_only: Option<&[String]>) -> Result<Vec<String>, ApiError> {
    if let (Some([]), Some([])) = (masked, read_only) {
        return Ok(vec!["systempaths=unconfined".to_owned()]);
    }
    if let Some(path) = read_only.into_iter().flatten().find(|path| !READONLY_PATHS.contains(&path.as_str())) {
        return Err(ApiError::bad_request(format!("ReadonlyPaths: adding {path} is not supported")));
    }
    let mut options = Vec::new();
    for (wanted, defaults) in [(masked, &MASKED_PATHS[..]), (read_only, &READONLY_PATHS[..])] {
        let Some(wanted) = wanted else { continue };
        let dropped = defaults.iter().filter(|path| !wanted.iter().any(|own| own == *path));
        let added = wanted.iter().filter(|path| !defaults.contains(&path.as_str()));
        options.extend(dropped.map(|path| format!("unmask={path}")).chain(added.map(|path| format!("mask={path}"))));
    }
    Ok(options)
}

/// Translates an entry of `Devices`.
pub(super) fn device(wanted: types::Device) -> Result<Device, ApiError> {
    let types::Device { path_on_host: host, path_in_container, cgroup_permissions } = wanted;
    let container = given(path_in_container).unwrap_or_else(|| host.clone());
    let access = given(cgroup_permissions).unwrap_or_else(|| "rwm".to_owned());
    if !host.starts_with('/') || !container.starts_with('/') || !access.bytes().all(|byte| b"rwm".contains(&byte)) {
        let reason = "paths must be absolute, and permissions consist of r, w and m";
        return Err(ApiError::bad_request(format!("invalid device {host}:{container}:{access}: {reason}")));
    }
    Ok(Device { host, container, access })
}

/// Translates an entry of `DeviceRequests`, using its first list of capabilities that is valid.
pub(super) fn request(wanted: types::DeviceRequest) -> Result<DeviceRequest, ApiError> {
    let types::DeviceRequest { driver, count, device_ids, capabilities, options } = wanted;
    let ids = device_ids.unwrap_or_default();
    let with = |capabilities| DeviceRequest::new(&driver, Some(count), ids.clone(), capabilities, &options);
    let attempts = capabilities.into_iter().flatten().map(&with);
    Ok(attempts.reduce(Result::or).unwrap_or_else(|| with(Vec::new())).map_err(EngineError::from)?)
}
