//! The strategy of a service's updates: rolling, canary or blue-green.

use super::{Mode, ServiceSpec};
use container::NetworkRef;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The share of failed requests above which a canary is reverted, unless the spec sets one.
const MAX_ERROR_RATIO: f32 = 0.05;
/// The number of requests from which a canary is judged, unless the spec sets one.
const MIN_REQUESTS: u32 = 50;
/// The upper limit of `min_requests`. It bounds the samples that a node keeps for one canary.
const MIN_REQUESTS_MAX: u32 = 100_000;

/// The way in which an update introduces a new revision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum_macros::Display)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
pub enum RolloutStrategy {
    /// Replace the replicas in batches, without waiting for a promotion.
    #[default]
    Rolling,
    /// Run a few new instances beside the old ones, with traffic, until the promotion.
    Canary,
    /// Run a new instance beside each old one, without traffic, until the promotion.
    BlueGreen,
}

/// The strategy of updates, with its settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RolloutPolicy {
    pub strategy: RolloutStrategy,
    /// The number of canaries. The default is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canary: Option<u32>,
    /// Milliseconds after which ready new instances are promoted without a command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_promote_ms: Option<u64>,
    /// The share of the canaries' requests, from 0 to 1, that may fail. The default is 0.05, and 1
    /// turns the check off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_error_ratio: Option<f32>,
    /// The number of requests from which the share of failures counts. The default is 50.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_requests: Option<u32>,
}

/// The limit for the failed requests of canaries.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ErrorLimit {
    pub max_ratio: f32,
    pub min_requests: u32,
}

impl RolloutPolicy {
    /// Returns true if updates do not wait for a promotion.
    #[must_use]
    pub fn is_rolling(&self) -> bool {
        self.strategy == RolloutStrategy::Rolling
    }

    /// Returns the limit by which canaries are judged, if there is one.
    #[must_use]
    pub fn error_limit(&self) -> Option<ErrorLimit> {
        let max_ratio = self.max_error_ratio.unwrap_or(MAX_ERROR_RATIO);
        let min_requests = self.min_requests.unwrap_or(MIN_REQUESTS);
        (self.strategy == RolloutStrategy::Canary && max_ratio < 1.0).then_some(ErrorLimit { max_ratio, min_requests })
    }

    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    fn check(&self) -> Result<(), String> {
        let Self { strategy, canary, auto_promote_ms, max_error_ratio, min_requests } = *self;
        let of_canaries = [
            ("canary", canary.is_some()),
            ("max_error_ratio", max_error_ratio.is_some()),
            ("min_requests", min_requests.is_some()),
        ];
        if strategy != RolloutStrategy::Canary
            && let Some((key, _)) = of_canaries.into_iter().find(|(_, is_set)| *is_set)
        {
            return Err(format!("{key} needs the strategy canary, not {strategy}"));
        }
        if self.is_rolling() && auto_promote_ms.is_some() {
            return Err("auto_promote needs the strategy canary or blue-green".to_owned());
        }
        if canary == Some(0) {
            return Err("canary must be at least 1".to_owned());
        }
        if let Some(ratio) = max_error_ratio.filter(|ratio| !(0.0..=1.0).contains(ratio)) {
            return Err(format!("max_error_ratio {ratio} is not between 0 and 1"));
        }
        if let Some(count) = min_requests.filter(|count| !(1..=MIN_REQUESTS_MAX).contains(count)) {
            return Err(format!("min_requests {count} is not between 1 and {MIN_REQUESTS_MAX}"));
        }
        Ok(())
    }
}

impl ServiceSpec {
    /// Returns how many of `replicas` get a new instance before the promotion. The stored spec of
    /// an autoscaled service lacks the current count.
    #[must_use]
    pub fn trial_replicas(&self, replicas: u32) -> u32 {
        match self.rollout.strategy {
            RolloutStrategy::Canary => self.rollout.canary.unwrap_or(1).min(replicas),
            RolloutStrategy::Rolling | RolloutStrategy::BlueGreen => replicas,
        }
    }

    pub(super) fn check_rollout(&self) -> Result<(), String> {
        self.rollout.check()?;
        if self.rollout.is_rolling() {
            return Ok(());
        }
        // Scaling must not make the spec invalid, so the strictest number of replicas applies.
        let single = Self { mode: Mode::Replicated { replicas: 1 }, ..self.clone() };
        let obstacle = if self.mode.is_job() {
            "the tasks of a job must not run twice"
        } else if self.mode == Mode::Global {
            "a global service has only one instance on each node"
        } else if single.has_exclusive_mount() {
            "both would write to one volume or host folder"
        } else if single.excludes_overlap() || self.template.container.networks.contains(&NetworkRef::Host) {
            "both would need the same host port or address"
        } else {
            return Ok(());
        };
        Err(format!("{} runs a new instance beside the old one, but {obstacle}", self.rollout.strategy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn accept(mut spec: Value) -> Result<String, String> {
        spec["name"] = json!("web");
        spec["template"]["image"] = json!("a");
        let spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        spec.accept_new().map(|service| service.revision).map_err(|error| error.reason)
    }

    #[test]
    fn a_strategy_keeps_the_revision() {
        assert_eq!(accept(json!({"rollout": {"strategy": "canary", "canary": 2}})), accept(json!({})));
    }

    #[test]
    fn settings_that_cannot_work_are_refused() {
        for (rollout, reason) in [
            (json!({"strategy": "blue-green", "canary": 1}), "canary needs the strategy canary"),
            (json!({"auto_promote_ms": 1}), "auto_promote needs"),
            (json!({"strategy": "canary", "canary": 0}), "at least 1"),
            (json!({"strategy": "canary", "max_error_ratio": 5}), "between 0 and 1"),
            (json!({"strategy": "canary", "min_requests": 0}), "between 1 and"),
        ] {
            assert!(accept(json!({"rollout": rollout})).unwrap_err().contains(reason), "{rollout}");
        }
        let volume = json!({"kind": "volume", "source": "data", "target": "/d"});
        for (mut spec, reason) in [
            (json!({"mode": "global-job"}), "a job"),
            (json!({"mode": "global"}), "a global service"),
            (json!({"template": {"mounts": [volume]}}), "one volume"),
            (json!({"template": {"networks": ["host"]}}), "host port"),
            (json!({"ports": [{"target": 80, "published": 80, "mode": "host"}]}), "host port"),
        ] {
            spec["rollout"] = json!({"strategy": "blue-green"});
            assert!(accept(spec).unwrap_err().contains(reason), "{reason}");
        }
    }
}
