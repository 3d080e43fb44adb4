//! The flags that set the backup policy of a service.

use super::container_flags::set;
use crate::commands::volume::backup::args::hook;
use clap::Args;
use service::{BackupPolicy, BackupTarget, Retention, ServiceSpec};
use text::quantity::parse_duration_ms;

/// Any of these flags turns backups on. Unset flags leave the spec unchanged.
#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct BackupFlags {
    /// Back up the volumes of each replica on a schedule: a cron expression, @daily or an interval
    #[arg(long, value_name = "SCHEDULE")]
    backup: Option<String>,
    /// IANA time zone of the backup schedule [default: UTC]
    #[arg(long, value_name = "ZONE")]
    backup_time_zone: Option<String>,
    /// Target of backups: mesh, an absolute path or s3:URL/BUCKET[/PREFIX]; the flags replace all
    /// earlier targets [default: mesh]
    #[arg(long, value_name = "TARGET")]
    backup_to: Vec<BackupTarget>,
    /// Snapshots to keep [default: last=3,hourly=24,daily=7,weekly=4,monthly=6]
    #[arg(long, value_name = "RULES")]
    backup_keep: Option<Retention>,
    /// Secret with the AWS_*=VALUE lines for a bucket of backups ('' for none)
    #[arg(long, value_name = "SECRET")]
    backup_credentials: Option<String>,
    /// Shell command to run in the container before each backup ('' for none)
    #[arg(long, value_name = "COMMAND")]
    backup_before: Option<String>,
    /// Shell command to run in the container after each backup ('' for none)
    #[arg(long, value_name = "COMMAND")]
    backup_after: Option<String>,
    /// Interval at which the targets of backups are verified (0s for never) [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    backup_verify: Option<u64>,
    /// Back up only the volume at this path in the container; the flags replace all earlier paths
    /// ('' for all named, writable volumes)
    #[arg(long, value_name = "PATH")]
    backup_volume: Vec<String>,
}

impl BackupFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        if *self == Self::default() {
            return;
        }
        let BackupPolicy { schedule, time_zone, keep, to, credentials, before, after, verify_ms, volumes } =
            spec.backup.get_or_insert_default();
        set(schedule, self.backup.clone());
        set(time_zone, self.backup_time_zone.clone());
        set(keep, self.backup_keep);
        set(to, Some(self.backup_to.clone()).filter(|targets| !targets.is_empty()));
        set(credentials, self.backup_credentials.clone().map(|name| Some(name).filter(|name| !name.is_empty())));
        set(before, self.backup_before.as_deref().map(hook));
        set(after, self.backup_after.as_deref().map(hook));
        set(verify_ms, self.backup_verify);
        set(volumes, Some(self.backup_volume.clone()).filter(|paths| !paths.is_empty()));
        volumes.retain(|path| !path.is_empty());
    }
}
