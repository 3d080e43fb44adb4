//! Simulated connections. As with TCP, each side notices a closed connection independently.

use std::sync::Arc;

use p2p::id::NodeId;
use p2p::node::Input;
use p2p::wire::{Lane, Message};

use super::{Event, Machine, World};

/// Noise and Yamux overhead in bytes for a frame sent on its own.
pub const OVERHEAD: u64 = 12 + 18;
/// Timeout in µs for dialling a host that does not respond.
const DIAL_TIMEOUT_US: u64 = 5_000_000;
/// Yamux's ping interval in µs. Pings detect half-open connections.
const PING_US: u64 = 10_000_000;

impl World {
    /// Schedules the event that tells machine `at` that `peer` has dropped their connection. If the
    /// peer's host is reachable, the event arrives after one network delay. Otherwise `at` finds
    /// out only through a later keep-alive ping.
    pub(super) fn end(&mut self, at: usize, peer: usize, connection: u64) {
        if self.machines[peer].host_up && self.passes(at, peer) {
            let same_site = self.same_site(at, peer);
            let due = self.now + self.net.latency(same_site, &mut self.rng);
            self.push(due, Event::Closed { at, peer, connection });
        } else {
            let due = self.now + self.rng.below(PING_US);
            self.push(due, Event::Ping { at, peer, connection });
        }
    }

    pub(super) fn connect(&mut self, a: usize, b: usize, starts: (u64, u64)) {
        let alive = |machine: &Machine, start| machine.start == start && machine.node.is_some();
        if !alive(&self.machines[a], starts.0)
            || !alive(&self.machines[b], starts.1)
            || self.machines[a].links.contains_key(&b)
        {
            return;
        }
        // Machine `b` may not have noticed yet that its previous connection to `a` is dead. Close
        // that connection before adding the new one.
        if self.machines[b].links.remove(&a).is_some() {
            let id = self.machines[a].id;
            self.handle(b, Input::Disconnected(id));
        }
        self.connections += 1;
        self.net.fresh(a, b);
        self.machines[a].links.insert(b, self.connections);
        self.machines[b].links.insert(a, self.connections);
        let ida = self.machines[a].id;
        let idb = self.machines[b].id;
        self.handle(a, Input::Connected(idb));
        self.handle(b, Input::Connected(ida));
    }

    pub(super) fn send(&mut self, from: usize, to: NodeId, message: Message) {
        let Some(to) = self.index.get(&to).copied() else { return };
        let Some(connection) = self.machines[from].links.get(&to).copied() else { return };
        let bytes = message.framed_len() as u64 + OVERHEAD;
        self.counts.messages += 1;
        self.counts.bytes += bytes;
        *self.counts.lane_bytes.entry(message.lane()).or_default() += bytes;
        if message.lane() == Lane::Repair && std::mem::replace(&mut self.last_sync_sender, from) != from {
            self.counts.turns += 1;
        }
        if let Message::Push { rows, .. } = &message {
            self.counts.payload_sends += rows.len() as u64;
        }
        let same_site = self.same_site(from, to);
        if let Some(at) = self.net.arrival(self.now, from, to, bytes, same_site, &mut self.rng) {
            self.push(at, Event::Deliver { from, to, connection, message: Arc::new(message) });
        }
    }

    pub(super) fn dial(&mut self, from: usize, to: NodeId) {
        let Some(to) = self.index.get(&to).copied() else { return };
        let start = self.machines[from].start;
        if !self.net.passes(from, to) || !self.net.passes(to, from) || !self.machines[to].host_up {
            self.push(self.now + DIAL_TIMEOUT_US, Event::DialFailed { at: from, peer: to, start, refused: false });
            return;
        }
        let same_site = self.same_site(from, to);
        let one_way = self.net.latency(same_site, &mut self.rng);
        if self.machines[to].node.is_none() {
            self.push(self.now + 2 * one_way, Event::DialFailed { at: from, peer: to, start, refused: true });
            return;
        }
        // Setting up the connection (TCP, Noise and Yamux) is modelled as two round trips.
        let starts = (start, self.machines[to].start);
        self.push(self.now + 4 * one_way, Event::Up { a: from, b: to, starts });
    }

    pub(super) fn hang_up(&mut self, at: usize, peer: usize) {
        let Some(connection) = self.machines[at].links.remove(&peer) else { return };
        let id = self.machines[peer].id;
        self.handle(at, Input::Disconnected(id));
        self.end(peer, at, connection);
    }

    /// Returns `true` if traffic can flow both ways between two machines.
    #[must_use]
    pub fn passes(&self, a: usize, b: usize) -> bool {
        self.net.passes(a, b) && self.net.passes(b, a)
    }

    /// Returns `true` if there is no half-open connection between running nodes: whenever one node
    /// considers itself connected to another, the reverse holds too.
    #[must_use]
    pub fn links_are_mutual(&self) -> bool {
        self.machines.iter().filter_map(|machine| machine.node.as_ref()).all(|node| {
            let ends = node.linked().filter_map(|peer| self.machine_of(peer)?.node.as_ref());
            ends.into_iter().all(|other| other.is_linked(node.id()))
        })
    }
}
