//! The targets for Prometheus's HTTP service discovery.
//!
//! Nodes and programs are two lists. Prometheus sends a job's token to each of its targets, and the
//! token for the nodes must not reach the programs of users.

use super::{Caller, Fleet, FleetError, Node, Request, Work};
use client::view::TargetGroup;
use kernel::sync::locked;
use observe::scrape::Program;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use text::prometheus::label_name;

/// The label that holds the path of a target.
pub const PATH_LABEL: &str = "__metrics_path__";
/// The label that holds the id of a target's node.
const NODE_ID_LABEL: &str = "__meta_shoal_node_id";

/// Asks a node for the address of its API and, if `programs` is set, for its programs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Discover {
    programs: bool,
}

/// The answer to [`Discover`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Discovered {
    /// The address by which other hosts reach the node's host.
    host: IpAddr,
    api: Option<SocketAddr>,
    programs: Vec<Program>,
}

impl Request for Discover {
    const KIND: &'static str = "targets";
    type Answer = Discovered;

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<Discovered, FleetError> {
        let mut found = Discovered { host: Ipv4Addr::LOCALHOST.into(), api: None, programs: Vec::new() };
        if let Some(process) = fleet.process() {
            let me = process.mesh.members().await?.into_iter().find(|member| member.is_self);
            let sockets = p2p::mesh::sockets(&me.map(|me| me.addresses).unwrap_or_default()).await;
            found.host = sockets.iter().map(SocketAddr::ip).find(|ip| !ip.is_loopback()).unwrap_or(found.host);
            let reachable = |ip: IpAddr| if ip.is_unspecified() { found.host } else { ip };
            found.api = process.api.map(|api| SocketAddr::new(reachable(api.ip()), api.port()));
        }
        if self.programs {
            found.programs = fleet.blocking(Work::Read, |host| Ok(host.programs()?)).await?;
        }
        Ok(found)
    }
}

/// Returns the nodes whose API listens on TLS. A silent node stays in the list with its last known
/// address, so that Prometheus reports it as down.
///
/// Without a node, the only target is `own`, the address by which the client reached this process.
pub async fn nodes(fleet: &Fleet, own: Option<&str>) -> Result<Vec<TargetGroup>, FleetError> {
    let nodes = fleet.nodes(None).await?;
    let Some(process) = fleet.process() else {
        return Ok(own.zip(nodes.first()).map(|(own, node)| group(own.to_owned(), node, &nodes)).into_iter().collect());
    };
    let all = fleet.ask_all(nodes.clone(), &Discover { programs: false }).await?;
    let mut known = locked(&process.known_apis);
    known.retain(|id, _| all.failures.iter().any(|(node, _)| node.id == *id));
    for (node, found) in all.answers {
        // The loopback address of another host would lead to this one.
        let api = found.api.filter(|api| node.peer.is_none() || !api.ip().is_loopback() || found.host.is_loopback());
        known.extend(api.map(|api| (node.id, api)));
    }
    let target = |node: &Node| {
        let mut group = group(known.get(&node.id)?.to_string(), node, &nodes);
        group.labels.insert("__scheme__".to_owned(), "https".to_owned());
        Some(group)
    };
    Ok(nodes.iter().filter_map(target).collect())
}

/// Makes `own`, the address of `shoal ui`, the target for the node of its host. That address needs
/// no token and answers with and without the node.
pub fn set_own(groups: &mut Vec<TargetGroup>, own: &str, id: String, name: String) {
    let listed = groups.iter().position(|group| group.labels.get(NODE_ID_LABEL) == Some(&id));
    let name = listed.and_then(|index| groups.remove(index).labels.remove("node")).unwrap_or(name);
    groups.insert(0, group(own.to_owned(), &Node { id, name, peer: None }, &[]));
}

/// Returns the programs with the label `prometheus.io/scrape=true` on all nodes that answer.
pub async fn programs(fleet: &Fleet) -> Result<Vec<TargetGroup>, FleetError> {
    let nodes = fleet.nodes(None).await?;
    let mut groups = Vec::new();
    for (node, found) in fleet.ask_all(nodes.clone(), &Discover { programs: true }).await?.answers {
        for program in found.programs {
            let address = SocketAddr::new(program.address.unwrap_or(found.host), program.port);
            let mut group = group(address.to_string(), &node, &nodes);
            group.labels.extend(program_labels(&program));
            groups.push(group);
        }
    }
    Ok(groups)
}

fn group(address: String, node: &Node, nodes: &[Node]) -> TargetGroup {
    let labels = [("node", node.unique_name(nodes)), (NODE_ID_LABEL, node.id.clone())];
    TargetGroup { targets: vec![address], labels: labels.map(|(name, value)| (name.to_owned(), value)).into() }
}

/// Returns the labels of a program. Each name is valid, because one invalid name would make
/// Prometheus reject the whole list.
fn program_labels(program: &Program) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::from([(PATH_LABEL.to_owned(), program.path.clone())]);
    for (name, value) in &program.labels {
        labels.insert(format!("__meta_shoal_{}", label_name(name)), value.clone());
    }
    for (name, source) in [("container", "name"), ("service", "service")] {
        labels.extend(program.labels.get(source).map(|value| (name.to_owned(), value.clone())));
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_address_is_the_only_target_for_this_host() {
        let mut groups = Vec::new();
        for own in ["10.0.0.1:9100", "localhost:4780"] {
            set_own(&mut groups, own, "1".into(), "n1".into());
            assert_eq!((groups.len(), groups[0].targets[0].as_str()), (1, own));
        }
    }
}
