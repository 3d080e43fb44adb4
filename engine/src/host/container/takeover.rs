//! Recovers a container whose monitor was killed.
//!
//! The container is stopped, and its restart policy decides whether it starts again under a new
//! monitor. Its exit code and any output since the monitor died are lost, so the run counts as
//! failed.

use super::{Engine, Locked};
use crate::container::record::{State, Status};
use crate::error::EngineError;
use crate::host::clock::now;
use crate::host::file::Durable;

/// The exit code recorded when the real one is lost. It is non-zero so that `on-failure` restarts
/// the container.
pub(super) const LOST_CODE: i32 = 255;

impl Engine {
    /// Stops an abandoned container and applies its restart policy. Returns the lock if the
    /// container stays stopped.
    ///
    /// If this process is killed midway, the container remains abandoned and the next cleanup
    /// continues.
    pub(super) fn take_over(&self, mut locked: Locked) -> Result<Option<Locked>, EngineError> {
        // Load the stored state, without the corrections that `Engine::load` applies.
        let mut state = State::load(&locked.container.data, &locked.container.run)?;
        // A `Restarting` container has already exited, and its restart is already counted.
        if state.status != Status::Restarting {
            let container = &locked.container;
            self.end_process(container, true, None, crate::container::stop::timeout_ms(container, None)?)?;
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
            state.save(&container.data, &container.run, Durable::Yes)?;
        }
        if state.status == Status::Exited {
            locked.container = self.load(locked.container.id())?;
            return Ok(Some(locked));
        }
        let id = locked.container.id().to_owned();
        locked.container.state = state.clone();
        // The new monitor waits out the restart delay in the background.
        match self.launch(locked, None) {
            Ok(_) => Ok(None),
            Err(error) => {
                self.try_again(&id, state)?;
                Err(error)
            }
        }
    }

    /// Marks the container as restarting after a failed start, if its policy allows, so that a
    /// later cleanup retries.
    ///
    /// The failure may be temporary: a container whose network it joins may itself be recovering.
    fn try_again(&self, id: &str, mut state: State) -> Result<(), EngineError> {
        let mut locked = self.lock(id)?;
        let container = &locked.container;
        if container.monitored || container.state.status != Status::Exited {
            return Ok(());
        }
        if state.backoff.after_exit(container.record.config.restart_policy, LOST_CODE, 0, false).is_none() {
            return Ok(());
        }
        state.status = Status::Restarting;
        state.error.clone_from(&container.state.error);
        locked.container.state = state;
        locked.save_state()
    }
}
