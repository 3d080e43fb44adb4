//! Chooses nodes for instances.
//!
//! Placement filters nodes by constraints and resources and keeps those with the fewest instances
//! of the service. Of these it takes the one with the fewest instances of all services. The choice
//! is deterministic, so a steward can predict the choices of other stewards. The chosen node has
//! the final say: it runs [`admit`] against its own state.

pub mod filter;
pub mod score;

use crate::generic_resource;
use container::{Amount, HostPort, NetworkRef};
use filter::{NoFit, Obstacle};
use service::random::mix;
use service::{Availability, InstanceRow, Ms, Node, NodeId, NodeLiveness, Port, PortMode, Service, image_key};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Maximum number of equally suitable nodes that are all compared. Of more, a service compares only
/// two, because the many stewards of a large mesh would otherwise all choose the emptiest node.
const COMPARED_MAX: usize = 32;

/// Addresses of a node's subnet that replicas leave alone: those of the network, the gateway and
/// the broadcast, and three for other containers.
const SPARE_ADDRESSES: u32 = 6;
/// The last of this many parts of a node's addresses is a reserve, which no project can use up.
const ADDRESS_PARTS: u32 = 8;
/// A project with fewer instances on a node may use the node's reserve of addresses.
const FEW_INSTANCES: u32 = 8;

/// The resources already reserved on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Used {
    /// The sum of the reservations.
    pub amount: Amount,
    /// Host ports in use.
    pub ports: BTreeSet<HostPort>,
    /// The full names of the reserved CDI devices.
    pub devices: BTreeSet<String>,
    /// Number of instances per service id.
    pub per_service: BTreeMap<String, u32>,
    /// The names of those services by id. The texts are shared, because plans copy the totals.
    pub(crate) names: BTreeMap<Arc<str>, Arc<str>>,
}

impl Used {
    /// Adds an active instance's reserved resources, devices and host ports to the totals.
    pub fn add(&mut self, row: &InstanceRow) {
        self.add_instance(&row.service, &row.service_id, row.reserved);
        self.ports.extend(row.host_ports.iter().map(Port::on_host));
        self.devices.extend(row.devices.iter().cloned());
    }

    /// Adds an instance of `service` that `node` has not accepted yet.
    pub fn add_planned(&mut self, service: &Service, service_id: &str, node: &Node) {
        self.add_instance(&service.spec.name, service_id, service.spec.template.container.resources.reservations);
        self.reserve_devices(service, node);
    }

    /// Adds an instance without its host ports and devices.
    pub(crate) fn add_instance(&mut self, name: &str, service_id: &str, amount: Amount) {
        if !self.names.contains_key(service_id) {
            self.names.insert(service_id.into(), name.into());
        }
        self.amount.cpu_nanos = self.amount.cpu_nanos.saturating_add(amount.cpu_nanos);
        self.amount.memory_bytes = self.amount.memory_bytes.saturating_add(amount.memory_bytes);
        *self.per_service.entry(service_id.to_owned()).or_default() += 1;
    }

    /// Undoes [`Self::add_instance`].
    pub(crate) fn remove_instance(&mut self, service_id: &str, amount: Amount) {
        self.amount = score::free(&self.amount, &amount);
        match self.per_service.get_mut(service_id) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.per_service.remove(service_id);
                self.names.remove(service_id);
            }
        }
    }

    /// Returns the number of instances of all services.
    #[must_use]
    pub fn instances(&self) -> u32 {
        self.per_service.values().sum()
    }

    /// Returns the number of instances of the services whose names `project` owns.
    fn instances_of(&self, project: &str) -> u32 {
        let own = self.names.iter().filter(|(_, name)| access::rights::owns(project, name));
        own.filter_map(|(id, _)| self.per_service.get(&**id)).sum()
    }

    /// Adds the devices that `node` will reserve for one more instance of `service`.
    pub fn reserve_devices(&mut self, service: &Service, node: &Node) {
        self.devices.extend(choose_devices(service, node, &self.devices).unwrap_or_default());
    }
}

/// A node that can run the service, with its remaining resources. Updated as replicas are assigned
/// to it.
#[derive(Debug, Clone)]
struct Candidate<'a> {
    node: &'a Node,
    free: Amount,
    reserved_devices: BTreeSet<String>,
    count: u32,
    /// The part of `count` that ends as soon as its replacements work.
    outgoing: u32,
    /// The number of instances of other services.
    others: u32,
    /// The number of further instances for which the node's subnet has addresses.
    free_addresses: u32,
    /// The reason to report when `free_addresses` reaches zero.
    no_address: Obstacle,
    /// The resources that other stewards are about to reserve.
    expected: Amount,
    /// The time of the service's latest repeated failure on this node.
    failed_at: Option<Ms>,
    /// A hash of the service and the node, which breaks ties.
    hash: u64,
    groups: Vec<usize>,
    full: bool,
}

/// Chooses nodes for the replicas of one service. Create it once, then call [`Placer::place`] for
/// each missing replica.
#[derive(Debug)]
pub struct Placer<'a> {
    service: &'a Service,
    candidates: Vec<Candidate<'a>>,
    /// The number of instances in each group of nodes, used to spread instances evenly.
    /// `groups[p][g]` belongs to spread preference `p`, such as `node.site`, and to group `g` of
    /// nodes that have the same value for it, such as one site.
    groups: Vec<Vec<u32>>,
    no_fit: NoFit,
    /// Nodes that recently failed to pull the image or lacked a host path. They are chosen only if
    /// no other node fits.
    failing: BTreeSet<NodeId>,
    /// The image's entry in [`service::NodeFacts::images`].
    image: String,
    /// The node at which a request waits for the instance.
    near: Option<NodeId>,
}

impl<'a> Placer<'a> {
    /// Creates a placer over the nodes that fit the service. The nodes in `avoid` are excluded with
    /// [`Obstacle::Refused`].
    pub fn new(
        service: &'a Service,
        service_id: &str,
        nodes: impl Iterator<Item = &'a Node>,
        used: &BTreeMap<NodeId, Used>,
        avoid: &BTreeSet<NodeId>,
    ) -> Self {
        let nothing = Used::default();
        let mut placer = Self {
            service,
            candidates: Vec::new(),
            groups: vec![Vec::new(); service.preferences.len()],
            no_fit: NoFit::new(&service.spec.name),
            failing: BTreeSet::new(),
            image: image_key(&service.spec.template.container.image),
            near: None,
        };
        let mut names: Vec<BTreeMap<String, usize>> = vec![BTreeMap::new(); service.preferences.len()];
        for node in nodes {
            let used = used.get(&node.id).unwrap_or(&nothing);
            placer.no_fit.total += 1;
            let obstacle = admit(service, service_id, node, used).err();
            let obstacle = obstacle.or_else(|| avoid.contains(&node.id).then_some(Obstacle::Refused));
            if let Some(obstacle) = obstacle {
                placer.no_fit.count(obstacle);
                continue;
            }
            let count = used.per_service.get(service_id).copied().unwrap_or(0);
            let mut groups = Vec::with_capacity(service.preferences.len());
            for (level, preference) in service.preferences.iter().enumerate() {
                // Each spread preference subdivides the groups of the previous one, so include the
                // outer group in the key. For example, rack 1 in site A and rack 1 in site B are
                // different groups.
                let outer = groups.last().map_or(0, |group: &usize| *group);
                let key = format!("{outer}/{}", preference.value(node));
                let next = names[level].len();
                let group = *names[level].entry(key).or_insert(next);
                if group == next {
                    placer.groups[level].push(0);
                }
                placer.groups[level][group] += count;
                groups.push(group);
            }
            let free = score::free(&node.facts.capacity, &used.amount);
            let reserved_devices = used.devices.clone();
            let (free_addresses, no_address) = free_addresses(service, node, used);
            placer.candidates.push(Candidate {
                node,
                free,
                reserved_devices,
                count,
                outgoing: 0,
                others: used.instances() - count,
                free_addresses,
                no_address,
                expected: Amount::default(),
                failed_at: None,
                hash: mix(service_id, &node.id),
                groups,
                full: false,
            });
        }
        placer
    }

    /// Avoids the `failing` nodes unless no other node fits.
    #[must_use]
    pub fn without(mut self, failing: BTreeSet<NodeId>) -> Self {
        self.failing = failing;
        self
    }

    /// Prefers a fast start to an even load, because a request waits at `node`: a node that has the
    /// image, and among those `node` itself.
    #[must_use]
    pub fn near(mut self, node: Option<NodeId>) -> Self {
        self.near = node;
        self
    }

    /// Spreads the service as if one instance on each of `nodes` had ended. These instances keep
    /// their resources, and still count against the limit of replicas per node.
    #[must_use]
    pub fn replacing<'n>(mut self, nodes: impl Iterator<Item = &'n NodeId>) -> Self {
        for node in nodes {
            let is_there = |candidate: &&mut Candidate<'_>| candidate.node.id == *node;
            let found = self.candidates.iter_mut().find(is_there);
            let Some(candidate) = found.filter(|candidate| candidate.outgoing < candidate.count) else { continue };
            candidate.outgoing += 1;
            for (level, group) in candidate.groups.iter().enumerate() {
                self.groups[level][*group] -= 1;
            }
        }
        self
    }

    /// Counts the instances that other stewards are about to place. They affect the choice among
    /// the nodes that fit, but take no resources.
    #[must_use]
    pub fn expecting(mut self, expected: &BTreeMap<NodeId, Used>) -> Self {
        for candidate in &mut self.candidates {
            if let Some(expected) = expected.get(&candidate.node.id) {
                candidate.others += expected.instances();
                candidate.expected = expected.amount;
            }
        }
        self
    }

    /// Prefers the nodes on which the service has not failed, or failed longest ago. A node that
    /// cannot run containers is the emptiest one, and would otherwise get every attempt.
    #[must_use]
    pub fn after_failures(mut self, failures: &BTreeMap<NodeId, Ms>) -> Self {
        for candidate in &mut self.candidates {
            candidate.failed_at = failures.get(&candidate.node.id).copied();
        }
        self
    }

    /// Chooses a node for one more instance, and deducts the instance's resources from that node.
    pub fn place(&mut self) -> Result<NodeId, NoFit> {
        self.place_but(&BTreeMap::new())
    }

    /// Like [`Self::place`], but excludes the nodes listed in `but`.
    pub fn place_but(&mut self, but: &BTreeMap<NodeId, Obstacle>) -> Result<NodeId, NoFit> {
        let mut tier = self.best_tier(but);
        if self.service.spec.project().is_some() {
            keep_if_any(&mut tier, |index| {
                let candidate = &self.candidates[*index];
                !candidate.node.facts.lacks_user_namespaces && candidate.failed_at.is_none()
            });
        }
        if let Some(near) = &self.near {
            keep_if_any(&mut tier, |index| self.candidates[*index].node.facts.images.contains(&self.image));
            keep_if_any(&mut tier, |index| self.candidates[*index].node.id == *near);
        }
        if tier.len() > COMPARED_MAX {
            let order = |&index: &usize| (self.candidates[index].failed_at, self.candidates[index].hash);
            tier.select_nth_unstable_by_key(1, order);
            tier.truncate(2);
        }
        let requested = self.service.spec.template.container.resources.reservations;
        let cost = |&index: &usize| {
            let candidate = &self.candidates[index];
            let free = score::free(&candidate.free, &candidate.expected);
            let load = score::load_after(&candidate.node.facts.capacity, &free, &requested);
            let lacks_image = !candidate.node.facts.images.contains(&self.image);
            (candidate.failed_at, candidate.others, load, lacks_image, candidate.hash)
        };
        let chosen = tier.into_iter().min_by_key(cost).ok_or_else(|| self.why(but))?;
        self.take(chosen);
        Ok(self.candidates[chosen].node.id.clone())
    }

    /// Accounts for an instance that the caller assigned to `node` itself, so that later choices
    /// see the added load.
    pub fn count(&mut self, node: &NodeId) {
        if let Some(index) = self.candidates.iter().position(|candidate| candidate.node.id == *node) {
            self.take(index);
        }
    }

    /// Explains why no node can take another instance. `but` lists nodes that the caller excluded,
    /// each with the reason to report.
    #[must_use]
    pub fn why(&self, but: &BTreeMap<NodeId, Obstacle>) -> NoFit {
        let mut no_fit = self.no_fit.clone();
        let barred = self.candidates.iter().filter(|candidate| !candidate.full);
        barred.filter_map(|candidate| but.get(&candidate.node.id)).for_each(|obstacle| no_fit.count(obstacle.clone()));
        for candidate in self.candidates.iter().filter(|candidate| candidate.full) {
            let per_service = BTreeMap::from([(String::new(), candidate.count)]);
            let used = Used { per_service, devices: candidate.reserved_devices.clone(), ..Used::default() };
            let mut node = candidate.node.clone();
            node.facts.capacity = candidate.free;
            let other = match candidate.free_addresses {
                0 => candidate.no_address.clone(),
                _ => Obstacle::HostPort,
            };
            no_fit.count(check_resources(self.service, "", &node, &used).err().unwrap_or(other));
        }
        no_fit
    }

    /// Returns the number of nodes that could take another instance, excluding the nodes listed in
    /// `but`.
    #[must_use]
    pub fn open(&self, but: &BTreeMap<NodeId, Obstacle>) -> usize {
        self.candidates.iter().filter(|candidate| !candidate.full && !but.contains_key(&candidate.node.id)).count()
    }

    /// Returns the indexes of the candidate nodes on which a new instance would spread the service
    /// most evenly.
    ///
    /// Of the service's sites, only the first with a candidate is kept. Then, for each spread
    /// preference in turn, only the groups of nodes with the fewest instances are kept. Of the
    /// remaining nodes, those with the fewest instances are returned.
    fn best_tier(&self, but: &BTreeMap<NodeId, Obstacle>) -> Vec<usize> {
        let key = |candidate: &Candidate<'_>, level: usize| match candidate.groups.get(level) {
            Some(group) => self.groups[level][*group],
            // A node on which the successor keeps failing must not be the only choice.
            None if candidate.failed_at.is_some() => candidate.count,
            None => candidate.count - candidate.outgoing,
        };
        let open = |candidate: &Candidate<'_>| !candidate.full && !but.contains_key(&candidate.node.id);
        let mut tier: Vec<usize> = (0..self.candidates.len()).filter(|&index| open(&self.candidates[index])).collect();
        let fails = |index: &usize| self.failing.contains(&self.candidates[*index].node.id);
        keep_if_any(&mut tier, |index| !fails(index));
        let site_rank = |index: &usize| self.service.spec.placement.site_rank(self.candidates[*index].node);
        let best = tier.iter().map(site_rank).min();
        tier.retain(|index| Some(site_rank(index)) == best);
        for level in 0..=self.groups.len() {
            let Some(least) = tier.iter().map(|&index| key(&self.candidates[index], level)).min() else { break };
            tier.retain(|&index| key(&self.candidates[index], level) == least);
        }
        tier
    }

    fn take(&mut self, index: usize) {
        let requested = self.service.spec.template.container.resources.reservations;
        let candidate = &mut self.candidates[index];
        candidate.count += 1;
        candidate.free_addresses = candidate.free_addresses.saturating_sub(1);
        candidate.free.cpu_nanos = candidate.free.cpu_nanos.saturating_sub(requested.cpu_nanos);
        candidate.free.memory_bytes = candidate.free.memory_bytes.saturating_sub(requested.memory_bytes);
        for (level, group) in candidate.groups.iter().enumerate() {
            self.groups[level][*group] += 1;
        }
        let limit = self.service.spec.placement.max_replicas_per_node;
        let one_each = limit != 0 && candidate.count >= limit;
        let host_port = self.service.spec.ports.iter().any(|port| port.mode == PortMode::Host && port.published != 0);
        let lacks =
            candidate.free.cpu_nanos < requested.cpu_nanos || candidate.free.memory_bytes < requested.memory_bytes;
        let devices = choose_devices(self.service, candidate.node, &candidate.reserved_devices);
        candidate.reserved_devices.extend(devices.unwrap_or_default());
        let lacks_devices = choose_devices(self.service, candidate.node, &candidate.reserved_devices).is_err();
        candidate.full = one_each || host_port || lacks || lacks_devices || candidate.free_addresses == 0;
    }
}

/// Keeps only the entries that match the predicate, unless none does.
fn keep_if_any(tier: &mut Vec<usize>, matches: impl Fn(&usize) -> bool) {
    if tier.iter().any(&matches) {
        tier.retain(matches);
    }
}

/// The networks that exist on every node.
const BUILT_IN_NETWORKS: [&str; 2] = ["bridge", container::overlay::NETWORK];

/// Returns the first of `networks` that does not exist on `node`, if any.
#[must_use]
pub fn lacks_network<'a>(networks: &'a [NetworkRef], node: &Node) -> Option<&'a str> {
    let has = node.facts.networks.as_ref()?;
    networks.iter().filter_map(NetworkRef::name).find(|name| !BUILT_IN_NETWORKS.contains(name) && !has.contains(*name))
}

/// Returns the first address of a port in host mode that `node` is known not to have.
fn lacks_address(ports: &[Port], node: &Node) -> Option<IpAddr> {
    let has = node.facts.bindable_addresses.as_ref()?;
    let is_global = |address: &IpAddr| {
        let is_of_link = match address {
            IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        !(is_of_link || address.is_loopback() || address.is_unspecified() || address.is_multicast())
    };
    let mut named = ports.iter().filter(|port| port.mode == PortMode::Host).filter_map(|port| port.host_ip);
    named.find(|address| is_global(address) && !has.contains(address))
}

/// Checks that a node is alive and active, has the service's networks and meets its constraints.
pub fn eligible(service: &Service, node: &Node) -> Result<(), Obstacle> {
    match node.liveness {
        NodeLiveness::Alive => {}
        NodeLiveness::Suspect => return Err(Obstacle::Suspect),
        NodeLiveness::Down | NodeLiveness::Left => return Err(Obstacle::Down),
    }
    if node.facts.absence.is_some() {
        return Err(Obstacle::Leaving);
    }
    match node.policy.availability {
        Availability::Active => {}
        Availability::Pause => return Err(Obstacle::Paused),
        Availability::Drain => return Err(Obstacle::Draining),
    }
    if node.facts.v == 0 {
        return Err(Obstacle::Unknown);
    }
    if let Some(network) = lacks_network(&service.spec.template.container.networks, node) {
        return Err(Obstacle::Network(network.to_owned()));
    }
    if let Some(address) = lacks_address(&service.spec.ports, node) {
        return Err(Obstacle::HostAddress(address));
    }
    if let Some(constraint) = service.constraints.iter().find(|constraint| constraint.is_too_costly()) {
        return Err(Obstacle::Constraint(format!("{constraint} (too large to evaluate)")));
    }
    allowed(service, node)?;
    node.disk_fault().map_or(Ok(()), |fault| Err(Obstacle::Disk(fault.kind)))
}

/// Checks that a node meets all constraints of a service and has a role that can run it,
/// regardless of the node's state.
pub fn allowed(service: &Service, node: &Node) -> Result<(), Obstacle> {
    if let Some(constraint) = service.constraints.iter().find(|constraint| !constraint.holds(node)) {
        return Err(Obstacle::Constraint(constraint.to_string()));
    }
    if node.is_worker
        && let Some(option) = service.spec.member_only_option()
    {
        return Err(Obstacle::Worker(option));
    }
    Ok(())
}

/// Returns the number of instances at which a node has no address left for one of `service`. Every
/// instance counts, because its row does not say whether it needs an address.
fn address_limit(service: &Service, node: &Node) -> u32 {
    let needs_address = !service.spec.template.container.networks.iter().any(NetworkRef::is_exclusive);
    let addresses =
        node.facts.overlay.and_then(|overlay| 1u32.checked_shl(32 - u32::from(overlay.subnet.prefix_len())));
    addresses.filter(|_| needs_address).map_or(u32::MAX, |addresses| addresses.saturating_sub(SPARE_ADDRESSES))
}

/// Returns the number of further addresses that `service` may take, and the obstacle after those.
fn free_addresses(service: &Service, node: &Node, used: &Used) -> (u32, Obstacle) {
    let limit = address_limit(service, node);
    let free = limit.saturating_sub(used.instances());
    let reserve = limit / ADDRESS_PARTS;
    let allowed = service.spec.project().map_or(free, |project| {
        free.saturating_sub(reserve).max(FEW_INSTANCES.saturating_sub(used.instances_of(project)))
    });
    if allowed < free { (allowed, Obstacle::AddressReserve(reserve)) } else { (free, Obstacle::Addresses(limit)) }
}

/// Checks that one more instance fits a node's resources, addresses, host ports and replica limit.
pub fn check_resources(service: &Service, service_id: &str, node: &Node, used: &Used) -> Result<(), Obstacle> {
    let requested = service.spec.template.container.resources.reservations;
    let free = score::free(&node.facts.capacity, &used.amount);
    if requested.memory_bytes > free.memory_bytes {
        return Err(Obstacle::Memory { need: requested.memory_bytes, free: free.memory_bytes });
    }
    if requested.cpu_nanos > free.cpu_nanos {
        return Err(Obstacle::Cpu { need: requested.cpu_nanos, free: free.cpu_nanos });
    }
    choose_devices(service, node, &used.devices)?;
    let limit = service.spec.placement.max_replicas_per_node;
    if limit != 0 && used.per_service.get(service_id).copied().unwrap_or(0) >= limit {
        return Err(Obstacle::MaxReplicas(limit));
    }
    if let (0, obstacle) = free_addresses(service, node, used) {
        return Err(obstacle);
    }
    let taken = service
        .spec
        .ports
        .iter()
        .any(|port| port.mode == PortMode::Host && used.ports.iter().any(|used| used.overlaps(&port.on_host())));
    if taken { Err(Obstacle::HostPort) } else { Ok(()) }
}

/// Checks that a node has the CDI devices and generic resources of one more instance, and returns
/// those that it must reserve. Only requests for a count reserve devices.
pub fn choose_devices(service: &Service, node: &Node, reserved: &BTreeSet<String>) -> Result<Vec<String>, Obstacle> {
    let selected = node.facts.devices.select(&service.spec.template.container.device_requests, reserved);
    let generic =
        generic_resource::reserve(&service.spec.template.generic_resources, &node.facts.generic_resources, reserved);
    selected.and_then(|selected| Ok([selected.counted, generic?].concat())).map_err(Obstacle::Devices)
}

/// Checks, on the chosen node itself, that it can accept one more instance.
pub fn admit(service: &Service, service_id: &str, node: &Node, used: &Used) -> Result<(), Obstacle> {
    eligible(service, node)?;
    check_resources(service, service_id, node, used)
}

#[cfg(test)]
mod tests {
    use super::*;
    use service::{NodeFacts, ServiceSpec};

    fn nodes(count: usize) -> Vec<Node> {
        (0..count)
            .map(|n| Node {
                id: format!("id{n}").into(),
                facts: NodeFacts {
                    v: 1,
                    name: format!("n{n}"),
                    site: format!("dc{}", n % 2),
                    labels: BTreeMap::from([("zone".to_owned(), if n < 2 { "eu" } else { "us" }.to_owned())]),
                    capacity: Amount { cpu_nanos: 4_000_000_000, memory_bytes: 1 << 30, pids: 0 },
                    ..NodeFacts::default()
                },
                ..Node::default()
            })
            .collect()
    }

    fn place_all(spec: ServiceSpec, nodes: &[Node], count: usize) -> (Vec<NodeId>, Option<NoFit>) {
        let service = spec.accept().unwrap();
        let used = BTreeMap::new();
        let avoid = BTreeSet::new();
        let mut placer = Placer::new(&service, "sid", nodes.iter(), &used, &avoid);
        let mut out = Vec::new();
        for _ in 0..count {
            match placer.place() {
                Ok(node) => out.push(node),
                Err(why) => return (out, Some(why)),
            }
        }
        (out, None)
    }

    #[test]
    fn a_constraint_beyond_the_budget_keeps_instances_and_places_none() {
        let nodes = nodes(1);
        let mut spec = ServiceSpec::new("web", "a");
        spec.placement.constraints = vec!["node.name =~ a{2100}".to_owned()];
        assert!(allowed(&spec.clone().accept().unwrap(), &nodes[0]).is_ok());
        assert!(place_all(spec, &nodes, 1).1.unwrap().to_string().contains("too large to evaluate"));
    }

    #[test]
    fn a_successor_takes_the_node_of_its_predecessor_unless_it_has_failed_there() {
        let nodes = nodes(3);
        let service = ServiceSpec::new("web", "a").accept().unwrap();
        let one = Used { per_service: BTreeMap::from([("sid".to_owned(), 1)]), ..Used::default() };
        let used = nodes.iter().map(|node| (node.id.clone(), one.clone())).collect();
        for Node { id, .. } in &nodes {
            let placer =
                || Placer::new(&service, "sid", nodes.iter(), &used, &BTreeSet::new()).replacing([id].into_iter());
            assert_eq!(placer().place().unwrap(), *id);
            assert_ne!(placer().after_failures(&BTreeMap::from([(id.clone(), 1)])).place().unwrap(), *id);
        }
    }

    #[test]
    fn replicas_are_spread_over_nodes() {
        let nodes = nodes(5);
        let (mut placed, why) = place_all(ServiceSpec::new("web", "a"), &nodes, 5);
        assert!(why.is_none());
        placed.sort();
        placed.dedup();
        assert_eq!(placed.len(), 5);
    }

    #[test]
    fn nodes_with_the_image_are_preferred_after_spreading() {
        let mut nodes = nodes(4);
        nodes[2].facts.images.insert("0123456789abcdef".to_owned());
        let digest = format!("0123456789abcdef{}", "0".repeat(48));
        let spec = ServiceSpec::new("web", &format!("a:1@sha256:{digest}"));
        for _ in 0..8 {
            let (placed, _) = place_all(spec.clone(), &nodes, 4);
            assert_eq!(placed[0], "id2");
            assert_eq!(placed.iter().collect::<BTreeSet<_>>().len(), 4, "{placed:?}");
        }
    }

    #[test]
    fn a_node_that_could_not_get_the_image_is_taken_last() {
        let nodes = nodes(3);
        let service = ServiceSpec::new("web", "a").accept().unwrap();
        let used = BTreeMap::new();
        let avoid = BTreeSet::new();
        let all = |failing: &[&str]| {
            let failing = failing.iter().map(|id| (*id).into()).collect();
            let mut placer = Placer::new(&service, "sid", nodes.iter(), &used, &avoid).without(failing);
            (0..4).map(|_| placer.place().unwrap()).collect::<BTreeSet<_>>()
        };
        assert_eq!(all(&["id0", "id1"]), BTreeSet::from(["id2".into()]));
        assert_eq!(all(&["id0", "id1", "id2"]).len(), 3, "when all fail none is passed over");
    }

    #[test]
    fn nodes_without_a_required_network_are_excluded() {
        let mut nodes = nodes(3);
        nodes[0].facts.networks = Some(BTreeSet::new());
        nodes[1].facts.networks = Some(BTreeSet::from(["back".to_owned()]));
        let mut spec = ServiceSpec::new("web", "a");
        spec.template.container.networks = vec!["back".into(), NetworkRef::Host];
        let (placed, _) = place_all(spec, &nodes, 2);
        assert_eq!(placed.into_iter().collect::<BTreeSet<_>>(), BTreeSet::from(["id1".into(), "id2".into()]));
    }

    #[test]
    fn preferences_spread_over_sites_before_nodes() {
        let nodes = nodes(5);
        let mut spec = ServiceSpec::new("web", "a");
        spec.placement.preferences = vec!["node.site".to_owned()];
        let (placed, _) = place_all(spec, &nodes, 4);
        let odd = placed.iter().filter(|id| id.as_str() == "id1" || id.as_str() == "id3").count();
        assert_eq!(odd, 2, "{placed:?}");
    }

    #[test]
    fn the_second_site_gets_only_what_does_not_fit_at_the_first() {
        let mut nodes = nodes(4);
        for (node, site) in nodes.iter_mut().zip(["other", "west", "east", "east"]) {
            node.facts.site = site.to_owned();
        }
        let mut spec = ServiceSpec::new("web", "a");
        spec.placement.sites = vec!["east".to_owned(), "west".to_owned()];
        spec.placement.max_replicas_per_node = 2;
        let (placed, why) = place_all(spec, &nodes, 7);
        let site_of = |id: &NodeId| nodes.iter().find(|node| node.id == *id).unwrap().facts.site.as_str();
        assert_eq!(Vec::from_iter(placed.iter().map(site_of)), ["east", "east", "east", "east", "west", "west"]);
        assert!(why.unwrap().to_string().contains("node.site in (east, west)"));
    }

    #[test]
    fn no_fit_lists_each_reason_with_its_count() {
        let mut nodes = nodes(5);
        nodes[0].facts.capacity.memory_bytes = 300 << 20;
        nodes[1].facts.capacity.memory_bytes = 200 << 20;
        nodes[4].policy.availability = Availability::Drain;
        let mut spec = ServiceSpec::new("web", "a");
        spec.placement.constraints = vec!["node.labels.zone==eu".to_owned()];
        spec.template.container.resources.reservations.memory_bytes = 512 << 20;
        let (_, why) = place_all(spec, &nodes, 1);
        assert_eq!(
            why.unwrap().to_string(),
            "0/5 nodes fit web: 2 lack node.labels.zone == eu, 2 short of memory (need 512MiB, best free 300MiB), 1 draining"
        );
    }

    #[test]
    fn no_fit_reports_the_replica_limit() {
        let nodes = nodes(2);
        let mut spec = ServiceSpec::new("web", "a");
        spec.placement.max_replicas_per_node = 1;
        let (placed, why) = place_all(spec, &nodes, 3);
        assert_eq!(placed.len(), 2);
        assert_eq!(why.unwrap().to_string(), "0/2 nodes fit web: 2 already run 1 of it (max_replicas_per_node)");
    }

    #[test]
    fn nodes_are_not_overcommitted() {
        let nodes = nodes(3);
        let mut spec = ServiceSpec::new("web", "a");
        spec.template.container.resources.reservations.memory_bytes = 400 << 20;
        let (placed, why) = place_all(spec, &nodes, 10);
        assert_eq!(placed.len(), 6);
        assert!(why.unwrap().to_string().contains("3 short of memory"));
    }

    #[test]
    fn a_project_prefers_user_namespaces_after_spreading() {
        let mut spec = ServiceSpec::new("shop_web", "a");
        spec.template.container.labels.insert("shoal.project".to_owned(), "shop".to_owned());
        for lacking in 0..2 {
            let mut nodes = nodes(2);
            nodes[lacking].facts.lacks_user_namespaces = true;
            assert_eq!(place_all(spec.clone(), &nodes, 2).0[1], nodes[lacking].id);
        }
    }

    #[test]
    fn a_host_port_needs_a_node_with_its_address() {
        let mut nodes = nodes(3);
        for (last, node) in (0u8..).zip(&mut nodes) {
            node.facts.bindable_addresses = Some([IpAddr::from([192, 0, 2, last])].into());
        }
        let place = |address: &str| {
            let mut spec = ServiceSpec::new("web", "a");
            spec.ports = vec![Port { mode: PortMode::Host, host_ip: address.parse().ok(), ..Port::new(80, 80) }];
            place_all(spec, &nodes, 3)
        };
        assert_eq!(place("192.0.2.1").0, [nodes[1].id.clone()]);
        assert_eq!(place("127.0.0.1").0.len(), 3);
        assert!(place("192.0.2.9").1.unwrap().to_string().contains("3 lack the address 192.0.2.9"));
    }
}
