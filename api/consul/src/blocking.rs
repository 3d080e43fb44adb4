//! Blocking queries: a request with `?index` waits until its answer has another index.
//!
//! Consul waits until the index is higher. Our nodes share no counter, so any other index ends the
//! wait. The server drops the future of a request when its client hangs up.

use crate::reply::Error;
use crate::request::{Query, Request};
use std::time::Duration;
use tokio::time::Instant;

const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);
/// A wait is longer by a random part of up to this fraction, so that clients do not stay in step.
const JITTER_FRACTION: u32 = 16;

/// The state of one blocking query.
#[derive(Debug)]
pub(crate) struct Wait<'a> {
    request: &'a Request,
    /// The index of the answer that the client has, or 0.
    pub(crate) known: u64,
    deadline: Instant,
}

impl Wait<'_> {
    /// Returns true if an answer with `index` must be sent now.
    pub(crate) fn is_over(&self, index: u64) -> bool {
        index.max(1) != self.known || Instant::now() >= self.deadline
    }

    /// Returns the time until the deadline.
    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Waits for `change` or the deadline. Fails if the caller's token or project ends first.
    pub(crate) async fn until<T>(&self, change: impl Future<Output = T>) -> Result<Option<T>, Error> {
        Ok(self.while_allowed(Box::pin(tokio::time::timeout_at(self.deadline, change))).await?.ok())
    }

    /// Waits for `work`. Fails if the caller's token ends first.
    pub(crate) async fn while_allowed<T>(&self, work: impl Future<Output = T> + Unpin) -> Result<T, Error> {
        let Request { shared, caller, .. } = self.request;
        tokio::select! {
            biased;
            () = shared.revocations.wait(&shared.context, caller) => Err(Error::unknown_token()),
            done = work => caller.check_project(&shared.context).map(|()| done),
        }
    }
}

impl Request {
    /// Starts the wait that `?index` and `?wait` ask for.
    pub(crate) fn wait(&self) -> Result<Wait<'_>, Error> {
        let known = self.query.parse("index")?.unwrap_or(0);
        let time = wait_time(&self.query)?;
        let jitter = (time / JITTER_FRACTION).mul_f64(rand::random());
        Ok(Wait { request: self, known, deadline: Instant::now() + time + jitter })
    }
}

fn wait_time(query: &Query) -> Result<Duration, Error> {
    let nanos = query.get("wait").map(text::quantity::parse_duration_nanos).transpose();
    Ok(match nanos.map_err(|_| Error::bad_request("Invalid wait time"))? {
        None | Some(0) => WAIT_DEFAULT,
        Some(nanos) => Duration::from_nanos(nanos).min(WAIT_MAX),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_has_a_default_and_a_limit() {
        let millis = |query| wait_time(&Query::decode(query).unwrap()).map(|time| time.as_millis());
        assert_eq!(millis("wait="), Ok(300_000));
        assert_eq!(millis("wait=120000ms"), Ok(120_000));
        assert_eq!(millis("wait=9.834657430648804s"), Ok(9_834));
        assert_eq!(millis("wait=2h"), Ok(600_000));
        assert!(millis("wait=soon").is_err());
    }
}
