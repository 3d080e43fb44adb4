//! The thread that runs the elections of this node. It has real-time priority and shares no
//! executor, so that a busy host does not delay its heartbeats.

use crate::election::{Action, Election, Fitness, Heartbeat, LEASE_SECONDS, Ms, Own, TICK_MS};
use crate::hook::Hook;
use crate::lan::Lan;
use container::overlay::{Channel, PORT};
use kernel::netlink::{Family, Socket, link, route};
use nix::poll::PollFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The interval at which the carrier of an interface is checked, or a missing one is looked for.
const LINK_EVERY_MS: Ms = 500;
/// The time for which a node leaves an address to others after its hook or its kernel has failed.
const PAUSE_MS: Ms = 15_000;
/// The time that a stopping node gives its peers to take its addresses.
const HAND_OVER_MS: Ms = 500;
/// The lease of an address that nobody took from a stopping node. Its containers keep serving.
const UNATTENDED_SECONDS: u32 = 600;
/// The most heartbeats that are read in a row, and the pause after that. A flood must neither stop
/// this node's own nor take a CPU at real-time priority.
const READS_MAX: usize = 1_024;
const REST: Duration = Duration::from_millis(2);

/// A floating address, with this node's part in its election.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    pub ip: IpAddr,
    /// A random number that all candidates know.
    pub token: u128,
    /// This node's rank, which differs from that of every other node.
    pub rank: u64,
    pub fitness: Fitness,
    /// False if this node may keep the address but not take it.
    pub is_candidate: bool,
    /// The hosts of the other candidates.
    pub peers: Vec<Ipv4Addr>,
    /// The addresses of all nodes that may hold it. An evicted node still knows the token.
    pub senders: BTreeSet<Ipv4Addr>,
    /// The hosts that are cut off from the mesh, and from which this node may take the address
    /// although they still answer for it.
    pub cut_off: BTreeSet<Ipv4Addr>,
    /// The program that tells a cloud where the address is.
    pub hook: Option<PathBuf>,
}

impl Address {
    fn has_host(&self, host: Ipv4Addr) -> bool {
        self.peers.contains(&host) || self.cut_off.contains(&host)
    }
}

/// This node's state for one address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    pub is_holder: bool,
    /// The reason why this node cannot hold the address.
    pub fault: Option<String>,
    /// The host of another candidate that answers for the address, but sends no heartbeats.
    pub unheard: Option<Ipv4Addr>,
}

#[derive(Debug)]
enum Command {
    Configure(Vec<Address>),
    /// Hand all addresses over and end. The flag is true if none may stay on this host.
    Stop(bool, Sender<()>),
}

/// A handle to the thread. Dropping it ends the thread, and the addresses then expire.
#[derive(Debug)]
pub struct Keeper {
    commands: Sender<Command>,
    states: Arc<Mutex<BTreeMap<IpAddr, State>>>,
}

impl Keeper {
    /// Starts the thread. It calls `changed` whenever [`Self::states`] has changed.
    pub fn start(changed: impl Fn() + Send + 'static) -> io::Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, Channel::HEARTBEATS.local_port))?;
        socket.set_nonblocking(true)?;
        let (commands, receiver) = channel();
        let states = Arc::new(Mutex::new(BTreeMap::new()));
        let shared = Arc::clone(&states);
        let publish = move |new: BTreeMap<IpAddr, State>| {
            *shared.lock().unwrap_or_else(PoisonError::into_inner) = new;
            changed();
        };
        let host = Host { socket, netlink: Socket::open(Family::Route)?, began: Instant::now() };
        std::thread::Builder::new().name("addresses".to_owned()).spawn(move || run(host, &receiver, &publish))?;
        Ok(Self { commands, states })
    }

    /// Replaces the list of addresses. The node releases those that are no longer in it.
    pub fn configure(&self, addresses: Vec<Address>) {
        let _ = self.commands.send(Command::Configure(addresses));
    }

    /// Returns the state of each address.
    pub fn states(&self) -> BTreeMap<IpAddr, State> {
        self.states.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Hands all addresses to other nodes, and ends the thread. Blocks for up to half a second. An
    /// address that nobody takes stays for ten minutes, unless `for_good` is set.
    pub fn stop(&self, for_good: bool) {
        let (done, stopped) = channel();
        let _ = self.commands.send(Command::Stop(for_good, done));
        let _ = stopped.recv();
    }
}

/// The sockets and the clock that all addresses share.
struct Host {
    socket: UdpSocket,
    netlink: Socket,
    began: Instant,
}

impl Host {
    fn now(&self) -> Ms {
        Ms::try_from(self.began.elapsed().as_millis()).unwrap_or(Ms::MAX)
    }
}

fn run(mut host: Host, commands: &Receiver<Command>, publish: &dyn Fn(BTreeMap<IpAddr, State>)) {
    kernel::process::prefer_this_thread();
    let mut seats: Vec<Seat> = Vec::new();
    let mut published = BTreeMap::new();
    let mut stop = None;
    let mut tick_at = 0;
    loop {
        // Without addresses, there is nothing to do before the next command.
        let is_idle = seats.is_empty() && stop.is_none();
        match if is_idle { commands.recv().map_err(|_| TryRecvError::Disconnected) } else { commands.try_recv() } {
            Ok(Command::Configure(addresses)) => configure(&mut host, &mut seats, addresses),
            Ok(Command::Stop(for_good, done)) => stop = Some((host.now() + HAND_OVER_MS, for_good, done)),
            Err(TryRecvError::Empty) => wait(&host, &seats, tick_at),
            Err(TryRecvError::Disconnected) => return,
        }
        if receive(&host, &mut seats) || host.now() >= tick_at {
            tick_at = host.now() + TICK_MS;
            seats.iter_mut().for_each(|seat| seat.tick(&mut host, stop.is_some()));
        }
        let states: BTreeMap<IpAddr, State> = seats.iter().map(|seat| (seat.address.ip, seat.state())).collect();
        if states != published {
            published.clone_from(&states);
            publish(states);
        }
        if let Some((deadline, for_good, _)) = &stop
            && (host.now() >= *deadline || !seats.iter().any(|seat| seat.election.is_holder()))
        {
            return seats.into_iter().for_each(|seat| seat.leave(&mut host, !for_good));
        }
    }
}

fn configure(host: &mut Host, seats: &mut Vec<Seat>, addresses: Vec<Address>) {
    let is_wanted =
        |seat: &Seat| addresses.iter().any(|new| (new.ip, new.token) == (seat.address.ip, seat.address.token));
    seats.extract_if(.., |seat| !is_wanted(seat)).for_each(|seat| seat.leave(host, false));
    let mut leased = route::host_addresses(&mut host.netlink).unwrap_or_default();
    leased.retain(|own| own.is_leased);
    for old in leased.iter().filter(|own| addresses.iter().all(|new| new.ip != own.address)) {
        // It was removed from the mesh while this node was stopped. If this fails, it expires.
        let _ = route::address_remove(&mut host.netlink, old.interface, old.address.into());
    }
    for address in addresses {
        match seats.iter_mut().find(|seat| seat.address.ip == address.ip) {
            Some(seat) => seat.update(address),
            None => {
                let election = Election::new(host.now(), leased.iter().any(|own| own.address == address.ip));
                seats.push(Seat::new(address, election));
            }
        }
    }
}

fn wait(host: &Host, seats: &[Seat], until: Ms) {
    std::thread::sleep(REST);
    let lans = seats.iter().filter_map(|seat| seat.lan.as_ref()).flat_map(Lan::descriptors);
    let sources: Vec<_> = lans.chain([host.socket.as_fd()]).map(|source| (source, PollFlags::POLLIN, ())).collect();
    let _ = kernel::poll::ready(&sources, Some(Duration::from_millis(until.saturating_sub(host.now()))));
}

/// Passes all received packets to the elections. Returns true if one must tick at once.
fn receive(host: &Host, seats: &mut [Seat]) -> bool {
    let mut is_urgent = false;
    let mut buffer = [0; 64];
    for _ in 0..READS_MAX {
        let Ok((length, from @ SocketAddr::V4(sender))) = host.socket.recv_from(&mut buffer) else { break };
        let Some(heartbeat) = Heartbeat::parse(&buffer[..length]) else { continue };
        for seat in seats
            .iter_mut()
            .filter(|seat| seat.address.token == heartbeat.token && seat.address.senders.contains(sender.ip()))
        {
            // A new candidate has run no hook, and a repeat could overtake its first one.
            let is_known = !seat.heard.insert(*sender.ip());
            if seat.election.is_rival(heartbeat) && (is_known || heartbeat.is_holder) {
                seat.hook.repeat();
            }
            is_urgent |= seat.election.heard(host.now(), heartbeat);
            seat.holder = if heartbeat.is_holder { Some(from) } else { seat.holder.filter(|holder| *holder != from) };
        }
    }
    seats.iter_mut().for_each(|seat| seat.read_claims(host.now()));
    is_urgent
}

/// One address with its election and its interface.
struct Seat {
    address: Address,
    election: Election,
    lan: Option<Lan>,
    link_at: Ms,
    /// The host that last said that it holds the address. It may no longer be a candidate.
    holder: Option<SocketAddr>,
    /// The hosts that have sent a heartbeat.
    heard: BTreeSet<Ipv4Addr>,
    /// The machine that last claimed the address.
    claimant: link::Mac,
    /// The MAC addresses of the peers and of the hosts in [`Address::cut_off`] that have answered.
    macs: BTreeMap<Ipv4Addr, link::Mac>,
    hook: Hook,
    /// The last failure, and the time until which it keeps this node from holding the address.
    fault: Option<(String, Ms)>,
}

impl Seat {
    fn new(address: Address, election: Election) -> Self {
        Self {
            address,
            election,
            lan: None,
            link_at: 0,
            holder: None,
            heard: BTreeSet::new(),
            claimant: [0; 6],
            macs: BTreeMap::new(),
            hook: Hook::default(),
            fault: None,
        }
    }

    fn update(&mut self, address: Address) {
        if !address.cut_off.is_subset(&self.address.cut_off) {
            // A host that no longer hears the holder runs its own hook.
            self.hook.repeat();
        }
        self.macs.retain(|host, _| address.has_host(*host));
        self.heard.retain(|host| address.senders.contains(host));
        self.address = address;
    }

    fn state(&self) -> State {
        let is_claimed = self.election.is_foreign();
        let unheard = self.macs.iter().find(|(_, mac)| is_claimed && **mac == self.claimant).map(|(host, _)| *host);
        let foreign = (is_claimed && unheard.is_none())
            .then(|| format!("the machine {} answers for it", container::MacAddress(self.claimant)));
        let fault = self.fault.as_ref().map(|(text, _)| text.clone()).or(foreign);
        State { is_holder: self.election.is_holder(), fault, unheard }
    }

    fn read_claims(&mut self, now: Ms) {
        for (claimed, mac) in self.lan.as_ref().map(Lan::claims).unwrap_or_default() {
            self.record_claim(now, claimed, mac);
        }
    }

    fn record_claim(&mut self, now: Ms, claimed: IpAddr, mac: link::Mac) {
        if let IpAddr::V4(host) = claimed
            && self.address.has_host(host)
        {
            self.macs.insert(host, mac);
        }
        let is_cut_off = self.address.cut_off.iter().any(|host| self.macs.get(host) == Some(&mac));
        // A holder must notice every claim, because the LAN follows it.
        let is_void = !self.election.is_holder() && is_cut_off;
        if claimed == self.address.ip && self.address.hook.is_none() && !is_void {
            self.claimant = mac;
            self.election.claimed(now);
        } else {
            self.election.witnessed(now);
        }
    }

    /// Opens the interface, or updates its carrier.
    fn check_link(&mut self, host: &mut Host) -> io::Result<()> {
        if let Some(lan) = &mut self.lan {
            let found = link::find(&mut host.netlink, &lan.link.name)?;
            if found.as_ref() == Some(&lan.link) {
                return Ok(());
            }
        }
        self.lan = Some(Lan::open(&mut host.netlink, self.address.ip, self.address.hook.is_some())?);
        Ok(())
    }

    fn tick(&mut self, host: &mut Host, is_stopping: bool) {
        let now = host.now();
        self.fault.take_if(|(_, until)| now >= *until);
        if now >= self.link_at {
            self.link_at = now + LINK_EVERY_MS;
            if let Err(error) = self.check_link(host) {
                self.fault = Some((error.to_string(), self.link_at));
            }
        }
        let lan = self.lan.as_ref().filter(|lan| lan.link.has_carrier && self.fault.is_none());
        let limit = if is_stopping { Fitness::LastResort } else { Fitness::Fit };
        let own = Own {
            rank: self.address.rank,
            fitness: if lan.is_some() { self.address.fitness.min(limit) } else { Fitness::Unfit },
            is_candidate: self.address.is_candidate && !is_stopping,
            // With one peer and no gateway, the peer's death looks like a cut cable.
            expects_witness: lan.is_some_and(|lan| !lan.gateways.is_empty() || self.address.peers.len() > 1),
            can_probe: self.address.hook.is_none(),
            is_holder_cut_off: self.address.cut_off.iter().any(|host| self.holder.is_some_and(|it| it.ip() == *host)),
        };
        for action in self.election.tick(now, own) {
            if let Err(error) = self.perform(host, action) {
                self.fault = Some((format!("failed to change the interface: {error}"), now + PAUSE_MS));
            }
        }
        if let Some(program) = &self.address.hook
            && let Some(error) = self.hook.follow(program, self.address.ip, self.election.is_holder())
        {
            self.fault = Some((error, now + PAUSE_MS));
        }
    }

    fn perform(&self, host: &mut Host, action: Action) -> io::Result<()> {
        let Address { ip, token, rank, ref peers, .. } = self.address;
        match (action, &self.lan) {
            (Action::Heartbeat(fitness, is_holder), _) => {
                let bytes = Heartbeat { token, rank, fitness, is_holder }.encode();
                let hosts = peers.iter().map(|peer| SocketAddr::from((*peer, PORT)));
                let holder = self.holder.filter(|holder| hosts.clone().all(|known| known != *holder));
                // A heartbeat that cannot be sent counts as lost.
                hosts.chain(holder).for_each(|to| drop(host.socket.send_to(&bytes, to)));
            }
            (_, None) => {}
            (Action::Take | Action::Renew, Some(lan)) => {
                route::address_lease(&mut host.netlink, lan.link.index, ip, LEASE_SECONDS)?;
            }
            (Action::Release, Some(lan)) => route::address_remove(&mut host.netlink, lan.link.index, ip.into())?,
            (Action::Announce, Some(lan)) => lan.announce(ip),
            (Action::Probe, Some(lan)) => {
                let unknown = peers.iter().filter(|peer| !self.macs.contains_key(peer));
                self.address.cut_off.iter().chain(unknown).for_each(|other| lan.greet(*other));
                lan.probe(ip);
            }
            (Action::AskWitnesses, Some(lan)) => lan.gateways.iter().chain(peers).for_each(|other| lan.greet(*other)),
        }
        Ok(())
    }

    /// Ends this node's part in the election. If a step fails, the address expires by itself.
    fn leave(self, host: &mut Host, may_stay: bool) {
        if let Some(lan) = self.lan.as_ref().filter(|_| self.election.is_holder()) {
            if may_stay {
                let _ = route::address_lease(&mut host.netlink, lan.link.index, self.address.ip, UNATTENDED_SECONDS);
                return;
            }
            for action in [Action::Release, Action::Heartbeat(Fitness::Unfit, false)] {
                let _ = self.perform(host, action);
            }
        }
        if let Some(program) = self.address.hook {
            self.hook.finish(program, self.address.ip);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_taken_only_from_a_host_that_is_cut_off_and_a_peer_is_no_stranger() {
        let ip = IpAddr::from([10, 0, 0, 100]);
        let peer = Ipv4Addr::new(10, 0, 0, 2);
        let own = Own {
            rank: 1,
            fitness: Fitness::Fit,
            is_candidate: true,
            expects_witness: true,
            can_probe: true,
            is_holder_cut_off: false,
        };
        let compete = |cut_off: BTreeSet<Ipv4Addr>, owner: link::Mac| {
            let address = Address {
                ip,
                token: 1,
                rank: 1,
                fitness: Fitness::Fit,
                is_candidate: true,
                peers: vec![peer],
                senders: BTreeSet::new(),
                cut_off,
                hook: None,
            };
            let mut seat = Seat::new(address, Election::new(0, false));
            let takes = (1..200).map(|tick| tick * TICK_MS).any(|now| {
                seat.record_claim(now, peer.into(), [2; 6]);
                seat.record_claim(now, ip, owner);
                seat.election.tick(now, own).contains(&Action::Take)
            });
            let State { fault, unheard, .. } = seat.state();
            (takes, fault.is_some(), unheard)
        };
        assert_eq!(compete(BTreeSet::from([peer]), [2; 6]), (true, false, None));
        assert_eq!(compete(BTreeSet::from([peer]), [3; 6]), (false, true, None), "another machine has it");
        assert_eq!(compete(BTreeSet::new(), [2; 6]), (false, false, Some(peer)), "only the heartbeats are lost");
    }
}
