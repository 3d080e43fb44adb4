//! The operations of a node: everything that a user, a program or an API can ask it to do.
//!
//! Each request type of [`client::request`] implements [`Operation`], or [`FleetOperation`] if it
//! also works without a mesh. [`Context::answer`] authorizes the caller, and the operation
//! validates its arguments and writes the audit entry. Streams are methods of [`Context`].
//!
//! An API gets a result as an [`Answer`] or an [`AnswerStream`], which hide what is not public.
//!
//! An operation may use several parts of the node, so this module lies above all of them.

mod addresses;
mod alerts;
mod answer;
mod autoscale;
mod backup;
mod backup_jobs;
mod certificates;
mod confine;
mod connections;
mod consistent;
mod context;
pub(crate) mod controllers;
mod deleted_rows;
pub(crate) mod disruption;
mod drain;
mod erased;
mod errors;
mod feed;
mod firewalls;
mod fleet;
mod forwarding;
mod homes;
mod installations;
mod jobs;
mod kv;
mod leases;
mod lock_group;
mod locks;
mod losses;
pub mod member_api;
mod mesh;
mod mesh_backups;
mod mirrors;
mod network_check;
mod networks;
mod nodes;
mod notifications;
mod observe;
mod oidc;
mod one_off;
mod ownership;
mod panels;
mod progress;
mod projects;
mod query;
mod quotas;
mod rebalance;
mod recovery;
mod registrations;
mod registry;
mod release_drivers;
mod routes;
mod routine_audit;
mod secrets;
mod served;
mod service_keys;
mod services;
mod silences;
mod sites;
mod stacks;
mod store_shares;
mod stream;
mod templates;
pub mod tokens;
mod transfer_slots;
mod turns;
mod users;
mod volume_backups;
mod volume_content;
mod volume_standby;
mod volume_users;
mod volumes;

pub use answer::{Answer, AnswerStream, Event};
pub use connections::Connection;
pub use context::{Call, Context, FleetOperation, Operation, Principal};
pub use erased::{AnyRequest, AnyResponse};
pub use registrations::AgentChange;
pub use registry::host_cluster;
pub use served::{Decode, Decoder, Served};

#[cfg(test)]
mod tests;
