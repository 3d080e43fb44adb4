//! Checks the networks of a service spec, and assigns its virtual addresses in their subnets.

use crate::Context;
use crate::operations::confine;
use access::Message;
use client::Problem;
use container::overlay::{Membership, Memberships, NETWORK, Overlay, Subnet};
use container::{Endpoint, NetworkRef};
use operation::networks::{find, overlays};
use scheduler::core::Core;
use scheduler::discovery::topology::Member;
use scheduler::place::lacks_network;
use scheduler::reconcile::wanted_count;
use service::{EndpointMode, Node, STACK_LABEL, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::IpAddr;
use traffic::network::rows;
use traffic::operations::networks::{inventory, standalone_name};

/// Applies [`normalize`] with the mesh's networks.
pub(super) async fn classify(
    context: &Context,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), Problem> {
    if !spec.template.overlays.is_empty() || !spec.template.container.networks.is_empty() {
        let mut known = overlays(context).await?;
        confine::add_project_networks(std::slice::from_ref(&*spec), &mut known);
        normalize(spec, before, &known);
    }
    Ok(())
}

/// Returns a warning if an update takes a service off all networks.
pub(super) fn warning(before: &ServiceSpec, spec: &ServiceSpec) -> Option<String> {
    let has_none = |spec: &ServiceSpec| spec.template.container.networks.contains(&NetworkRef::None);
    (has_none(spec) && !has_none(before))
        .then(|| format!("{} is then on no network: nothing reaches it, and any route to it answers 503", spec.name))
}

/// Puts the overlay networks of `spec` into `template.overlays` under their names, and the networks
/// of single hosts into `container.networks`. Clients may use either field for both.
///
/// The networks of the stored spec, `before`, keep their form, and the service keeps its revision.
pub(crate) fn normalize(spec: &mut ServiceSpec, before: Option<&ServiceSpec>, overlays: &[Overlay]) {
    let stored = before.map(ServiceSpec::memberships).unwrap_or_default();
    let stored_local = before.map_or(&[][..], |before| &before.template.container.networks);
    let container = &mut spec.template.container;
    let mut joined = Memberships::new();
    let mut join = |name: &str, Membership { aliases, ip, ip6 }| {
        let own = joined.entry(name.to_owned()).or_default();
        own.aliases.extend(aliases);
        (own.ip, own.ip6) = (ip.or(own.ip), ip6.or(own.ip6));
    };
    for (name, own) in take(&mut spec.template.overlays) {
        let network = NetworkRef::from(&name);
        let is_local = stored_local.contains(&network);
        match find(overlays, &name).filter(|_| !is_local) {
            Some(overlay) => join(&overlay.name, own),
            None if own != Membership::default() || stored.contains_key(&name) => join(&name, own),
            None if container.networks.contains(&network) => {}
            None => container.networks.push(network),
        }
    }
    let mut moved = Vec::new();
    container.networks.retain(|network| {
        let overlay = network.name().and_then(|name| Some((name, find(overlays, name)?)));
        let overlay = overlay.filter(|_| !stored_local.contains(network));
        moved.extend(overlay.map(|(given, overlay)| (given.to_owned(), overlay)));
        overlay.is_none()
    });
    for (given, overlay) in moved {
        let mut endpoint = container.endpoints.remove(&given).unwrap_or_default();
        let Endpoint { aliases, ip, ip6, .. } = &mut endpoint;
        join(&overlay.name, Membership { aliases: take(aliases), ip: ip.take(), ip6: ip6.take() });
        // The validation of the spec refuses the settings that remain.
        container.endpoints.extend((endpoint != Endpoint::default()).then_some((given, endpoint)));
    }
    // A service on `mesh` alone names no network. In a stack it does, as its compose file does.
    let is_default = joined.len() == 1 && joined.get(NETWORK) == Some(&Membership::default());
    let was_implied = before.is_some_and(|before| before.template.overlays.is_empty() && joined == stored);
    if !is_default || (spec.labels.contains_key(STACK_LABEL) && !was_implied) {
        spec.template.overlays = joined;
    }
}

/// Returns the first of `networks` that no node has as a network of its own host.
pub(crate) async fn missing_on_hosts(
    context: &Context,
    mut networks: Vec<NetworkRef>,
) -> Result<Option<NetworkRef>, Problem> {
    if networks.is_empty() {
        return Ok(None);
    }
    // This node's facts lag behind its engine.
    let own = inventory(&context.traffic).await.networks.unwrap_or_default();
    networks.retain(|network| !own.contains(&network.to_string()));
    let query = move |core: &Core, _| {
        let lacks = |name: &NetworkRef, node: &Node| lacks_network(std::slice::from_ref(name), node).is_some();
        networks.into_iter().find(|name| core.nodes().all(|node| lacks(name, node)))
    };
    context.query(query).await
}

/// Fails if `spec` has a network of single hosts that `before` lacks, and that exists on no node.
pub(super) async fn check_local(context: &Context, spec: &ServiceSpec, before: &[NetworkRef]) -> Result<(), Problem> {
    let new = spec.template.container.networks.iter().filter(|network| !before.contains(network));
    let Some(name) = missing_on_hosts(context, new.cloned().collect()).await? else { return Ok(()) };
    Err(Problem::refused(format!(
        "no node has a network {name}; create it for the whole mesh with `shoal network create -d overlay {name}`, or \
         on the nodes that should run the service with `shoal network create {name}`"
    )))
}

/// Applies [`assign_all`] to one service. The caller must hold the admission lock.
pub(super) async fn assign(context: &Context, spec: &mut ServiceSpec) -> Result<(), Problem> {
    if spec.template.overlays.is_empty() {
        spec.virtual_addresses.clear();
        return Ok(());
    }
    *spec = assign_all(context, vec![spec.clone()], overlays(context).await?).await?.remove(0);
    Ok(())
}

/// Checks the overlay networks and fixed addresses of `specs`, and sets their virtual addresses.
/// Each spec is judged as if those before it were already stored.
pub(crate) async fn assign_all(
    context: &Context,
    specs: Vec<ServiceSpec>,
    mut overlays: Vec<Overlay>,
) -> Result<Vec<ServiceSpec>, Problem> {
    confine::add_project_networks(&specs, &mut overlays);
    let members = if specs.iter().any(|spec| has_subnet(spec, &overlays)) {
        rows::members(&context.mesh).await?
    } else {
        Vec::new()
    };
    let query = move |core: &Core, _| {
        let mut done: Vec<ServiceSpec> = Vec::new();
        for mut spec in specs {
            let stored = core.service(&spec.name).map(|(row, _)| &row.spec);
            let before = done.iter().rfind(|other| other.name == spec.name).or(stored);
            let claims = if has_subnet(&spec, &overlays) {
                let all = core.services().map(|(row, _)| &row.spec).chain(&done);
                let others = all.filter(|other| other.name != spec.name).map(|other| (other.name.as_str(), other));
                Claims::new(core, &members, others.collect())
            } else {
                Claims { core, others: BTreeMap::new(), taken: BTreeMap::new(), replicas: BTreeMap::new() }
            };
            spec.virtual_addresses = claims.virtual_addresses(&spec, before, &overlays)?;
            done.push(spec);
        }
        Ok(done)
    };
    context.query(query).await?
}

/// Returns true if a network of `spec` has a subnet. Otherwise it competes for no addresses.
fn has_subnet(spec: &ServiceSpec, overlays: &[Overlay]) -> bool {
    overlays.iter().any(|overlay| !overlay.subnets.is_empty() && spec.template.overlays.contains_key(&overlay.name))
}

/// The addresses in the networks' subnets that one service finds in use.
struct Claims<'a> {
    core: &'a Core,
    /// All other services, by name.
    others: BTreeMap<&'a str, &'a ServiceSpec>,
    /// The addresses of other services and of standalone containers, each with its holder.
    taken: BTreeMap<IpAddr, Message>,
    /// The addresses of all running replicas, each with the name of its service.
    replicas: BTreeMap<IpAddr, &'a str>,
}

impl<'a> Claims<'a> {
    fn new(core: &'a Core, members: &[Member], others: BTreeMap<&'a str, &'a ServiceSpec>) -> Self {
        let mut taken = BTreeMap::new();
        for (name, spec) in &others {
            let addresses = spec.fixed_addresses().chain(spec.virtual_addresses.iter().copied());
            taken.extend(addresses.map(|address| (address, Message::object("service", name))));
        }
        let names: BTreeMap<&String, &str> =
            core.services().map(|(row, _)| (&row.id, row.spec.name.as_str())).collect();
        let mut replicas = BTreeMap::new();
        for member in members {
            let addresses = member.row.networks.values().flat_map(Membership::addresses);
            // The replicas of a removed service are stopping, and do not count.
            let service = member.row.instance.as_ref().and_then(|id| names.get(&core.instance(id)?.service_id));
            if let Some(service) = service {
                replicas.extend(addresses.map(|address| (address, *service)));
            } else if let Some(name) = standalone_name(core, member) {
                let holder = Message::about_host(format!("container {name}"), "a container");
                taken.extend(addresses.map(|address| (address, holder.clone())));
            }
        }
        Self { core, others, taken, replicas }
    }

    /// Checks the networks of `spec`, and returns its virtual addresses in their subnets.
    fn virtual_addresses(
        &self,
        spec: &ServiceSpec,
        before: Option<&ServiceSpec>,
        overlays: &[Overlay],
    ) -> Result<BTreeSet<IpAddr>, Problem> {
        let stored = before.map(ServiceSpec::memberships).unwrap_or_default();
        let mut addresses = BTreeSet::new();
        for (name, own) in &spec.template.overlays {
            let Some(overlay) = overlays.iter().find(|overlay| overlay.name == *name) else {
                if before.is_some_and(|before| before.template.overlays.contains_key(name)) {
                    continue;
                }
                let hint = format!("create it with `shoal network create -d overlay {name}`");
                return Err(Problem::refused(format!("no overlay network {name}; {hint}")));
            };
            let is_new = |address: &IpAddr| stored.get(name).is_none_or(|old| old.addresses().all(|ip| ip != *address));
            own.addresses().filter(is_new).try_for_each(|address| self.check_fixed(address, overlay))?;
            let needs_vip = spec.endpoint_mode == EndpointMode::Vip && own.addresses().next().is_none();
            for subnet in &overlay.subnets {
                let exhausted = |reason: String| {
                    let hint = "run fewer containers on it, or use a network with a larger subnet";
                    Problem::conflict(format!(
                        "subnet {} of network {name} is exhausted: {reason}; {hint}",
                        subnet.subnet
                    ))
                };
                let mut kept = before.into_iter().flat_map(|before| before.virtual_addresses.iter().copied());
                let kept = kept.find(|address| subnet.offers(*address) && self.is_free(address));
                let mut vip = None;
                if needs_vip {
                    // Nodes give containers their addresses from the bottom of the subnet.
                    let free = kept.or_else(|| subnet.addresses().rfind(|address| self.is_free(address)));
                    let reason = || exhausted(format!("no virtual address is free for service {}", spec.name));
                    vip = Some(free.ok_or_else(reason)?);
                }
                // A change that needs no further address must work in a full subnet too.
                let needed = self.demand(spec, name, subnet);
                let had = before.map_or(0, |before| self.demand(before, name, subnet));
                if needed > had || (vip.is_some() && kept.is_none()) {
                    let free = self.free_addresses(name, subnet, vip, needed);
                    if free < needed {
                        let reason = format!("service {} needs addresses for {needed} replicas", spec.name);
                        return Err(exhausted(format!("{reason}, and only {free} are free")));
                    }
                }
                addresses.extend(vip);
            }
        }
        Ok(addresses)
    }

    fn is_free(&self, address: &IpAddr) -> bool {
        !self.taken.contains_key(address) && !self.replicas.contains_key(address)
    }

    fn check_fixed(&self, address: IpAddr, overlay: &Overlay) -> Result<(), Problem> {
        let failed = |reason: String| format!("failed to use address {address} on network {}: {reason}", overlay.name);
        let Some(subnet) = overlay.subnet_of(address) else {
            let subnets: Vec<String> = overlay.subnets.iter().map(|own| own.subnet.to_string()).collect();
            return Err(Problem::refused(failed(if subnets.is_empty() {
                "the network has no subnet; fixed addresses need a network that was created with --subnet".to_owned()
            } else {
                format!("it is outside {}", subnets.join(" and "))
            })));
        };
        if !subnet.offers(address) {
            return Err(Problem::refused(failed(format!("it is reserved in {}; choose another", subnet.subnet))));
        }
        let replica = self.replicas.get(&address).filter(|service| self.others.contains_key(*service));
        let holder = replica.map(|name| Message::from("a replica of ").and(Message::object("service", name)));
        let Some(holder) = self.taken.get(&address).cloned().or(holder) else { return Ok(()) };
        Err(Problem::naming(Problem::conflict, Message::from(failed("it is in use by ".to_owned())).and(holder)))
    }

    /// Returns the number of addresses in `subnet` that nodes choose for the replicas of `spec`.
    fn demand(&self, spec: &ServiceSpec, network: &str, subnet: &Subnet) -> usize {
        let is_dynamic = |own: &Membership| own.addresses().all(|fixed| !subnet.subnet.contains(&fixed));
        if !spec.memberships().get(network).is_some_and(is_dynamic) {
            return 0;
        }
        match spec.replicas() {
            Some(replicas) => replicas.min(spec.mode.max_concurrent().unwrap_or(replicas)) as usize,
            None => spec.clone().accept().map_or(0, |service| wanted_count(&service, self.core.nodes())),
        }
    }

    /// Counts up to `needed` addresses that the other services leave for replicas. Their replicas
    /// count even if they have not started yet, except those of jobs, which may have finished.
    fn free_addresses(&self, network: &str, subnet: &Subnet, vip: Option<IpAddr>, needed: usize) -> usize {
        let mut running: BTreeMap<&str, usize> = BTreeMap::new();
        for (address, service) in &self.replicas {
            if subnet.offers(*address) && !self.taken.contains_key(address) {
                *running.entry(service).or_default() += 1;
            }
        }
        let claim = |spec: &&ServiceSpec| {
            let wanted = if spec.mode.is_job() { 0 } else { self.demand(spec, network, subnet) };
            wanted.max(running.get(spec.name.as_str()).copied().unwrap_or(0))
        };
        let claimed: usize = self.others.values().map(claim).sum();
        let free = subnet.addresses().filter(|address| !self.taken.contains_key(address) && Some(*address) != vip);
        free.skip(claimed).take(needed).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(local: &[&str], overlays: &[&str]) -> ServiceSpec {
        let mut spec = ServiceSpec::new("web", "a:1");
        spec.template.container.networks = local.iter().map(NetworkRef::from).collect();
        spec.template.overlays = overlays.iter().map(|name| (name.to_string(), Membership::default())).collect();
        spec
    }

    fn normalized(mut spec: ServiceSpec, before: Option<&ServiceSpec>) -> ServiceSpec {
        let back = Overlay { id: "0123abc".to_owned(), name: "back".to_owned(), ..Overlay::default() };
        normalize(&mut spec, before, &[Overlay::mesh("ffff", 0), back]);
        spec
    }

    #[test]
    fn each_network_moves_to_the_field_of_its_kind() {
        assert_eq!(normalized(spec(&["0123", "mesh"], &["lan"]), None), spec(&["lan"], &["back", "mesh"]));
        assert_eq!(normalized(spec(&["mesh"], &[]), None), spec(&[], &[]));
        assert_eq!(normalized(spec(&[], &["host"]), None), spec(&["host"], &[]));
        let mut aliased = spec(&["back"], &[]);
        let endpoint = Endpoint { aliases: vec!["www".to_owned()], ..Endpoint::default() };
        aliased.template.container.endpoints.insert("back".to_owned(), endpoint);
        let template = normalized(aliased, None).template;
        assert!(template.container.endpoints.is_empty() && template.overlays["back"].aliases == ["www"]);
    }

    #[test]
    fn a_service_of_a_stack_names_mesh_unless_it_was_stored_without() {
        let labels = BTreeMap::from([(STACK_LABEL.to_owned(), "shop".to_owned())]);
        let named = ServiceSpec { labels: labels.clone(), ..spec(&[], &["mesh"]) };
        let implied = ServiceSpec { labels, ..spec(&[], &[]) };
        assert_eq!(normalized(named.clone(), None), named);
        assert_eq!(normalized(named, Some(&implied)), implied);
    }
}
