//! Lists the operations for an API.
//!
//! The compiler emits a future in the crate that boxes it. This list is not generic, so an API that
//! uses it compiles no operation.

use super::context::{Context, FleetOperation, Operation};
use super::erased::AnyRequest;
use client::endpoint::{Endpoint, Input};
use client::{Problem, request};
use fleet::Fleet;
use std::sync::Arc;

/// A function that parses the request of one operation.
pub type Decode<On> = fn(&Input) -> Result<AnyRequest<On>, Problem>;

/// An endpoint and its operation.
#[derive(Debug)]
pub struct Served {
    pub endpoint: &'static Endpoint,
    pub decoder: Decoder,
}

/// The place where an operation runs, with the parser of its request.
#[derive(Debug, Clone, Copy)]
pub enum Decoder {
    /// It needs a node.
    Node(Decode<Arc<Context>>),
    /// It needs a node, and reports its steps to a caller who asks for them.
    Progress(Decode<Arc<Context>>),
    /// It works alike with and without a node.
    Fleet(Decode<Fleet>),
    /// It has one form for a node, and another for a host without one.
    NodeOrHost(Decode<Arc<Context>>, Decode<Fleet>),
}

impl Served {
    /// Returns all operations that take and return a document.
    pub fn all() -> Vec<Self> {
        let mut all = vec![
            on_fleet::<request::Session>(),
            on_node::<request::Rows>(),
            on_node::<request::KvList>(),
            on_fleet::<request::ObserveLogs>(),
        ];
        all.extend(client::cluster_endpoints!(on_node));
        all.extend(client::service_endpoints!(on_node));
        all.extend(client::progress_endpoints!(with_progress));
        all.extend(client::mesh_backup_endpoints!(with_progress));
        all.extend(client::network_endpoints!(on_node));
        all.extend(client::notification_endpoints!(on_node));
        all.extend(client::forwarding_endpoints!(on_node));
        all.extend(client::alert_endpoints!(on_node));
        all.extend(client::lock_endpoints!(on_node));
        all.extend(client::quota_endpoints!(on_node));
        all.extend(client::registry_endpoints!(on_node));
        all.extend(client::repository_endpoints!(on_node_or_host));
        all.extend(client::route_endpoints!(on_node));
        all.extend(client::storage_endpoints!(on_node));
        all.extend(client::template_endpoints!(on_node));
        all.extend(client::volume_backup_endpoints!(on_node));
        all.extend(client::fleet_endpoints!(on_fleet));
        all.extend(client::host_network_endpoints!(on_fleet));
        all.extend(client::volume_endpoints!(on_node_or_host));
        all.extend(client::panel_endpoints!(on_fleet));
        all.extend(client::account_endpoints!(on_fleet));
        all.extend(client::oidc_endpoints!(on_fleet));
        all.extend(client::project_endpoints!(on_node_or_host));
        all
    }
}

fn on_node<R: Operation>() -> Served {
    Served { endpoint: R::ENDPOINT, decoder: Decoder::Node(for_node::<R>) }
}

fn with_progress<R: Operation<Response: serde::Serialize>>() -> Served {
    Served { endpoint: R::ENDPOINT, decoder: Decoder::Progress(for_node::<R>) }
}

fn on_fleet<R: FleetOperation>() -> Served {
    Served { endpoint: R::ENDPOINT, decoder: Decoder::Fleet(for_fleet::<R>) }
}

fn on_node_or_host<R: Operation + FleetOperation>() -> Served {
    Served { endpoint: R::ENDPOINT, decoder: Decoder::NodeOrHost(for_node::<R>, for_fleet::<R>) }
}

fn for_node<R: Operation>(input: &Input) -> Result<AnyRequest<Arc<Context>>, Problem> {
    R::from_http(input).map(AnyRequest::for_node)
}

fn for_fleet<R: FleetOperation>(input: &Input) -> Result<AnyRequest<Fleet>, Problem> {
    R::from_http(input).map(AnyRequest::for_fleet)
}
