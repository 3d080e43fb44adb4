//! Starts `shoal container backup` when the backup policy of the monitor's container is due.
//!
//! The monitor knows no schedule. That command writes the time of its next start to a file in the
//! run directory (see [`crate::host::backup_timer`]).

use crate::host::backup_timer;
use crate::monitor::Plan;
use kernel::time::now_ms;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Delay of the first start, and the interval for noticing the end of the command.
const POLL: Duration = Duration::from_secs(1);
/// Delay until a command that was killed starts again. It is also the longest sleep, because the
/// system clock may jump or the host may be suspended.
const PAUSE_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Backups {
    /// The time of the next [`Self::tick`].
    pub(super) due: Option<Instant>,
    /// The running command. It outlives the monitor, which reaps it like every child.
    running: Option<OwnedFd>,
}

impl Backups {
    /// Schedules the first look of a run, which makes up for missed backups.
    pub(super) fn started(&mut self, plan: &Plan) {
        self.due = (!plan.backup.is_empty()).then(|| Instant::now() + POLL);
    }

    pub(super) fn tick(&mut self, plan: &Plan) {
        self.running.take_if(|handle| kernel::process::pidfd_send_signal(handle.as_fd(), 0).is_err());
        // The working directory is the container's run directory.
        let run = Path::new(".");
        let left_ms = backup_timer::get(run).saturating_sub(now_ms()).min(PAUSE_MS);
        if self.running.is_none() && left_ms == 0 {
            backup_timer::set(run, now_ms() + PAUSE_MS);
            self.running = start(&plan.backup);
        }
        let is_waiting = self.running.is_none() && left_ms > 0;
        self.due = Some(Instant::now() + if is_waiting { Duration::from_millis(left_ms) } else { POLL });
    }
}

fn start(words: &[String]) -> Option<OwnedFd> {
    let (program, arguments) = words.split_first()?;
    let mut command = Command::new(program);
    command.args(arguments).current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let child = command.process_group(0).spawn().ok()?;
    kernel::process::pidfd_open(i32::try_from(child.id()).ok()?).ok()
}
