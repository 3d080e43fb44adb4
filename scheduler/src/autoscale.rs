//! Chooses the replica count of an autoscaled service from measurements of its load.
//!
//! The service's steward asks the nodes for their counters at each interval, and gives them to a
//! [`Scaler`]. The result is a new row of the table `scale`. A node that becomes the steward starts
//! with an empty history, so it must watch a whole window before it removes a replica.

mod load;
#[cfg(test)]
mod tests;

pub use load::{Counters, ProxyCounters, QueryResult, Round};

use crate::condition::one_line;
use load::Load;
use service::{Autoscale, Hindrance, Ms, NodeId, ScaleRow};
use std::collections::BTreeMap;
use std::time::Duration;
use text::quantity::show_duration;

/// The reason in a row that only records a hindrance, before the service's first step.
pub(crate) const FIRST_COUNT: &str = "it started with this count";
/// A load within this many percent of the target changes nothing.
const TOLERANCE_PERCENT: u128 = 10;
/// Silence becomes a hindrance after this many rounds, so that a restart of a node causes none.
const SILENT_ROUNDS: u32 = 3;
/// Maximum number of nodes that a hindrance names, which keeps the row small.
const NAMES_MAX: usize = 8;
/// Maximum length of a query's error in a hindrance.
const PROBLEM_CHARS_MAX: usize = 300;

/// The state of one autoscaled service, as one node sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct Facts {
    pub service_id: String,
    pub settings: Autoscale,
    /// The target for a replica's CPU time, in nanoseconds a second.
    pub cpu_target: Option<u64>,
    /// The target for a replica's memory, in bytes.
    pub memory_target: Option<u64>,
    pub replicas: u32,
    pub row: Option<ScaleRow>,
    /// The local time at which this node learned of the row's count. Cooldowns start there, so they
    /// depend on no other node's clock.
    pub since: Ms,
    /// The node of each ready instance, by the instance's id.
    pub ready: BTreeMap<String, NodeId>,
    /// False while a replica starts or fails, and during an update.
    pub is_steady: bool,
    /// The names of the nodes whose proxies may get requests.
    pub proxies: BTreeMap<NodeId, String>,
    /// True if a route leads to the service.
    pub is_routed: bool,
}

/// The count that a service should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    pub replicas: u32,
    /// The cause of the change. It is not used if the count stays.
    pub reason: String,
    pub hindrance: Option<Hindrance>,
}

/// The history of one service's load on its steward.
#[derive(Debug, Default)]
pub struct Scaler {
    previous: Option<(Ms, Round)>,
    /// The last time at which the load needed each count, within the window for scaling down.
    needed: BTreeMap<u32, Ms>,
    /// The last time at which the service had, or may have had, a request.
    used_at: Ms,
    silent_rounds: u32,
}

impl Scaler {
    /// Takes the counters of one round, and decides.
    pub fn decide(&mut self, now: Ms, facts: &Facts, round: Round) -> Decision {
        let Facts { ref settings, replicas, .. } = *facts;
        let previous = self.previous.take().filter(|(at, _)| *at < now);
        let load = Load::between(previous.as_ref().map(|(at, round)| (now - at, round)), &round, facts);
        self.previous = Some((now, round));
        let (count, cause) = load.needed(facts);
        // Missing metrics may hide any load, so they count as a need for all current replicas.
        let needed = settings.limit(if load.is_complete { count } else { count.max(replicas) });
        self.needed.insert(needed, now);
        self.needed.retain(|_, at| *at == now || now.saturating_sub(*at) < settings.down_cooldown_ms);
        if load.is_used || !load.is_complete || !facts.is_steady || count > 1 {
            self.used_at = now;
        }
        let is_silent = !load.silent.is_empty() || load.query_problem.is_some();
        self.silent_rounds = if is_silent { self.silent_rounds.saturating_add(1) } else { 0 };
        let (replicas, reason) = self.step(now, facts, needed, cause);
        Decision { replicas, reason, hindrance: self.hindrance(facts, &load, count) }
    }

    fn step(&self, now: Ms, facts: &Facts, needed: u32, cause: String) -> (u32, String) {
        let Facts { ref settings, replicas, since, .. } = *facts;
        let has_lasted = |cooldown_ms| facts.row.is_none() || now.saturating_sub(since) >= cooldown_ms;
        if replicas == 0 {
            return (u32::from(!facts.is_routed), "no route can wake it".to_owned());
        }
        if needed > replicas {
            // A burst of requests may be the cause of a wake, so a wake starts no cooldown.
            let is_woken = facts.row.as_ref().is_some_and(|row| row.woken_by.is_some());
            return (if is_woken || has_lasted(settings.up_cooldown_ms) { needed } else { replicas }, cause);
        }
        if settings.min == 0 && facts.is_routed && now.saturating_sub(self.used_at) >= settings.idle_ms {
            return (0, format!("no request for {}", show_duration(Duration::from_millis(settings.idle_ms))));
        }
        if !facts.is_steady || !has_lasted(settings.down_cooldown_ms) {
            return (replicas, cause);
        }
        let highest = self.needed.keys().next_back().copied().unwrap_or(replicas);
        let step = (replicas * settings.down_step_percent / 100).max(1);
        (highest.clamp((replicas - step).max(1), replicas), cause)
    }

    fn hindrance(&self, facts: &Facts, load: &Load, count: u32) -> Option<Hindrance> {
        if facts.settings.needs_route() && !facts.is_routed {
            Some(Hindrance::NoRoute)
        } else if self.silent_rounds >= SILENT_ROUNDS && load.silent.is_empty() {
            Some(Hindrance::Query { problem: one_line(load.query_problem.as_ref()?, PROBLEM_CHARS_MAX) })
        } else if self.silent_rounds >= SILENT_ROUNDS {
            let name = |node: &NodeId| facts.proxies.get(node).map_or_else(|| node.to_string(), Clone::clone);
            Some(Hindrance::Silent { nodes: load.silent.iter().take(NAMES_MAX).map(name).collect() })
        } else {
            (count > facts.settings.max && facts.replicas == facts.settings.max).then_some(Hindrance::Maximum)
        }
    }
}

impl Facts {
    /// Returns the instances whose containers the next round must measure, each with its node.
    pub fn measured(&self) -> impl Iterator<Item = (&String, &NodeId)> {
        self.ready.iter().filter(|_| self.cpu_target.is_some() || self.memory_target.is_some())
    }

    /// Returns true if the next round must ask the proxies. Those of a sleeping service report a
    /// request by themselves.
    #[must_use]
    pub fn counts_requests(&self) -> bool {
        self.settings.needs_route() && self.is_routed && self.replicas > 0
    }

    /// Returns the row that records `decision`, or `None` if the stored row says the same.
    #[must_use]
    pub fn row_after(&self, decision: Decision, unix_ms: Ms) -> Option<ScaleRow> {
        let Decision { replicas, reason, hindrance } = decision;
        let reason = match &self.row {
            Some(row) if row.replicas == replicas && replicas == self.replicas => {
                return (row.hindrance != hindrance).then(|| ScaleRow { hindrance, ..row.clone() });
            }
            _ if replicas != self.replicas => reason,
            Some(row) if row.replicas == 0 && self.settings.min == 0 => "an update woke it".to_owned(),
            Some(_) => "its limits were changed".to_owned(),
            None if hindrance.is_some() => FIRST_COUNT.to_owned(),
            None => return None,
        };
        let service_id = self.service_id.clone();
        Some(ScaleRow { v: 1, service_id, replicas, changed_ms: unix_ms, reason, woken_by: None, hindrance })
    }

    /// Returns the decision for a request that a proxy holds, or `None` if the service is awake.
    #[must_use]
    pub fn wake(&self) -> Option<Decision> {
        (self.replicas == 0).then(|| Decision { replicas: 1, reason: "a request woke it".to_owned(), hindrance: None })
    }
}

/// Returns the number of replicas that share `total` at `target` each. It stays `replicas` while
/// their load is within the tolerance.
fn count_for(total: u64, target: u64, replicas: u32) -> u32 {
    let capacity = u128::from(target) * u128::from(replicas);
    if u128::from(total).abs_diff(capacity) * 100 <= capacity * TOLERANCE_PERCENT {
        return replicas;
    }
    u32::try_from(total.div_ceil(target.max(1))).unwrap_or(u32::MAX)
}
