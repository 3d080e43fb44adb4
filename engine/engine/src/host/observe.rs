//! Writes and reads ring files, hands over data for archiving, and starts compactions.
//!
//! ```text
//! run/host.ring                    the samples of the host; its writer holds run/host.lock
//! run/containers/ID/metrics.ring      the samples of a running container
//! data/containers/ID/metrics.ring     the samples of a stopped container
//! data/observe/removed/ID/            description, ring and logs of a removed container
//! data/observe/rotated/ID/            description, and log files that rotation would have deleted
//! data/observe/rotated/ID/current     the open file of a log that no container writes
//! data/observe/backlog             the work that waits for the next compaction
//! ```
//!
//! No failure in this module affects a container: the sample or the file is lost instead.

pub(crate) mod compaction;
pub(crate) mod container;
pub(crate) mod kept;
pub(crate) mod machine;
pub(crate) mod ring;
mod source;

use crate::observe::Setup;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// The name of a container's ring file.
pub(crate) const RING: &str = "metrics.ring";
/// The name of the host's ring file.
pub(crate) const HOST_RING: &str = "host.ring";
/// The name of the directory for metrics and kept logs in the data directory.
pub(crate) const FOLDER: &str = "observe";

/// Creates a directory that only its owner can read. It creates no parent, so that a deleted data
/// directory stays deleted.
fn create_private(folder: &Path) -> std::io::Result<()> {
    std::fs::DirBuilder::new().mode(0o700).create(folder)
}

/// Prepares a `shoal` command that runs in the background, without output.
pub(crate) fn background(setup: &Setup, words: &[&str]) -> Option<Command> {
    let (program, arguments) = setup.shoal.split_first()?;
    let mut command = Command::new(program);
    command.args(arguments).args(words).current_dir("/").stdout(Stdio::null()).stderr(Stdio::null());
    Some(command)
}
