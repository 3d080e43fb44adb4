//! The flags that keep a standby copy of a service's volumes.

use clap::Args;
use service::StandbyPolicy;
use text::quantity::parse_duration_ms;

#[derive(Debug, Default, Args)]
pub(super) struct StandbyFlags {
    /// Keep a standby copy of each replica's volumes on another node, and renew it at this
    /// interval (0s for no standby)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    standby_every: Option<u64>,
    /// Promote the standby automatically if that gives up at most this period of writes; needs
    /// --partition single (0s for never)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    standby_max_loss: Option<u64>,
}

impl StandbyFlags {
    pub(super) fn apply(&self, policy: &mut Option<StandbyPolicy>) {
        let Self { standby_every, standby_max_loss } = *self;
        let kept = policy.filter(|_| standby_every != Some(0));
        let every_ms = standby_every.or_else(|| kept.map(|kept| kept.every_ms)).unwrap_or(0);
        let max_loss_ms =
            standby_max_loss.or_else(|| kept.and_then(|kept| kept.max_loss_ms)).filter(|loss_ms| *loss_ms != 0);
        // The node refuses a bound without an interval.
        *policy = (every_ms != 0 || max_loss_ms.is_some()).then_some(StandbyPolicy { every_ms, max_loss_ms });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_turns_a_setting_off_and_an_absent_flag_keeps_it() {
        let apply = |standby_every, standby_max_loss| {
            let mut policy = Some(StandbyPolicy { every_ms: 1, max_loss_ms: Some(2) });
            StandbyFlags { standby_every, standby_max_loss }.apply(&mut policy);
            policy.map(|policy| (policy.every_ms, policy.max_loss_ms))
        };
        assert_eq!(apply(None, None), Some((1, Some(2))));
        assert_eq!(apply(Some(3), Some(0)), Some((3, None)));
        assert_eq!(apply(Some(0), None), None);
    }
}
