//! The entries of the log and their outcomes. They are stored by position: append variants only.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::limits::{MAX_KEY, MAX_OPERATIONS, MAX_VALUE};
use crate::{Claim, Entry, Lease, LockName, SessionConfig, SessionId};

/// Marks all attempts to commit one command. The proposer draws it at random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(pub [u8; 16]);

/// A change of the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Yields [`Outcome::Done`], with `false` if the operation's condition does not hold.
    Key(KeyOperation),
    /// Applies all operations or none. Yields [`Outcome::Transaction`].
    Transaction(Vec<KeyOperation>),
    CreateSession {
        id: SessionId,
        config: SessionConfig,
    },
    /// Ends a Consul session, and starts the lock delay of its keys.
    DestroySession(SessionId),
    /// Yields [`Outcome::Acquired`] or [`Outcome::Held`]. The holder may repeat its claim. It then
    /// gets its token again, but the repetition is **not a renewal**.
    Acquire {
        name: LockName,
        claim: Claim,
    },
    /// Frees a lock at once, if `id` holds it.
    Release {
        name: LockName,
        id: SessionId,
    },
    /// Refuses further renewals of the lock with this token. With `at_once` it also frees the
    /// lock, although its holder may still be running.
    Break {
        name: LockName,
        token: u64,
        at_once: bool,
    },
    /// Ends leases and lock delays. Only [`crate::Timers`] makes this command. The leader must
    /// commit it in the term of those timers or drop it, because another leader may have renewed.
    Expire {
        /// Each lease with the index that created it.
        leases: Vec<(Lease, u64)>,
        delays: Vec<u64>,
    },
}

impl Command {
    /// Checks all that does not depend on the state. Call it before proposing, to keep oversized
    /// entries out of the log.
    pub fn validate(&self) -> Result<(), Refusal> {
        match self {
            Self::Key(operation) => validate_operations(std::slice::from_ref(operation)),
            Self::Transaction(operations) => validate_operations(operations),
            Self::CreateSession { id: _, config } => config.validate(),
            Self::Acquire { name, claim } => claim.validate(name),
            Self::Release { name, .. } | Self::Break { name, .. } => check_key_length(&name.name),
            Self::DestroySession(_) | Self::Expire { .. } => Ok(()),
        }
    }
}

fn check_key_length(key: &str) -> Result<(), Refusal> {
    if key.len() > MAX_KEY {
        return Err(Refusal::Invalid(format!("a key can have at most {MAX_KEY} bytes")));
    }
    Ok(())
}

fn validate_operations(operations: &[KeyOperation]) -> Result<(), Refusal> {
    if operations.len() > MAX_OPERATIONS {
        let reason = format!("a transaction can have at most {MAX_OPERATIONS} operations");
        return Err(Refusal::Invalid(reason));
    }
    let mut size = 0;
    for KeyOperation { key, verb } in operations {
        check_key_length(key)?;
        if key.is_empty() && !matches!(verb, Verb::DeleteTree | Verb::GetTree) {
            return Err(Refusal::Invalid("a key must not be empty".to_owned()));
        }
        size += verb.content().map_or(0, |content| content.value.len());
    }
    if size > MAX_VALUE { Err(Refusal::TooLarge { size }) } else { Ok(()) }
}

/// One operation on a key or a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyOperation {
    pub key: String,
    pub verb: Verb,
}

/// The part of an entry that a client writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub value: Vec<u8>,
    pub flags: u64,
}

/// The verbs of Consul's transactions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verb {
    Set(Content),
    /// Sets the key if its modify index is this one. Zero stands for a missing key.
    Cas(Content, u64),
    Lock(Content, SessionId),
    Unlock(Content, SessionId),
    Delete,
    /// Deletes the key if its modify index is this one. It succeeds on a missing key.
    DeleteCas(u64),
    DeleteTree,
    Get,
    GetTree,
    CheckIndex(u64),
    CheckSession(Option<SessionId>),
    CheckNotExists,
}

impl Verb {
    /// Returns whether the verb can change the state.
    pub fn writes(&self) -> bool {
        self.content().is_some() || matches!(self, Self::Delete | Self::DeleteCas(_) | Self::DeleteTree)
    }

    /// Returns the value that the operation stores.
    pub fn content(&self) -> Option<&Content> {
        match self {
            Self::Set(content) | Self::Cas(content, _) | Self::Lock(content, _) | Self::Unlock(content, _) => {
                Some(content)
            }
            _ => None,
        }
    }
}

/// The entries that a transaction returns, or the operations that made it fail.
pub type TransactionResult = Result<Vec<(String, Entry)>, Vec<FailedOperation>>;

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Whether the command's condition held.
    Done(bool),
    Transaction(TransactionResult),
    Acquired {
        token: u64,
    },
    /// Another claim holds the lock.
    Held {
        node: String,
        holder: String,
        token: u64,
        ttl: Duration,
    },
    /// The command changed nothing.
    Refused(Refusal),
    /// An earlier attempt was applied, and its outcome was too large to keep.
    Forgotten,
}

/// An operation that made its transaction fail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedOperation {
    pub position: usize,
    /// The reason in Consul's words.
    pub reason: String,
}

/// The reason why a command is not acceptable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("{0}")]
    Invalid(String),
    #[error("{size} bytes of values exceed the limit of {MAX_VALUE}")]
    TooLarge { size: usize },
    /// Patroni tests how this text begins.
    #[error("invalid session \"{0}\"")]
    NoSession(SessionId),
    #[error("the consistent store is full: it holds at most {limit} {unit}")]
    Full { limit: usize, unit: String },
}

impl Refusal {
    pub(crate) fn full(limit: usize, unit: &str) -> Self {
        Self::Full { limit, unit: unit.to_owned() }
    }
}
