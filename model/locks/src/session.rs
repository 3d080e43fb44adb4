//! Sessions, and the locks that are not keys.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Refusal;
use crate::limits::{MAX_CHECKS, MAX_NAME, MAX_TTL, MIN_LOCK_TTL, MIN_SESSION_TTL};

/// The ID of Consul's check that fails when a node is down.
pub const NODE_CHECK: &str = "serfHealth";

/// Names a Consul session or one holder of a lock. The proposer draws it at random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub [u8; 16]);

impl fmt::Display for SessionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, byte) in self.0.iter().enumerate() {
            let dash = if matches!(position, 4 | 6 | 8 | 10) { "-" } else { "" };
            write!(formatter, "{dash}{byte:02x}")?;
        }
        Ok(())
    }
}

impl FromStr for SessionId {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let invalid = || Refusal::Invalid("a session ID must be a UUID".to_owned());
        let number = u128::from_str_radix(&text.replace('-', ""), 16).map_err(|_| invalid())?;
        let id = Self(number.to_be_bytes());
        if id.to_string().eq_ignore_ascii_case(text) { Ok(id) } else { Err(invalid()) }
    }
}

/// The fate of a session's keys when the session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Behavior {
    Release,
    Delete,
}

/// The settings of a Consul session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionConfig {
    pub name: String,
    /// The name of the node that the checks belong to.
    pub node: String,
    pub behavior: Behavior,
    /// The session ends twice this long after its last renewal.
    pub ttl: Option<Duration>,
    /// The TTL as the client wrote it, which Consul's answers repeat.
    pub ttl_text: String,
    /// Nobody can acquire the session's keys for this long after its end.
    pub lock_delay: Duration,
    /// The session ends when one of these checks is critical or gone. See [`NODE_CHECK`].
    pub node_checks: Vec<String>,
    /// Like `node_checks`. Consul's answers list the two apart.
    pub service_checks: Vec<String>,
}

impl SessionConfig {
    /// Returns the IDs of all checks that the session depends on.
    pub fn checks(&self) -> impl Iterator<Item = &str> {
        self.node_checks.iter().chain(&self.service_checks).map(String::as_str)
    }

    pub(crate) fn validate(&self) -> Result<(), Refusal> {
        if self.ttl.is_some_and(|ttl| !(MIN_SESSION_TTL..=MAX_TTL).contains(&ttl)) {
            return Err(Refusal::Invalid("a session's TTL must be from 10s to 24h".to_owned()));
        }
        if self.checks().count() > MAX_CHECKS {
            return Err(Refusal::Invalid(format!("a session can have {MAX_CHECKS} checks")));
        }
        let texts = [&self.name, &self.node, &self.ttl_text].map(String::as_str);
        check_lengths(texts.into_iter().chain(self.checks()))
    }
}

fn check_lengths<'a>(mut names: impl Iterator<Item = &'a str>) -> Result<(), Refusal> {
    if names.any(|name| name.len() > MAX_NAME) {
        return Err(Refusal::Invalid(format!("a name can have at most {MAX_NAME} bytes")));
    }
    Ok(())
}

/// A Consul session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub id: SessionId,
    pub config: SessionConfig,
    pub create_index: u64,
}

/// The user of a lock. Each kind has its own names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// `shoal lock`.
    Command,
    /// The lease of a `single` service. Only nodes take and renew it.
    Service,
}

/// Names a lock. Locks are neither keys nor Consul's sessions, so Consul's API cannot reach them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockName {
    pub kind: LockKind,
    pub name: String,
}

/// A request for a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Renews and releases the lock. It is a secret of the holder.
    pub id: SessionId,
    /// The node through which the lock is taken.
    pub node: String,
    /// Describes the holder to an operator.
    pub holder: String,
    /// The lock is free no sooner than this long after the leader received the claim or the last
    /// renewal. The holder must count from the moment of sending, and allow for clock drift.
    pub ttl: Duration,
}

impl Claim {
    pub(crate) fn validate(&self, lock: &LockName) -> Result<(), Refusal> {
        if lock.name.is_empty() || lock.name.contains(char::is_control) {
            let reason = "a lock's name must not be empty or contain control characters";
            return Err(Refusal::Invalid(reason.to_owned()));
        }
        if !(MIN_LOCK_TTL..=MAX_TTL).contains(&self.ttl) {
            return Err(Refusal::Invalid("a lock's TTL must be from 1s to 24h".to_owned()));
        }
        check_lengths([&lock.name, &self.node, &self.holder].into_iter().map(String::as_str))
    }
}

/// A lock that is held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub claim: Claim,
    /// The fencing token: the log index of the acquisition.
    pub token: u64,
    /// An operator broke the lock. It cannot be renewed, and is free when its TTL has passed.
    pub revoked: bool,
}

/// A session or a lock, as the subject of a renewal or an expiry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Lease {
    Session(SessionId),
    Lock { name: LockName, id: SessionId },
}
