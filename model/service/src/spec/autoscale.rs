//! The settings with which the mesh chooses the number of a service's replicas.

use super::{Mode, REPLICAS_MAX, ServiceSpec};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use text::quantity::CPU_NANOS;
use thiserror::Error;

/// The shortest interval between two measurements. Each asks every node.
const EVERY_MS_MIN: u64 = 200;
/// The longest interval, which also bounds the time until a measurement shows a problem.
const EVERY_MS_MAX: u64 = 3_600_000;
/// The longest expression. It is part of the service's row and of each of its revisions.
const QUERY_BYTES_MAX: usize = 2_048;

/// The limits and targets of autoscaling. The count in the service's mode is only the first count.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct Autoscale {
    /// The fewest replicas. With 0, the service sleeps while it gets no requests.
    pub min: u32,
    /// The most replicas.
    pub max: u32,
    /// The target for a replica's CPU use, in percent of its reservation, or else of its limit, or
    /// else of one CPU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_percent: Option<u32>,
    /// The target for a replica's memory use, in percent of its reservation, or else of its limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_percent: Option<u32>,
    /// The target for the requests a second that the proxies send to one replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rps: Option<u32>,
    /// A PromQL expression whose single value is the load of all replicas together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query: Option<String>,
    /// The share of the value of `query` that one replica should have. The default is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_target: Option<f64>,
    /// Milliseconds between two measurements.
    pub every_ms: u64,
    /// Milliseconds after a change of the count before it may grow.
    pub up_cooldown_ms: u64,
    /// Milliseconds for which the count and a lower load must last before the count shrinks.
    pub down_cooldown_ms: u64,
    /// The largest share of the replicas that one step removes. A step may always remove one.
    pub down_step_percent: u32,
    /// Milliseconds without a request after which a service with a minimum of 0 sleeps.
    pub idle_ms: u64,
}

impl Default for Autoscale {
    fn default() -> Self {
        Self {
            min: 1,
            max: 0,
            cpu_percent: None,
            memory_percent: None,
            rps: None,
            query: None,
            query_target: None,
            every_ms: 15_000,
            up_cooldown_ms: 30_000,
            down_cooldown_ms: 300_000,
            down_step_percent: 25,
            idle_ms: 300_000,
        }
    }
}

/// A setting of [`Autoscale`] that cannot work.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{reason}")]
pub struct AutoscaleError {
    /// The key below `x-mesh.autoscale`.
    pub key: &'static str,
    pub reason: String,
}

impl Autoscale {
    /// Returns the count within the limits that is closest to `replicas`.
    #[must_use]
    pub fn limit(&self, replicas: u32) -> u32 {
        replicas.max(self.min).min(self.max)
    }

    /// Returns true if the decisions depend on the requests that the proxies count.
    #[must_use]
    pub fn needs_route(&self) -> bool {
        self.min == 0 || self.rps.is_some()
    }

    /// Returns the error for a service that needs a route and has none.
    #[must_use]
    pub fn missing_route(&self) -> AutoscaleError {
        let (key, purpose) =
            if self.min == 0 { ("min", "wakes a sleeping service") } else { ("metrics", "counts requests") };
        AutoscaleError { key, reason: format!("only a route {purpose}, and the service has none") }
    }

    /// Returns the target for the CPU time of a replica of `spec`, in nanoseconds a second.
    #[must_use]
    pub fn cpu_target(&self, spec: &ServiceSpec) -> Option<u64> {
        let resources = &spec.template.container.resources;
        share(self.cpu_percent?, &[resources.reservations.cpu_nanos, resources.limits.cpu_nanos, CPU_NANOS])
    }

    /// Returns the target for the memory of a replica of `spec`, in bytes.
    #[must_use]
    pub fn memory_target(&self, spec: &ServiceSpec) -> Option<u64> {
        let resources = &spec.template.container.resources;
        share(self.memory_percent?, &[resources.reservations.memory_bytes, resources.limits.memory_bytes])
    }

    /// Checks the settings against each other and against the rest of `spec`.
    pub fn check(&self, spec: &ServiceSpec) -> Result<(), AutoscaleError> {
        let Self { min, max, every_ms, .. } = *self;
        let targets = [self.cpu_percent, self.memory_percent, self.rps];
        let is_replicated = matches!(spec.mode, Mode::Replicated { .. });
        require(is_replicated, "max", &format!("only a replicated service can scale, not a {} one", spec.mode.name()))?;
        require(max > 0, "max", "a maximum of at least 1 replica is needed")?;
        require(max <= REPLICAS_MAX, "max", &format!("{max} is more than {REPLICAS_MAX}"))?;
        require(min <= max, "min", &format!("the minimum {min} is above the maximum {max}"))?;
        let is_single = spec.fixed_addresses().next().is_some();
        require(max == 1 || !is_single, "max", "several replicas cannot share a fixed address")?;
        let reason = "a published port cannot wake a sleeping service; use a route, or a minimum of 1";
        require(min > 0 || spec.ports.is_empty(), "min", reason)?;
        let has_target = targets.iter().any(Option::is_some) || self.query.is_some();
        require(has_target || max == min.max(1), "metrics", "a target for cpu, memory, rps or a query is needed")?;
        self.check_query()?;
        require(!targets.contains(&Some(0)), "metrics", "a target must be greater than zero")?;
        let has_base = self.memory_percent.is_none() || self.memory_target(spec).is_some();
        require(has_base, "metrics", "a memory target needs a memory reservation or limit")?;
        require((EVERY_MS_MIN..=EVERY_MS_MAX).contains(&every_ms), "every", "the interval must be from 200ms to 1h")?;
        require((1..=100).contains(&self.down_step_percent), "down_step", "the step must be from 1% to 100%")?;
        require(self.idle_ms > 0, "idle", "the idle time must be greater than zero")
    }

    /// The node checks the syntax of the expression, because this crate has no parser for it.
    fn check_query(&self) -> Result<(), AutoscaleError> {
        let Some(query) = &self.query else {
            return require(self.query_target.is_none(), "metrics", "`target` needs a query");
        };
        let reason = format!("the query is longer than {QUERY_BYTES_MAX} bytes");
        require(query.len() <= QUERY_BYTES_MAX, "metrics", &reason)?;
        let is_positive = self.query_target.is_none_or(|target| target.is_finite() && target > 0.0);
        require(is_positive, "metrics", "a target must be greater than zero")?;
        require(self.min > 0, "min", "a query cannot wake a sleeping service; use a minimum of 1")
    }
}

impl ServiceSpec {
    /// Returns true if the spec has routes, or labels for Traefik.
    #[must_use]
    pub fn declares_route(&self) -> bool {
        let mut labels = self.labels.keys().chain(self.template.container.labels.keys());
        !self.routes.is_empty() || labels.any(|key| key.to_ascii_lowercase().starts_with("traefik."))
    }

    /// Keeps the count of the autoscaled spec `current` if this spec, which replaces it, is fixed.
    pub fn keep_scale(&mut self, current: &Self) {
        if !self.is_single()
            && let Mode::Replicated { replicas } = &mut self.mode
            && self.autoscale.is_none()
            && current.autoscale.is_some()
        {
            // Nothing would wake a sleeping service any more.
            *replicas = current.replicas().unwrap_or(0).max(1);
        }
    }
}

/// Parses a share such as `60%`. The sign is optional.
pub fn parse_percent(text: &str) -> Result<u32, &'static str> {
    text.strip_suffix('%').unwrap_or(text).parse().map_err(|_| "expected a whole percentage such as 60%")
}

/// Returns `percent` of the first of `amounts` that is set.
fn share(percent: u32, amounts: &[u64]) -> Option<u64> {
    let amount = amounts.iter().find(|amount| **amount > 0)?;
    Some((amount.saturating_mul(percent.into()) / 100).max(1))
}

fn require(holds: bool, key: &'static str, reason: &str) -> Result<(), AutoscaleError> {
    if holds { Ok(()) } else { Err(AutoscaleError { key, reason: reason.to_owned() }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn spec(autoscale: Value) -> ServiceSpec {
        ServiceSpec { autoscale: from_value(autoscale).unwrap(), ..ServiceSpec::new("web", "a") }
    }

    #[test]
    fn settings_that_cannot_work_are_refused_with_their_key() {
        for (autoscale, field) in [
            (json!({"min": 3, "max": 2, "rps": 1}), "autoscale.min"),
            (json!({"rps": 1}), "autoscale.max"),
            (json!({"max": 2}), "autoscale.metrics"),
            (json!({"max": 2, "rps": 0}), "autoscale.metrics"),
            (json!({"max": 2, "memory_percent": 50}), "autoscale.metrics"),
            (json!({"max": 2, "rps": 1, "query_target": 5}), "autoscale.metrics"),
            (json!({"max": 2, "query": "a", "query_target": -1}), "autoscale.metrics"),
            (json!({"min": 0, "max": 2, "query": "a"}), "autoscale.min"),
            (json!({"max": 1, "every_ms": 1}), "autoscale.every"),
            (json!({"max": 1, "down_step_percent": 0}), "autoscale.down_step"),
        ] {
            assert_eq!(spec(autoscale).accept().unwrap_err().field, field);
        }
        let sleeper = spec(json!({"min": 0, "max": 1}));
        assert!(ServiceSpec { mode: Mode::Global, ..sleeper.clone() }.accept().is_err());
        assert!(ServiceSpec { ports: vec![crate::Port::new(80, 80)], ..sleeper.clone() }.accept().is_err());
        assert_eq!(sleeper.accept().unwrap().revision, spec(Value::Null).revision());
    }

    #[test]
    fn a_fixed_spec_takes_over_the_count_but_not_the_sleep() {
        for (current, kept) in [(7, 7), (0, 1)] {
            let mut fixed = spec(Value::Null);
            fixed.keep_scale(&ServiceSpec { mode: Mode::Replicated { replicas: current }, ..spec(json!({})) });
            assert_eq!(fixed.replicas(), Some(kept));
        }
    }
}
