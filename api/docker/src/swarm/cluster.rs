//! `/swarm`, and the state of the mesh in `/info` and `/_ping`.

use crate::context::Context;
use crate::document::node::address;
use crate::error::ApiError;
use crate::mesh::client::{Client, ClientError};
use crate::mesh_node::{OPTIONAL_TIMEOUT, client, connect, members};
use crate::request::Request;
use crate::response::Response;
use node::api::view::{NodeView, StatusView};
use serde_json::{Value, json};

/// Returns the header `Swarm` of `/_ping`.
pub(crate) fn ping_header(context: &Context) -> &'static str {
    if client(context).connect().is_ok() { "active/manager" } else { "inactive" }
}

/// Returns the member `Swarm` of `/info`.
pub(crate) fn info(context: &Context) -> Value {
    let (state, error) = match active(&client(context).with_timeout(OPTIONAL_TIMEOUT)) {
        Ok(info) => return info,
        Err(ClientError::Connect { .. }) => ("inactive", String::new()),
        Err(error) => ("error", format!("failed to ask the mesh node for its state: {error}")),
    };
    json!({
        "NodeID": "",
        "NodeAddr": "",
        "LocalNodeState": state,
        "ControlAvailable": false,
        "Error": error,
        "RemoteManagers": null,
    })
}

fn active(client: &Client) -> Result<Value, ClientError> {
    let status: StatusView = client.get("/v1/status")?;
    let nodes = members(client)?;
    let manager = |view: &NodeView| {
        let (host, port) = address(view);
        json!({"NodeID": view.id, "Addr": format!("{host}:{port}")})
    };
    let managers: Vec<Value> = nodes.iter().filter(|view| !view.reader).map(manager).collect();
    Ok(json!({
        "NodeID": status.status.id.to_string(),
        "NodeAddr": nodes.iter().find(|view| view.is_self).map(address).unwrap_or_default().0,
        "LocalNodeState": "active",
        "ControlAvailable": true,
        "Error": status.status.expelled.as_deref().unwrap_or_default(),
        "Nodes": nodes.len(),
        "Managers": managers.len(),
        "RemoteManagers": managers,
        "Cluster": cluster(&status),
    }))
}

/// Returns docker's `ClusterInfo`. The sections of its spec are empty, because the mesh has no Raft
/// log, dispatcher or certificate authority.
fn cluster(status: &StatusView) -> Value {
    let spec = json!({
        "Name": "default",
        "Labels": {},
        "Orchestration": {},
        "Raft": {},
        "Dispatcher": {},
        "CAConfig": {},
        "TaskDefaults": {},
        "EncryptionConfig": {"AutoLockManagers": false},
    });
    json!({
        "ID": status.status.cluster.to_string(),
        "Version": {"Index": 1},
        "Spec": spec,
        "TLSInfo": {},
        "RootRotationInProgress": false,
        "DefaultAddrPool": [container::overlay::RANGE.to_string()],
        "SubnetSize": 24,
    })
}

pub(super) fn inspect(context: &Context, _: &mut Request) -> Result<Response, ApiError> {
    let mut document = cluster(&client(context).get("/v1/status")?);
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
