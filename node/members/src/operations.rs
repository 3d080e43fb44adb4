//! The operations of this crate.

pub mod disruption;
pub mod lock_group;
mod mesh;
mod nodes;
mod recovery;
mod sites;

use operation::Operations;
use std::sync::{Arc, Mutex};

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub images: Arc<images::Context>,
    pub storage: Arc<storage::Context>,
    pub traffic: Arc<traffic::Context>,
    pub backups: Arc<dyn crate::BackupStores>,
    /// The API's TLS listener, if there is one.
    pub tls_endpoint: Option<client::view::ApiEndpoint>,
    /// The URL of `--consul`.
    pub consul_url: Option<String>,
    pub state: State,
}

operation::extend_context!(Context);

/// The state that operations keep between calls.
#[derive(Debug, Default)]
pub struct State {
    /// The stops and removals that this node carries out. Each lasts while its plan is held.
    departing: Mutex<Vec<std::sync::Weak<client::view::DepartingNode>>>,
}

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        LockStatus, LockRecover, Status, Health, Conditions, Controllers, Members, Evict, Leave, Down, TokenCreate,
        TokenList, TokenRevoke, ConflictList, Metrics, NodeList, NodeGet, NodeDrainPlan, NodePatch, EvictCompromised,
        RotateKeys, Sites
    }
}
