//! Recovers a container whose monitor was killed.
//!
//! The container is stopped, and its restart policy decides whether it starts again under a new
//! monitor. Its exit code and any output since the monitor died are lost, so the run counts as
//! failed.

use super::{Engine, Locked};
use crate::container::record::{State, Status};
use crate::error::EngineError;
use kernel::time::now;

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
        let id = locked.container.id().to_owned();
        locked.container.state = state.clone();
        // The restart policy wants the container restarted. Launch its new monitor process right
        // away; the monitor itself waits out the restart delay.
        match self.launch(locked, None) {
            Ok(_) => Ok(None),
            Err(error) => {
                self.try_again(&id, state)?;
                Err(error)
            }
        }
    }

    /// After a failed restart, sets the status back to `Restarting` if the restart policy allows
    /// another attempt. A later `container cleanup` then tries again.
    ///
    /// A retry can succeed because some failures are temporary. For example, the container named in
    /// `--network container:NAME` may not be running again yet.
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
