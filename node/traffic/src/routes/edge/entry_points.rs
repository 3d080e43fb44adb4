//! Decides which entry points the proxy opens.
//!
//! A port that a container or service publishes stays closed. The proxy finds out by itself whether
//! another program listens on a port, because it then cannot bind it.

use client::view::is_standard;
use container::{HostPort, Protocol};
use routes::Route;
use routes::route::Source;
use routes::snapshot::EntryPoint;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A port stays closed this long after its holder has gone, so that the holder can restart.
const RESERVED_FOR: Duration = Duration::from_secs(15);

/// The recent holders of the ports of entry points.
#[derive(Debug, Default)]
pub(super) struct Holders {
    present: Vec<(HostPort, String)>,
    /// Each with the time at which it was first missed.
    gone: Vec<((HostPort, String), Instant)>,
}

impl Holders {
    /// Records the `present` holders, and returns those whose ports are still reserved.
    pub(super) fn update(&mut self, present: Vec<(HostPort, String)>, now: Instant) -> Vec<(HostPort, String)> {
        self.gone.extend(std::mem::replace(&mut self.present, present).into_iter().map(|holder| (holder, now)));
        let is_held = |port: &HostPort| self.present.iter().any(|(other, _)| other == port);
        self.gone.retain(|((port, _), since)| !is_held(port) && now.duration_since(*since) < RESERVED_FOR);
        self.gone.iter().map(|(holder, _)| holder.clone()).collect()
    }
}

/// The users of the host's ports.
#[derive(Debug, Clone, Copy)]
pub(super) struct Users<'a> {
    /// The ports that containers and services publish, each with a description of its holder.
    pub(super) published: &'a [(HostPort, String)],
    /// The ports whose holder has just gone, in the same form.
    pub(super) reserved: &'a [(HostPort, String)],
    /// The ports that starting containers have asked for.
    pub(super) requested: &'a BTreeSet<u16>,
    /// The ports on which the proxy listens now.
    pub(super) open: &'a BTreeSet<u16>,
}

/// The entry points that routes need, divided into open and closed ones.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Choice {
    pub(super) open: Vec<EntryPoint>,
    /// The open ports that only routes from Traefik's labels need. The proxy gives them up to any
    /// container or service.
    pub(super) releasable: BTreeSet<u16>,
    /// The reason for each port that stays closed.
    pub(super) closed: BTreeMap<u16, String>,
}

pub(super) fn choose(all: &[EntryPoint], routes: &[Route], users: Users<'_>) -> Choice {
    let mut choice = Choice::default();
    for entry_point in all {
        if !routes.iter().any(|route| needs(route, entry_point)) {
            continue;
        }
        let port = entry_point.port;
        let is_releasable = is_releasable(entry_point, routes);
        let holder = |protocol| {
            let own = HostPort { port, protocol, address: entry_point.address };
            users.published.iter().find(|(other, _)| other.overlaps(&own)).map(|(_, holder)| holder.as_str())
        };
        let starting = users.requested.contains(&port).then_some("a container that is starting");
        // A service that is created later does not take a port from the routes that users wrote.
        let is_kept = !is_releasable && users.open.contains(&port);
        if let Some(holder) = holder(Protocol::Tcp).or(starting).filter(|_| !is_kept) {
            choice.closed.insert(port, format!("port {port} is held by {holder}"));
            continue;
        }
        let own = HostPort { port, protocol: Protocol::Tcp, address: entry_point.address };
        let former = users.reserved.iter().find(|(other, _)| other.overlaps(&own));
        if let Some((_, holder)) = former.filter(|_| !users.open.contains(&port)) {
            let seconds = RESERVED_FOR.as_secs();
            choice.closed.insert(port, format!("port {port} stays free for {seconds} s in case {holder} restarts"));
            continue;
        }
        choice.releasable.extend(is_releasable.then_some(port));
        let http3 = entry_point.http3 && holder(Protocol::Udp).is_none();
        choice.open.push(EntryPoint { http3, ..entry_point.clone() });
    }
    choice
}

/// Returns the ports among the `open` entry points that the proxy does not give up for a service.
pub(super) fn kept(open: &[EntryPoint], routes: &[Route]) -> Vec<u16> {
    open.iter().filter(|entry_point| !is_releasable(entry_point, routes)).map(|entry_point| entry_point.port).collect()
}

fn is_releasable(entry_point: &EntryPoint, routes: &[Route]) -> bool {
    routes.iter().filter(|route| needs(route, entry_point)).all(|route| matches!(route.source, Source::Traefik(_)))
}

/// Returns true if `route` needs `entry_point`. The two standard entry points open together,
/// because redirects and ACME challenges use the other one.
fn needs(route: &Route, entry_point: &EntryPoint) -> bool {
    let has_standard = |names: &[String]| names.iter().any(|name| is_standard(name));
    let wants_standard = route.entry_points.is_empty() || has_standard(&route.entry_points);
    (wants_standard && has_standard(&entry_point.names))
        || route.entry_points.iter().any(|name| entry_point.names.contains(name))
}
