//! Turns the counters of two rounds into a service's load.

use super::{Facts, count_for};
use serde::{Deserialize, Serialize};
use service::{Ms, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use text::quantity::show_memory;

/// The answers that one round of questions got about a service. A silent node has no entries.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Round {
    /// By the id of the instance.
    pub instances: BTreeMap<String, Counters>,
    pub proxies: BTreeMap<NodeId, ProxyCounters>,
    /// `None` if the service has no query.
    pub query: Option<QueryResult>,
}

/// The result of a service's PromQL expression.
#[derive(Debug, Clone, PartialEq)]
pub struct QueryResult {
    /// The value of each series, or the reason why the evaluation failed.
    pub values: Result<Vec<f64>, String>,
    /// The names of the nodes whose samples are missing.
    pub silent: Vec<String>,
}

impl QueryResult {
    /// Returns the load, or the end of a sentence that begins with "its query".
    fn value(&self) -> Result<f64, String> {
        match self.values.as_deref() {
            Err(error) => Err(format!("fails: {error}")),
            Ok([]) => Err("returns no series".to_owned()),
            Ok([value]) if value.is_finite() && *value >= 0.0 => Ok(*value),
            Ok([value]) if value.is_finite() => Err("returns a negative number".to_owned()),
            Ok([value]) => Err(format!("returns {value}")),
            Ok(_) => Err("returns several series".to_owned()),
        }
    }
}

/// The counters of one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The CPU time since its start.
    pub cpu_ns: u64,
    /// The memory in use, without the file cache that the kernel can drop.
    pub memory_bytes: u64,
}

/// One proxy's counters for one service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProxyCounters {
    /// The id of the process, with which `requests` began at zero.
    pub pid: u32,
    pub requests: u64,
    /// The requests that are in flight or wait for a backend.
    pub open: u64,
}

/// The load of all replicas together. Without all metrics, the numbers are lower bounds.
#[derive(Debug, Default)]
pub(super) struct Load {
    /// CPU time in nanoseconds a second.
    cpu_nanos: u64,
    memory_bytes: u64,
    /// Requests in 1,000 seconds.
    milli_rps: u64,
    /// The value of the query.
    queried: f64,
    /// The reason why the query has no value.
    pub(super) query_problem: Option<String>,
    /// True if a request began or is open.
    pub(super) is_used: bool,
    pub(super) is_complete: bool,
    /// The nodes that owe a part of the latest round.
    pub(super) silent: BTreeSet<NodeId>,
}

impl Load {
    /// `previous` is the round before `round`, and the time between them, which is not zero.
    pub(super) fn between(previous: Option<(Ms, &Round)>, round: &Round, facts: &Facts) -> Self {
        let mut load = Self { is_complete: previous.is_some(), ..Self::default() };
        let none = Round::default();
        let (elapsed_ms, before) = previous.unwrap_or((1, &none));
        load.add_instances(elapsed_ms, before, round, facts);
        if facts.counts_requests() {
            load.add_proxies(elapsed_ms, before, round, facts);
        }
        if facts.settings.query.is_some() {
            load.add_query(round.query.as_ref(), facts);
        }
        let lacks_route = facts.settings.rps.is_some() && !facts.is_routed;
        load.is_complete &= load.silent.is_empty() && load.query_problem.is_none() && facts.is_steady && !lacks_route;
        load
    }

    /// Returns the highest count that a target asks for, and describes that load.
    pub(super) fn needed(&self, facts: &Facts) -> (u32, String) {
        let Facts { ref settings, replicas, .. } = *facts;
        let each = |total: u64| total / u64::from(replicas.max(1));
        let cpu = facts.cpu_target.zip(settings.cpu_percent).map(|(target, percent)| {
            let used = each(self.cpu_nanos).saturating_mul(percent.into()) / target.max(1);
            (count_for(self.cpu_nanos, target, replicas), format!("CPU at {used}%, target {percent}%"))
        });
        let memory = facts.memory_target.map(|target| {
            let used = show_memory(each(self.memory_bytes));
            let text = format!("memory at {used} a replica, target {}", show_memory(target));
            (count_for(self.memory_bytes, target, replicas), text)
        });
        let requests = settings.rps.map(|target| {
            let text = format!("{} requests a second a replica, target {target}", each(self.milli_rps) / 1_000);
            (count_for(self.milli_rps, u64::from(target) * 1_000, replicas), text)
        });
        let query = settings.query.as_ref().map(|_| {
            let target = settings.query_target.unwrap_or(1.0);
            let each = (self.queried / f64::from(replicas.max(1)) * 1e3).round() / 1e3;
            let count = count_for(millionths(self.queried / target), millionths(1.0), replicas);
            (count, format!("query at {each} a replica, target {target}"))
        });
        [cpu, memory, requests, query].into_iter().flatten().max_by_key(|(count, _)| *count).unwrap_or_default()
    }

    /// A node that has been down for long no longer counts as silent; see [`Facts::proxies`].
    fn add_query(&mut self, result: Option<&QueryResult>, facts: &Facts) {
        let Some(result) = result else {
            self.is_complete = false;
            return;
        };
        let silent = facts.proxies.iter().filter(|(_, name)| result.silent.contains(name));
        self.silent.extend(silent.map(|(node, _)| node.clone()));
        match result.value() {
            Ok(value) => self.queried = value,
            Err(problem) => self.query_problem = Some(problem),
        }
    }

    /// An instance counts from its second round as a ready one, so its start adds no load.
    fn add_instances(&mut self, elapsed_ms: Ms, before: &Round, round: &Round, facts: &Facts) {
        for (id, node) in facts.measured() {
            let Some(counters) = round.instances.get(id) else {
                self.silent.insert(node.clone());
                continue;
            };
            let Some(spent) = before.instances.get(id).and_then(|old| counters.cpu_ns.checked_sub(old.cpu_ns)) else {
                self.is_complete = false;
                continue;
            };
            self.cpu_nanos = self.cpu_nanos.saturating_add(spent.saturating_mul(1_000) / elapsed_ms);
            self.memory_bytes = self.memory_bytes.saturating_add(counters.memory_bytes);
        }
    }

    fn add_proxies(&mut self, elapsed_ms: Ms, before: &Round, round: &Round, facts: &Facts) {
        for node in facts.proxies.keys() {
            let Some(counters) = round.proxies.get(node) else {
                self.silent.insert(node.clone());
                continue;
            };
            let old = before.proxies.get(node).filter(|old| old.pid == counters.pid);
            let Some(begun) = old.and_then(|old| counters.requests.checked_sub(old.requests)) else {
                self.is_complete = false;
                continue;
            };
            self.is_used |= begun > 0 || counters.open > 0;
            self.milli_rps = self.milli_rps.saturating_add(begun.saturating_mul(1_000_000) / elapsed_ms);
        }
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn millionths(value: f64) -> u64 {
    (value * 1e6).round() as u64
}
