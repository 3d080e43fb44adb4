//! Commands that leave a container's lifecycle unchanged: `logs`, `top`, `port`, `diff`, `rename`
//! and `update`.

use super::names::Claim;
use super::stop::{explain_exit, ignore_exit};
use super::{Container, Engine};
use crate::container::limits::resources;
use crate::container::name;
use crate::error::EngineError;
use crate::host::cgroup;
use crate::host::monitor::client::Client;
use crate::log::{Entry, Follow, Part, Position, Query};
use crate::monitor::protocol::{Reply, Request};
use container::Limits;
use image::layer::diff::View;
use kernel::file::absent;
use std::io;

/// One line of `diff`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    /// The path inside the container.
    pub path: String,
    /// `A` (added), `C` (changed) or `D` (deleted).
    pub kind: char,
}

impl Engine {
    /// Reads a container's log. With `follow`, keeps reading until the container stops.
    pub fn logs(
        &self,
        name: &str,
        query: &Query,
        follow: bool,
        out: &mut dyn FnMut(&Entry) -> io::Result<()>,
    ) -> Result<(), EngineError> {
        let container = self.find(name)?;
        let log = &container.record.config.logging;
        if !follow {
            return Ok(query.read(log, &container.data, out)?);
        }
        let id = container.record.id.clone();
        query.read_and_follow(log, &container.data, out, &mut || match self.load(&id) {
            Ok(now) if now.state.status.is_active() => Follow::Wait,
            _ => Follow::Stop,
        })?;
        Ok(())
    }

    /// Reads one size-limited batch of lines from a container's log. See [`Query::part`] for how
    /// the batch is chosen.
    pub fn log_part(
        &self,
        name: &str,
        query: &Query,
        after: Option<Position>,
        bytes_max: usize,
    ) -> Result<Part, EngineError> {
        let container = self.find(name)?;
        Ok(query.part(&container.record.config.logging, &container.data, after, bytes_max)?)
    }

    /// Returns the host PIDs of a container's processes.
    pub fn processes(&self, container: &Container) -> Vec<i32> {
        if kernel::user::rootless().is_some() {
            // A rootless container may have no cgroup, so list the descendants of its init process.
            return descendants(container.state.process.pid);
        }
        cgroup::processes(&self.cgroup_of(&container.record))
    }

    /// Replaces the annotation [`container::DECLARED_NAMES`]. It takes effect without a restart.
    pub fn declare_names(&self, name: &str, list: &str) -> Result<(), EngineError> {
        let mut locked = self.lock(name)?;
        locked.container.record.config.annotations.insert(container::DECLARED_NAMES.to_owned(), list.to_owned());
        let record = &locked.container.record;
        let mut attachments = if locked.is_active() { self.attachments(&locked.container) } else { Vec::new() };
        for attachment in attachments.iter_mut().filter(|attachment| attachment.has_names()) {
            attachment.project = network::Project::of(&record.config);
            self.networks().enrol(&record.name, attachment)?;
        }
        if !attachments.is_empty() {
            self.save_attachments(&locked.container, &attachments)?;
        }
        // The record is last, so that the next `compose up` repeats an interrupted change.
        locked.save_record()
    }

    /// Renames a container.
    pub fn rename(&self, old: &str, new: &str) -> Result<(), EngineError> {
        let mut locked = self.lock(old)?;
        name::check(new)?;
        let id = locked.container.record.id.clone();
        let former = locked.container.record.name.clone();
        if former == new {
            return Err(EngineError::Invalid("renaming a container with the same name as its current name".to_owned()));
        }
        if let Claim::Taken(holder) = self.names().claim(new, &id)? {
            return Err(EngineError::NameTaken { name: new.to_owned(), holder });
        }
        new.clone_into(&mut locked.container.record.name);
        if let Err(error) = self.names().sync(new).map_err(EngineError::from).and_then(|()| locked.save_record()) {
            self.names().release(new, &id).ok();
            return Err(error);
        }
        self.names().release(&former, &id)?;
        self.names().sync(new)?;
        if locked.is_active() {
            let networks = self.networks();
            let attachments = self.attachments(&locked.container);
            let has_names = |attachment: &&network::Attachment| !network::usernet::is_usernet(attachment);
            attachments.iter().filter(has_names).try_for_each(|attachment| networks.rename(attachment, new))?;
        }
        if let Ok(mut client) = Client::connect(&locked.container.run) {
            // Send the new name to the container's monitor process. Ignore errors, because the
            // monitor uses the name only in logs and events.
            client.send(&Request::Rename { name: new.to_owned() }).ok();
            client.reply_within(super::stop::ANSWER).ok();
        }
        self.event(&locked.container.record, "rename", &[("oldName", &former)]);
        Ok(())
    }

    /// Updates the resource limits and restart policy of a running or stopped container. Returns
    /// warnings.
    pub fn update(
        &self,
        name: &str,
        change: &dyn Fn(&mut Limits),
        restart: Option<container::RestartPolicy>,
    ) -> Result<Vec<String>, EngineError> {
        let mut locked = self.lock(name)?;
        let config = &mut locked.container.record.config;
        let reserved = config.resources.limits.memory_reservation;
        change(&mut config.resources.limits);
        let new_reservation = config.resources.limits.memory_reservation.filter(|bytes| Some(*bytes) != reserved);
        // Validate the new limits now, even if the container is stopped. Otherwise a mistake would
        // surface only at its next start.
        crate::container::check::limits(&config.resources.limits, super::create::processors)?;
        if let Some(policy) = restart {
            if config.remove && policy != container::RestartPolicy::No {
                return Err(EngineError::Invalid("a container with --rm cannot have a restart policy".to_owned()));
            }
            config.restart_policy = policy;
        }
        if locked.is_active() {
            let container = &locked.container;
            let limits = &container.record.config.resources.limits;
            let resources = resources(limits, &super::prepare::block_device)?;
            ignore_exit(container, self.runtime_update(container, &resources))?;
            keep_for_restarts(container, resources)?;
            if let (Some(policy), Ok(mut client)) = (restart, Client::connect(&container.run)) {
                let speak = || EngineError::io(format!("send a request to the monitor of {}", container.name()));
                let notified =
                    client.send(&Request::Restart { policy }).and_then(|()| client.reply_within(super::stop::ANSWER));
                ignore_exit(container, notified.map_err(speak()))?;
            }
        }
        locked.save_record()?;
        self.event(&locked.container.record, "update", &[]);
        Ok(super::create::reservation_warning(new_reservation).into_iter().collect())
    }

    fn runtime_update(&self, container: &Container, resources: &oci::spec::LinuxResources) -> Result<(), EngineError> {
        let file = container.run.join("resources.json");
        kernel::file::save_unsynced(&file, resources, kernel::file::Unsynced::UntilReboot)?;
        let step = format!("update container {}", container.name());
        super::run_runtime(self.runtime_process()?.args(["update", "--resources"]).arg(&file).arg(container.id()), step)
    }

    /// Returns the container's file system changes relative to its image, sorted by path.
    pub fn diff(&self, name: &str) -> Result<Vec<Change>, EngineError> {
        // The lock keeps other commands from unmounting the layers.
        let locked = self.lock(name)?;
        let container = &locked.container;
        let Some(upper) = self.upper(container) else {
            return Err(EngineError::Invalid("a container on --rootfs has no image to compare with".to_owned()));
        };
        let lower = self.mounted(container)?.lower;
        let view = self.changes_view(container)?;
        let mut changes = Vec::new();
        let walked = walk_upper(&upper, &lower, &view, std::path::Path::new("/"), &mut changes);
        if !locked.is_active() {
            self.rootfs_release(container)?;
        }
        walked.map_err(EngineError::io(format!("read the changes of {}", container.name())))?;
        changes.sort();
        Ok(changes)
    }

    /// Probes a container's health now.
    pub fn probe(&self, name: &str) -> Result<crate::container::health::Entry, EngineError> {
        let container = self.find(name)?;
        let speak = || EngineError::io(format!("send a request to the monitor of {}", container.name()));
        if !container.state.status.is_active() {
            return Err(container.state_error("is not running"));
        }
        let failed = |error: io::Error| explain_exit(&container, speak()(error));
        let mut client = Client::connect(&container.run).map_err(failed)?;
        client.send(&Request::Probe).map_err(failed)?;
        loop {
            match client.reply().map_err(failed)? {
                Some(Reply::Probed { entry }) => return Ok(entry),
                Some(Reply::Refused { message }) => return Err(EngineError::Invalid(message)),
                Some(Reply::Exited { .. }) | None => return Err(container.state_error("exited during the probe")),
                Some(_) => {}
            }
        }
    }
}

/// Collects the changes in an overlayfs upper directory. A whiteout (character device 0:0) counts
/// as deleted, a path that also exists in the image as changed, and any other path as added.
///
/// Like `docker diff`, leaves out the standard mount points. Returns true if it left one out.
fn walk_upper(
    upper: &std::path::Path,
    lower: &[std::path::PathBuf],
    view: &View,
    inside: &std::path::Path,
    out: &mut Vec<Change>,
) -> io::Result<bool> {
    use std::os::unix::fs::{FileTypeExt, MetadataExt};
    let Some(entries) = absent(std::fs::read_dir(upper))? else { return Ok(false) };
    let mut left_out = false;
    for entry in entries.flatten() {
        let path = entry.path();
        let name = entry.file_name();
        let inside = inside.join(&name);
        // The running container may just have deleted the file.
        let Some(meta) = absent(std::fs::symlink_metadata(&path))? else { continue };
        let relative = inside.strip_prefix("/").unwrap_or(&inside);
        if view.unchanged.contains(relative.as_os_str().as_encoded_bytes()) {
            continue;
        }
        let known = lower.iter().find_map(|layer| std::fs::symlink_metadata(layer.join(relative)).ok());
        let kind = match &known {
            _ if meta.file_type().is_char_device() && meta.rdev() == 0 => 'D',
            Some(_) => 'C',
            None => 'A',
        };
        if kind != 'D' && super::mount_points::contains(&inside) {
            left_out = true;
            continue;
        }
        let place = out.len();
        out.push(Change { path: inside.to_string_lossy().into_owned(), kind });
        if meta.is_dir() && walk_upper(&path, lower, view, &inside, out)? && out.len() == place + 1 {
            // The only changes in this directory are mount points that `diff` hides, such as
            // `/etc/hosts`. Hide the directory too, unless its own mode or owner changed.
            let same = |known: std::fs::Metadata| {
                known.mode() == meta.mode() && (known.uid(), known.gid()) == view.inside(meta.uid(), meta.gid())
            };
            if known.is_none_or(same) {
                out.pop();
            }
            left_out = true;
        }
    }
    Ok(left_out)
}

/// Returns the PID `first` and the PIDs of all its descendants.
fn descendants(first: i32) -> Vec<i32> {
    let mut all = vec![first];
    let mut at = 0;
    while let Some(&pid) = all.get(at) {
        let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        for task in tasks {
            let text = std::fs::read_to_string(task.path().join("children")).unwrap_or_default();
            all.extend(text.split_whitespace().filter_map(|word| word.parse::<i32>().ok()));
        }
        at += 1;
    }
    all
}

/// Writes updated resource limits to the container's `config.json`. The monitor process reuses that
/// file when it restarts the container, so the old limits would otherwise come back.
fn keep_for_restarts(container: &Container, changed: oci::spec::LinuxResources) -> Result<(), EngineError> {
    let path = container.run.join("config.json");
    let mut spec: oci::spec::Spec = kernel::file::load(&path)?;
    let own = spec.linux.get_or_insert_default().resources.get_or_insert_default();
    own.memory = changed.memory.or_else(|| own.memory.take());
    own.cpu = changed.cpu.or_else(|| own.cpu.take());
    own.pids = changed.pids.or_else(|| own.pids.take());
    own.block_io = changed.block_io.or_else(|| own.block_io.take());
    Ok(kernel::file::save_unsynced(&path, &spec, kernel::file::Unsynced::UntilReboot)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn diff_hides_generated_mount_points() {
        let scratch = std::env::temp_dir().join(format!("shoal-diff-{}", std::process::id()));
        let upper = scratch.join("upper");
        let lower = scratch.join("lower");
        for folder in
            ["upper/etc", "upper/proc", "upper/dev/pts", "upper/home/x", "upper/var", "lower/etc", "lower/home"]
        {
            fs::create_dir_all(scratch.join(folder)).unwrap();
        }
        fs::create_dir_all(lower.join("var")).unwrap();
        for file in ["upper/etc/hosts", "upper/home/x/new"] {
            fs::write(scratch.join(file), "").unwrap();
        }
        let changes = || {
            let mut out = Vec::new();
            walk_upper(&upper, std::slice::from_ref(&lower), &View::default(), std::path::Path::new("/"), &mut out)
                .unwrap();
            out.sort();
            out.iter().map(|change| format!("{} {}", change.kind, change.path)).collect::<Vec<_>>()
        };
        assert_eq!(changes(), ["C /home", "A /home/x", "A /home/x/new", "C /var"]);
        fs::write(upper.join("etc/mine"), "").unwrap();
        assert_eq!(changes()[..2], ["C /etc", "A /etc/mine"]);
        fs::remove_dir_all(&scratch).unwrap();
    }
}
