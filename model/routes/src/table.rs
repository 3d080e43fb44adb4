//! Finds the route for a request.

use crate::expression::Work;
use crate::path::{self, PathError};
use crate::route::{Kind, Route, Source, TlsMode};
use crate::rule::{Rule, Subject, unbracketed};
use crate::snapshot::{EntryPoint, is_named};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

/// The properties of a request that rules can test.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    /// The port of the entry point.
    pub port: u16,
    /// True if the request arrived over TLS.
    pub tls: bool,
    /// The host in lower case, without port and without a final dot.
    pub host: &'a str,
    pub method: &'a http::Method,
    pub uri: &'a http::Uri,
    pub headers: &'a http::HeaderMap,
    /// The address of the connection's other end.
    pub client: IpAddr,
}

impl<'a> Facts<'a> {
    fn subject(&self, path: &'a str, work: &'a Work) -> Subject<'a> {
        let Self { port: _, tls: _, host, method, uri, headers, client } = *self;
        Subject { host, path, query: uri.query().unwrap_or(""), head: Some((method, headers)), client, work }
    }
}

/// An index of routes. Its answers are positions in the slice that it was built from.
#[derive(Debug, Default)]
pub struct Table {
    /// The route with the highest priority comes first. A position in this list is called a rank.
    entries: Vec<Entry>,
    http: Index,
    tcp: Index,
}

impl Table {
    /// Indexes `routes`. `entry_points` translates their entry point names to ports.
    #[must_use]
    pub fn new(routes: &[Route], entry_points: &[EntryPoint]) -> Self {
        let mut sorted = Vec::new();
        for (position, route) in routes.iter().enumerate() {
            match route.rule.required_hosts() {
                // Such a route has another priority at each of its hosts.
                Some(hosts) if route.ranks_by_address() => {
                    sorted.extend(hosts.into_iter().map(|host| (position, route, Some(vec![host]))));
                }
                hosts => sorted.push((position, route, hosts)),
            }
        }
        // Ties are broken by content, so that every node chooses the same route.
        sorted.sort_by_cached_key(|(_, route, hosts)| {
            let priority = route.priority_at(hosts.as_ref().and_then(|hosts| hosts.first().copied()));
            let exact = hosts.as_ref().is_some_and(|hosts| !hosts.iter().any(|host| host.starts_with("*.")));
            let conditions = if route.ranks_by_address() { route.rule.other_conditions() } else { 0 };
            let one_protocol = !matches!(route.tls.mode, TlsMode::Auto | TlsMode::Optional);
            // Of two routes for one address, the one without TLS keeps the plain requests.
            let plain = route.tls.mode == TlsMode::Off;
            (Reverse((priority, conditions, exact, one_protocol, plain)), route.name.clone())
        });
        let mut table = Self::default();
        for (rank, (position, route, hosts)) in sorted.into_iter().enumerate() {
            match route.kind {
                Kind::Http => table.http.insert(rank, hosts),
                Kind::Tcp => table.tcp.insert(rank, hosts),
            }
            let rule = route.rule.clone();
            let ports = route.ports(entry_points);
            let guarded = guarded_ports(route, &ports, entry_points);
            table.entries.push(Entry { position, kind: route.kind, rule, ports, guarded, mode: route.tls.mode });
        }
        table
    }

    /// Returns the matching HTTP route with the highest priority.
    ///
    /// Rules see the normalised path, so the caller must forward the result of [`path::normalize`].
    /// No route matches if a backend might take the path for one that belongs to another route,
    /// or if a plain request belongs to a route that requires TLS.
    #[must_use]
    pub fn find(&self, facts: &Facts<'_>) -> Option<usize> {
        self.find_within(facts, &Work::default())
    }

    /// Returns an HTTP route that names `host`. Its owner pays for matching the host's requests.
    #[must_use]
    pub fn first_for(&self, host: &str) -> Option<usize> {
        self.http.named(host).into_iter().flatten().next().map(|rank| self.entries[*rank].position)
    }

    /// Runs [`Self::find`] as a part of `work`. No route matches once that is exhausted.
    #[must_use]
    pub fn find_within(&self, facts: &Facts<'_>, work: &Work) -> Option<usize> {
        if path::is_plain(facts.uri.path()) {
            return self.find_path(facts, work, facts.uri.path());
        }
        let path = path::decoded(facts.uri.path()).ok()?;
        let found = self.find_path(facts, work, &path)?;
        path::other_readings(&path)
            .iter()
            .all(|other| self.find_path(facts, work, other) == Some(found))
            .then_some(found)
    }

    /// Returns true if a URI from [`path::unmerged`] belongs to the same route whether or not a
    /// backend merges its slashes.
    #[must_use]
    pub fn ignores_merging(&self, facts: &Facts<'_>, work: &Work) -> bool {
        let found = self.find_within(facts, work);
        path::unmerged_readings(facts.uri.path())
            .is_ok_and(|all| all.iter().all(|path| self.find_path(facts, work, path) == found))
            && !work.is_exhausted()
    }

    /// Returns the matching TCP route with the highest priority. `name` is the TLS server name in
    /// lower case, which is empty if the client sent none. It is `None` for a connection without
    /// TLS.
    ///
    /// As in Traefik, ``HostSNI(`*`)`` does not take the TLS names that HTTP routes ask for.
    #[must_use]
    pub fn find_tcp(&self, port: u16, name: Option<&str>, client: IpAddr) -> Option<usize> {
        let work = &Work::default();
        let subject = Subject { host: name.unwrap_or(""), path: "", query: "", head: None, client, work };
        let entry = self.best(&self.tcp, port, name.is_some(), &subject)?;
        let serves_https = |rank: &usize| self.entries[*rank].listens(port, true);
        let is_web_host = |name| self.http.named(name).into_iter().flatten().any(serves_https);
        (!(entry.rule.takes_every_connection() && name.is_some_and(is_web_host))).then_some(entry.position)
    }

    /// Returns true if a route on `port` needs the client's first bytes: an HTTP route, or a TCP
    /// route with TLS. Otherwise the server may be the side that speaks first.
    #[must_use]
    pub fn inspects(&self, port: u16) -> bool {
        let is_plain_tcp = |entry: &Entry| entry.kind == Kind::Tcp && entry.mode == TlsMode::Off;
        let mut on_port = self.entries.iter().filter(|entry| entry.ports.contains(&port)).peekable();
        // A port without routes answers HTTP requests with 404.
        on_port.peek().is_none() || !on_port.all(is_plain_tcp)
    }

    /// Returns the position of each HTTP route and why it takes the request or not. The route with
    /// the highest priority comes first.
    #[must_use]
    pub fn explain(&self, facts: &Facts<'_>) -> Vec<(usize, Verdict)> {
        let chosen = self.find(facts);
        let work = &Work::default();
        let ranks = self.http.named(facts.host).into_iter().flatten().chain(&self.http.unnamed);
        let candidates: HashSet<usize> = ranks.map(|rank| self.entries[*rank].position).collect();
        let path = path::decoded(facts.uri.path());
        let best = path
            .as_ref()
            .ok()
            .and_then(|path| self.best(&self.http, facts.port, facts.tls, &facts.subject(path, work)));
        let needs_tls = best.is_some_and(|entry| !entry.listens(facts.port, facts.tls));
        let verdict = |entry: &Entry| match &path {
            _ if chosen == Some(entry.position) => Verdict::Chosen,
            Err(error) => Verdict::BadPath(*error),
            Ok(_) if !candidates.contains(&entry.position) => Verdict::Mismatch("the host does not match".to_owned()),
            Ok(path) if !entry.rule.matches(&facts.subject(path, work)) => {
                let reason = entry.rule.mismatch(&facts.subject(path, work));
                Verdict::Mismatch(if work.is_exhausted() {
                    "the rules take too long to test".to_owned()
                } else {
                    reason
                })
            }
            Ok(_) if !entry.ports.contains(&facts.port) => Verdict::OtherPort,
            Ok(_) if !entry.listens(facts.port, facts.tls) && facts.tls => Verdict::RefusesTls,
            Ok(_) if !entry.listens(facts.port, facts.tls) => Verdict::NeedsTls,
            Ok(_) if chosen.is_some() || needs_tls => Verdict::Outranked,
            Ok(_) => Verdict::AmbiguousPath,
        };
        let mut seen = HashSet::new();
        let entries = self.entries.iter().filter(|entry| entry.kind == Kind::Http && seen.insert(entry.position));
        entries.map(|entry| (entry.position, verdict(entry))).collect()
    }

    fn find_path(&self, facts: &Facts<'_>, work: &Work, path: &str) -> Option<usize> {
        let entry = self.best(&self.http, facts.port, facts.tls, &facts.subject(path, work))?;
        (facts.tls || entry.mode != TlsMode::Required).then_some(entry.position)
    }

    fn best(&self, index: &Index, port: u16, tls: bool, subject: &Subject<'_>) -> Option<&Entry> {
        let matches = |rule: &Rule, is_named: bool| {
            if is_named {
                return rule.matches(subject);
            }
            // Only operators write rules for all hosts. Their number must not fail every request.
            let work = &Work::default();
            let is_match = !subject.work.is_exhausted() && rule.matches(&Subject { work, ..*subject });
            if work.is_exhausted() {
                subject.work.exhaust();
            }
            is_match
        };
        let takes = |entry: &Entry, is_named: bool| {
            (entry.listens(port, tls) || !tls && entry.guarded.contains(&port)) && matches(&entry.rule, is_named)
        };
        let [exact, wildcard] = index.named(subject.host);
        let mut best = usize::MAX;
        for (ranks, is_named) in [(exact, true), (wildcard, true), (&index.unnamed[..], false)] {
            let mut better = ranks.iter().copied().take_while(|rank| *rank < best);
            best = better.find(|rank| takes(&self.entries[*rank], is_named)).unwrap_or(best);
        }
        self.entries.get(best).filter(|_| !subject.work.is_exhausted())
    }
}

/// The reason why a route takes a request or not. Its text is meant for users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Chosen,
    /// The route matches, but another one has precedence.
    Outranked,
    /// The rule does not match. The text names the matchers that fail.
    Mismatch(String),
    OtherPort,
    NeedsTls,
    RefusesTls,
    BadPath(PathError),
    /// A backend might take the path for one that belongs to another route.
    AmbiguousPath,
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Chosen => "it is the matching route with the highest priority",
            Self::Outranked => "the rule matches, but another route has precedence",
            Self::Mismatch(reason) => reason,
            Self::OtherPort => "the rule matches, but the route does not listen on this port",
            Self::NeedsTls => "the rule matches, but the route takes only HTTPS",
            Self::RefusesTls => "the rule matches, but the route takes only plain HTTP",
            Self::BadPath(error) => return error.fmt(f),
            Self::AmbiguousPath => "the rule matches, but the choice depends on how a backend reads %2F, \\ or ;",
        })
    }
}

/// The parts of a route that decide whether it matches.
#[derive(Debug)]
struct Entry {
    /// The route's position in the slice that the table was built from.
    position: usize,
    kind: Kind,
    rule: Rule,
    ports: Vec<u16>,
    /// The ports on which the route keeps matching plain requests from lower routes.
    guarded: Vec<u16>,
    mode: TlsMode,
}

impl Entry {
    fn listens(&self, port: u16, tls: bool) -> bool {
        self.ports.contains(&port)
            && match self.mode {
                TlsMode::Auto | TlsMode::Optional => true,
                TlsMode::Required | TlsMode::Passthrough => tls,
                TlsMode::Off => !tls,
            }
    }
}

/// Returns the ports on which a lower route must not serve the pages of `route` without TLS. Routes
/// from Traefik's labels have none, because Traefik matches the two protocols separately.
fn guarded_ports(route: &Route, ports: &[u16], entry_points: &[EntryPoint]) -> Vec<u16> {
    if route.kind != Kind::Http || route.tls.mode != TlsMode::Required || matches!(route.source, Source::Traefik(_)) {
        return Vec::new();
    }
    let named = |name| entry_points.iter().filter(move |entry| is_named(entry, name)).map(|entry| entry.port);
    let is_on_https = named("websecure").any(|port| ports.contains(&port));
    named("web").filter(|_| is_on_https).chain(ports.iter().copied()).collect()
}

/// The ranks of the routes that can match a host, in ascending order.
#[derive(Debug, Default)]
struct Index {
    exact: HashMap<String, Vec<usize>>,
    /// The key for `*.example.com` is `example.com`.
    wildcard: HashMap<String, Vec<usize>>,
    /// The routes whose rules are not limited to a list of names.
    unnamed: Vec<usize>,
}

impl Index {
    fn insert(&mut self, rank: usize, hosts: Option<Vec<&str>>) {
        let Some(hosts) = hosts else { return self.unnamed.push(rank) };
        for host in hosts {
            let ranks = match host.strip_prefix("*.") {
                Some(parent) => self.wildcard.entry(parent.to_owned()).or_default(),
                None => self.exact.entry(host.to_owned()).or_default(),
            };
            if ranks.last() != Some(&rank) {
                ranks.push(rank);
            }
        }
    }

    /// Returns the routes that name `host` exactly, and those that name it with a wildcard.
    fn named(&self, host: &str) -> [&[usize]; 2] {
        let wildcard = host.split_once('.').and_then(|(_, parent)| self.wildcard.get(parent));
        [self.exact.get(unbracketed(host)), wildcard].map(|ranks| ranks.map_or(&[][..], Vec::as_slice))
    }
}

#[cfg(test)]
mod tests;
