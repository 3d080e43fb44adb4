//! Converts the nodes of a mesh to docker's JSON schema.

use super::service::{amount, generic_resource};
use node::api::view::NodeView;
use serde_json::{Value, json};
use service::NodeLiveness;

/// Returns a node as `docker node inspect` shows it. All nodes except read-only ones are reported
/// as managers.
pub fn node(view: &NodeView) -> Value {
    let (host, port) = address(view);
    let generic = view.generic_resources.iter().filter_map(|text| text.split_once('=')).map(generic_resource);
    let mut document = json!({
        "ID": view.id,
        "Version": {"Index": version(view)},
        "Spec": {
            "Role": if view.reader { "worker" } else { "manager" },
            "Availability": view.availability.word().to_lowercase(),
            "Labels": view.labels,
        },
        "Description": {
            "Hostname": view.name,
            "Platform": {"Architecture": view.arch, "OS": "linux"},
            "Resources": amount(&view.capacity, generic),
            "Engine": {"EngineVersion": view.version, "Labels": view.labels},
        },
        "Status": {"State": state(view), "Addr": host},
    });
    if !view.reader {
        document["ManagerStatus"] = json!({
            "Reachability": if view.liveness == NodeLiveness::Alive { "reachable" } else { "unreachable" },
            "Addr": format!("{host}:{port}"),
        });
    }
    document
}

/// Returns docker's name for the node's liveness.
pub fn state(view: &NodeView) -> &'static str {
    match view.liveness {
        NodeLiveness::Alive => "ready",
        NodeLiveness::Suspect => "unknown",
        NodeLiveness::Down => "down",
        NodeLiveness::Left => "disconnected",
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
    let (host, _, port) = (words.next()?, words.next()?, words.next()?);
    Some((host.to_owned(), port.to_owned()))
}
