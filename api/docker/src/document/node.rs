//! Converts the nodes of a mesh to docker's JSON schema.

use super::model::{self, extended, labels};
use super::service::{amount, generic_resource};
use bollard_stubs::models::{
    EngineDescription, ManagerStatus, Node, NodeDescription, NodeSpec, NodeSpecRoleEnum, NodeState, NodeStatus,
    Platform, Reachability,
};
use client::view::NodeView;
use serde_json::{Value, json};
use service::NodeLiveness;

/// Returns a node as `docker node inspect` shows it. All nodes except read-only ones are reported
/// as managers.
pub fn node(view: &NodeView) -> Value {
    let (host, port) = address(view);
    let generic = view.generic_resources.iter().filter_map(|text| text.split_once('=')).map(generic_resource);
    let availability = view.availability.word().to_lowercase().parse().ok();
    let reachability =
        if view.liveness == NodeLiveness::Alive { Reachability::REACHABLE } else { Reachability::UNREACHABLE };
    let manager =
        ManagerStatus { leader: None, reachability: Some(reachability), addr: Some(format!("{host}:{port}")) };
    let engine =
        EngineDescription { engine_version: Some(view.version.clone()), labels: labels(&view.labels), plugins: None };
    let node = Node {
        id: Some(view.id.to_string()),
        version: model::version(version(view)),
        spec: Some(NodeSpec { name: None, labels: labels(&view.labels), role: Some(role(view)), availability }),
        description: Some(NodeDescription {
            hostname: Some(view.name.clone()),
            platform: Some(Platform { architecture: Some(view.arch.clone()), os: Some("linux".into()) }),
            engine: Some(engine),
            ..NodeDescription::default()
        }),
        status: Some(NodeStatus { state: Some(state(view)), message: None, addr: Some(host) }),
        manager_status: (!view.worker).then_some(manager),
        ..Node::default()
    };
    extended(json!(node), json!({"Description": {"Resources": amount(&view.capacity, generic)}}))
}

pub(crate) fn role(view: &NodeView) -> NodeSpecRoleEnum {
    if view.worker { NodeSpecRoleEnum::WORKER } else { NodeSpecRoleEnum::MANAGER }
}

/// Returns docker's name for the node's liveness.
pub fn state(view: &NodeView) -> NodeState {
    match view.liveness {
        NodeLiveness::Alive => NodeState::READY,
        NodeLiveness::Suspect => NodeState::UNKNOWN,
        NodeLiveness::Down => NodeState::DOWN,
        NodeLiveness::Left => NodeState::DISCONNECTED,
    }
}

/// Returns the version that an update of the node must name. The mesh does not count the changes of
/// a node, so this is a hash of the settings that an update can change. It has 32 bits, which every
/// JSON parser reads exactly.
pub fn version(view: &NodeView) -> u64 {
    service::random::mix(view.availability.word(), &json!(view.labels).to_string()) >> 32
}

/// Returns the host and port at which other nodes reach the node, or two empty strings.
pub fn address(view: &NodeView) -> (String, String) {
    view.addresses.iter().find_map(|text| host_and_port(text)).unwrap_or_default()
}

/// Extracts the host and port from a multiaddr such as `/ip4/ADDR/tcp/PORT`.
fn host_and_port(address: &str) -> Option<(String, String)> {
    let mut words = address.split('/').skip(2);
    let host = words.next()?;
    let _ = words.next()?;
    let port = words.next()?;
    Some((host.to_owned(), port.to_owned()))
}
