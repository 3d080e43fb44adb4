//! Collects the properties of the host that affect container setup, such as the effective uid and
//! rootless mode.

use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use super::procfs::Procfs;
use crate::error::{During, Error, Result};
use crate::facts::HostFacts;
use crate::namespaces::{Kind, Namespaces};

/// The value of `--rootless`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Rootless {
    /// Detect rootless mode from the uid and the user namespace.
    #[default]
    Auto,
    /// Use the given value.
    Explicit(bool),
}

/// Collects the [`HostFacts`] for the current process.
pub fn facts(procfs: &Procfs, rootless: Rootless) -> Result<HostFacts> {
    let euid = nix::unistd::geteuid().as_raw();
    let in_user_namespace = !is_whole(&procfs.read("self/uid_map")?);
    let rootless = match rootless {
        Rootless::Explicit(is_rootless) => is_rootless,
        Rootless::Auto => euid != 0 || in_user_namespace,
    };
    let has_kcore = nix::sys::stat::stat("/proc/kcore").is_ok();
    Ok(HostFacts { euid, in_user_namespace, rootless, has_kcore, notify_socket: None })
}

/// Returns the kinds of namespace whose configured path refers to the runtime's own namespace,
/// which means that the container shares it with the host. Paths that cannot be opened are skipped
/// here, because joining them reports the error later.
pub fn hosts(procfs: &Procfs, namespaces: &Namespaces) -> Result<Vec<Kind>> {
    let mut found = Vec::new();
    for (kind, path) in &namespaces.join {
        let Ok(theirs) = std::fs::metadata(path) else { continue };
        let own = procfs.namespace("self", kind.proc_name())?;
        let own = nix::sys::stat::fstat(&own).during(|| format!("examine the {} namespace", kind.word()))?;
        if (own.st_dev, own.st_ino) == (theirs.dev(), theirs.ino()) {
            found.push(*kind);
        }
    }
    Ok(found)
}

/// Returns the effective user id.
pub fn effective_uid() -> u32 {
    nix::unistd::geteuid().as_raw()
}

/// Returns the effective user and group ids.
pub fn effective_ids() -> (u32, u32) {
    (effective_uid(), nix::unistd::getegid().as_raw())
}

/// Creates a non-root user's default state directory and checks that only this user can write to
/// it.
///
/// The directory may be under `/tmp`, where an attacker could create it first and plant state
/// files. Does nothing for root.
pub fn private_root(path: &Path) -> Result<()> {
    let user = effective_uid();
    if user == 0 {
        return Ok(());
    }
    let operation = || format!("create the state directory {}", path.display());
    match std::fs::DirBuilder::new().mode(0o700).create(path) {
        Err(cause) if cause.kind() == std::io::ErrorKind::AlreadyExists => {}
        made => made.during(operation)?,
    }
    let found = std::fs::symlink_metadata(path).during(operation)?;
    if found.is_dir() && found.uid() == user && found.mode() & 0o022 == 0 {
        return Ok(());
    }
    let reason = format!(
        "{} is not a directory that only user {user} can write; remove it, or set --root or XDG_RUNTIME_DIR",
        path.display()
    );
    Err(Error::refusal("--root", reason))
}

/// Returns `true` if the `uid_map` text maps every id to itself, as it does in the initial user
/// namespace.
fn is_whole(map: &str) -> bool {
    let mut fields = map.split_ascii_whitespace();
    let whole = ["0", "0", "4294967295"];
    whole.iter().all(|want| fields.next() == Some(want)) && fields.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_identity_map_indicates_the_initial_namespace() {
        assert!(is_whole("         0          0 4294967295\n"));
        assert!(!is_whole("0 1000 1\n1 100000 65536\n"));
        assert!(!is_whole(""));
    }
}
