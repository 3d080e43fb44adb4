//! `/swarm`, and the state of the mesh in `/info` and `/_ping`.

use crate::context::Context;
use crate::document::model::{empty, extended, version};
use crate::document::node::address;
use crate::error::ApiError;
use crate::mesh_node::{OPTIONAL_TIMEOUT, client, connect, members};
use crate::request::Request;
use crate::response::Response;
use ::client::view::{NodeView, StatusView};
use bollard_stubs::models::{ClusterInfo, LocalNodeState, PeerNode, SwarmInfo, SwarmSpec, SwarmSpecEncryptionConfig};
use client::ClientError;
use client::request::Status;
use serde_json::{Value, json};

/// Returns the header `Swarm` of `/_ping`.
pub(crate) fn ping_header(context: &Context) -> &'static str {
    if client(context).connect().is_ok() { "active/manager" } else { "inactive" }
}

/// Returns the member `Swarm` of `/info`.
pub(crate) fn info(context: &Context) -> Value {
    let (state, error) = match active(context) {
        Ok(info) => return json!(info),
        Err(ClientError::Connect { .. }) => (LocalNodeState::INACTIVE, String::new()),
        Err(error) => (LocalNodeState::ERROR, format!("failed to ask the mesh node for its state: {error}")),
    };
    let info = SwarmInfo {
        node_id: empty(),
        node_addr: empty(),
        local_node_state: Some(state),
        control_available: Some(false),
        error: Some(error),
        ..SwarmInfo::default()
    };
    extended(json!(info), json!({"RemoteManagers": null}))
}

fn active(context: &Context) -> Result<SwarmInfo, ClientError> {
    let client = &client(context).with_timeout(OPTIONAL_TIMEOUT);
    let status = client.call(&Status)?;
    let nodes = members(client)?;
    let manager = |view: &NodeView| {
        let (host, port) = address(view);
        PeerNode { node_id: Some(view.id.to_string()), addr: Some(format!("{host}:{port}")) }
    };
    let managers: Vec<PeerNode> = nodes.iter().filter(|view| !view.worker).map(manager).collect();
    Ok(SwarmInfo {
        node_id: Some(status.status.id.to_string()),
        node_addr: Some(nodes.iter().find(|view| view.is_self).map(address).unwrap_or_default().0),
        local_node_state: Some(LocalNodeState::ACTIVE),
        control_available: Some(true),
        error: Some(status.status.expelled.clone().unwrap_or_default()),
        nodes: nodes.len().try_into().ok(),
        managers: managers.len().try_into().ok(),
        remote_managers: Some(managers),
        cluster: Some(cluster(context, &status)),
    })
}

/// Returns docker's `ClusterInfo`. The sections of its spec are empty, because the mesh has no Raft
/// log, dispatcher or certificate authority.
fn cluster(context: &Context, status: &StatusView) -> ClusterInfo {
    ClusterInfo {
        id: Some(status.status.cluster.to_string()),
        version: version(1),
        spec: Some(SwarmSpec {
            name: Some("default".into()),
            labels: empty(),
            orchestration: empty(),
            raft: empty(),
            dispatcher: empty(),
            ca_config: empty(),
            task_defaults: empty(),
            encryption_config: Some(SwarmSpecEncryptionConfig { auto_lock_managers: Some(false) }),
        }),
        tls_info: empty(),
        root_rotation_in_progress: Some(false),
        default_addr_pool: Some(vec![context.engine.networks().overlays().range.to_string()]),
        subnet_size: Some(24),
        ..ClusterInfo::default()
    }
}

pub(super) fn inspect(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    let mut document = json!(cluster(context, &client(context).call(&Status)?));
    document["JoinTokens"] = json!({"Worker": "", "Manager": ""});
    Ok(Response::json(&document))
}

pub(super) fn init(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    Err(cannot_enter(context, "start a mesh with \"shoal mesh up --detach\""))
}

pub(super) fn join(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    Err(cannot_enter(context, "join a mesh with \"shoal mesh up --detach --join TOKEN\""))
}

fn cannot_enter(context: &Context, advice: &str) -> ApiError {
    match connect(context) {
        Ok(_) => ApiError::unavailable(
            "This node is already part of a swarm. Use \"shoal mesh leave\" to leave this mesh and join another one.",
        ),
        Err(_) => unsupported(advice),
    }
}

pub(super) fn leave(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    connect(context)?;
    Err(unsupported("leave the mesh with \"shoal mesh leave\""))
}

pub(super) fn update(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    connect(context)?;
    Err(unsupported("the mesh has none of Swarm's settings; manage join tokens with \"shoal mesh token\""))
}

pub(super) fn unlock(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    connect(context)?;
    Err(unsupported("a mesh is never locked; start a stopped node with \"shoal mesh up --detach\""))
}

fn unsupported(advice: &str) -> ApiError {
    ApiError::not_implemented(format!("not supported through the Docker API: {advice}"))
}
