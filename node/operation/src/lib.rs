//! The operations of a node: everything that a user, a program or an API can ask it to do.
//!
//! Each request type of [`client::request`] implements [`Operation`], or [`FleetOperation`] if it
//! also works without a mesh. [`Operations::answer`] authorizes the caller, and the operation
//! validates its arguments and writes the audit entry. Streams are methods of a context.
//!
//! An API gets a result as an [`Answer`] or an [`AnswerStream`], which hide what is not public.
//!
//! Each feature has a context of its own, with the handles that it uses and the shared [`Context`].
//! This crate has the checks that several features need, and the operations on keys and tokens.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

pub mod accounts;
mod answer;
mod backups;
pub mod confine;
pub mod connections;
pub mod context;
pub mod deleted_rows;
mod erased;
pub mod kv;
pub mod losses;
pub mod member_api;
pub mod networks;
pub mod nodes;
pub mod ownership;
mod progress;
pub mod store_shares;
pub mod stream;
pub mod tokens;
pub mod turns;

pub use answer::{Answer, AnswerStream, Event, Events};
pub use backups::BackupReports;
pub use connections::Connection;
pub use context::{Call, Context, FleetOperation, Operation, Principal};
pub use erased::{AnyRequest, AnyResponse, Operations};

use std::sync::Arc;

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    crate::add! { operations, context:
        Rows, KvList, KvGet, KvPut, KvDelete, LossAcknowledge, ApiTokenCreate, ApiTokenList, ApiTokenRevoke
    }
}

/// Adds the operations that also work without a node.
pub fn serve_fleet(operations: &mut Operations) {
    crate::add! { operations:
        EventList
    }
}
