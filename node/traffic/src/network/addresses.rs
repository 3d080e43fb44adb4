//! Chooses the candidates for each floating address, and tells the keeper this node's part.

use super::tunnels::dotted;
use floating::{Address, Fitness, State};
use host::error::brief;
use kernel::sync::locked;
use scheduler::condition::report::Symptom;
use scheduler::core::{Cluster, Core};
use scheduler::release::Majority;
use service::random::mix;
use service::{Availability, FloatingAddress, Ms, Node, NodeId, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// The number of nodes that exchange heartbeats for one address.
const CANDIDATES_MAX: usize = 5;
/// The number of nodes that are down whose hosts each probe also greets.
const CUT_OFF_MAX: usize = 16;

fn rank(address: &FloatingAddress, node: &Node) -> u64 {
    mix(&address.ip.to_string(), &node.id)
}

fn fitness(cluster: &Cluster, address: &FloatingAddress, node: &Node) -> Fitness {
    let serves = |name: &String| {
        let mut instances = cluster.service(name).into_iter().flat_map(|(row, _)| cluster.instances_of(&row.id));
        instances.any(|row| row.node == node.id && row.works())
    };
    let can_serve = node.policy.availability != Availability::Drain && !node.fitness().has_failed();
    if can_serve && address.service.as_ref().is_none_or(serves) { Fitness::Fit } else { Fitness::LastResort }
}

/// Returns the nodes that compete for an address, the best first. Nodes that are down fill the
/// list, because their silence tells a node that it may be cut off.
pub fn candidates<'a>(cluster: &'a Cluster, address: &FloatingAddress) -> Vec<&'a Node> {
    let mut nodes: Vec<&Node> =
        cluster.trusted().filter(|node| node.liveness != NodeLiveness::Left && address.allows(node)).collect();
    let order =
        |node: &&Node| (node.liveness != NodeLiveness::Down, fitness(cluster, address, node), rank(address, node));
    nodes.sort_by_cached_key(|node| std::cmp::Reverse(order(node)));
    nodes.truncate(CANDIDATES_MAX);
    nodes
}

/// Returns the running nodes that say that they hold an address.
pub(crate) fn holders(cluster: &Cluster, ip: IpAddr) -> impl Iterator<Item = &Node> {
    let runs = |node: &&Node| node.liveness == NodeLiveness::Alive && node.facts.absence.is_none();
    cluster.trusted().filter(runs).filter(move |node| node.facts.floating.contains(&ip))
}

/// Returns the address to which a node's heartbeats for `ip` are sent.
fn host(node: &Node, ip: IpAddr) -> Option<Ipv4Addr> {
    let on_lan = |own: &&IpAddr| node.facts.lans.iter().any(|lan| lan.contains(*own) && lan.contains(&ip));
    node.facts.host_addresses.iter().filter(on_lan).find_map(dotted).or(Some(node.facts.overlay?.underlay))
}

fn hosts(node: &Node) -> impl Iterator<Item = Ipv4Addr> {
    node.facts.host_addresses.iter().filter_map(dotted).chain(node.facts.overlay.map(|claim| claim.underlay))
}

/// Returns the hosts from which this side of the mesh may take an address. Only one side can have
/// that right, or two would take the address from each other in turns.
fn cut_off(core: &Core, address: &FloatingAddress, now: Ms) -> BTreeSet<Ipv4Addr> {
    let has_majority = core.majority(now) == Majority::Present;
    let is_alive = |id: &NodeId| core.nodes().any(|node| node.id == *id && node.liveness == NodeLiveness::Alive);
    let may_take = match address.service.as_ref().and_then(|name| core.service(name)) {
        None => has_majority,
        Some((row, service)) => {
            let is_sole = service.spec.is_single() && service.spec.replicas() == Some(1);
            (is_sole || has_majority) && core.instances_of(&row.id).any(|own| own.works() && is_alive(&own.node))
        }
    };
    // A node that was stopped on purpose has handed the address over, or still serves it.
    let is_silent = |node: &&Node| node.liveness == NodeLiveness::Down && node.facts.absence.is_none();
    let mut nodes: Vec<&Node> =
        core.trusted().filter(is_silent).filter(|node| may_take && address.allows(node)).collect();
    nodes.sort_by_key(|node| !node.facts.floating.contains(&address.ip));
    nodes.into_iter().filter_map(|node| host(node, address.ip)).take(CUT_OFF_MAX).collect()
}

/// Returns this node's part in the election of each address that it may hold.
pub(super) fn plan(core: &Core, me: &NodeId, addresses: &[FloatingAddress], now: Ms) -> Vec<Address> {
    let Some(own) = core.trusted().find(|node| node.id == *me) else { return Vec::new() };
    let part = |address: &FloatingAddress| {
        let mut nodes = candidates(core, address);
        let is_candidate = nodes.iter().any(|node| node.id == *me);
        nodes.extend(holders(core, address.ip));
        let peers = nodes.into_iter().filter(|node| node.id != *me).filter_map(|node| host(node, address.ip));
        Some(Address {
            ip: address.ip,
            token: u128::from_str_radix(&address.token, 16).ok()?,
            rank: rank(address, own),
            fitness: fitness(core, address, own),
            is_candidate,
            peers: BTreeSet::from_iter(peers).into_iter().collect(),
            senders: core.trusted().filter(|node| address.allows(node)).flat_map(hosts).collect(),
            cut_off: cut_off(core, address, now),
            hook: address.hook.as_ref().map(Into::into),
        })
    };
    addresses.iter().filter(|address| address.allows(own)).filter_map(part).collect()
}

/// Returns a symptom for each address that does not have exactly one holder.
pub(super) fn symptoms(cluster: &Cluster, addresses: &[FloatingAddress]) -> Vec<Symptom> {
    let symptom = |address: &FloatingAddress| {
        let cause = match &holders(cluster, address.ip).map(Node::name).collect::<Vec<_>>()[..] {
            [_] => return None,
            [] if candidates(cluster, address).is_empty() => match address.parsed_constraints() {
                Ok(_) => "no node is on its LAN and satisfies its constraints".to_owned(),
                Err(error) => format!("remove and add it again, because a constraint is invalid: {error}"),
            },
            [] => "no node holds it".to_owned(),
            names => format!("several nodes hold it: {}", names.join(", ")),
        };
        Some(Symptom::Holders { ip: address.ip, cause: brief(&cause) })
    };
    addresses.iter().filter_map(symptom).collect()
}

/// A started thread with its current addresses.
type Running = (floating::Keeper, Option<Vec<Address>>);

/// The thread that runs the elections.
#[derive(Debug, Clone, Default)]
pub(super) struct Keeper {
    running: Arc<Mutex<Option<Running>>>,
    /// Signals a change of the states.
    pub(super) changed: watch::Sender<()>,
}

impl Keeper {
    /// Replaces the addresses, and returns their states.
    pub(super) fn configure(&self, addresses: Vec<Address>) -> BTreeMap<IpAddr, State> {
        let failed = |error: io::Error| State {
            is_holder: false,
            fault: Some(format!("failed to start the election: {error}")),
            unheard: None,
        };
        let mut running = locked(&self.running);
        if running.is_none() {
            let changed = self.changed.clone();
            match floating::Keeper::start(move || changed.send_replace(())).map_err(failed) {
                Ok(keeper) => *running = Some((keeper, None)),
                Err(state) => return addresses.iter().map(|address| (address.ip, state.clone())).collect(),
            }
        }
        let Some((keeper, known)) = running.as_mut() else { return BTreeMap::new() };
        // Even an empty first list is needed: it removes the leases of an earlier process.
        if known.as_ref() != Some(&addresses) {
            *known = Some(addresses.clone());
            keeper.configure(addresses);
        }
        keeper.states()
    }

    /// See [`floating::Keeper::stop`].
    pub(super) fn stop(&self, for_good: bool) {
        locked(&self.running).iter().for_each(|(keeper, _)| keeper.stop(for_good));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_stored_constraint_is_named_as_the_cause() {
        let core = Core::new(scheduler::core::Config { me: NodeId::new("a"), seed: 1 }, 0);
        let address = serde_json::json!({"ip": "192.0.2.1", "constraints": ["no operator"]});
        let found = symptoms(&core, &[serde_json::from_value(address).unwrap()]);
        assert!(matches!(&found[..], [Symptom::Holders { cause, .. }] if cause.contains("invalid")), "{found:?}");
    }
}
