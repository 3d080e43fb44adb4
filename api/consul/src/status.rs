//! The endpoints that describe this node and the members of the mesh.

use crate::reply::{Answer, Error};
use crate::request::Request;
use catalog::{Catalog, NODE_CHECK, Node, Status};
use client::Problem;
use serde_json::{Value, json};

/// The release of Consul whose answers the tests compare. Clients choose features by it.
const VERSION: &str = "1.8.7";
/// Consul's ports for consensus and gossip. Clients expect numbers, but never connect to them.
const SERVER_PORT: u16 = 8300;
const GOSSIP_PORT: u16 = 8301;
/// The numbers of a member's status.
const ALIVE: u8 = 1;
const FAILED: u8 = 4;

pub(crate) async fn own(request: Request) -> Answer {
    let catalog = request.catalog().await?;
    let node = local(&catalog)?;
    Ok(request.json(&json!({
        "Config": {
            "Datacenter": node.datacenter,
            "NodeName": node.name,
            "NodeID": node.uuid(),
            "Revision": concat!("shoal ", env!("CARGO_PKG_VERSION")),
            "Server": true,
            "Version": VERSION,
        },
        "DebugConfig": {},
        "Member": member(node, &node.name),
        "Meta": node.meta,
        "Stats": {},
    })))
}

/// Lists the nodes of this site. With `?wan`, lists those of all sites as `NODE.SITE`.
pub(crate) async fn members(request: Request) -> Answer {
    let catalog = request.catalog().await?;
    let is_wan = request.query.has("wan");
    let sites = if is_wan { catalog.datacenters() } else { vec![catalog.datacenter()] };
    let of_site =
        |site: &str| catalog.nodes(&catalog::Filter { datacenter: Some(site.to_owned()), ..Default::default() });
    let described = sites.into_iter().flat_map(of_site).filter(|node| is_member(node)).map(|node| match is_wan {
        true => member(node, &format!("{}.{}", node.name, node.datacenter)),
        false => member(node, &node.name),
    });
    Ok(request.json(&Vec::from_iter(described)))
}

/// Clients ask for the leader to learn whether the agent is ready. The catalog has no leader, and
/// the first write forms the group of the keys, so the answer is always this node.
pub(crate) async fn leader(request: Request) -> Answer {
    Ok(request.json(&server_address(local(&*request.catalog().await?)?)))
}

pub(crate) async fn peers(request: Request) -> Answer {
    let catalog = request.catalog().await?;
    let selection = catalog::Filter { datacenter: request.query.get("dc").map(str::to_owned), ..Default::default() };
    let members = catalog.nodes(&selection).into_iter().filter(|node| is_member(node));
    Ok(request.json(&Vec::from_iter(members.map(server_address))))
}

/// Returns false for an external node, which cannot have the check of liveness.
fn is_member(node: &Node) -> bool {
    node.checks.iter().any(|check| check.id == NODE_CHECK)
}

fn local(catalog: &Catalog) -> Result<&Node, Error> {
    catalog.local().ok_or_else(|| Problem::failed("this node is not in its catalog yet; try again").into())
}

fn server_address(node: &Node) -> String {
    let Node { address, .. } = node;
    if address.contains(':') { format!("[{address}]:{SERVER_PORT}") } else { format!("{address}:{SERVER_PORT}") }
}

fn member(node: &Node, name: &str) -> Value {
    let is_alive = node.checks.iter().any(|check| check.id == NODE_CHECK && check.status == Status::Passing);
    json!({
        "Name": name,
        "Addr": node.address,
        "Port": GOSSIP_PORT,
        "Tags": {
            "build": format!("{VERSION}:"),
            "dc": node.datacenter,
            "id": node.uuid(),
            "port": SERVER_PORT.to_string(),
            "role": "consul",
            "segment": "",
            "vsn": "2",
        },
        "Status": if is_alive { ALIVE } else { FAILED },
        "ProtocolMin": 1,
        "ProtocolMax": 5,
        "ProtocolCur": 2,
        "DelegateMin": 2,
        "DelegateMax": 5,
        "DelegateCur": 4,
    })
}
