//! The operations of a node: everything that a user, a program or an API can ask it to do.
//!
//! Each request type of [`client::request`] implements [`Operation`], or [`FleetOperation`] if it
//! also works without a mesh. [`Context::answer`] authorizes the caller, and the operation
//! validates its arguments and writes the audit entry. Streams are methods of [`Context`].
//!
//! An API gets a result as an [`Answer`] or an [`AnswerStream`], which hide what is not public.
//!
//! An operation may use several parts of the node, so this module lies above all of them.

pub mod accounts;
mod answer;
pub mod confine;
pub mod connections;
pub mod context;
pub mod deleted_rows;
mod erased;
mod errors;
mod feed;
pub mod kv;
pub mod losses;
pub mod member_api;
pub mod networks;
pub mod nodes;
pub mod ownership;
mod progress;
pub mod served;
pub mod store_shares;
pub mod stream;
pub mod tokens;
mod turns;

pub use answer::{Answer, AnswerStream, Event};
pub use connections::Connection;
pub use context::{Call, Context, FleetOperation, Operation, Principal};
use discovery::operations::registrations::AgentChange;
pub use erased::{AnyRequest, AnyResponse};
pub use served::{Decode, Decoder, Served};
use teams::operations::registry::host_cluster;
