//! Checks of a service's container configuration that run before any container is created.

use super::Engine;
use super::mounts::{has_source, volume_options};
use super::security::kernel;
use crate::container::apparmor;
use crate::container::check::{self, Processors};
use crate::container::security::{Confinement, Security};
use crate::error::EngineError;
use crate::volume::check_name;
use crate::volume::options::{self, Source};
use container::{ContainerConfig, MountKind};
use std::path::Path;

impl Engine {
    /// Rejects a configuration that no host can run. Nothing here depends on the processors, files
    /// or security modules of this host, because the container may run on another one.
    pub fn check_template(config: &ContainerConfig) -> Result<(), EngineError> {
        // Leave the host name out of the checks. It may contain template variables, so its final
        // length is not known yet.
        let config = &ContainerConfig { hostname: String::new(), ..config.clone() };
        check::config(config, || Processors { count: usize::MAX, online: String::new() }, false)?;
        check::namespaces(config)?;
        let host = Confinement { profile: apparmor::Default::Off, has_apparmor: true, kernel: kernel() };
        Security::parse(config, host)?;
        for mount in config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume) {
            options::parse(&volume_options(mount))
                .map_err(|error| EngineError::Invalid(format!("volume {}: {error}", mount.source)))?;
            check::subpath(&mount.subpath)?;
            // Skip volume names that contain template variables such as `{{.Task.Slot}}`. They are
            // validated later, after a node has expanded the variables.
            if !mount.source.is_empty() && !mount.source.contains("{{") {
                check_name(&mount.source)?;
            }
        }
        Ok(())
    }

    /// Returns the first host path that the container needs and this host lacks: the source of a
    /// bind mount, the directory behind a volume, or a device. If a volume does not exist and only
    /// a volume plugin could create it, returns a description of that volume instead.
    pub fn missing_source(&self, config: &ContainerConfig) -> Option<String> {
        if let Some(mount) = config.mounts.iter().find(|mount| self.lacks_plugin_volume(mount)) {
            return Some(format!("volume {} (shoal has no plugin {})", mount.source, mount.driver));
        }
        if let Some(mount) = config.mounts.iter().find(|mount| has_source(mount).is_err()) {
            return Some(mount.source.clone());
        }
        let folders = config.mounts.iter().filter_map(|mount| match options::parse(&volume_options(mount)) {
            Ok(Source::Bind { device }) => Some(device.display().to_string()),
            _ => None,
        });
        let devices = config.devices.iter().map(|device| device.host.clone()).filter(|path| path.starts_with('/'));
        folders.chain(devices).find(|path| !Path::new(path).exists())
    }
}
