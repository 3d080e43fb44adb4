//! Decides when this node orders a certificate, creates the internal authority or warns of an
//! expiry. The module does no I/O and takes the time.
//!
//! All nodes rank the live members by a rendezvous hash. The first acts at once. The others wait in
//! proportion to their rank and act only if the work remains, as it does if the first has no ACME
//! settings or lacks the route. The mesh runs one order at a time.

use super::model::{self, Held, Index, Order, OrderState};
use super::names;
use super::x509::{DAY_MS, HOUR_MS};
use client::view::Origin;
use cluster::acme::Acme;
use scheduler::steward::Rank;
use service::{Ms, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The time that a node gives each node before it to start an order.
const ORDER_PATIENCE_MS: Ms = 10_000;
/// The time that a node gives each node before it to create the internal authority.
const AUTHORITY_PATIENCE_MS: Ms = 4_000;
/// Nodes of a later rank wait no longer than this rank, which bounds the delay in a large mesh.
const RANK_MAX: Rank = Rank(6);
/// The node that ended an order this recently goes first for the next one.
const STREAK_MS: Ms = 60_000;
/// Maximum number of times that an order is continued, in case it is what makes nodes crash.
const TAKEOVERS_MAX: u32 = 2;
/// The time before a certificate's end at which the daily warnings start.
const WARN_MS: Ms = 14 * DAY_MS;
/// The time for which expired ACME certificates and old orders are kept.
const KEEP_MS: Ms = 30 * DAY_MS;
/// With more names that need an order, their domains take turns.
const SHORT_QUEUE: usize = 8;
/// The number of last labels of a name that can tell its owner from others.
const DOMAIN_LABELS: usize = 5;

/// The state of the mesh as this node sees it.
#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    pub(super) me: NodeId,
    pub(super) rank: Option<Rank>,
    /// The members that are not down and may write. Their open orders are not taken over.
    pub(super) members: BTreeSet<NodeId>,
    /// The names that this node's routes need a certificate for.
    pub(super) wanted: BTreeSet<String>,
    pub(super) held: Vec<Held>,
    pub(super) orders: Vec<Order>,
    pub(super) acme: Option<Acme>,
    /// True while this process runs an order.
    pub(super) is_ordering: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    CreateAuthority,
    /// Replace the row `before` with `order`, and run that order.
    Order {
        before: Option<Order>,
        order: Order,
    },
    /// Record the success of an order whose certificate this node stored just before it stopped.
    CloseOrder(Order),
    /// Record an event that the named certificate ends soon, or has ended.
    Warn {
        name: String,
        not_after_ms: Ms,
    },
    /// Delete the named ACME certificate.
    ForgetCertificate(String),
    ForgetOrder(Order),
}

/// The timers of one node.
#[derive(Debug, Default)]
pub(super) struct Planner {
    /// The time since which an order is due and no node runs one.
    order_due: Option<Ms>,
    /// The time since which the internal authority is missed.
    authority_due: Option<Ms>,
    /// The time of the last warning for each certificate that ends soon.
    warned: BTreeMap<String, Ms>,
}

impl Planner {
    /// Returns the actions that are due at `now`, in Unix milliseconds.
    pub(super) fn plan(&mut self, now: Ms, facts: &Facts) -> Vec<Action> {
        let index = Index::new(facts.held.iter(), now);
        let mut actions = self.warnings(now, facts, &index);
        let Some(rank) = facts.rank else {
            return actions;
        };
        let lacks_authority = model::signing_root(facts.held.iter(), now).is_none()
            && facts.wanted.iter().any(|name| names::is_internal(name) && index.needs_new(name));
        if has_waited(&mut self.authority_due, lacks_authority, now, rank, AUTHORITY_PATIENCE_MS) {
            actions.push(Action::CreateAuthority);
        }
        // An open order of a live node keeps the other nodes from ordering.
        let own =
            facts.orders.iter().filter(|order| !facts.is_ordering && order.node == facts.me && order.is_open(now));
        actions.extend(own.filter(|order| !index.needs_new(&order.name)).cloned().map(Action::CloseOrder));
        let order = next_order(now, facts, &index);
        if has_waited(&mut self.order_due, order.is_some(), now, order_rank(now, facts, rank), ORDER_PATIENCE_MS) {
            actions.extend(order);
        }
        if rank == Rank::FIRST {
            actions.extend(obsolete(now, facts));
        }
        actions
    }

    /// Returns true if this node waits for its turn, so that [`Self::plan`] must run again soon.
    pub(super) fn is_waiting(&self) -> bool {
        self.order_due.is_some() || self.authority_due.is_some()
    }

    /// Warns once a day of the own certificates and the served ACME certificates that end soon. A
    /// short-lived ACME certificate counts only once its renewal is overdue.
    fn warnings(&mut self, now: Ms, facts: &Facts, index: &Index<'_>) -> Vec<Action> {
        let served = facts.wanted.iter().filter_map(|name| index.best(name));
        let overdue = served.filter(|held| held.origin == Origin::Acme && held.info.renew_ms() + HOUR_MS <= now);
        let own = facts.held.iter().filter(|held| held.origin == Origin::Own);
        self.warned.retain(|_, at| now < *at + DAY_MS);
        let mut actions = Vec::new();
        for Held { origin: _, name, info } in overdue.chain(own) {
            if info.not_after_ms <= now + WARN_MS && !self.warned.contains_key(name) {
                self.warned.insert(name.clone(), now);
                actions.push(Action::Warn { name: name.clone(), not_after_ms: info.not_after_ms });
            }
        }
        actions
    }
}

/// Tracks since when some work is due, and returns true once the turn of `rank` has come.
fn has_waited(since: &mut Option<Ms>, is_due: bool, now: Ms, rank: Rank, patience: Ms) -> bool {
    *since = is_due.then(|| since.unwrap_or(now).min(now));
    since.is_some_and(|since| rank.min(RANK_MAX).turn_at(since, patience) <= now)
}

/// Returns this node's rank for the next order. A node that has just run an order goes first, so
/// that it does not wait again for each of many names.
fn order_rank(now: Ms, facts: &Facts, rank: Rank) -> Rank {
    let is_recent = |order: &&Order| now < order.at_ms.saturating_add(STREAK_MS) && facts.members.contains(&order.node);
    let last = facts.orders.iter().filter(is_recent).max_by_key(|order| order.at_ms);
    rank.preferring(last.map(|order| &order.node), &facts.me)
}

/// Returns the order that this node would run next, unless some node is running one.
fn next_order(now: Ms, facts: &Facts, index: &Index<'_>) -> Option<Action> {
    let acme = facts.acme.as_ref().filter(|_| !facts.is_ordering)?;
    let has_runner = |order: &Order| order.node != facts.me && facts.members.contains(&order.node);
    if facts.orders.iter().any(|order| order.is_open(now) && has_runner(order)) {
        return None;
    }
    let directory = acme.directory_id();
    let orders = facts.orders.iter().filter(|order| order.directory == directory);
    let orders: BTreeMap<&str, &Order> = orders.map(|order| (order.name.as_str(), order)).collect();
    let can_order = |name: &String| !names::is_internal(name) && names::obstacle(name, Some(acme)).is_none();
    // A wildcard that is about to be ordered makes the orders for its names unnecessary.
    let awaits_wildcard = |name: &String| {
        names::wildcard_of(name).is_some_and(|wildcard| {
            let has_failed = orders.get(wildcard.as_str()).is_some_and(|order| order.failures_after() > 0);
            facts.wanted.contains(&wildcard) && can_order(&wildcard) && !has_failed
        })
    };
    let due = facts.wanted.iter().filter(|name| can_order(name) && index.needs_new(name) && !awaits_wildcard(name));
    in_turns(due.collect(), &facts.orders).into_iter().find_map(|name| {
        let before = orders.get(name.as_str()).copied();
        let running = |url, takeovers| OrderState::Running { url, takeovers, challenge: None };
        let (failures, state) = match before {
            None => (0, running(None, 0)),
            Some(before) if before.next_ms() <= now => (before.failures_after(), running(None, 0)),
            Some(before @ Order { state: OrderState::Running { url, takeovers, challenge: _ }, .. })
                if *takeovers < TAKEOVERS_MAX && !has_runner(before) =>
            {
                (before.failures, running(url.clone(), takeovers + 1))
            }
            Some(_) => return None,
        };
        let name = name.clone();
        let directory = directory.clone();
        let node = facts.me.clone();
        let order = Order { v: model::FORMAT, name, directory, node, at_ms: now, failures, state, delay: None };
        Some(Action::Order { before: before.cloned(), order })
    })
}

/// Returns the domains that contain `name`, the widest first.
fn domains(name: &str) -> impl Iterator<Item = &str> {
    name.rmatch_indices('.').map(move |(at, _)| &name[at + 1..]).chain([name]).take(DOMAIN_LABELS)
}

/// Puts the names first whose domains have had no order for the longest time.
fn in_turns<'a>(mut due: Vec<&'a String>, orders: &[Order]) -> Vec<&'a String> {
    if due.len() > SHORT_QUEUE {
        let mut latest: BTreeMap<&str, Ms> = BTreeMap::new();
        for order in orders {
            for domain in domains(&order.name) {
                let at_ms = latest.entry(domain).or_default();
                *at_ms = order.at_ms.max(*at_ms);
            }
        }
        due.sort_by_cached_key(|name| Vec::from_iter(domains(name).map(|domain| latest.get(domain).copied())));
    }
    due
}

/// Returns the deletions of old orders, and of long expired ACME certificates that no route needs.
fn obsolete(now: Ms, facts: &Facts) -> impl Iterator<Item = Action> {
    let is_old = move |at_ms: Ms| at_ms.saturating_add(KEEP_MS) <= now;
    let expired = facts.held.iter().filter(move |held| held.origin == Origin::Acme && is_old(held.info.not_after_ms));
    let unused = expired.filter(|held| !facts.wanted.contains(&held.name));
    let orders = facts.orders.iter().filter(move |order| is_old(order.at_ms));
    unused.map(|held| Action::ForgetCertificate(held.name.clone())).chain(orders.cloned().map(Action::ForgetOrder))
}

#[cfg(test)]
mod tests;
