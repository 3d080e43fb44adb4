//! Freezes and thaws a cgroup of version 1 or 2 through files that stay open.

use super::folder;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// The freezer of one cgroup. It does not follow a restart, which creates a new cgroup.
#[derive(Debug)]
pub(crate) struct Freezer {
    pub(crate) folder: PathBuf,
    control: File,
    /// `cgroup.events` on version 2. On version 1, the control file also tells the state.
    events: Option<File>,
}

impl Freezer {
    pub(crate) fn open(cgroup: &str) -> io::Result<Self> {
        let open = |path| File::options().read(true).write(true).open(path);
        let old = folder("freezer", cgroup);
        if let Ok(control) = open(old.join("freezer.state")) {
            return Ok(Self { folder: old, control, events: None });
        }
        let folder = folder("unified", cgroup);
        let events = File::open(folder.join("cgroup.events"))?;
        Ok(Self { control: open(folder.join("cgroup.freeze"))?, events: Some(events), folder })
    }

    /// Begins to freeze. A process that waits for a disk stops only afterwards.
    pub(crate) fn freeze(&self) -> io::Result<()> {
        self.control.write_all_at(if self.events.is_some() { b"1" } else { b"FROZEN" }, 0)
    }

    pub(crate) fn thaw(&self) -> io::Result<()> {
        self.control.write_all_at(if self.events.is_some() { b"0" } else { b"THAWED" }, 0)
    }

    /// Returns true if all processes have stopped.
    pub(crate) fn is_frozen(&self) -> io::Result<bool> {
        let mut text = [0; 128];
        let length = self.events.as_ref().unwrap_or(&self.control).read_at(&mut text, 0)?;
        Ok(text[..length].split(|byte| *byte == b'\n').any(|line| line == b"FROZEN" || line == b"frozen 1"))
    }
}
