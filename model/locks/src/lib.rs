//! Sessions, locks and compare-and-set keys, as a deterministic state machine. No I/O.
//!
//! Every voter applies the log's [`Command`]s to its [`State`]. The state knows no clock: the
//! leader runs [`Timers`], and commits a command when one of them fires.
//!
//! Keys and [`Session`]s behave as in Consul. A [`Lock`] is shoal's own, and lives apart from both.

mod command;
mod group;
mod keys;
pub mod limits;
mod session;
mod state;
mod timers;
mod transaction;

pub use command::{
    Command, Content, FailedOperation, KeyOperation, Outcome, Refusal, RequestId, TransactionResult, Verb,
};
pub use group::{GroupStatus, RecoveredGroup, VoterRole, VoterStatus};
pub use keys::{Entry, NODE_KEYS};
pub use session::{Behavior, Claim, Lease, Lock, LockKind, LockName, NODE_CHECK, Session, SessionConfig, SessionId};
pub use state::State;
pub use timers::Timers;

#[cfg(test)]
mod tests;
