//! Tries the path from a container to a service or another container, and names what stops it.
//!
//! The node of the sender asks DNS and connects from inside the sender's network namespace. The
//! caller's node chooses the sender, because a worker has no accounts.

use crate::Context;
use crate::network::rows;
use access::rights::owns;
use base::peers::{self, Channel, Handlers};
use client::view::{CheckStep, PathCheck};
use client::{Problem, request};
use container::overlay::directory::Target;
use container::overlay::{Egress, NETWORK};
use network::dns::{self, kind};
use operation::{Call, Operation};
use p2p::mesh::Refusal;
use scheduler::condition::one_line;
use scheduler::core::{Cluster, Core};
use scheduler::discovery::names::domain;
use scheduler::discovery::parts::Part;
use scheduler::discovery::topology::Member;
use scheduler::discovery::traffic::Traffic;
use serde::{Deserialize, Serialize};
use serve::limiter::{Limiter, Party};
use service::{DOMAIN, NodeId, NodeLiveness, Path, Phase, STACK_LABEL, check_name};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The time that the resolver and the receiver each have to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The port that is tried if the user names none. A refusal proves the path too.
const DISCARD_PORT: u16 = 9;
/// The most checks that run for other nodes, and the operators' reserve. Each holds two threads.
const CHECKS_MAX: usize = 24;
const CHECKS_RESERVED: usize = 4;
/// The most characters that are taken from each text of another node.
const TEXT_CHARS_MAX: usize = 2_000;

base::peer_calls! {
    /// The work for the node of the sender. `party` is the name of the caller's [`Party`].
    struct Check { sender: Sender, to: String, port: Option<u16>, party: String }
        -> PathCheck, on Channel::among_members("network-check").also_to_workers();
}

impl Check {
    async fn run_here(&self, context: &Context) -> Result<PathCheck, Problem> {
        let mut report = Report::default();
        report.pass("sender", self.sender.description.clone());
        let engine = context.engine();
        let container = self.sender.container.clone();
        let to = self.to.clone();
        let listed = host::blocking(move || engine.extra_host(&container, &to)).await.map_err(Problem::refused)?;
        let listed = listed.map(|address| address.to_string());
        if let Some(address) = &listed {
            report.pass("hosts", format!("{} is {address} in the sender's /etc/hosts", self.to));
        }
        report.follow(context, &self.sender, listed.as_ref().unwrap_or(&self.to), self.port).await?;
        Ok(report.0)
    }
}

/// The container from which the path is tried.
#[derive(Debug, Serialize, Deserialize)]
struct Sender {
    node: NodeId,
    container: String,
    /// Its name with that of its node.
    description: String,
    owner: Owner,
    domain: String,
    /// The project to which the container is confined.
    project: Option<String>,
    project_id: Option<String>,
    /// True if the report may name only the networks of that project.
    is_for_member: bool,
}

impl Sender {
    fn shows(&self, network: &str) -> bool {
        !self.is_for_member || self.project.as_deref().is_some_and(|project| owns(project, network))
    }
}

/// The object that decides on the networks of a sender, with its name.
#[derive(Debug, Serialize, Deserialize)]
enum Owner {
    Stack(String),
    Service(String),
    Container(String),
}

impl Owner {
    fn advice(&self, networks: &str) -> String {
        match self {
            Self::Stack(stack) => format!("give both a common network in the file of stack {stack}, and deploy it"),
            Self::Service(name) => format!("shoal service update --network-add NETWORK {name}, with one of {networks}"),
            Self::Container(name) => {
                format!("shoal network connect NETWORK {name}, with an attachable one of {networks}")
            }
        }
    }
}

/// Finds a running container of `name` on a live node, preferably on `me`. With `project_id`, only
/// the confined replicas of that project count.
fn find_sender(
    cluster: &Cluster,
    members: &[Member],
    name: &str,
    me: &NodeId,
    project_id: Option<&str>,
) -> Option<Sender> {
    let is_for_member = project_id.is_some();
    let describe = |name: &str, node: &NodeId| format!("{name} on {}", cluster.name_of(node));
    let replicas = cluster.instances().filter(|row| row.phase == Phase::Running).filter_map(|row| {
        let task = row.slot.task_name(&row.service);
        let label = task
            .strip_prefix(&row.service)?
            .trim_start_matches('.')
            .replace(row.node.as_str(), &cluster.name_of(&row.node));
        let names =
            [format!("{label}.{}", row.service), format!("{}.{label}", row.service), task.clone(), row.service.clone()];
        let (stored, _) = cluster.service(&row.service).filter(|_| names.iter().any(|own| own == name))?;
        let spec = &stored.spec;
        let running = stored.specs().find(|spec| stored.id == row.service_id && spec.revision() == row.revision);
        if is_for_member && running?.project_id() != project_id {
            return None;
        }
        let project = running.unwrap_or(spec).project().map(str::to_owned);
        let owner =
            spec.labels.get(STACK_LABEL).cloned().map_or_else(|| Owner::Service(row.service.clone()), Owner::Stack);
        let container = row.container.clone()?;
        let description = describe(&task, &row.node);
        Some(Sender {
            node: row.node.clone(),
            container,
            description,
            owner,
            domain: domain(spec),
            project,
            project_id: running.unwrap_or(spec).project_id().map(str::to_owned),
            is_for_member,
        })
    });
    let named = members.iter().filter(|own| !is_for_member && own.row.name == name);
    let containers = named.map(|Member { node, container, .. }| Sender {
        node: node.clone(),
        container: container.clone(),
        description: describe(name, node),
        owner: Owner::Container(name.to_owned()),
        domain: String::new(),
        project: None,
        project_id: None,
        is_for_member,
    });
    let is_alive =
        |sender: &Sender| cluster.nodes().any(|node| node.id == sender.node && node.liveness == NodeLiveness::Alive);
    replicas.chain(containers).filter(is_alive).min_by_key(|sender| sender.node != *me)
}

impl Operation<Context> for request::NetworkCheck {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<PathCheck, Problem> {
        let project = match call.rights.mesh {
            Some(_) => self.project.clone(),
            None => Some(call.rights.project_of(&self.from).unwrap_or_default().to_owned()),
        };
        let unknown = || Problem::not_found("there is no such project; `shoal project ls` lists them");
        let id = project.as_deref().map(|name| context.project_id(name).ok_or_else(unknown)).transpose()?;
        let parse = |port| {
            u16::try_from(port)
                .ok()
                .filter(|port| *port != 0)
                .ok_or_else(|| Problem::bad_request(format!("{port} is not a port")))
        };
        let port = self.port.map(parse).transpose()?;
        let members = rows::members(&context.mesh).await?;
        let from = self.from.clone();
        let me = NodeId::new(context.id());
        let sender = context.query(move |core, _| find_sender(core, &members, &from, &me, id.as_deref())).await?;
        let mut report = Report::default();
        let Some(sender) = sender else {
            let finding = format!("no running replica or container on an overlay network is called {}", self.from);
            let remedy = if call.rights.is_operator() {
                "`shoal service ls`, `shoal service ps SERVICE` and `shoal ps` list the names"
            } else {
                "`shoal service ls` and `shoal service ps SERVICE` list the names"
            };
            report.fail("sender", finding, &format!("a job can be the sender only while it runs; {remedy}"));
            return Ok(report.0);
        };
        let party = base::party::party(&call.rights).name();
        let check = Check { sender, to: self.to.to_ascii_lowercase(), port, party };
        let sender = &check.sender;
        if sender.node == NodeId::new(context.id()) {
            return check.run_here(context).await;
        }
        let failed = |error: &dyn std::fmt::Display| {
            let cause = one_line(&error.to_string(), TEXT_CHARS_MAX);
            Problem::unreachable(format!("failed to ask the node of {}: {cause}", sender.description))
        };
        let node = sender.node.parse::<p2p::NodeId>().ok().filter(|_| !self.local);
        let node = node.ok_or_else(|| failed(&"the request allows only a sender on this node"))?;
        peers::call(&context.mesh, node, &check).await.map(printable).map_err(|error| failed(&error))
    }
}

/// Replaces the control characters in a report, which may come from a worker.
fn printable(mut report: PathCheck) -> PathCheck {
    for CheckStep { step, finding, remedy } in &mut report.steps {
        for text in [step, finding].into_iter().chain(remedy.as_mut()) {
            *text = one_line(text.as_str(), TEXT_CHARS_MAX);
        }
    }
    report
}

async fn answer(context: Arc<Context>, slots: Limiter, check: Check) -> Result<PathCheck, Refusal> {
    let busy = || Refusal::new("your share of its checks is in use; try again");
    let _permit = slots.try_acquire(&Party::named(&check.party)).ok_or_else(busy)?;
    Ok(check.run_here(&context).await?)
}

/// Runs the checks that members ask for. It ends only if it cannot begin.
pub(super) async fn answer_peers(context: Arc<Context>) {
    let slots = Limiter::new(CHECKS_MAX, CHECKS_RESERVED);
    let handlers =
        Handlers::<Arc<Context>>::default().on(move |context, _, check: Check| answer(context, slots.clone(), check));
    match handlers.serve_weakly(&context.mesh, &context).await {
        Ok(()) => std::future::pending().await,
        Err(error) => tracing::warn!("failed to serve the network checks of other nodes: {error}"),
    }
}

#[derive(Default)]
struct Report(PathCheck);

impl Report {
    fn pass(&mut self, step: &str, finding: String) {
        self.0.steps.push(CheckStep { step: step.to_owned(), finding, remedy: None });
    }

    fn fail(&mut self, step: &str, finding: String, remedy: &str) {
        self.0.steps.push(CheckStep { step: step.to_owned(), finding, remedy: Some(remedy.to_owned()) });
    }

    /// Adds the steps from a local sender on, until one fails.
    async fn follow(&mut self, context: &Context, sender: &Sender, to: &str, port: Option<u16>) -> Result<(), Problem> {
        let traffic = context
            .network
            .traffic()
            .ok_or_else(|| Problem::unreachable("this node has not set up its networks yet"))?;
        let engine = context.engine();
        let container = sender.container.clone();
        let namespace = host::blocking(move || engine.namespace(&container)).await.map_err(Problem::refused)?;
        let name = to.to_owned();
        let resolved = match to.parse() {
            Ok(address) => Some(address),
            Err(_) if to.len() > 253 || to.split('.').any(|label| check_name(label).is_err()) => None,
            Err(_) => inside(&namespace, move || resolve(&name)).await.ok().flatten(),
        };
        let Some(address) = self.find(&traffic, sender, to, resolved) else { return Ok(()) };
        let is_inside = is_on_network(&traffic, sender, address);
        // A member must not learn whether an address belongs to a foreign service.
        let is_hidden = sender.is_for_member && !is_inside;
        let endpoint =
            parts(&traffic).flat_map(|part| &part.virtual_addresses).find(|(own, _)| !is_hidden && *own == address);
        let backends = endpoint.map_or_else(|| [address].into(), |(_, backends)| backends.clone());
        if backends.is_empty() {
            self.fail(
                "replicas",
                format!("{to} has no ready replica"),
                "`shoal service explain SERVICE` names the cause",
            );
        } else if is_hidden || self.paths(context, &traffic, &backends).await? {
            let target = SocketAddr::new(address, port.unwrap_or(DISCARD_PORT));
            let error = inside(&namespace, move || TcpStream::connect_timeout(&target, ANSWER_WITHIN)).await.err();
            let is_lost = !is_inside && error.as_ref().is_some_and(|error| error.kind() == io::ErrorKind::TimedOut);
            match sender.project.as_deref().zip(sender.project_id.as_deref()) {
                Some((project, id)) if is_lost && is_filtered(&traffic.frame.isolation.egress, id, target) => {
                    let range = ipnet::IpNet::from(address);
                    let remedy = format!(
                        "unless it is on another overlay network, an operator can add {range} to the ranges of \
                         `shoal project update {project} --egress`"
                    );
                    self.fail("egress", format!("the containers of project {project} may not reach {target}"), &remedy);
                }
                _ => self.connection(target, port.is_some(), error),
            }
        }
        Ok(())
    }

    /// Adds the steps `network` and `name`, and returns the address to connect to.
    fn find(&mut self, traffic: &Traffic, sender: &Sender, to: &str, resolved: Option<IpAddr>) -> Option<IpAddr> {
        let own = parts(traffic)
            .find_map(|part| part.directory.clients.get(&sender.container))
            .map_or_else(|| [NETWORK.to_owned()].into(), |own| own.networks.clone());
        let zones = || parts(traffic).flat_map(|part| &part.directory.zones).filter(|(name, _)| sender.shows(name));
        let has = |target: &Target| resolved.is_some_and(|address| target.addresses.contains(&address));
        let mut theirs: BTreeSet<String> =
            zones().filter(|(_, zone)| zone.targets.iter().any(has)).map(|(name, _)| name.clone()).collect();
        let address = resolved.filter(|_| !theirs.is_empty());
        if address.is_none() {
            // Several targets can have a short name. That of the sender's stack is the one meant.
            let named =
                |name: &str| zones().find_map(|(_, zone)| zone.targets.get(*zone.names.get(name)?.targets.first()?));
            let target = [format!("{to}.{}", sender.domain), format!("{to}.{DOMAIN}"), to.to_owned()]
                .iter()
                .find_map(|name| named(name));
            let is_meant = |other: &Target| target.is_some_and(|target| target.name == other.name);
            theirs.extend(zones().filter(|(_, zone)| zone.targets.iter().any(is_meant)).map(|(name, _)| name.clone()));
        }
        let list = |networks: &mut dyn Iterator<Item = &String>| networks.cloned().collect::<Vec<_>>().join(", ");
        if theirs.is_empty() {
            match resolved {
                Some(address) if to.parse() == Ok(address) => self.pass("network", format!("{to} is outside the mesh")),
                _ => self.fail(
                    "name",
                    format!("no service or running container is known as {to}"),
                    if sender.is_for_member {
                        "only the names on the networks of the sender's project are known; for a service of another \
                         project, use its route or published port; for a machine outside the mesh, give its address"
                    } else {
                        "`shoal service ls` lists the names; for a machine outside the mesh, give its address"
                    },
                ),
            }
            return to.parse().ok();
        }
        if own.is_disjoint(&theirs) {
            let theirs = list(&mut theirs.iter());
            let finding =
                format!("no shared network: the sender is on {}, and {to} is on {theirs}", list(&mut own.iter()));
            self.fail("network", finding, &format!("if they should talk: {}", sender.owner.advice(&theirs)));
            return None;
        }
        self.pass("network", format!("both are on {}", list(&mut own.intersection(&theirs))));
        match address {
            Some(address) => self.pass("name", format!("{to} is {address}")),
            None => self.fail(
                "name",
                format!("{to} has no address for the sender"),
                &format!("check that it has a ready replica; from another stack, use {to}.mesh"),
            ),
        }
        address
    }

    /// Adds a step for each node that has one of `backends`. Returns false if a path is broken.
    async fn paths(
        &mut self,
        context: &Context,
        traffic: &Traffic,
        backends: &BTreeSet<IpAddr>,
    ) -> Result<bool, Problem> {
        let owner = |address: &IpAddr| {
            parts(traffic)
                .find_map(|part| part.isolation.owners.get(address))
                .map_or(*address, |subnet| subnet.network().into())
        };
        let addresses: Vec<IpAddr> = backends.iter().map(owner).collect();
        let query = move |core: &Core, _| -> Vec<(NodeId, String, Path)> {
            let has = |subnet: ipnet::IpNet| addresses.iter().any(|address| subnet.contains(address));
            let nodes = core.nodes().filter(|node| node.facts.overlay.is_some_and(|claim| has(claim.subnet.into())));
            nodes.map(|node| (node.id.clone(), node.name().to_owned(), node.path)).collect()
        };
        for (node, name, path) in context.query(query).await? {
            if let Some(trouble) = path.trouble() {
                self.fail("path", format!("to {name}: {}", trouble.what), trouble.hint);
                return Ok(false);
            }
            let way = context.network.tunnel(&node).map(|tunnel| format!("{tunnel}, MTU {}", tunnel.mtu));
            self.pass("path", format!("to {name}: {}", way.as_deref().unwrap_or("on the same host")));
        }
        Ok(true)
    }

    fn connection(&mut self, target: SocketAddr, has_port: bool, error: Option<io::Error>) {
        match error {
            None if has_port => self.pass("connection", format!("{target} accepts connections")),
            Some(error) if error.kind() != io::ErrorKind::ConnectionRefused => {
                self.fail(
                    "connection",
                    format!("failed to connect to {target}: {error}"),
                    "look for a firewall on the way, or an internal network; an operator can run `shoal mesh doctor`",
                );
            }
            _ if has_port => {
                self.fail(
                    "connection",
                    format!("{target} refuses connections"),
                    "make the program listen on that port, on 0.0.0.0",
                );
            }
            _ => self.pass("connection", format!("{} answers", target.ip())),
        }
    }
}

/// Returns true if `address` is on an overlay network that the report may name.
fn is_on_network(traffic: &Traffic, sender: &Sender, address: IpAddr) -> bool {
    let mut zones = parts(traffic).flat_map(|part| &part.directory.zones);
    zones.any(|(name, zone)| sender.shows(name) && zone.targets.iter().any(|it| it.addresses.contains(&address)))
}

/// Returns true if the limits on the outgoing traffic of a project explain that `target` is silent.
fn is_filtered(egress: &Egress, project_id: &str, target: SocketAddr) -> bool {
    let address = target.ip();
    let mut allowed = egress.allowed.get(project_id).into_iter().flatten();
    if egress.hosts.contains(&address) {
        let is_route = egress.proxies.contains_key(&address) && egress.proxy_ports.contains(&target.port());
        return !is_route && allowed.all(|range| *range != ipnet::IpNet::from(address));
    }
    let is_private =
        !confinement::is_public_address(&address.to_string()) || egress.lans.iter().any(|lan| lan.contains(&address));
    is_private && !allowed.any(|range| range.contains(&address))
}

/// Runs blocking work in a network namespace.
async fn inside<T: Send + 'static>(
    namespace: &std::path::Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let namespace = PathBuf::from(namespace);
    host::spawn_blocking(move || kernel::netlink::in_namespace(&namespace, work)?).await?
}

/// Asks the container's resolver for an IPv4 address.
fn resolve(name: &str) -> io::Result<Option<IpAddr>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(ANSWER_WITHIN))?;
    socket.connect((network::resolv::EMBEDDED, 53))?;
    let query = dns::query(rand::random(), name, kind::A);
    socket.send(&query)?;
    let mut reply = [0; dns::PLAIN_BYTES];
    let length = socket.recv(&mut reply)?;
    // The mesh's resolver sends only A records after the question.
    Ok(reply[..length].get(query.len()..).and_then(<[u8]>::last_chunk::<4>).map(|octets| IpAddr::from(*octets)))
}

fn parts(traffic: &Traffic) -> impl Iterator<Item = &Part> {
    traffic.parts.iter().map(|(_, part)| part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_allowed_range_opens_private_addresses_but_no_host() {
        let mut egress = Egress::default();
        egress.hosts.insert([10, 1, 0, 1].into());
        egress.allowed.entry("test".to_owned()).or_default().insert("10.1.0.0/16".parse().unwrap());
        let targets = ["9.9.9.9:53", "10.1.0.2:22", "10.1.0.1:22", "10.2.0.1:22"];
        assert_eq!(targets.map(|to| is_filtered(&egress, "test", to.parse().unwrap())), [false, false, true, true]);
    }

    #[test]
    fn the_report_of_another_node_has_no_control_characters() {
        let report = |text: &str| {
            let mut report = Report::default();
            report.fail(text, text.to_owned(), text);
            report.0
        };
        assert_eq!(printable(report("a\nb")), report("a b"));
    }
}
