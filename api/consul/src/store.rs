//! Reads and writes of the consistent store, which holds keys and sessions.

use crate::reply::{Answer, Error, Reply};
use crate::request::Request;
use client::Problem;
use cluster::locks::Consistency;
use locks::{Command, Outcome, Refusal, SessionId, State};

impl Request {
    /// Consul's default mode may be stale for a moment after an election. Ours never is.
    pub(crate) fn consistency(&self) -> Result<Consistency, Error> {
        match (self.query.has("stale"), self.query.has("consistent")) {
            (true, true) => Err(Error::bad_request("Cannot specify ?stale with ?consistent, conflicting semantics.")),
            (true, false) => Ok(Consistency::Stale),
            (false, _) => Ok(Consistency::Linearizable),
        }
    }

    /// Waits as a blocking query asks, and returns the results of `index` and `copy`.
    pub(crate) async fn read_store<T: Send>(
        &self,
        index: impl Fn(&State) -> u64 + Sync,
        copy: impl Fn(&State) -> T + Sync,
    ) -> Result<(u64, T), Error> {
        let consistency = self.consistency()?;
        let wait = self.wait()?;
        let context = self.context();
        let mut changes = context.store_changes();
        let due = |state: &State| Some(index(state)).filter(|index| wait.is_over(*index));
        loop {
            changes.mark_unchanged();
            let read = |state: &State| due(state).map(|index| (index, copy(state)));
            if let Some(found) = Box::pin(context.read_store(self.principal(), consistency, read)).await? {
                return Ok(found);
            }
            // Changes of other keys are ruled out on this node's copy, without asking the leader.
            while let Some(changed) = wait.until(changes.changed()).await? {
                changed.map_err(|_| Problem::ending())?;
                if Box::pin(context.read_store(self.principal(), Consistency::Stale, &due)).await?.is_some() {
                    break;
                }
            }
        }
    }

    /// Commits a command. The outcome is never [`Outcome::Refused`].
    pub(crate) async fn change_store(&self, command: Command) -> Result<Outcome, Error> {
        match self.context().change_store(self.principal(), command).await? {
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            outcome => Ok(outcome),
        }
    }

    /// Encodes a body of about `bytes` bytes, on another thread if that takes long.
    pub(crate) async fn large_json(&self, bytes: usize, value: impl serde::Serialize + Send + 'static) -> Answer {
        const INLINE_BYTES_MAX: usize = 256 << 10;
        let reservation = self.shared.answers.reserve(&self.party(), bytes)?;
        if bytes <= INLINE_BYTES_MAX {
            return Ok(self.json(&value).counted(reservation));
        }
        let is_pretty = self.query.has("pretty");
        let encode = move || Reply::json(&value, is_pretty).counted(reservation);
        Ok(tokio::task::spawn_blocking(encode).await.map_err(|_| Problem::ending())?)
    }
}

pub(crate) fn refused(refusal: &Refusal) -> Error {
    let status = match refusal {
        Refusal::Invalid(_) => 400,
        Refusal::TooLarge { .. } => 413,
        Refusal::NoSession(_) | Refusal::Full { .. } => 500,
    };
    Error::new(status, refusal)
}

pub(crate) fn parse_session(text: &str) -> Result<SessionId, Error> {
    let reason = if text.len() == 36 { "Invalid UUID" } else { "UUID must be 36 characters" };
    text.parse().map_err(|_| Error::new(500, format!("failed session lookup: index error: {reason}")))
}
