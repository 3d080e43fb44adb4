//! Keeps the published ports, virtual addresses, firewall entries and names of all services
//! current, and recomputes only those that a change can affect.
//!
//! Each service, and each container outside a service, is an owner. Owners affect each other only
//! if they claim the same port, address or name. The owners that such claims connect form a group,
//! and one [`Part`] is computed for each group. No two parts have an entry in common.

use crate::core::{Cluster, Core, Cursor};
use crate::discovery::endpoint::{self, Endpoint};
use crate::discovery::topology::{Member, Sources, Stacks, Topology};
use crate::discovery::{names, table};
use container::overlay::directory::Directory;
use container::overlay::{Audience, Egress, Isolation, Overlay, is_public};
use container::{HostPort, Protocol};
use ipnet::IpNet;
use routes::upstream;
use service::subnets::Ranges;
use service::{InstanceRow, Node, NodeId, PortMode, STACK_LABEL, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

/// The entries that a group of services and containers adds to one node's network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Part {
    /// The ports that are published on every node.
    pub ports: Vec<PublishedPort>,
    /// The addresses of the instances that take new connections.
    pub ready: Vec<IpAddr>,
    /// The addresses of the instances whose connections are kept, including those that shut down.
    pub standing: Vec<IpAddr>,
    /// The ports of local containers that clients may connect to. A port is listed for as long as
    /// its container runs, because other nodes may briefly keep routing connections to it.
    pub published: Vec<(IpAddr, Protocol, u16, Audience)>,
    /// Each virtual address, with the addresses of the instances behind it.
    pub virtual_addresses: Vec<(IpAddr, BTreeSet<IpAddr>)>,
    /// Only the fields that list addresses and containers are set.
    pub isolation: Isolation,
    pub directory: Directory,
    /// The names of local containers, each with an address that an older container has too.
    pub displaced: Vec<(String, IpAddr)>,
}

/// A port that every node forwards to a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedPort {
    pub port: HostPort,
    pub service: String,
    /// The address and port of each instance that takes new connections.
    pub backends: Vec<(IpAddr, u16)>,
}

/// The parts of a mesh, each under a key that stays the same while its group does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Parts(BTreeMap<u64, Arc<Part>>);

impl Parts {
    /// Returns all parts with their keys.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &Part)> + Clone {
        self.0.iter().map(|(key, part)| (*key, &**part))
    }

    /// Adds a part that tells the resolvers the public addresses and subnets of the hosts. Its key
    /// is 0, and those of all other parts are hashes.
    pub fn add_hosts(&mut self, egress: &Egress) {
        let all = egress.hosts.iter().copied().map(IpNet::from).chain(egress.lans.iter().copied());
        let directory = Directory { hosts: all.filter(|range| is_public(*range)).collect(), ..Directory::default() };
        if !directory.hosts.is_empty() {
            self.0.insert(0, Arc::new(Part { directory, ..Part::default() }));
        }
    }

    /// Returns the part with this key.
    pub fn get(&self, key: u64) -> Option<&Part> {
        self.0.get(&key).map(|part| &**part)
    }

    /// Returns the parts that `other` lacks or has in another version. This compares one pointer
    /// for each part.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let differs = |(key, part): &(&u64, &Arc<Part>)| other.0.get(key).is_none_or(|own| !Arc::ptr_eq(own, part));
        Self(self.0.iter().filter(differs).map(|(key, part)| (*key, Arc::clone(part))).collect())
    }
}

/// The facts that the scheduler's state lacks.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    pub me: &'a NodeId,
    /// The mesh's id.
    pub cluster: &'a str,
    pub ranges: Ranges,
    /// This node, and the nodes to which it has a route.
    pub nodes: &'a BTreeMap<NodeId, &'a Node>,
    pub overlays: &'a [Overlay],
    /// The rows of other nodes, and all containers of this host.
    pub members: &'a [Arc<Member>],
    /// The service ports to which HTTP proxies connect.
    pub routed: &'a BTreeSet<upstream::Endpoint>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Owner {
    /// The service and the instances with this name.
    Service(String),
    Container(NodeId, String),
}

/// The facts on which all parts depend.
#[derive(Debug, PartialEq)]
struct Common {
    ranges: Ranges,
    site: String,
    /// True if anything is on another network than `mesh`.
    is_separated: bool,
}

/// An owner that exists.
#[derive(Debug)]
struct Claimant {
    owner: Owner,
    /// The hashes of the things that it claims. A collision only makes a group larger.
    claims: Vec<u64>,
    /// A hash of the fields from which [`Stacks`] is derived.
    stack: u64,
}

/// The parts of one node, and the inputs from which they were computed.
#[derive(Debug, Default)]
pub struct Planner {
    cursor: Cursor,
    common: Option<Common>,
    stacks: Stacks,
    nodes: BTreeMap<NodeId, Node>,
    overlays: Vec<Overlay>,
    members: BTreeMap<Owner, Vec<Arc<Member>>>,
    routed: BTreeSet<upstream::Endpoint>,
    /// By the hash of the owner.
    claimants: BTreeMap<u64, Claimant>,
    /// Pairs of a claim and the key of a claimant.
    claims: BTreeSet<(u64, u64)>,
    /// By the lowest key in the group.
    parts: Parts,
}

impl Planner {
    /// Returns true if the firewall must keep networks apart, as of the last update.
    pub fn is_separated(&self) -> bool {
        self.common.as_ref().is_some_and(|common| common.is_separated)
    }

    /// Brings the parts up to date and returns them. `core` must be the same in all calls.
    pub fn update(&mut self, core: &Core, inputs: Inputs<'_>) -> &Parts {
        let changed = self.changed_owners(core, inputs);
        // Groups can split, so their former members are computed again too.
        let mut affected = self.connected(changed.iter().map(hash));
        let mut before: BTreeMap<u64, Arc<Part>> =
            affected.iter().filter_map(|key| self.parts.0.remove_entry(key)).collect();
        let mut alone = BTreeMap::new();
        for owner in changed {
            let part = self.compute(core, inputs, &[&owner]);
            affected.insert(hash(&owner));
            alone.extend(self.claim(core, inputs, owner, &part).map(|key| (key, part)));
        }
        while let Some(first) = affected.pop_first() {
            let group = self.connected([first]);
            for key in &group {
                affected.remove(key);
            }
            before.extend(group.iter().filter_map(|key| self.parts.0.remove_entry(key)));
            let Some(&key) = group.first() else { continue };
            let part = alone.remove(&key).filter(|_| group.len() == 1).unwrap_or_else(|| {
                self.compute(core, inputs, &Vec::from_iter(group.iter().map(|key| &self.claimants[key].owner)))
            });
            let same = before.remove(&key).filter(|old| **old == part);
            self.parts.0.insert(key, same.unwrap_or_else(|| Arc::new(part)));
        }
        &self.parts
    }

    /// Stores the new inputs, and returns the owners whose inputs have changed.
    fn changed_owners(&mut self, cluster: &Cluster, inputs: Inputs<'_>) -> BTreeSet<Owner> {
        let service = |name: &str| Owner::Service(name.to_owned());
        let services = || cluster.services().map(|(row, _)| row);
        let names = cluster.changed_services(&mut self.cursor);
        let mut changed: BTreeSet<Owner> = names.iter().flatten().copied().map(service).collect();

        let is_moved =
            |owner: &Owner| self.claimants.get(&hash(owner)).map(|own| own.stack) != Some(stack(cluster, owner));
        if names.is_none() || changed.iter().any(is_moved) {
            let before = std::mem::replace(&mut self.stacks, Stacks::of(services()));
            let differs = |(stack, _)| before.contains(stack) != self.stacks.contains(stack);
            let moved = services().filter(|row| row.spec.stack_and_name().is_some_and(differs));
            changed.extend(moved.map(|row| service(&row.spec.name)));
        }

        let mut members: BTreeMap<Owner, Vec<Arc<Member>>> = BTreeMap::new();
        for member in inputs.members {
            let instance = member.row.instance.as_deref().and_then(|id| cluster.instance(id));
            let alone = || Owner::Container(member.node.clone(), member.container.clone());
            members
                .entry(instance.map_or_else(alone, |row| service(&row.service)))
                .or_default()
                .push(Arc::clone(member));
        }
        changed.extend(differing(&self.members, &members).cloned());
        self.members = members;

        if self.routed != *inputs.routed {
            changed.extend(self.routed.symmetric_difference(inputs.routed).map(|own| service(&own.service)));
            self.routed.clone_from(inputs.routed);
        }

        if self.overlays != inputs.overlays {
            let [before, after] = [&self.overlays[..], inputs.overlays]
                .map(|all| all.iter().map(|own| (own.name.as_str(), own)).collect::<BTreeMap<_, _>>());
            let networks: BTreeSet<&str> = differing(&before, &after).copied().collect();
            let is_on_one = |part: &Part| part.directory.zones.keys().any(|name| networks.contains(name.as_str()));
            let groups = self.connected(self.parts.iter().filter(|(_, part)| is_on_one(part)).map(|(key, _)| key));
            changed.extend(groups.iter().map(|key| self.claimants[key].owner.clone()));
            self.overlays = inputs.overlays.to_vec();
        }

        if !self.nodes.values().eq(inputs.nodes.values().copied()) {
            let known: BTreeMap<NodeId, &Node> = self.nodes.iter().map(|(id, node)| (id.clone(), node)).collect();
            let nodes: BTreeSet<NodeId> = differing(&known, inputs.nodes).cloned().collect();
            changed
                .extend(cluster.instances().filter(|row| nodes.contains(&row.node)).map(|row| service(&row.service)));
            let hosted = self.members.iter().filter(|(_, all)| all.iter().any(|own| nodes.contains(&own.node)));
            changed.extend(hosted.map(|(owner, _)| owner.clone()));
            self.nodes.retain(|id, _| !nodes.contains(id));
            self.nodes.extend(nodes.iter().filter_map(|id| Some((id.clone(), Node::clone(inputs.nodes.get(id)?)))));
        }

        let common = Some(Common {
            ranges: inputs.ranges,
            site: inputs.nodes.get(inputs.me).map(|node| node.facts.site.clone()).unwrap_or_default(),
            is_separated: self.stacks.are_separated() || inputs.members.iter().any(|member| member.is_separated()),
        });
        if names.is_none() || self.common != common {
            self.common = common;
            changed.extend(self.claimants.values().map(|own| own.owner.clone()));
            changed.extend(services().map(|row| service(&row.spec.name)));
            changed.extend(cluster.instances().map(|row| service(&row.service)));
        }
        changed
    }

    /// Returns those of `keys` that exist, and all claimants that claims connect them with.
    fn connected(&self, keys: impl IntoIterator<Item = u64>) -> BTreeSet<u64> {
        let mut open: Vec<u64> = keys.into_iter().collect();
        let mut found = BTreeSet::new();
        let mut followed = BTreeSet::new();
        while let Some(key) = open.pop() {
            let Some(claimant) = self.claimants.get(&key).filter(|_| found.insert(key)) else { continue };
            for claim in claimant.claims.iter().copied().filter(|claim| followed.insert(*claim)) {
                open.extend(self.claims.range((claim, 0)..=(claim, u64::MAX)).map(|(_, other)| *other));
            }
        }
        found
    }

    /// Replaces the claims of `owner`, whose part is `alone` while it has no rivals. Returns its
    /// key, unless it is gone.
    fn claim(&mut self, core: &Core, inputs: Inputs<'_>, owner: Owner, alone: &Part) -> Option<u64> {
        let key = hash(&owner);
        for claim in self.claimants.remove(&key).into_iter().flat_map(|own| own.claims) {
            self.claims.remove(&(claim, key));
        }
        let (rows, instances, members) = self.rows(core, &[&owner]);
        if rows.is_empty() && instances.is_empty() && members.is_empty() {
            return None;
        }
        let of_services = rows.iter().flat_map(|row| {
            let own = row.spec.virtual_addresses.iter().copied().chain(row.spec.fixed_addresses());
            own.chain([endpoint::address(&row.id, inputs.ranges.v4).into()])
        });
        let of_members = members.iter().flat_map(|own| {
            own.row.networks.values().flat_map(|on| on.addresses()).chain(own.row.addresses.iter().copied())
        });
        let addresses =
            instances.iter().flat_map(|row| row.addresses.iter().copied()).chain(of_members).chain(of_services);
        let names =
            alone.directory.zones.iter().flat_map(|(network, zone)| zone.names.keys().map(move |name| (network, name)));
        let claims: BTreeSet<u64> = (addresses.map(|address| hash(&address)))
            .chain(alone.ports.iter().map(|own| hash(&own.port.port)))
            .chain(alone.directory.clients.keys().map(hash))
            .chain(names.map(|name| hash(&name)))
            .collect();
        self.claims.extend(claims.iter().map(|claim| (*claim, key)));
        self.claimants
            .insert(key, Claimant { stack: stack(core, &owner), claims: claims.into_iter().collect(), owner });
        Some(key)
    }

    /// Returns the rows of `owners`, each kind in an order that does not depend on the others.
    fn rows<'a>(
        &'a self,
        cluster: &'a Cluster,
        owners: &[&Owner],
    ) -> (Vec<&'a ServiceRow>, Vec<&'a InstanceRow>, Vec<&'a Member>) {
        let mut owners = owners.to_vec();
        owners.sort();
        let names =
            || owners.iter().filter_map(|owner| if let Owner::Service(name) = owner { Some(name) } else { None });
        let members = owners.iter().filter_map(|owner| self.members.get(*owner)).flatten().map(|member| &**member);
        (
            names().filter_map(|name| Some(cluster.service(name)?.0)).collect(),
            names().flat_map(|name| cluster.instances_named(name)).collect(),
            members.collect(),
        )
    }

    /// Computes the part of `owners` as if nothing else existed.
    fn compute(&self, core: &Core, inputs: Inputs<'_>, owners: &[&Owner]) -> Part {
        let Inputs { me, cluster, ranges, nodes, overlays, members: _, routed } = inputs;
        let Some(Common { site, is_separated, ranges: _ }) = &self.common else { return Part::default() };
        let (services, instances, members) = self.rows(core, owners);
        let stacks = &self.stacks;
        let topology =
            Topology::new(Sources { me, cluster, ranges, nodes, overlays, stacks, services, instances, members });
        let Sources { services, instances, .. } = &topology.sources;
        let is_closed = |service: &str, port: u16| core.is_former_port(service, port);
        let routes = table::build_without(services.iter().copied(), instances.iter().copied(), nodes, is_closed);
        let near = routes.near(site);
        let mut endpoints: BTreeMap<String, Endpoint> = endpoint::all(services.iter().copied(), &near, ranges);
        for (service, own) in topology.subnet_endpoints(&near) {
            endpoints.entry(service).or_default().extend(own);
        }
        let ports = routes.ingress.iter().map(|(port, ingress)| {
            let addresses = ingress.backends.iter().flat_map(|backend| &backend.addresses);
            let backends =
                addresses.filter(|address| ranges.contains(address)).map(|address| (*address, ingress.target));
            PublishedPort { port: *port, service: ingress.service.clone(), backends: backends.collect() }
        });
        let local = instances.iter().filter(|row| row.node == *me && !row.phase.ended());
        let published = local.flat_map(|row| {
            let service = core.service(&row.service).map(|(own, _)| own).filter(|own| own.id == row.service_id);
            let ports = service.into_iter().flat_map(|service| open_ports(service, routed));
            ports.flat_map(|(protocol, port, to)| {
                row.addresses.iter().map(move |address| (*address, protocol, port, to))
            })
        });
        let standing: BTreeSet<IpAddr> =
            table::standing(instances.iter().copied(), nodes).chain(routes.addresses()).collect();
        Part {
            ports: ports.collect(),
            ready: routes.addresses().collect(),
            standing: standing.into_iter().collect(),
            published: published.collect(),
            isolation: if *is_separated { topology.isolation(&endpoints) } else { Isolation::default() },
            directory: names::directory(&topology, &routes, &endpoints),
            virtual_addresses: endpoints.into_values().flatten().collect(),
            displaced: topology.displaced,
        }
    }
}

/// Returns the ports of a service's containers that published ports and HTTP routes lead to.
fn open_ports<'a>(
    service: &'a ServiceRow,
    routed: &'a BTreeSet<upstream::Endpoint>,
) -> impl Iterator<Item = (Protocol, u16, Audience)> + 'a {
    let at = |port| upstream::Endpoint { service: service.spec.name.clone(), port };
    let published = service.spec.ports.iter().filter(|port| port.mode == PortMode::Ingress);
    let routed = routed.range(at(0)..=at(u16::MAX)).map(|endpoint| (Protocol::Tcp, endpoint.port, Audience::Members));
    published.map(|port| (port.protocol, port.target, Audience::Anyone)).chain(routed)
}

/// Hashes the stack and the networks of a service.
fn stack(cluster: &Cluster, owner: &Owner) -> u64 {
    let Owner::Service(name) = owner else { return 0 };
    let spec = cluster.service(name).map(|(row, _)| &row.spec);
    hash(&spec.map(|spec| (spec.labels.get(STACK_LABEL), Vec::from_iter(spec.template.overlays.keys()))))
}

/// Returns the keys that only one of the maps has, or whose values differ. Some may come twice.
fn differing<'a, K: Ord, V: PartialEq>(
    one: &'a BTreeMap<K, V>,
    other: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    let changed = one.iter().filter(|(key, value)| other.get(key) != Some(value)).map(|(key, _)| key);
    changed.chain(other.keys().filter(|key| !one.contains_key(key)))
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests;
