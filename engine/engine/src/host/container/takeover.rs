//! Recovers a container whose monitor was killed.
//!
//! The container is stopped, and its restart policy decides whether it starts again under a new
//! monitor. Its exit code and any output since the monitor died are lost, so the run counts as
//! failed.
//!
//! A restart can fail before there is a monitor, for example while a mount's source is missing. The
//! saved status then stays `Restarting`, and `container cleanup --retry` repeats the attempt.

use super::{Engine, Locked};
use crate::container::record::{State, Status};
use crate::container::restart::Backoff;
use crate::error::EngineError;
use container::RestartPolicy;
use kernel::process::ProcessId;
use kernel::time::now;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A file in a container's data directory. The process that repeats a failed restart locks it.
const RETRY_LOCK: &str = "retry.lock";
/// The interval at which that process checks whether the restart is still pending.
const RETRY_POLL: Duration = Duration::from_millis(500);

/// The exit code recorded for a container whose real exit code was lost because its monitor process
/// was killed. It is non-zero, so that the `on-failure` policy restarts the container.
pub(super) const LOST_CODE: i32 = 255;

impl Engine {
    /// Stops a container whose monitor process was killed, and applies its restart policy. Returns
    /// the still-locked container if it stays stopped, or `None` if it is being restarted.
    ///
    /// If this function is interrupted, the next `container cleanup` finishes the work.
    pub(super) fn take_over(&self, mut locked: Locked) -> Result<Option<Locked>, EngineError> {
        // Read the state as the dead monitor last saved it. The copy in `locked` is unsuitable,
        // because loading a container without a live monitor may rewrite its status to `Exited`.
        let mut state = State::load(&locked.container.data, &locked.container.run)?;
        // Stop the container and record its exit. Skip this if the status is `Restarting`, because
        // the old monitor has then already recorded the exit.
        if state.status != Status::Restarting {
            let container = &locked.container;
            // A container with a lease gets no time to stop, because its guard may be dead too.
            let grace = container.record.lease().map(|_| 0);
            self.end_process(container, true, None, crate::container::stop::timeout_ms(container, grace)?)?;
            state.finished = now();
            state.exit_code = LOST_CODE;
            "its monitor was killed: its exit code and the end of its log are lost".clone_into(&mut state.error);
            state.health = None;
            self.event(&container.record, "die", &[("exitCode", &LOST_CODE.to_string())]);
            let ran_ms = state.finished.saturating_sub(state.started) / 1_000_000;
            let policy = container.record.config.restart_policy;
            let again = state.backoff.after_exit(policy, LOST_CODE, ran_ms, state.stopped_by_hand).is_some();
            state.status = if again { Status::Restarting } else { Status::Exited };
            state.restart_count += u32::from(again);
            state.save(&container.data, &container.run)?;
        }
        if self.has_lost_lease(&locked.container) {
            state.status = Status::Exited;
            crate::container::lease::ENDED.clone_into(&mut state.error);
            state.save(&locked.container.data, &locked.container.run)?;
        }
        if state.status == Status::Exited {
            locked.container = self.load(locked.container.id())?;
            return Ok(Some(locked));
        }
        locked.container.state = state;
        // The restart policy wants the container restarted. Launch its new monitor process right
        // away; the monitor itself waits out the restart delay.
        self.launch(locked, None).map(|_| None)
    }

    /// Marks a container whose start at boot has failed as waiting for a restart, and starts the
    /// retries.
    pub(crate) fn restart_later(&self, id: &str) -> Result<(), EngineError> {
        let mut locked = self.lock(id)?;
        if !locked.is_active()
            && locked.container.state.status == Status::Exited
            && !locked.container.state.stopped_by_hand
        {
            let state = &mut locked.container.state;
            state.status = Status::Restarting;
            state.backoff = Backoff::default();
            state.process = ProcessId::default();
            state.monitor = ProcessId::default();
            self.boot_id.clone_into(&mut state.boot_id);
            locked.save_state()?;
        }
        drop(locked);
        self.spawn_retries(id)
    }

    /// Runs [`Self::retry_restart`] in a background process, if the container waits for a restart
    /// without a monitor.
    pub fn spawn_retries(&self, id: &str) -> Result<(), EngineError> {
        if !self.find(id).is_ok_and(|container| container.abandoned) {
            return Ok(());
        }
        let words = self.own_command()?;
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).args(["container", "cleanup", "--retry", id]).current_dir("/").process_group(0);
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        spawned.map(drop).map_err(EngineError::io("start the process that retries the start"))
    }

    /// Repeats a failed restart with the delays of the restart policy, until the container has a
    /// monitor, is stopped or is removed. Returns at once if another process does that.
    pub fn retry_restart(&self, id: &str) -> Result<(), EngineError> {
        let path = self.find(id)?.data.join(RETRY_LOCK);
        let lock = File::create(&path).map_err(EngineError::io(format!("create {}", path.display())))?;
        if lock.try_lock().is_err() {
            return Ok(());
        }
        let mut last = Instant::now();
        let mut backoff = Backoff::default();
        loop {
            std::thread::sleep(RETRY_POLL);
            // The lock waits for the outcome of another command's attempt.
            let is_pending = match self.lock(id) {
                Ok(locked) => locked.container.abandoned,
                Err(_) => path.exists(),
            };
            if !is_pending {
                return Ok(());
            }
            if last.elapsed() >= Duration::from_millis(backoff.pause_ms()) {
                // The container's state keeps the error.
                if self.cleanup(id).is_ok() {
                    return Ok(());
                }
                backoff.after_exit(RestartPolicy::Always, LOST_CODE, 0, false);
                last = Instant::now();
            }
        }
    }
}
