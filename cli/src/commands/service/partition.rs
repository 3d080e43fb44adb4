//! The flags that set the partition class of a service or job.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use service::{PartitionClass, PartitionPolicy};
use text::quantity::parse_duration_ms;

#[derive(Debug, Default, Args)]
pub(super) struct PartitionFlags {
    /// Behaviour in a network partition; a new class begins with its default settings
    /// [default: available]
    #[arg(long, value_name = "CLASS", value_parser = PossibleValuesParser::new(CLASSES).try_map(class))]
    partition: Option<PartitionClass>,
    /// Time until the class hold replaces an unreachable replica [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    hold_for: Option<u64>,
    /// Time after which the class majority stops the replicas of a smaller side (0s for never)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    stop_after: Option<u64>,
    /// Time for which the lease of the class single lasts without a renewal, from 5s to 1h
    /// [default: 15s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    lease: Option<u64>,
}

const CLASSES: [&str; 4] = ["available", "hold", "majority", "single"];

fn class(name: String) -> Result<PartitionClass, impl std::error::Error + Send + Sync> {
    name.parse()
}

impl PartitionFlags {
    pub(super) fn apply(&self, policy: &mut PartitionPolicy) {
        let Self { partition, hold_for, stop_after, lease } = *self;
        if let Some(class) = partition.filter(|class| *class != policy.class) {
            *policy = PartitionPolicy::of(class);
        }
        policy.hold_for_ms = hold_for.or(policy.hold_for_ms);
        policy.stop_after_ms = stop_after.or(policy.stop_after_ms).filter(|delay_ms| *delay_ms != 0);
        policy.lease_ms = lease.or(policy.lease_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_class_drops_the_settings_of_the_old_one() {
        let held = PartitionPolicy { hold_for_ms: Some(1), ..PartitionPolicy::of(PartitionClass::Hold) };
        for name in CLASSES {
            let class = class(name.to_owned()).unwrap();
            let mut policy = held;
            PartitionFlags { partition: Some(class), ..PartitionFlags::default() }.apply(&mut policy);
            assert_eq!(policy, if class == held.class { held } else { PartitionPolicy::of(class) });
        }
    }
}
