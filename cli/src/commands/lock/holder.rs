//! The requests with which `shoal lock` takes, keeps and releases a lock.

use super::schedule::Schedule;
use crate::error::Error;
use client::view::{LockClaim, LockHolder, LockView};
use client::{Client, ClientError, ProblemKind, request};
use kernel::time::since_boot;
use std::io::PipeReader;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use text::words::printable;

/// The pause after a failed request.
const RETRY: Duration = Duration::from_millis(200);
/// The longest wait for a held lock within one request.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// A waiter gives up when its requests have failed for this long after the first answer.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// The longest wait for a release. Without one, the lock is free after its TTL.
const RELEASE_WITHIN: Duration = Duration::from_secs(5);

/// One claim on a lock.
#[derive(Debug, Clone)]
pub(super) struct Holder {
    client: Client,
    pub(super) name: String,
    claim: LockClaim,
}

/// The end of the wait for a lock.
#[derive(Debug)]
pub(super) enum Waited {
    Acquired {
        token: u64,
        schedule: Schedule,
    },
    /// The lock is not free, for this reason.
    Held(String),
}

/// The results of the thread that renews a lock.
#[derive(Debug)]
pub(super) struct Renewals {
    latest: Arc<Mutex<(Schedule, Option<ClientError>)>>,
    /// Becomes readable when the lock is lost.
    pub(super) refused: PipeReader,
}

impl Renewals {
    pub(super) fn schedule(&self) -> Schedule {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).0
    }

    /// Returns the reason why the last renewal failed.
    pub(super) fn failure(&self) -> Error {
        let failure = self.latest.lock().unwrap_or_else(PoisonError::into_inner).1.take();
        failure.map_or_else(|| Error::new("no renewal was confirmed in time"), Error::from)
    }
}

fn is_lost(error: &ClientError) -> bool {
    error.status() == Some(409)
}

impl Holder {
    pub(super) fn new(client: &Client, name: String, holder: String, ttl_ms: u64) -> Self {
        let id = locks::SessionId(kernel::random::bytes()).to_string();
        Self { client: client.clone(), name, claim: LockClaim { id, holder, ttl_ms } }
    }

    /// Waits for the lock. A failure of the first request is final, so that a mesh without a
    /// majority is reported at once. Later ones are retried, because nodes restart.
    pub(super) fn acquire(&self, patience: Option<Duration>, waits: impl FnOnce(&str)) -> Result<Waited, Error> {
        let end = patience.map_or(Duration::MAX, |patience| since_boot().saturating_add(patience));
        let mut waits = Some(waits);
        let mut answered: Option<Duration> = None;
        loop {
            let wait = answered.map(|_| end.saturating_sub(since_boot()).min(WAIT_MAX));
            let attempt = self.attempt(wait);
            let now = since_boot();
            match attempt {
                Ok(Some(Waited::Held(why))) if now < end => waits.take().into_iter().for_each(|waits| waits(&why)),
                Ok(Some(waited)) => return Ok(waited),
                Ok(None) if now < end => {}
                Err(_) if now < end && answered.is_some_and(|then| now < then + OUTAGE_MAX) => {
                    std::thread::sleep(RETRY);
                    continue;
                }
                Ok(None) => return Err(Error::new("the lock ended before it could be used").hint("raise --ttl")),
                Err(error) => return Err(error.into()),
            }
            answered = Some(now);
        }
    }

    /// Returns `None` if the lock was granted, but is already over or nearly so.
    fn attempt(&self, wait: Option<Duration>) -> Result<Option<Waited>, ClientError> {
        let wait_ms = wait.and_then(|wait| wait.as_millis().try_into().ok());
        let request = request::LockAcquire { name: self.name.clone(), wait_ms, body: self.claim.clone() };
        let attempt = match self.client.call(&request) {
            // After a recovery, a former holder may still have any lock.
            Err(error) if error.status() == Some(ProblemKind::TooEarly as u16) => {
                std::thread::sleep(wait.unwrap_or_default().min(RETRY));
                return Ok(Some(Waited::Held(error.to_string())));
            }
            attempt => attempt?,
        };
        if !attempt.acquired {
            let LockView { name, holder, node, .. } = &attempt.lock;
            return Ok(Some(Waited::Held(printable(&format!("lock {name} is held by {holder} on {node}")))));
        }
        // The grant may be old, because a repeated claim gets the token of the first one.
        match self.renew(&self.client) {
            Ok(schedule) if since_boot() >= schedule.terminate_at() => Ok(None),
            Ok(schedule) => Ok(Some(Waited::Acquired { token: attempt.lock.token, schedule })),
            Err(error) if is_lost(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn renew(&self, client: &Client) -> Result<Schedule, ClientError> {
        let renewed = since_boot();
        client.call(&request::LockRenew { name: self.name.clone(), body: self.proof() })?;
        Ok(Schedule { ttl: Duration::from_millis(self.claim.ttl_ms), renewed })
    }

    /// Renews the lock until it is lost or the process ends.
    pub(super) fn keep(&self, mut schedule: Schedule) -> std::io::Result<Renewals> {
        let (refused, until_refused) = std::io::pipe()?;
        let renewals = Renewals { latest: Arc::new(Mutex::new((schedule, None))), refused };
        let latest = Arc::clone(&renewals.latest);
        let holder = self.clone();
        let client = self.client.clone().with_timeout(schedule.ttl / 3);
        std::thread::Builder::new().spawn(move || {
            let _until_refused = until_refused;
            loop {
                std::thread::sleep(schedule.renew_at().saturating_sub(since_boot()).max(RETRY));
                let failure = holder.renew(&client).map(|renewed| schedule = renewed).err();
                let is_over = failure.as_ref().is_some_and(is_lost);
                *latest.lock().unwrap_or_else(PoisonError::into_inner) = (schedule, failure);
                if is_over {
                    return;
                }
            }
        })?;
        Ok(renewals)
    }

    /// Frees the lock, unless it is lost already.
    pub(super) fn release(&self) -> Result<(), ClientError> {
        let client = self.client.clone().with_timeout(RELEASE_WITHIN);
        match client.call(&request::LockRelease { name: self.name.clone(), body: self.proof() }) {
            Err(error) if !is_lost(&error) => Err(error),
            _ => Ok(()),
        }
    }

    fn proof(&self) -> LockHolder {
        LockHolder { id: self.claim.id.clone() }
    }
}
