//! Applies the Landlock rules right before the process executes its program.
//!
//! Paths are resolved inside the container, as its user. Rights that the kernel does not support
//! are skipped unless `disableBestEffort` is set.

use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use super::super::root_dir::is_directory;
use super::super::sys::landlock as sys;
use crate::error::{During, Error, Result};
use crate::plan::landlock::{FILE_RIGHTS, Landlock, NETWORK_RIGHTS, OF_A_FILE, known_to};

/// Restricts this process with the given Landlock rules.
pub(super) fn confine(wanted: &Landlock) -> Result<()> {
    let lack = |hint: &str| Error::HostLack { what: "landlock".into(), hint: hint.to_owned() };
    let version = match sys::version() {
        Ok(version) => version,
        // These errors mean that the kernel lacks Landlock or has it disabled. Run the process
        // without Landlock, unless the configuration requires it (`strict`).
        Err(Errno::ENOSYS | Errno::EOPNOTSUPP) if !wanted.strict => return Ok(()),
        Err(Errno::ENOSYS | Errno::EOPNOTSUPP) => {
            return Err(lack("add it to the kernel's lsm= list, or leave disableBestEffort out"));
        }
        Err(errno) => return Err(errno).during(|| "query landlock's version"),
    };
    let files = known_to(&FILE_RIGHTS, version);
    let network = known_to(&NETWORK_RIGHTS, version);
    if wanted.strict && (wanted.files & !files, wanted.network & !network) != (0, 0) {
        return Err(lack(
            "the kernel is too old for some of the rights; leave disableBestEffort out to do without them",
        ));
    }
    let files = wanted.files & files;
    let network = wanted.network & network;
    if (files, network) == (0, 0) {
        return Ok(());
    }
    let rules = sys::ruleset(files, network).during(|| "create the landlock rules")?;
    for (rights, path) in &wanted.paths {
        let operation = || format!("allow access below {path} (landlock)");
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        let below = nix::fcntl::open(path.as_str(), flags, Mode::empty()).during(operation)?;
        let of_it = if is_directory(below.as_fd()).during(operation)? { u64::MAX } else { OF_A_FILE };
        match rights & files & of_it {
            0 => {}
            rights => sys::allow_path(rules.as_fd(), rights, below.as_fd()).during(operation)?,
        }
    }
    for (rights, port) in &wanted.ports {
        match rights & network {
            0 => {}
            rights => {
                sys::allow_port(rules.as_fd(), rights, *port).during(|| format!("allow port {port} (landlock)"))?
            }
        }
    }
    sys::restrict_self(rules.as_fd()).during(|| "enforce the landlock rules")
}
