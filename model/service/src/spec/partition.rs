//! The partition class of a service: its behaviour while the mesh is cut into sides.

use super::{Mode, Overlap, ServiceError, ServiceSpec, UpdateOrder};
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;
use strum_macros::{Display, EnumString};
use text::quantity::show_duration;

/// Default time for which `hold` keeps the place of an unreachable replica.
const HOLD_FOR_MS: Ms = 600_000;
/// Default time of a lease. It covers a restart of the node process, or an election.
const LEASE_MS: Ms = 15_000;
/// The permitted times of a lease. A shorter one would end during an ordinary election.
const LEASES_MS: RangeInclusive<Ms> = 5_000..=3_600_000;
/// Shortest silence after which `majority` replaces a replica. A node learns only gradually that
/// the nodes of the other side are gone, and must not take its side for the larger one meanwhile.
const MAJORITY_LOST_MS: Ms = 10_000;

/// The behaviour of a service in a network partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display, EnumString)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum PartitionClass {
    /// Each side runs up to all replicas.
    #[default]
    Available,
    /// Unreachable replicas are replaced only after a delay.
    Hold,
    /// Only the side with more than half of the voters starts instances.
    Majority,
    /// At most one instance runs in the whole mesh, under a lease.
    Single,
}

/// A partition class with its settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct PartitionPolicy {
    pub class: PartitionClass,
    /// For `hold`: milliseconds until an unreachable replica is replaced. The default is 10
    /// minutes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold_for_ms: Option<Ms>,
    /// For `majority`: milliseconds after which a side without a majority stops its replicas. By
    /// default they keep running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_after_ms: Option<Ms>,
    /// For `single`: milliseconds for which a lease lasts without a renewal. The default is 15
    /// seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_ms: Option<Ms>,
}

impl PartitionPolicy {
    /// Returns the policy of a class with its default settings.
    #[must_use]
    pub fn of(class: PartitionClass) -> Self {
        Self { class, ..Self::default() }
    }

    /// Returns true for the class `available`.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the time of the lease, if the class is `single`.
    #[must_use]
    pub fn lease(&self) -> Option<Ms> {
        (self.class == PartitionClass::Single).then(|| self.lease_ms.unwrap_or(LEASE_MS))
    }

    /// Returns the time for which a replica's place is kept, if the class is `hold`.
    #[must_use]
    pub fn hold_for(&self) -> Option<Ms> {
        (self.class == PartitionClass::Hold).then(|| self.hold_for_ms.unwrap_or(HOLD_FOR_MS))
    }

    fn check(&self) -> Result<(), (&'static str, String)> {
        let Self { class, hold_for_ms, stop_after_ms, lease_ms } = *self;
        let settings = [
            ("hold_for", hold_for_ms, PartitionClass::Hold),
            ("stop_after", stop_after_ms, PartitionClass::Majority),
            ("lease", lease_ms, PartitionClass::Single),
        ];
        for (key, value, owner) in settings {
            match value {
                Some(_) if class != owner => {
                    return Err((key, format!("this setting needs the partition class {owner}, not {class}")));
                }
                Some(0) => return Err((key, format!("{key} must be greater than zero"))),
                _ => {}
            }
        }
        let Some(lease_ms) = lease_ms.filter(|lease_ms| !LEASES_MS.contains(lease_ms)) else { return Ok(()) };
        let [given, shortest, longest] = [lease_ms, *LEASES_MS.start(), *LEASES_MS.end()].map(show);
        Err(("lease", format!("a lease of {given} is not between {shortest} and {longest}")))
    }
}

impl fmt::Display for PartitionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let settings = [("hold for", self.hold_for()), ("stop after", self.stop_after_ms), ("lease", self.lease())];
        self.class.fmt(f)?;
        let mut set = settings.into_iter().filter_map(|(name, value)| Some((name, value?)));
        set.try_for_each(|(name, value)| write!(f, " ({name} {})", show(value)))
    }
}

fn show(time: Ms) -> String {
    show_duration(Duration::from_millis(time))
}

impl ServiceSpec {
    /// Returns true if the service has the partition class `single`.
    #[must_use]
    pub fn is_single(&self) -> bool {
        self.partition.class == PartitionClass::Single
    }

    /// Returns true if an instance that moves to another node must end before its successor starts.
    #[must_use]
    pub fn stops_before_moving(&self) -> bool {
        self.is_single() || self.has_exclusive_mount()
    }

    /// Returns the milliseconds of silence after which the instances of a down node are replaced.
    #[must_use]
    pub fn replace_after_ms(&self) -> Ms {
        let shortest = match self.partition.class {
            PartitionClass::Majority => MAJORITY_LOST_MS,
            PartitionClass::Hold => self.partition.hold_for().unwrap_or_default(),
            PartitionClass::Available | PartitionClass::Single => 0,
        };
        self.lost_after_ms.max(shortest)
    }

    /// Checks that the partition class of this spec may follow that of `before`.
    pub fn check_class_change(&self, before: &Self) -> Result<(), ServiceError> {
        if !before.is_single() || self.rollout.is_rolling() {
            return Ok(());
        }
        let strategy = self.rollout.strategy;
        let reason = format!("{strategy} runs a new instance beside the single one; change the class first");
        Err(self.error("partition", reason))
    }

    pub(super) fn check_partition(&self) -> Result<(), (&'static str, String)> {
        self.partition.check()?;
        let obstacle = match self.partition.class {
            PartitionClass::Single => self.obstacle_to_single().map(|what| format!("runs one instance, but {what}")),
            PartitionClass::Hold if self.replicas().is_none() => {
                Some("delays replacements, but the instances of a global service are never replaced".to_owned())
            }
            PartitionClass::Available | PartitionClass::Hold | PartitionClass::Majority => None,
        };
        obstacle.map_or(Ok(()), |obstacle| Err(("partition", format!("the class {} {obstacle}", self.partition.class))))
    }

    fn obstacle_to_single(&self) -> Option<String> {
        let starts_first = [self.update, self.rollback].iter().any(|config| config.order == UpdateOrder::StartFirst);
        let overlaps = self.schedule.as_ref().is_some_and(|schedule| schedule.overlap == Overlap::Allow);
        let obstacle = match self.mode {
            Mode::Global | Mode::GlobalJob => "a global mode runs one on each node".to_owned(),
            _ if self.autoscale.is_some() => "autoscaling changes their number".to_owned(),
            Mode::Replicated { replicas: replicas @ 2.. } => format!("the service has {replicas} replicas"),
            Mode::ReplicatedJob { completions: 2.., max_concurrent } if max_concurrent != 1 => {
                "the job runs several tasks at a time; set max_concurrent to 1".to_owned()
            }
            _ if overlaps => "the overlap policy allow starts a run beside another".to_owned(),
            _ if !self.rollout.is_rolling() => format!("{} starts a new one beside it", self.rollout.strategy),
            _ if starts_first => "start-first starts a new one beside it".to_owned(),
            Mode::Replicated { .. } | Mode::ReplicatedJob { .. } => return None,
        };
        Some(obstacle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn spec(mut fields: Value) -> ServiceSpec {
        fields["name"] = json!("db");
        fields["template"] = json!({"image": "a"});
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn single_refuses_everything_that_runs_a_second_instance() {
        let job = json!({"replicated-job": {"completions": 1}});
        for (mut fields, reason) in [
            (json!({"mode": {"replicated": {"replicas": 2}}}), "has 2 replicas"),
            (json!({"mode": "global"}), "one on each node"),
            (json!({"mode": "global-job"}), "one on each node"),
            (json!({"mode": {"replicated-job": {"completions": 2}}}), "max_concurrent"),
            (json!({"mode": job, "schedule": {"cron": ["@daily"], "overlap": "allow"}}), "overlap"),
            (json!({"autoscale": {"max": 2, "query": "a"}}), "autoscaling"),
            (json!({"rollout": {"strategy": "canary"}}), "canary"),
            (json!({"rollback": {"order": "start-first"}}), "start-first"),
        ] {
            fields["partition"] = json!({"class": "single"});
            let error = spec(fields).accept().unwrap_err();
            assert!(error.field == "partition" && error.reason.contains(reason), "{error}");
        }
        let one_at_a_time = json!({"replicated-job": {"completions": 5, "max_concurrent": 1}});
        spec(json!({"mode": one_at_a_time, "partition": {"class": "single"}})).accept().unwrap();
    }

    #[test]
    fn a_setting_needs_its_class_and_a_lease_has_bounds() {
        for (partition, field) in [
            (json!({"hold_for_ms": 1}), "hold_for"),
            (json!({"class": "hold", "stop_after_ms": 1}), "stop_after"),
            (json!({"class": "majority", "stop_after_ms": 0}), "stop_after"),
            (json!({"class": "single", "lease_ms": 4_999}), "lease"),
            (json!({"class": "single", "lease_ms": 3_600_001}), "lease"),
        ] {
            assert_eq!(spec(json!({"partition": partition})).accept().unwrap_err().field, field);
        }
    }

    #[test]
    fn a_class_is_parsed_from_its_name() {
        assert_eq!("hold".parse(), Ok(PartitionClass::Hold));
        assert_eq!("other".parse::<PartitionClass>(), Err(strum::ParseError::VariantNotFound));
    }

    #[test]
    fn only_a_lease_changes_the_revision_and_no_class_runs_on_workers() {
        let plain = spec(json!({}));
        assert!(serde_json::to_value(&plain).unwrap().get("partition").is_none());
        for class in [PartitionClass::Hold, PartitionClass::Majority, PartitionClass::Single] {
            let changed = ServiceSpec { partition: PartitionPolicy::of(class), ..plain.clone() };
            assert_eq!(changed.revision() != plain.revision(), class == PartitionClass::Single);
            assert!(changed.member_only_option().is_some());
        }
        assert_eq!(PartitionPolicy::of(PartitionClass::Single).to_string(), "single (lease 15s)");
    }
}
