//! The operations on the mesh, its nodes and its group for locks.

pub mod disruption;
pub mod lock_group;
mod mesh;
mod nodes;
mod recovery;
mod sites;

use client::view::{ApiEndpoint, DepartingNode};
use operation::Operations;
use std::sync::{Arc, Mutex, Weak};

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub images: Arc<images::Context>,
    pub storage: Arc<storage::Context>,
    pub traffic: Arc<traffic::Context>,
    pub backups: Arc<dyn crate::BackupStores>,
    /// The API's TLS listener, if there is one.
    pub tls_endpoint: Option<ApiEndpoint>,
    /// The URL of `--consul`.
    pub consul_url: Option<String>,
    pub state: State,
}

operation::extend_context!(Context);

/// The state that operations keep between calls.
#[derive(Debug, Default)]
pub struct State {
    /// The stops and removals that this node carries out. Each lasts while its plan is held.
    departing: Mutex<Vec<Weak<DepartingNode>>>,
}

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        LockStatus, LockRecover, Status, Health, Conditions, Controllers, Members, Evict, Leave, Down, TokenCreate,
        TokenList, TokenRevoke, ConflictList, Metrics, NodeList, NodeGet, NodeDrainPlan, NodePatch, EvictCompromised,
        RotateKeys, Sites, ApiMembers, VolumeMove
    }
}
