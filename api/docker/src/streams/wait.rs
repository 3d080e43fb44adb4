//! `POST /containers/{name}/wait`.
//!
//! The exit code comes from the event log. It is still there when a container that is removed on
//! exit has already gone.

use crate::context::Context;
use crate::error::ApiError;
use crate::events::Subscription;
use crate::request::{Hangup, Request};
use crate::response::{JSON, Response};
use crate::version::Version;
use crate::watch::RECHECK;
use engine::container::record::State;
use engine::event::Event;
use engine::{Engine, EngineError};
use serde_json::json;

/// The change for which a client waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    NotRunning,
    NextExit,
    Removed,
}

impl Condition {
    fn of(request: &Request) -> Result<Self, ApiError> {
        match request.query("condition").filter(|_| request.version >= Version::v1(30)) {
            None | Some("not-running") => Ok(Self::NotRunning),
            Some("next-exit") => Ok(Self::NextExit),
            Some("removed") => Ok(Self::Removed),
            Some(_) if request.version < Version::v1(42) => Ok(Self::NotRunning),
            Some(other) => Err(ApiError::bad_request(format!("invalid condition: {other:?}"))),
        }
    }

    /// Returns true if a container that was in the state `first` meets the condition in `now`.
    fn is_met(self, first: &State, now: &State) -> bool {
        let has_run = first.status.is_active() || now.started != first.started;
        match self {
            Self::NotRunning => !now.status.is_active(),
            Self::NextExit => has_run && !now.status.is_active(),
            Self::Removed => false,
        }
    }
}

pub(super) fn wait(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let engine = context.engine.clone();
    let condition = Condition::of(request)?;
    let hangup = request.hangup();
    // Subscribe before answering, because the client starts the container once it has the headers.
    let events = Subscription::new(&engine, false)?;
    let container = engine.find(request.name())?;
    let waiter = Waiter { engine, id: container.id().to_owned(), condition, code: container.state.exit_code };
    Ok(Response::stream(JSON, move |out| {
        if let Some(code) = waiter.run(events, &container.state, &hangup)? {
            out.json_line(&json!({"Error": null, "StatusCode": code}))?;
        }
        Ok(())
    }))
}

struct Waiter {
    engine: Engine,
    id: String,
    condition: Condition,
    /// The container's latest known exit code.
    code: i32,
}

impl Waiter {
    /// Blocks until the condition is met and returns the exit code, or `None` if the client leaves.
    fn run(mut self, mut events: Subscription, first: &State, hangup: &Hangup) -> Result<Option<i32>, ApiError> {
        loop {
            // The container's state is checked too, because no event reports a killed monitor or a
            // cancelled restart. Load it first: all events that led to it are then in the log.
            let state = match self.engine.load(&self.id) {
                Err(EngineError::NoSuchContainer { .. }) => None,
                loaded => Some(loaded?.state),
            };
            if events.news()?.iter().any(|event| self.is_ended_by(event)) {
                return Ok(Some(self.code));
            }
            match state {
                None => return Ok(Some(self.code)),
                Some(state) if self.condition.is_met(first, &state) => return Ok(Some(state.exit_code)),
                Some(_) => {}
            }
            if !events.wait(hangup, Some(RECHECK)) {
                return Ok(None);
            }
        }
    }

    /// Takes the exit code from an event of the container. Returns true if the event ends the wait.
    fn is_ended_by(&mut self, event: &Event) -> bool {
        if event.id != self.id || !matches!(event.action.as_str(), "die" | "destroy") {
            return false;
        }
        self.code = event.attributes.get("exitCode").and_then(|code| code.parse().ok()).unwrap_or(self.code);
        let is_end = event.action == "destroy" || self.condition != Condition::Removed;
        if is_end {
            self.engine.await_effect(event);
        }
        is_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::container::record::Status;

    #[test]
    fn an_earlier_exit_is_not_the_next_exit() {
        let state = |status, started| State { status, started, ..State::created() };
        let exited = state(Status::Exited, 1);
        let running = state(Status::Running, 2);
        let again = state(Status::Exited, 2);
        assert!(Condition::NotRunning.is_met(&exited, &exited) && !Condition::NextExit.is_met(&exited, &exited));
        assert!(Condition::NextExit.is_met(&exited, &again) && Condition::NextExit.is_met(&running, &again));
        assert!(!Condition::NextExit.is_met(&exited, &running) && !Condition::Removed.is_met(&running, &again));
    }
}
