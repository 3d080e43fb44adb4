//! Assigns SELinux labels to containers and relabels their bind mounts and volumes. On hosts
//! without SELinux, nothing is labelled.

use super::slots::CATEGORIES;
use super::{Container, Engine};
use crate::container::selinux::{self, Labels, PAIRS};
use crate::error::EngineError;
use crate::host::apparmor;
use container::{ContainerConfig, Mount, MountKind, NamespaceMode, SecurityOption};
use image::store::label::{self, Contexts};
use oci::spec::{Mount as SpecMount, Spec};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Name of the subdirectory of the run directory that records which AppArmor and SELinux setup
/// hints have been printed, with one marker file per hint. This limits each hint to once per boot.
const HINTS: &str = "hints";

impl Engine {
    /// Allocates an SELinux category pair for the container if it has none yet.
    pub(super) fn claim_categories(&self, container: &Container) -> Result<(), EngineError> {
        if Contexts::host().is_some() {
            self.claim(CATEGORIES, container)?;
        }
        Ok(())
    }

    /// Returns the SELinux labels of a container's processes and files. They are empty if SELinux
    /// is disabled or has no container policy.
    pub fn labels(&self, container: &Container) -> Result<Labels, EngineError> {
        let Some(contexts) = Contexts::host() else { return Ok(Labels::default()) };
        let config = &container.record.config;
        let options = options(config);
        let refuse = |error| EngineError::Invalid(format!("--security-opt {error}"));
        if options.is_empty()
            && (config.privileged || config.pid == NamespaceMode::Host || config.ipc == NamespaceMode::Host)
        {
            return Labels::separate_from_none(contexts).map_err(refuse);
        }
        // When joining the IPC or PID namespace of another container, reuse that container's
        // SELinux labels. SELinux would otherwise deny access to its processes and IPC objects.
        let others = config.ipc.container().or_else(|| config.pid.container());
        let joined = others.map(|name| self.find(name)).transpose()?.and_then(|other| running(&other));
        match joined {
            Some(labels) => labels.changed(contexts, &options),
            None => Labels::new(contexts, CATEGORIES.of(container).unwrap_or(PAIRS), &options),
        }
        .map_err(refuse)
    }

    /// Sets the SELinux label of the generated files, such as `/etc/hosts`, that are mounted into
    /// the container.
    pub(super) fn label_own(&self, labels: &Labels, mounts: &[SpecMount]) -> Result<(), EngineError> {
        let Some(shared) = labels.shared() else { return Ok(()) };
        // Use the SELinux label that all containers can access, because any container that joins
        // this one's network namespace mounts the same files.
        mounts.iter().filter_map(|mount| mount.source.as_deref()).try_for_each(|path| give(Path::new(path), &shared))
    }

    /// Sets the SELinux label of a mount's source. The `z` option makes it accessible to all
    /// containers, and `Z` only to this one. Volumes stored in shoal's data directory default to
    /// `z`.
    pub(super) fn label_mount(&self, labels: &Labels, mount: &Mount, source: &Path) -> Result<(), EngineError> {
        let Some(shared) = labels.shared() else { return Ok(()) };
        let wanted = match relabelled(mount) {
            Some('Z') => labels.files.clone().unwrap_or_default(),
            Some(_) => shared,
            None if mount.kind == MountKind::Volume && source.starts_with(&self.roots.data) => {
                // If the volume already has an SELinux label for containers, keep it. Another
                // container may have made the volume private with `Z`.
                if label::of(source).is_some_and(|label| selinux::same_type(&label, &shared)) {
                    return Ok(());
                }
                shared
            }
            None => return Ok(()),
        };
        may_be_relabelled(mount, source)?;
        give(&source.canonicalize().map_err(failed(source))?, &wanted)
    }

    /// Replaces the source of a secret's mount with a copy in the run directory that only this
    /// container may read. The user's file keeps its label, on which the host's programs may rely.
    pub(super) fn label_secret(&self, labels: &Labels, secret: &mut SpecMount, copy: &Path) -> Result<(), EngineError> {
        let (Some(_), Some(label), Some(source)) = (&labels.process, &labels.files, &mut secret.source) else {
            return Ok(());
        };
        let original = Path::new(source.as_str());
        let copied = fs::copy(original, copy).and_then(|_| fs::metadata(original));
        let found = copied.map_err(EngineError::io(format!("copy the secret {source}")))?;
        match std::os::unix::fs::chown(copy, Some(found.uid()), Some(found.gid())) {
            // The owner has no id in the user namespace of rootless mode.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            owned => owned.map_err(EngineError::io(format!("copy the owner of the secret {source}")))?,
        }
        *source = copy.to_string_lossy().into_owned();
        give(copy, label)
    }

    /// Warns once per boot if AppArmor or SELinux is enabled but not set up for containers.
    pub(super) fn hint_at_confinement(&self, config: &ContainerConfig, warnings: &mut Vec<String>) {
        if config.privileged || kernel::user::rootless().is_some() {
            return;
        }
        let sets_apparmor = config
            .security_options()
            .any(|option| matches!(option, SecurityOption::AppArmor(_) | SecurityOption::AppArmorUnconfined));
        let hints = [
            ("apparmor", apparmor::for_containers().hint().filter(|_| !sets_apparmor)),
            ("label", crate::host::selinux::hint().filter(|_| options(config).is_empty())),
        ];
        for (name, hint) in hints.into_iter().filter_map(|(name, hint)| Some((name, hint?))) {
            let folder = self.roots.run.join(HINTS);
            // Show the hint only if its marker file was newly created. If the marker cannot be
            // written, stay silent, because the hint would otherwise appear at every container
            // start.
            if fs::create_dir_all(&folder).and_then(|()| fs::File::create_new(folder.join(name))).is_ok() {
                warnings.push(hint.to_owned());
            }
        }
    }
}

/// Parses `DIR[:z|:Z]`, the image of a container with `--rootfs`.
pub(super) fn root_mount(image: &str) -> Mount {
    let labelled = image.rsplit_once(':').filter(|(_, option)| matches!(*option, "z" | "Z"));
    Mount {
        kind: MountKind::Bind,
        source: labelled.map_or(image, |(path, _)| path).to_owned(),
        target: "--rootfs".to_owned(),
        options: labelled.iter().map(|(_, option)| (*option).to_owned()).collect(),
        ..Mount::default()
    }
}

/// Returns a warning if the directory of `--rootfs` has no SELinux label for containers.
pub(super) fn root_warning(config: &ContainerConfig) -> Option<String> {
    let contexts = Contexts::host().filter(|_| config.rootfs && !config.privileged && options(config).is_empty())?;
    let root = root_mount(&config.image);
    let found = label::of(&fs::canonicalize(&root.source).ok()?)?;
    let is_usable = [&contexts.file, &contexts.read_only].iter().any(|label| selinux::same_type(&found, label));
    (!is_usable && root.options.is_empty())
        .then(|| format!("SELinux may deny access to {0}: relabel it with --rootfs {0}:z", root.source))
}

/// Rejects the SELinux relabelling options `z` and `Z` if the mount's source is a system or home
/// directory of the host.
pub(super) fn may_be_relabelled(mount: &Mount, source: &Path) -> Result<(), EngineError> {
    let letter = relabelled(mount).filter(|_| Contexts::host().is_some());
    let Some(letter) = letter else { return Ok(()) };
    let path = source.canonicalize().unwrap_or_else(|_| source.to_owned());
    let home = std::env::var_os("HOME");
    match selinux::keeps_label(&path, home.as_deref().map(Path::new)) {
        Some(reason) => Err(EngineError::Invalid(format!(
            "{}: {letter} would give {} another SELinux label, and {reason}; bind a directory below it, or use --security-opt \
             label=disable without {letter}",
            mount.target,
            path.display()
        ))),
        None => Ok(()),
    }
}

/// Returns the mount's last `z` or `Z` option, if any.
fn relabelled(mount: &Mount) -> Option<char> {
    mount.options.iter().rev().find_map(|option| match option.as_str() {
        "z" => Some('z'),
        "Z" => Some('Z'),
        _ => None,
    })
}

/// Returns the values of `--security-opt label=`.
fn options(config: &ContainerConfig) -> Vec<&str> {
    let labels = config.security_options().filter_map(|option| match option {
        SecurityOption::Label(part) => Some(part.as_str()),
        _ => None,
    });
    labels.collect()
}

/// Reads a running container's SELinux labels from its `config.json`.
fn running(container: &Container) -> Option<Labels> {
    let spec: Spec = kernel::file::load(&container.run.join("config.json")).ok()?;
    Some(Labels { process: spec.process?.selinux_label, files: spec.linux?.mount_label })
}

fn give(path: &Path, label: &str) -> Result<(), EngineError> {
    label::give(path, label).map_err(failed(path))
}

fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> EngineError {
    EngineError::io(format!("give {} an SELinux label", path.display()))
}
