//! The policy that keeps a standby copy of a service's volumes on another node.

use super::ServiceSpec;
use crate::time::Ms;
use container::{Mount, MountKind};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use text::quantity::show_duration;

/// Shortest interval. Each renewal freezes the replica briefly and writes a replicated row.
const EVERY_MS_MIN: Ms = 1_000;
/// Time that a bound on the loss must leave for one renewal and for noticing the end of the lease.
const SLACK_MS: Ms = 5_000;

/// The settings of a standby copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct StandbyPolicy {
    /// Milliseconds between two renewals of the copy.
    pub every_ms: Ms,
    /// Allows an automatic promotion that gives up at most this many milliseconds of writes. It
    /// needs the partition class `single`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_loss_ms: Option<Ms>,
}

impl ServiceSpec {
    pub(super) fn check_standby(&self) -> Result<(), String> {
        let Some(StandbyPolicy { every_ms, max_loss_ms }) = self.standby else { return Ok(()) };
        let show = |time| show_duration(Duration::from_millis(time));
        let mounts = &self.template.container.mounts;
        let is_folder = |mount: &&Mount| mount.kind == MountKind::Bind && !mount.read_only;
        if every_ms < EVERY_MS_MIN {
            return Err(format!("a standby needs an interval (every) of at least {}", show(EVERY_MS_MIN)));
        }
        if self.mode.is_job() || self.replicas().is_none() {
            return Err("only a replicated service can have a standby".to_owned());
        }
        if !mounts.iter().any(|mount| mount.kind == MountKind::Volume && !mount.source.is_empty()) {
            return Err("a standby needs a named volume".to_owned());
        }
        if let Some(folder) = mounts.iter().find(is_folder) {
            return Err(format!(
                "a standby cannot copy the host folder {}; use a volume, or mount it read-only",
                folder.source
            ));
        }
        let Some(max_loss_ms) = max_loss_ms else { return Ok(()) };
        let lease_ms = self.partition.lease().ok_or("max_loss needs the partition class single")?;
        let least_ms = every_ms.saturating_add(lease_ms).saturating_add(SLACK_MS);
        if max_loss_ms < least_ms {
            let [least, every, lease, slack] = [least_ms, every_ms, lease_ms, SLACK_MS].map(show);
            return Err(format!(
                "max_loss must be at least {least}: the interval ({every}), the lease ({lease}) and {slack}"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Mode, PartitionClass, PartitionPolicy};

    #[test]
    fn a_standby_is_checked_and_replaces_no_instance() {
        let mut spec = ServiceSpec::new("db", "a");
        let mount = |kind, source: &str| Mount {
            kind,
            source: source.into(),
            target: format!("/{source}"),
            ..Mount::default()
        };
        let refusal = |spec: &ServiceSpec| spec.clone().accept().unwrap_err().reason;
        let policy = |every_ms, max_loss_ms| Some(StandbyPolicy { every_ms, max_loss_ms });
        spec.standby = policy(60_000, None);
        assert!(refusal(&spec).contains("named volume"));
        spec.template.container.mounts.push(mount(MountKind::Volume, "data"));
        assert_eq!(spec.clone().accept().unwrap().revision, ServiceSpec { standby: None, ..spec.clone() }.revision());
        assert!(refusal(&ServiceSpec { mode: Mode::Global, ..spec.clone() }).contains("replicated"));
        assert!(refusal(&ServiceSpec { standby: policy(0, None), ..spec.clone() }).contains("at least 1s"));
        spec.standby = policy(60_000, Some(79_000));
        assert!(refusal(&spec).contains("class single"));
        spec.partition = PartitionPolicy::of(PartitionClass::Single);
        assert!(refusal(&spec).contains("at least 1m20s"));
        spec.standby = policy(60_000, Some(80_000));
        assert!(spec.clone().accept().is_ok());
        spec.template.container.mounts.push(mount(MountKind::Bind, "/srv"));
        assert!(refusal(&spec).contains("host folder /srv"));
    }
}
