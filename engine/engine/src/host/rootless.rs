//! Rootless mode: the engine runs in a user namespace, in which the user is root, and in its own
//! mount namespace.
//!
//! The first command creates both namespaces and an idle process that keeps them alive; later
//! commands join them. Subordinate ids are mapped with newuidmap(1) and newgidmap(1). If that
//! fails, only the user's own id is mapped.

use crate::error::EngineError;
use crate::host::userns::Holder;
use crate::roots::Roots;
use kernel::file::{self, Unsynced};
use kernel::process::ProcessId;
use nix::fcntl::FlockArg;
use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::process::Command;

const RECORD: &str = "rootless.json";
const LOCK: &str = "rootless.lock";
/// Each command holds a shared lock on this file, which keeps the idle process from exiting.
const USERS: &str = "rootless-users.lock";
const RECORD_VERSION: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    version: u32,
    boot_id: String,
    process: ProcessId,
}

/// Enters the user and mount namespaces in which rootless shoal runs, creating them if needed.
/// Returns warnings for the user. No namespace is entered if the caller is root.
///
/// Must be called before any thread is spawned.
pub fn enter(roots: &Roots, monitor: &Path) -> Result<Vec<String>, EngineError> {
    if let Some(uid) = kernel::user::rootless()
        && roots.run.starts_with(crate::host::roots::shared_run(uid))
    {
        for folder in [&crate::host::roots::shared_run(uid), &roots.run] {
            private(folder)?;
        }
    }
    if nix::unistd::geteuid().is_root() {
        return Ok(Vec::new());
    }
    let step = |step: &'static str| move |error: io::Error| EngineError::io(step)(error);
    // Read the user's uid now, before this process enters the user namespace in which it has uid 0.
    let uid = kernel::user::rootless().unwrap_or_default();
    let mut folders = fs::DirBuilder::new();
    folders.recursive(true).mode(0o700);
    folders.create(&roots.run).map_err(EngineError::io(format!("create {}", roots.run.display())))?;
    let users = roots.run.join(USERS);
    let used = file::open_lock(&users).and_then(|open| open.lock_shared().map(|()| open));
    std::mem::forget(used.map_err(step("lock the user's namespaces"))?);
    let lock = kernel::file::open_lock(&roots.run.join(LOCK));
    let lock = lock.and_then(|file| kernel::file::flock(file, FlockArg::LockExclusive));
    let lock = lock.map_err(step("lock the user's namespaces"))?;
    let path = roots.run.join(RECORD);
    let boot_id = kernel::boot::id().unwrap_or_default().to_owned();
    let known =
        file::load::<Record>(&path).ok().filter(|record| record.version == RECORD_VERSION && record.boot_id == boot_id);
    let mut warnings = Vec::new();
    let process = match &known {
        Some(record) if !record.process.is_ending() => record.process,
        _ => {
            let holder = Holder::start_with_mounts(monitor, &users).map_err(step("create a user namespace"))?;
            if let Err(why) = map_subordinate(holder.pid(), uid) {
                // One warning for each boot is enough.
                warnings.extend(known.is_none().then(|| format!("{why}: only one user id is available in containers")));
                holder.map_self().map_err(step("map this user to root of a user namespace"))?;
            }
            let process = holder.stay().map_err(step("keep the user namespace"))?;
            file::save_unsynced(&path, &Record { version: RECORD_VERSION, boot_id, process }, Unsynced::UntilReboot)?;
            process
        }
    };
    drop(lock);
    let open = |kind: &str| fs::File::open(format!("/proc/{}/ns/{kind}", process.pid));
    let user = open("user");
    let mounts = open("mnt");
    // If this process were the last user of its mount namespace, the kernel would detach the mounts
    // there, and `/proc/self/exe` would lose the path to the other programs.
    std::mem::forget(fs::File::open("/proc/self/ns/mnt").map_err(step("open the mount namespace"))?);
    let cwd = std::env::current_dir().map_err(step("find the working directory"))?;
    let entered = user.and_then(|user| Ok((user, mounts?))).and_then(|(user, mounts)| {
        setns(user, CloneFlags::CLONE_NEWUSER)?;
        setns(mounts, CloneFlags::CLONE_NEWNS)?;
        Ok(())
    });
    entered.map_err(step("enter the user's namespaces"))?;
    // Restore the working directory, which `setns` reset to `/` when we entered the mount
    // namespace.
    std::env::set_current_dir(cwd).map_err(step("return to the working directory"))?;
    Ok(warnings)
}

/// Creates a private directory in a shared location such as `/tmp`. Rejects an existing one that
/// another user owns or can write to, since that user could inject programs into containers.
fn private(folder: &Path) -> Result<(), EngineError> {
    let step = || EngineError::io(format!("create {}", folder.display()));
    match fs::DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(step()(error)),
        _ => {}
    }
    let found = fs::symlink_metadata(folder).map_err(step())?;
    let problem = if !found.is_dir() {
        "is not a directory".to_owned()
    } else if found.uid() != nix::unistd::geteuid().as_raw() {
        format!("belongs to user {}", found.uid())
    } else if found.mode() & 0o022 != 0 {
        "can be written by others".to_owned()
    } else {
        return Ok(());
    };
    Err(EngineError::Invalid(format!("{} {problem}: set XDG_RUNTIME_DIR to a folder of your own", folder.display())))
}

/// Writes the uid and gid maps of process `pid` with `newuidmap` and `newgidmap`. Id 0 maps to the
/// calling user. Ids 1 and above map to the user's ranges in `/etc/subuid` and `/etc/subgid`.
fn map_subordinate(pid: u32, uid: u32) -> Result<(), String> {
    // Without a name, only the numeric entries of the two files match.
    let name = super::nss::user_name(uid).unwrap_or_default();
    let gid = nix::unistd::getegid().as_raw();
    for (program, file, own) in [("newuidmap", "/etc/subuid", uid), ("newgidmap", "/etc/subgid", gid)] {
        let text = fs::read_to_string(file).unwrap_or_default();
        let ranges = ranges(&text, &name, uid);
        if ranges.is_empty() {
            return Err(format!("{file} has no subordinate ids for user {uid}"));
        }
        let mut command = Command::new(program);
        command.arg(pid.to_string()).args(["0".to_owned(), own.to_string(), "1".to_owned()]);
        let mut inside = 1;
        for (first, count) in ranges {
            command.args([inside, first, count].map(|number: u32| number.to_string()));
            inside += count;
        }
        let output = command.output().map_err(|error| format!("execute {program} (package uidmap): {error}"))?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
    }
    Ok(())
}

/// Parses a user's (start, count) ranges from `/etc/subuid` or `/etc/subgid`.
fn ranges(text: &str, name: &str, uid: u32) -> Vec<(u32, u32)> {
    let uid = uid.to_string();
    let range = |line: &str| {
        let mut fields = line.split(':');
        let owner = fields.next().filter(|owner| *owner == name && !name.is_empty() || *owner == uid)?;
        let _ = owner;
        Some((fields.next()?.parse().ok()?, fields.next()?.trim().parse().ok()?))
    };
    text.lines().filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_folder_that_others_can_write_or_own_is_refused() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let scratch = std::env::temp_dir().join(format!("shoal-private-{}", std::process::id()));
        fs::create_dir(&scratch).unwrap();
        let own = scratch.join("own");
        private(&own).unwrap();
        private(&own).unwrap();
        assert_eq!(fs::metadata(&own).unwrap().mode() & 0o7777, 0o700);
        fs::set_permissions(&own, fs::Permissions::from_mode(0o770)).unwrap();
        assert!(private(&own).unwrap_err().to_string().contains("XDG_RUNTIME_DIR"));
        fs::set_permissions(&own, fs::Permissions::from_mode(0o755)).unwrap();
        symlink(&own, scratch.join("link")).unwrap();
        assert!(private(&scratch.join("link")).unwrap_err().to_string().contains("is not a directory"));
        // Check that a directory owned by another user is rejected. Setting that up needs root.
        if nix::unistd::geteuid().is_root() {
            std::os::unix::fs::chown(&own, Some(12345), None).unwrap();
            assert!(private(&own).unwrap_err().to_string().contains("belongs to user 12345"));
        } else {
            testkit::skip("root");
        }
        fs::remove_dir_all(&scratch).unwrap();
    }

    #[test]
    fn a_users_ranges_are_found_by_name_and_by_number() {
        let text = "root:1:2\nann:100000:65536\n1000:300000:10\nbad line\nann:x:1\n";
        assert_eq!(ranges(text, "ann", 1000), [(100_000, 65_536), (300_000, 10)]);
        assert_eq!(ranges(text, "", 7), []);
    }
}
