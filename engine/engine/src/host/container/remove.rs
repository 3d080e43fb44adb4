//! `rm` and the cleanup after a container exits: releases mounts, addresses, ports and files. Every
//! step is idempotent.

use super::{Container, Engine, Locked, mounts};
use crate::container::record::{State, Status};
use crate::error::EngineError;
use crate::host::record::{UNSAVED, is_recorded};
use image::store::remove_tree;
use kernel::file::{self, Unsynced, absent};
use network::Mode;
use network::host::netns;
use network::host::usernet;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MntFlags, umount2};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

impl Engine {
    /// Releases a stopped container's cgroup, network, mounts and run directory. Continues after
    /// errors and returns the first one.
    pub(super) fn release_resources(&self, container: &Container) -> Result<(), EngineError> {
        let id = container.id();
        let mut first = Ok(());
        let mut keep = |result: Result<(), EngineError>| {
            if first.is_ok() {
                first = result;
            }
        };
        if self.roots.runtime().join(id).exists() {
            keep(self.runtime_delete(id));
        }
        self.disconnect_all(container, &mut keep);
        if container.run.exists() {
            Self::save_ring(container);
            self.close_grant(container);
            keep(netns::unpin(&container.run.join("netns")).map_err(EngineError::io("unmount the network namespace")));
        }
        keep(self.rootfs_release(container));
        keep(mounts::unpin(&container.run).map_err(EngineError::io("unmount volume subpaths")));
        let unsaved = || container.state.status != Status::Removing && container.run.join(UNSAVED).exists();
        if unsaved() {
            container.state.save(&container.data, &container.run).ok();
        }
        // If the data disk is full, the container's latest state exists only in its run directory.
        // Keep that directory until the state has been saved to the data disk.
        if first.is_ok() && !unsaved() {
            // Remove the container's run directory only after all other cleanup steps have
            // succeeded. As long as it exists, later commands know that the cleanup must be
            // repeated.
            first =
                remove_folder(&container.run).map_err(EngineError::io(format!("remove {}", container.run.display())));
        }
        first
    }

    /// Detaches the container from all its networks. If a detach fails, that network stays listed
    /// in `network.json` so that a later cleanup can retry it.
    fn disconnect_all(&self, container: &Container, keep: &mut dyn FnMut(Result<(), EngineError>)) {
        if kernel::user::rootless().is_some() {
            usernet::stop(&container.run);
        }
        let networks = self.networks();
        let record = container.data.join("network.json");
        let mut attachments = self.attachments(container);
        // Skip the attachment for pasta or slirp4netns (rootless networking). Stopping that helper
        // process above has already disconnected the container.
        attachments.retain(|attachment| !network::usernet::is_usernet(attachment));
        let mut left = Vec::new();
        for attachment in &attachments {
            let detached = if container.record.is_ephemeral() && !container.run.join(super::launch::JOINED).exists() {
                networks.abandon(attachment)
            } else {
                networks.detach(attachment)
            };
            match detached {
                Ok(()) => self.attachment_event(attachment, "disconnect"),
                Err(error) => {
                    keep(Err(error.into()));
                    left.push(attachment.clone());
                }
            }
        }
        // `network.json` lists the container's networks, but a command may have crashed after
        // allocating an IP address and before saving that file. Such addresses can be found only by
        // scanning all address leases. The scan is slow, so do it only if the file appears to be
        // incomplete.
        let connecting = container.data.join(super::connect::CONNECTING);
        let own = &container.record.config.networks;
        let wanted = match (Mode::parse(own), usernet::wanted(own)) {
            (Ok(Mode::Networks(names)), Ok(None)) => names.len(),
            _ => 0,
        };
        let incomplete = attachments.len() < wanted || connecting.exists();
        if incomplete && (container.run.exists() || record.exists()) {
            let swept = networks.sweep(container.id()).map_err(EngineError::from);
            if swept.is_ok() {
                fs::remove_file(&connecting).ok();
            }
            keep(swept);
        }
        if left.is_empty() {
            fs::remove_file(&record).ok();
        } else if left.len() < attachments.len() {
            keep(self.save_attachments(container, &left));
        }
    }

    pub(super) fn runtime_delete(&self, id: &str) -> Result<(), EngineError> {
        let deleted =
            super::run_runtime(self.runtime_process()?.args(["delete", "--force", id]), format!("delete {id}"));
        if self.roots.runtime().join(id).exists() { deleted } else { Ok(()) }
    }

    /// Releases the resources of an exited container (`shoal container cleanup`). The container's
    /// monitor process runs this command unless another command, such as `stop`, does the cleanup.
    ///
    /// Does nothing if the container has been started again. If the monitor was killed, stops the
    /// container and applies its restart policy. For the id of a sandbox, waits for its owner.
    pub fn cleanup(&self, name: &str) -> Result<(), EngineError> {
        if self.guard_sandbox(name) {
            return Ok(());
        }
        let mut locked = match self.lock(name) {
            Err(EngineError::NoSuchContainer { .. }) => return Ok(()),
            other => other?,
        };
        if locked.container.abandoned {
            match self.take_over(locked)? {
                Some(ended) => locked = ended,
                None => return Ok(()),
            }
        }
        if locked.is_active() {
            return Ok(());
        }
        if locked.container.record.config.remove && locked.container.state.status == Status::Exited {
            return self.remove_locked(locked, true);
        }
        self.release_resources(&locked.container)
    }

    /// Runs `operation`. If a port, an address or a network is in use, finishes the pending
    /// cleanups and runs it once more. A container counts as exited before its cleanup has ended,
    /// and the next command must not fail because of that.
    pub(crate) fn retry_after_cleanups<T>(
        &self,
        operation: impl Fn() -> Result<T, network::Error>,
    ) -> Result<T, network::Error> {
        use network::Error::{AddressTaken, Exhausted, InUse, PortBusy, PortTaken};
        match operation() {
            Err(AddressTaken { .. } | Exhausted { .. } | InUse { .. } | PortBusy { .. } | PortTaken { .. }) => {
                self.finish_cleanups();
                operation()
            }
            other => other,
        }
    }

    /// Releases the resources that exited containers still hold, or waits for the process that is
    /// doing so. The caller may hold a container's lock, so the wait for other locks is limited.
    pub fn finish_cleanups(&self) {
        let deadline = Instant::now() + super::SETTLE_TIMEOUT;
        // A container that is being started again has no `monitor.json` while it joins networks.
        let is_pending = |container: &Container| {
            matches!(container.state.status, Status::Exited | Status::Removing)
                && container.run.join("monitor.json").exists()
        };
        let is_unfinished = |id: &String| {
            let pending = || self.load(id).ok().filter(is_pending);
            let Some(Ok(file)) = pending().map(|container| fs::File::open(container.data.join("lock"))) else {
                return false;
            };
            let Ok(_lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else { return true };
            let Some(container) = pending() else { return false };
            if !container.monitored {
                // After a failure, the caller reports what is still in use.
                self.release_resources(&container).ok();
            }
            container.monitored
        };
        let mut ids = self.with_run_folder();
        loop {
            ids.retain(is_unfinished);
            if ids.is_empty() || Instant::now() >= deadline {
                return;
            }
            std::thread::sleep(super::SETTLE_POLL);
        }
    }

    /// Removes a container with `--rm` that a reboot or a killed `run` has left, and returns true
    /// if it has. After a failure the container stays listed, and `rm` reports the cause.
    pub fn remove_leftover(&self, container: &Container) -> bool {
        let remove = |locked: Locked| self.is_leftover(&locked.container) && self.remove_locked(locked, true).is_ok();
        self.is_leftover(container) && self.lock(container.id()).is_ok_and(remove)
    }

    fn is_leftover(&self, container: &Container) -> bool {
        let Container { record, state, monitored, .. } = container;
        let Some(creation) = &record.creation else { return false };
        // A monitor removes a container that has started since the boot.
        if *monitored || state.boot_id == self.boot_id || self.boot_id.is_empty() {
            return false;
        }
        creation.boot_id != self.boot_id || creation.starter.is_some_and(|starter| !starter.alive())
    }

    /// Removes a container. `force` kills it if it is running; `volumes` also removes its anonymous
    /// volumes.
    pub fn remove(&self, name: &str, force: bool, volumes: bool) -> Result<(), EngineError> {
        let mut killing = None;
        if force {
            match self.find(name) {
                Err(EngineError::File(damage)) if !damage.is_missing() => return self.remove_damaged(name),
                // Kill the container before taking its lock. Another command may be holding the
                // lock while it waits for the container to stop, and `rm --force` must not wait for
                // that.
                Ok(container) if container.monitored && container.state.status.is_active() => {
                    killing = self.kill_at_once(&container);
                }
                // The container's monitor is dead, so send SIGKILL directly. Do it before taking
                // the container's lock, because a concurrent cleanup may hold the lock until the
                // container has stopped.
                Ok(container) if container.abandoned => {
                    container.state.process.signal(libc::SIGKILL).ok();
                }
                _ => {}
            }
        }
        let locked = self.lock(name)?;
        let mut promise = None;
        if locked.is_active() {
            if !force {
                let container = &locked.container;
                let reason = match container.state.status {
                    Status::Paused => "is paused and cannot be removed; unpause and stop it, or use -f",
                    Status::Restarting => "is restarting and cannot be removed; stop it, or use -f",
                    _ => "is running and cannot be removed; stop it, or use -f",
                };
                return Err(container.state_error(reason));
            }
            promise = self.stop_locked(&locked.container, Some(libc::SIGKILL), Some(0))?;
        }
        let removed = self.remove_locked(locked, volumes);
        drop((promise, killing));
        removed
    }

    /// Kills and removes a container with an unreadable record, releasing everything that can be
    /// found by its id.
    fn remove_damaged(&self, name: &str) -> Result<(), EngineError> {
        let id = self.resolve(name)?;
        let data = self.roots.container_data(&id);
        let step = || EngineError::io(format!("lock container {name}"));
        let _lock = super::lock_file(&data).map_err(step())?;
        let run = self.roots.container_run(&id);
        let record = Box::new(crate::container::record::Record { id: id.clone(), ..Default::default() });
        let state = State::created();
        let container = Container { record, state, data: data.clone(), run, monitored: false, abandoned: false };
        let killing = self.kill_at_once(&container);
        if killing.is_some() {
            self.settle(&container);
        }
        if crate::host::monitor::lock::is_held(&container.run) {
            return Err(EngineError::State {
                name: name.to_owned(),
                reason: format!(
                    "has unreadable files and is still running: kill its process (shoal-monitor {})",
                    container.run.display()
                ),
            });
        }
        let given_back = self.release_resources(&container);
        let removed = self.rootfs_remove(&container);
        given_back.and(removed)?;
        self.volumes().forget(&id)?;
        self.release_slots(&container);
        self.remove_streams(&container);
        remove_data(&data)?;
        file::sync(&self.roots.data.join("containers"))?;
        Ok(self.names().sweep()?)
    }

    /// Removes a locked, stopped container. The record stays until all resources are released, so a
    /// failed `rm` can be repeated.
    pub(super) fn remove_locked(&self, mut locked: Locked, volumes: bool) -> Result<(), EngineError> {
        // If the caller has just stopped the container, only the saved state has its exit.
        let Container { state, data, run, .. } = &locked.container;
        let exited = state.status.is_active().then(|| State::load(data, run).ok()).flatten();
        locked.container.state.status = Status::Removing;
        let reason = if locked.container.record.is_ephemeral() { Unsynced::ShortLived } else { Unsynced::Dispensable };
        match file::save_unsynced(&locked.container.data.join("state.json"), &locked.container.state, reason) {
            // If the disk is too full to save the `Removing` status, remove the container anyway.
            // The user may be removing it to free space.
            Err(error) if error.is_full() => {}
            saved => saved?,
        }
        let container = &locked.container;
        let mut done = self.release_resources(container);
        let removed = self.rootfs_remove(container);
        done = done.and(removed);
        let released = self.release_volumes(&container.record, volumes || container.record.config.remove);
        done.and(released)?;
        self.release_slots(container);
        self.remove_streams(container);
        self.keep_removed(container, exited.as_ref().unwrap_or(&container.state));
        // Report the exit code for clients that wait for the container's removal. They may have
        // missed the `die` event, and a failed first start has none.
        self.event(&container.record, "destroy", &[("exitCode", &container.state.exit_code.to_string())]);
        self.names().release(container.name(), container.id())?;
        remove_data(&container.data)?;
        // `shoal boot` repeats the removal of a container that has `--rm`.
        if !container.record.config.remove {
            file::sync(&self.roots.data.join("containers"))?;
        }
        Ok(())
    }

    /// Ends the wait of clients that attached before a start, and deletes the exec instances.
    fn remove_streams(&self, container: &Container) {
        drop(self.waiting_clients(container));
        fs::remove_dir_all(self.roots.container_streams(container.id())).ok();
    }

    /// Removes container directories left by a killed `create` or `rm`: those that have no record
    /// and are not locked. Returns the number removed.
    pub fn sweep_folders(&self) -> Result<usize, EngineError> {
        self.sweep_sandboxes();
        let mut swept = 0;
        for id in self.ids()? {
            let data = self.roots.container_data(&id);
            if is_recorded(&data) {
                continue;
            }
            // This container directory has no `record.json`. Either a killed command left it
            // behind, or a running `create` or `rm` is working on it and holds its lock. Skip the
            // directory unless we can take that lock.
            let file = kernel::file::open_lock(&data.join("lock"));
            let Ok(file) = file else { continue };
            let Ok(_lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) else { continue };
            if !is_recorded(&data) {
                self.volumes().forget(&id)?;
                remove_data(&data)?;
                swept += 1;
            }
        }
        self.names().sweep()?;
        self.volumes().sweep()?;
        self.networks().forget_resolvers()?;
        Ok(swept)
    }
}

/// Maximum number of attempts to remove a container's directory. An attempt fails if a concurrent
/// [`Engine::sweep_folders`] creates a new lock file in the directory just after it was emptied.
const REMOVALS_MAX: usize = 64;

/// Removes a container's data directory, ignoring missing files.
///
/// `record.json` and the lock file are deleted last, in that order. If the removal is interrupted
/// earlier, the container is still listed and `rm` can be run again.
pub(super) fn remove_data(data: &Path) -> Result<(), EngineError> {
    let Some(entries) = absent(fs::read_dir(data)).map_err(EngineError::io(format!("read {}", data.display())))? else {
        return Ok(());
    };
    for entry in entries.flatten() {
        if entry.file_name() != "record.json" && entry.file_name() != "lock" {
            let path = entry.path();
            // The listing gives the type, which saves the `stat` of `remove_folder` for each file.
            let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
            let removed = if is_file { kernel::file::remove(&path) } else { remove_folder(&path) };
            removed.map_err(EngineError::io(format!("remove {}", path.display())))?;
        }
    }
    for name in ["record.json", "lock"] {
        let path = data.join(name);
        kernel::file::remove(&path).map_err(EngineError::io(format!("remove {}", path.display())))?;
    }
    let mut removed = remove_tree(data);
    for _ in 1..REMOVALS_MAX {
        match &removed {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => removed = remove_tree(data),
            _ => break,
        }
    }
    removed.map_err(EngineError::io(format!("remove {}", data.display())))
}

/// Removes a directory tree. Unmounts file systems in it first, so that mounted data is not
/// deleted.
fn remove_folder(folder: &Path) -> io::Result<()> {
    let Some(meta) = absent(fs::symlink_metadata(folder))? else { return Ok(()) };
    if !meta.is_dir() {
        return kernel::file::remove(folder);
    }
    unmount_below(folder, meta.dev(), 2)?;
    remove_tree(folder)
}

fn unmount_below(folder: &Path, device: u64, depth: u32) -> io::Result<()> {
    for entry in fs::read_dir(folder)?.flatten() {
        let path = entry.path();
        let Ok(meta) = fs::symlink_metadata(&path) else { continue };
        if meta.dev() != device {
            umount2(&path, MntFlags::MNT_DETACH)?;
        } else if meta.is_dir() && depth > 0 {
            unmount_below(&path, device, depth - 1)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roots::Roots;
    use std::collections::BTreeMap;

    #[test]
    fn a_record_of_an_earlier_build_is_refused_and_keeps_its_files_and_volumes() {
        const EARLIER: &str = r#"{"version":1,"id":"aa","name":"web","wish":{"image":"nginx","remove":true}}"#;
        let root = std::env::temp_dir().join(format!("shoal-earlier-record-{}", std::process::id()));
        let roots = Roots::below(&root);
        let engine = Engine::open_existing(&roots);
        let write = |name: &str, text: &str| {
            let path = roots.data.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("containers/aa/record.json", EARLIER);
        write("containers/aa/lock", "");
        write("containers/bb/record.json", r#"{"version":2,"id":"bb","name":"db"}"#);
        write("names/web", "aa");
        engine.volumes().create("notes", &BTreeMap::new(), &BTreeMap::new()).unwrap();
        write("volumes/notes/users/aa", "");

        let (containers, refusals) = engine.all().unwrap();
        assert_eq!(containers.iter().map(Container::id).collect::<Vec<_>>(), ["bb"]);
        let folder = roots.container_data("aa");
        let expected = format!("{}/record.json: an earlier build of shoal wrote it", folder.display());
        assert!(matches!(&refusals[..], [only] if only.contains(&expected)), "{refusals:?}");
        fs::remove_dir_all(roots.container_data("bb")).unwrap();

        for result in [engine.remove("web", false, true), engine.remove("web", true, true), engine.cleanup("web")] {
            assert!(matches!(result, Err(EngineError::EarlierRecord { version: 1, .. })), "{result:?}");
        }
        assert!(engine.prune(&[]).unwrap().removed.is_empty());
        assert!(engine.volumes().prune(|_| true).unwrap().0.is_empty());
        let refusal = engine.unused_networks().unwrap_err().to_string();
        assert!(refusal.contains("container aa: ") && refusal.contains(&expected), "{refusal}");
        assert_eq!(fs::read_to_string(folder.join("record.json")).unwrap(), EARLIER);
        assert_eq!(engine.id_of("web").unwrap().as_deref(), Some("aa"));

        // The error advises this step.
        fs::rename(&folder, root.join("aside")).unwrap();
        assert_eq!(engine.id_of("web").unwrap(), None);
        assert!(engine.all().unwrap().1.is_empty());
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn an_emptied_record_counts_as_removed_only_after_a_reboot() {
        let root = std::env::temp_dir().join(format!("shoal-emptied-record-{}", std::process::id()));
        let roots = Roots::below(&root);
        let engine = Engine::open_existing(&roots);
        let folder = roots.container_data("aa");
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("record.json"), "").unwrap();
        let start_in = |boot_id: &str| {
            let state = State { status: Status::Running, boot_id: boot_id.to_owned(), ..State::created() };
            file::save(&folder.join("state.json"), &state).unwrap();
        };

        start_in(kernel::boot::id().unwrap());
        let refusal = engine.unused_networks().unwrap_err().to_string();
        assert!(is_recorded(&folder) && refusal.contains("shoal rm -f aa"), "{refusal}");
        start_in("earlier");
        assert!(!is_recorded(&folder) && engine.all_or_fail().unwrap().is_empty());
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn removal_succeeds_during_a_concurrent_sweep() {
        let data = std::env::temp_dir().join(format!("shoal-removed-{}", std::process::id()));
        for _ in 0..500 {
            fs::create_dir(&data).unwrap();
            fs::write(data.join("record.json"), "{}").unwrap();
            fs::write(data.join("lock"), "").unwrap();
            std::thread::scope(|scope| {
                // This thread acts like a concurrent `sweep_folders`: it creates the container's
                // lock file again while the directory is being removed.
                scope.spawn(|| {
                    while data.join("record.json").exists() {}
                    for _ in 0..8 {
                        let _ = kernel::file::open_lock(&data.join("lock"));
                    }
                });
                remove_data(&data).unwrap();
            });
            assert!(!data.exists());
        }
    }
}
