//! `export` writes a container's rootfs as a tar archive; `commit` saves its changes as an image.

use super::images::image_error;
use super::{Container, Engine};
use crate::container::image::{changed, overlay};
use crate::container::record::Status;
use crate::error::EngineError;
use image::change::Changes;
use image::layer::diff::{self, Form};
use kernel::time::now;
use oci::config::{ExecutionConfig, History};
use oci::manifest::{ImageManifest, media};
use oci::{Digest, Reference};
use std::io::Write;
use std::sync::Arc;
use text::time::rfc3339;

/// Options for `commit`.
#[derive(Debug, Clone, Default)]
pub struct CommitOptions {
    /// The new image's name; `None` for an image without one.
    pub name: Option<Reference>,
    pub author: String,
    /// A comment for the image history.
    pub message: String,
    /// Settings that override those of the container. Empty fields have no effect.
    pub config: ExecutionConfig,
    /// Dockerfile instructions to apply to the image configuration.
    pub changes: Option<Arc<dyn Changes>>,
    /// Do not pause a running container during the commit.
    pub no_pause: bool,
}

impl Engine {
    /// Writes a container's whole root file system as a tar; volumes are not part of it.
    pub fn export(&self, name: &str, out: impl Write) -> Result<(), EngineError> {
        let locked = self.lock(name)?;
        let container = &locked.container;
        let step = || EngineError::io(format!("export container {}", container.name()));
        let root = self.rootfs(container)?;
        // Export file owners as seen inside the container, not their mapped host ids.
        let view = self.owners_view(container);
        // Keep a descriptor of the rootfs directory, so that it stays readable even if another
        // command unmounts it. This lets us release the container's lock before writing the
        // archive, so a slow export does not block other commands.
        let held = std::fs::File::open(&root).map_err(step())?;
        self.event(&container.record, "export", &[]);
        let container = container.id().to_owned();
        let active = locked.is_active();
        drop(locked);
        let root = format!("/proc/self/fd/{}/.", std::os::fd::AsRawFd::as_raw_fd(&held));
        let written = diff::write_from(std::path::Path::new(&root), Form::Whole, &view, out)
            .map(|_| ())
            .map_err(EngineError::io(format!("export container {name}")));
        drop(held);
        if !active {
            self.release_unused(&container)?;
        }
        written
    }

    /// Unmounts a temporarily mounted rootfs, unless the container has since been started or
    /// removed.
    pub(super) fn release_unused(&self, id: &str) -> Result<(), EngineError> {
        match self.lock(id) {
            Ok(locked) if !locked.is_active() => self.rootfs_release(&locked.container),
            Ok(_) | Err(EngineError::NoSuchContainer { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Creates an image from a container's changes and returns the image id.
    pub fn commit(&self, name: &str, options: &CommitOptions) -> Result<Digest, EngineError> {
        let container = self.find(name)?;
        if container.state.status != Status::Running || options.no_pause {
            return self.commit_frozen(&container, options);
        }
        let thaw = match self.freeze(container.id()) {
            // Pausing the container failed. Pausing needs a cgroup, and a rootless container may
            // have none. Commit without pausing, as rootless podman does.
            Err(EngineError::Runtime { .. }) if kernel::user::rootless().is_some() => {
                return self.commit_frozen(&container, options);
            }
            frozen => frozen?,
        };
        let made = self.commit_frozen(&container, options);
        let thawed = thaw.map_or(Ok(()), |client| self.thaw(container.id(), client));
        made.and_then(|id| thawed.map(|()| id))
    }

    fn commit_frozen(&self, container: &Container, options: &CommitOptions) -> Result<Digest, EngineError> {
        let step = || format!("commit container {}", container.name());
        let failed = |error| image_error(&step(), error);
        let Some(upper) = self.upper(container) else {
            return Err(EngineError::Invalid(
                "a container on --rootfs has no image to build on; use export".to_owned(),
            ));
        };
        let view = self.changes_view(container)?;
        let store = self.images()?.leased();
        let base = super::images::image_of_record(&store, &container.record).map_err(failed)?;
        let mut config = store.config(&base).map_err(failed)?;
        let draft = store.draft().map_err(failed)?;
        let has_changes = upper.try_exists().map_err(EngineError::io(format!("read {}", upper.display())))?;
        let copied = has_changes.then(|| draft.copy_changes(&upper, &view)).transpose();
        // A removal, as after the exit of a `--rm` container, may have deleted a part of the files.
        drop(self.lock(container.id())?);
        copied.map_err(failed)?;
        let layer = store.seal_durably(&draft.freeze().map_err(failed)?).map_err(failed)?;
        let time = Some(rfc3339(now()));
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        changed(&mut config.config, &container.record)?;
        overlay(&mut config.config, options.config.clone());
        if let Some(changes) = &options.changes {
            config.config = changes.apply_to(config.config).map_err(|error| EngineError::Invalid(error.to_string()))?;
        }
        config.created.clone_from(&time);
        config.author = text(&options.author);
        config.rootfs.diff_ids.push(layer.diff_id);
        config.history.push(History {
            created: time,
            author: text(&options.author),
            created_by: Some(container.record.argv()?.join(" ")),
            comment: text(&options.message),
            ..History::default()
        });
        let raw = serde_json::to_vec(&config).map_err(|error| EngineError::Invalid(error.to_string()))?;
        let config = store.put(media::OCI_CONFIG, &raw).map_err(failed)?;
        let id = config.digest;
        let mut layers = base.layers;
        layers.push(layer.blob);
        let raw = serde_json::to_vec(&ImageManifest::new(config, layers))
            .map_err(|error| EngineError::Invalid(error.to_string()))?;
        let target = store.put(media::OCI_MANIFEST, &raw).map_err(failed)?;
        match &options.name {
            Some(name) => store.tag(name, &target),
            None => store.keep(&target),
        }
        .map_err(failed)?;
        self.event(&container.record, "commit", &[("imageID", &id.to_string())]);
        Ok(id)
    }
}
