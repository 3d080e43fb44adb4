//! Judges the host's network by real packets, sent from a container's side.
//!
//! Each host reports only the packets that it loses itself. Peers judge their own side, and the
//! node's pings judge the way in between. See `docs/reference/host-network.md`.

mod endpoint;
mod trace;

use super::exceptions::has_legacy_table;
use super::firewall::foreign::Direction;
use super::interface::is;
use super::ipam::Refusal;
use super::{Networks, resolver};
use crate::overlay::{DEVICE, probe_address};
use crate::{Advice, Driver, Error, Member, Network, Step, Subnet};
use endpoint::{Endpoint, Probe};
use ipnet::IpNet;
use kernel::netlink::{Family, Socket, link, route};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use trace::Trace;

/// The pause between two rounds of probes while they pass, and while they fail.
const EVERY: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_secs(3);
/// A shorter failure is not reported, because repairs and reloads of firewalls take some seconds.
const LASTING: Duration = Duration::from_secs(8);

/// Probes the network of a mesh node until it is dropped, and answers the probes of peers.
#[derive(Debug)]
pub struct Prober {
    shared: Arc<Mutex<Shared>>,
    thread: JoinHandle<()>,
    _stop: mpsc::SyncSender<()>,
}

#[derive(Debug, Default)]
struct Shared {
    peers: Vec<Vec<IpNet>>,
    failure: Option<Advice>,
    unlinked: BTreeMap<String, Advice>,
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Prober {
    /// Starts probing the mesh's bridge `network`. Fails if no thread can start.
    ///
    /// `service_of` takes a container's id, and returns its service if it is a replica.
    pub fn start(
        networks: Networks,
        network: Network,
        service_of: impl Fn(&str) -> Option<String> + Send + 'static,
    ) -> Result<Self, Error> {
        let shared = Arc::new(Mutex::new(Shared::default()));
        let (stop, stopped) = mpsc::sync_channel(1);
        let own = Arc::clone(&shared);
        let work = move || networks.keep_probing(&network, &own, &stopped, &service_of);
        let thread = std::thread::Builder::new().name("probes".to_owned()).spawn(work).step(probing)?;
        Ok(Self { shared, thread, _stop: stop })
    }

    /// Sets the container subnets of each peer, and returns the lasting failures.
    pub fn update(&self, peers: Vec<Vec<IpNet>>) -> Vec<Advice> {
        let mut shared = lock(&self.shared);
        shared.peers = peers;
        let ended = self.thread.is_finished().then(|| Advice {
            cause: "the probes of the network have stopped".to_owned(),
            remedy: "restart the node: shoal mesh down; shoal mesh up --detach".to_owned(),
        });
        shared.failure.iter().cloned().chain(ended).collect()
    }

    /// Returns the ids of the containers whose loss of a link has lasted, each with its cure.
    pub fn unlinked(&self) -> BTreeMap<String, Advice> {
        lock(&self.shared).unlinked.clone()
    }
}

fn probing() -> String {
    "probe the network of containers".to_owned()
}

fn unchecked(error: Error) -> Advice {
    Advice { cause: error.to_string(), remedy: "correct that, and check again: shoal system doctor".to_owned() }
}

impl Networks {
    fn keep_probing(
        &self,
        network: &Network,
        shared: &Mutex<Shared>,
        stopped: &mpsc::Receiver<()>,
        service_of: &impl Fn(&str) -> Option<String>,
    ) {
        let mut endpoint = None;
        let mut failing_since: Option<Instant> = None;
        let mut lost_since = BTreeMap::<String, Instant>::new();
        let mut pause = RETRY;
        // Nodes start at different peers, and stay with one while its probes fail.
        let mut turn = network.id.bytes().map(usize::from).sum::<usize>();
        while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            let peers = lock(shared).peers.clone();
            let peer = peers.get(turn % peers.len().max(1)).map(Vec::as_slice).unwrap_or_default();
            let failure = self
                .probe_mesh(network, &mut endpoint, peer, service_of)
                .unwrap_or_else(|error| Some(unchecked(error)));
            turn += usize::from(failure.is_none());
            let mut lost = self.lost_links().unwrap_or_default();
            let now = Instant::now();
            // A failure whose cause changes has not ended.
            failing_since = failure.is_some().then_some(failing_since.unwrap_or(now));
            lost_since.retain(|id, _| lost.contains_key(id));
            let has_lasted = |since: Instant| now.duration_since(since) >= LASTING;
            lost.retain(|id, _| has_lasted(*lost_since.entry(id.clone()).or_insert(now)));
            let mut found = lock(shared);
            found.failure = failure.filter(|_| failing_since.is_some_and(has_lasted));
            found.unlinked = lost;
            pause = if failing_since.is_none() && lost_since.is_empty() { EVERY } else { RETRY };
        }
    }

    fn probe_mesh(
        &self,
        network: &Network,
        kept: &mut Option<Endpoint>,
        peer: &[IpNet],
        service_of: &impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Advice>, Error> {
        let addresses = Vec::from_iter(network.subnets.iter().map(|own| (probe_address(own.subnet), own.clone())));
        for (address, _) in &addresses {
            if let Some(id) = self.leases(&network.id).holder(*address).step(probing)?
                && let Some(member) = self.member(network, &id)?
            {
                return Ok(Some(Advice {
                    cause: format!("the network is not probed, because a container has the probes' address {address}"),
                    remedy: new_address_remedy(&member.name, service_of(&id).as_deref()),
                }));
            }
        }
        let endpoint = match kept.take().filter(Endpoint::is_connected) {
            Some(endpoint) => endpoint,
            None => Endpoint::open(network, "node", addresses).step(probing)?,
        };
        let endpoint = kept.insert(endpoint);
        self.first_failure(network, endpoint, peer, None).step(probing)
    }

    /// Probes each bridge network that has containers, from a temporary namespace. Returns the
    /// failures, or `None` if there is nothing to probe. Takes some seconds if packets are lost.
    pub fn probe(&self, is_replica: impl Fn(&str) -> bool) -> Option<Vec<Advice>> {
        // Rootless bridges lie in a namespace that no firewall of the host filters.
        let mut used = self.list().ok().filter(|_| self.uplink.is_none())?;
        used.retain(|own| own.driver == Driver::Bridge && self.members(own).is_ok_and(|all| !all.is_empty()));
        let lost = self.lost_links().unwrap_or_default();
        let mut failures = used.iter().filter_map(|network| self.probe_once(network).transpose());
        let failure = failures.next().map(|found| found.unwrap_or_else(unchecked));
        // The link of a container that is stopping is missing for a moment.
        let still_lost = self.lost_links().unwrap_or_default().into_iter().filter(|(id, _)| lost.contains_key(id));
        let still_lost = still_lost.map(|(id, Advice { cause, remedy })| {
            let wait = "wait until the node replaces this replica, and check that it runs: shoal mesh doctor";
            Advice { cause, remedy: if is_replica(&id) { wait.to_owned() } else { remedy } }
        });
        (!used.is_empty()).then(|| failure.into_iter().chain(still_lost).collect())
    }

    fn probe_once(&self, network: &Network) -> Result<Option<Advice>, Error> {
        let leases = self.leases(&network.id);
        let (id, _running) = leases.begin_probe().step(probing)?;
        let mut addresses = Vec::new();
        for own in &network.subnets {
            let mut reserved = Vec::from_iter(own.reserved.values().copied());
            reserved.extend([own.gateway, probe_address(own.subnet)]);
            match leases.take(&id, own.subnet, own.range, reserved, None) {
                Ok(address) => addresses.push((address, own.clone())),
                Err(Refusal::Io(error)) => return Err(error).step(probing),
                // A full subnet is no fault.
                Err(Refusal::Exhausted | Refusal::Taken(_)) => {}
            }
        }
        let found = Endpoint::open(network, &id, addresses.clone())
            .and_then(|endpoint| self.first_failure(network, &endpoint, &[], Some(Trace::start(&endpoint)?)));
        addresses.iter().try_for_each(|(address, _)| leases.give_back(&id, *address)).and(found).step(probing)
    }

    /// Runs one round. A probe that fails is repeated under a trace, which finds the cause.
    fn first_failure(
        &self,
        network: &Network,
        endpoint: &Endpoint,
        peer: &[IpNet],
        mut trace: Option<Trace>,
    ) -> io::Result<Option<Advice>> {
        let mut host = Socket::open(Family::Route)?;
        if let Some(advice) = forwarding(network, &mut host)? {
            return Ok(Some(advice));
        }
        let (has_clients4, has_clients6) = route::has_default_routes(&mut host)?;
        for (address, Subnet { gateway, .. }) in &endpoint.addresses {
            let peer = peer.iter().copied().map(probe_address).find(|own| own.is_ipv4() == address.is_ipv4());
            let has_clients = if address.is_ipv4() { has_clients4 } else { has_clients6 };
            let probes = [
                resolver::is_running(&self.run_folder(&network.id)).then_some((Probe::Dns, *gateway)),
                (network.talks() && !network.internal).then_some((Probe::Port, *gateway)),
                peer.map(|peer| (if has_clients { Probe::PortOfPeer } else { Probe::Peer }, peer)),
            ];
            for (probe, to) in probes.into_iter().flatten() {
                if endpoint.send(probe, to)?.is_ok() {
                    continue;
                }
                let started = trace.take().map_or_else(|| Trace::start(endpoint), Ok)?;
                let trace = trace.insert(started);
                // Forget the packets of the earlier probes.
                trace.take();
                let Err(failed) = endpoint.send(probe, to)? else { continue };
                let seen = trace.take();
                let family = if to.is_ipv4() { "" } else { " over IPv6" };
                let effect = format!("{} on network {}{family}", failed.effect(), network.name);
                if let Some(mut chain) = seen.dropped_by {
                    // Only DNS queries end at the host, and they have passed its input chains.
                    if failed != Probe::Dns && chain.direction == Direction::Input {
                        chain.direction = Direction::Prerouting;
                    }
                    return Ok(Some(chain.advice(&effect)));
                }
                if failed != Probe::Peer || !seen.has_left {
                    return untraced(failed, to, &effect, &mut host).map(Some);
                }
            }
        }
        Ok(None)
    }

    /// Names the containers whose veth pair another program has deleted, by their ids. A container
    /// that is starting or stopping may be among them.
    pub fn lost_links(&self) -> Result<BTreeMap<String, Advice>, Error> {
        let mut members = Vec::new();
        for network in self.list()?.iter().filter(|own| own.driver == Driver::Bridge) {
            // A container joins the mesh's network before it gets its link and its name servers.
            let all = self.members(network)?.into_iter();
            members.extend(all.filter(|own| !network.is_of_mesh() || !own.attachment.nameservers.is_empty()));
        }
        let links = Socket::open(Family::Route).and_then(|mut host| link::list(&mut host)).step(probing)?;
        members.retain(|own| links.iter().all(|link| link.name != own.attachment.host_interface));
        let advice = |own: &Member| Advice {
            cause: format!("container {} has lost its link to network {}", own.name, own.attachment.network),
            remedy: format!("connect it again: shoal restart {}", own.name),
        };
        Ok(members.iter().map(|own| (own.attachment.container.clone(), advice(own))).collect())
    }
}

/// Returns the way to give a container another address. Only its service starts a replica.
fn new_address_remedy(container: &str, service: Option<&str>) -> String {
    match service {
        Some(service) => format!("replace that replica: shoal service update --force {service}"),
        None => format!("give it another one: shoal restart {container}"),
    }
}

/// Names a sysctl that turns forwarding off. No probe arrives on the uplink, so they are read.
fn forwarding(network: &Network, host: &mut Socket) -> io::Result<Option<Advice>> {
    let uplink = route::default_interface(host)?;
    let is_used = |own: &link::Link| {
        own.name == network.bridge || Some(own.index) == uplink || network.is_of_mesh() && own.name.starts_with(DEVICE)
    };
    let mut names = vec!["net/ipv4/ip_forward".to_owned()];
    names.extend(network.ipv6.then(|| "net/ipv6/conf/all/forwarding".to_owned()));
    names.extend(
        link::list(host)?.into_iter().filter(is_used).map(|own| format!("net/ipv4/conf/{}/forwarding", own.name)),
    );
    Ok(names.iter().find(|name| !network.internal && is(&format!("/proc/sys/{name}"), "0")).map(|name| Advice {
        cause: format!("the sysctl {name} is 0, so the kernel does not forward packets of network {}", network.name),
        remedy: format!("remove that setting from /etc/sysctl.d or the network manager, and run: sysctl -w {name}=1"),
    }))
}

/// Explains the loss of a packet that no chain of nf_tables has dropped.
fn untraced(probe: Probe, to: IpAddr, effect: &str, host: &mut Socket) -> io::Result<Advice> {
    let (ip, flag) = if to.is_ipv4() { ("ip", "-4") } else { ("ip6", "-6") };
    let is_early = |rule: &route::ListedRule| rule.ipv6 == to.is_ipv6() && rule.priority > 0 && rule.priority < 10;
    let early = route::rules(host)?.into_iter().filter(is_early).find(|rule| rule.table != rule.mark);
    let [cause, remedy] = match early {
        Some(route::ListedRule { priority, .. }) if probe != Probe::Dns => [
            format!("{effect}, probably because the routing rule {priority} comes before shoal's"),
            format!("add that rule with a priority of 10 or more, and run: ip {flag} rule del pref {priority}"),
        ],
        _ if has_legacy_table(ip) => [
            format!("{effect}, probably because of a rule of {ip}tables"),
            format!("exempt the links sh-+ from the rule whose counter grows: {ip}tables-legacy-save --counters"),
        ],
        _ => [
            format!("{effect}, although no firewall drops the packets"),
            "check the host's routing rules and tc filters, and restore shoal's settings: shoal network reload"
                .to_owned(),
        ],
    };
    Ok(Advice { cause, remedy })
}

#[cfg(test)]
mod tests {
    use super::new_address_remedy;

    #[test]
    fn a_replica_gets_a_new_address_through_its_service() {
        assert!(new_address_remedy("web.1", Some("web")).ends_with(": shoal service update --force web"));
        assert!(new_address_remedy("box", None).ends_with(": shoal restart box"));
    }
}
