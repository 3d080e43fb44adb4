//! The backup policy of a service or a container: when its volumes are backed up, where to, and
//! which snapshots are kept.

use super::{ServiceSpec, TEXT_BYTES_MAX, check_name};
use crate::time::Ms;
use crate::timetable::{Timetable, TimetableError};
use container::{BACKUP_ANNOTATION, ContainerConfig, Mount, MountKind};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use thiserror::Error;

const MINUTE_MS: Ms = 60_000;
const HOUR_MS: Ms = 60 * MINUTE_MS;
/// Maximum number of targets. Each one reads the volumes again.
const TARGETS_MAX: usize = 8;
/// Maximum number of entries in the other lists of a policy.
const ENTRIES_MAX: usize = 256;
/// Maximum length of a target, which is that of a path.
const TARGET_BYTES_MAX: usize = 4_096;
/// The default interval between two verifications.
const VERIFY_MS: Ms = 7 * 24 * HOUR_MS;
/// The delay after the first failure. Each further failure doubles it, up to an hour.
const RETRY_MS: Ms = MINUTE_MS;
/// The shortest and the longest time by which a backup may be late.
const GRACE_MS: (Ms, Ms) = (30_000, 6 * HOUR_MS);

/// The fields of [`BackupPolicy`].
const FIELDS: [&str; 9] =
    ["schedule", "time_zone", "keep", "to", "credentials", "before", "after", "verify_ms", "volumes"];

/// The rules by which volumes are backed up repeatedly.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("x-public" = false))]
pub struct BackupPolicy {
    /// A cron expression, `@daily`, or an interval such as `6h`.
    #[schemars(extend("x-public" = true))]
    pub schedule: String,
    /// The IANA name of the time zone of the schedule.
    #[schemars(extend("x-public" = true))]
    pub time_zone: String,
    /// The snapshots to keep. If all numbers are 0, a default applies.
    pub keep: Retention,
    /// The targets: `mesh`, an absolute path, or `s3:URL/BUCKET/PREFIX`. The default is `mesh`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub to: Vec<BackupTarget>,
    /// The secret with `AWS_*=VALUE` lines for S3. Without a mesh, it is the path of such a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials: Option<String>,
    /// A program and its arguments, which run in the container before each backup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<String>,
    /// A program and its arguments, which run in the container after each backup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// Milliseconds between two verifications of a target; 0 for none.
    pub verify_ms: Ms,
    /// The mount points of the volumes in the container. The default is all named, writable ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

impl Default for BackupPolicy {
    fn default() -> Self {
        Self {
            schedule: "@daily".to_owned(),
            time_zone: "UTC".to_owned(),
            keep: Retention::default(),
            to: Vec::new(),
            credentials: None,
            before: Vec::new(),
            after: Vec::new(),
            verify_ms: VERIFY_MS,
            volumes: Vec::new(),
        }
    }
}

/// The snapshots to keep: the `last` ones, and the newest of so many hours, days and so on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

impl Retention {
    /// The retention of a policy that names none.
    pub const USUAL: Self = Self { last: 3, hourly: 24, daily: 7, weekly: 4, monthly: 6, yearly: 0 };

    /// Returns true if all numbers are 0.
    #[must_use]
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { last, hourly, daily, weekly, monthly, yearly } = *self;
        let names = ["last", "hourly", "daily", "weekly", "monthly", "yearly"];
        let rules = names.iter().zip([last, hourly, daily, weekly, monthly, yearly]).filter(|(_, count)| *count != 0);
        out.write_str(&rules.map(|(name, count)| format!("{name}={count}")).collect::<Vec<_>>().join(","))
    }
}

impl FromStr for Retention {
    type Err = String;

    /// Parses `daily=7,weekly=4`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut keep = Self::default();
        for rule in text.split(',') {
            let (name, count) = rule.split_once('=').ok_or("expected rules such as daily=7,weekly=4")?;
            *match name.trim() {
                "last" => &mut keep.last,
                "hourly" => &mut keep.hourly,
                "daily" => &mut keep.daily,
                "weekly" => &mut keep.weekly,
                "monthly" => &mut keep.monthly,
                "yearly" => &mut keep.yearly,
                _ => return Err(format!("unknown rule {name:?}; use last, hourly, daily, weekly, monthly or yearly")),
            } = count.trim().parse().map_err(|_| format!("{count:?} is not a number of snapshots"))?;
        }
        Ok(keep)
    }
}

/// The place of a repository of backups.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum BackupTarget {
    /// Other nodes of the mesh.
    Mesh,
    /// An absolute path on the host that has the volume.
    Directory(String),
    /// A bucket, as `s3:URL/BUCKET/PREFIX` with the leading `s3:`.
    S3(String),
}

impl FromStr for BackupTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() > TARGET_BYTES_MAX || text.contains(char::is_control) {
            return Err(format!("a target has at most {TARGET_BYTES_MAX} bytes and no control characters"));
        }
        if let Some(address) = text.strip_prefix("s3:") {
            let address = address.split_once("://").map_or(address, |(_, rest)| rest);
            return match address.split('/').collect::<Vec<_>>()[..] {
                [host, ..] if host.contains('@') => Err("the address of a bucket must not hold credentials".to_owned()),
                [host, bucket, ..] if !host.is_empty() && !bucket.is_empty() => Ok(Self::S3(text.to_owned())),
                _ => Err(format!("{text:?} names no bucket; expected s3:URL/BUCKET[/PREFIX]")),
            };
        }
        match text.trim_end_matches('/') {
            _ if text == "mesh" => Ok(Self::Mesh),
            path if path.starts_with('/') => Ok(Self::Directory(path.to_owned())),
            _ => Err(format!("{text:?} is not `mesh`, the absolute path of a folder or s3:URL/BUCKET[/PREFIX]")),
        }
    }
}

impl fmt::Display for BackupTarget {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Mesh => "mesh",
            Self::Directory(text) | Self::S3(text) => text,
        })
    }
}

impl TryFrom<String> for BackupTarget {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<BackupTarget> for String {
    fn from(target: BackupTarget) -> Self {
        target.to_string()
    }
}

/// An invalid field of a [`BackupPolicy`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{reason}")]
pub struct BackupPolicyError {
    /// The key below `x-mesh.backup`.
    pub key: &'static str,
    pub reason: String,
}

/// The past backups of one replica or container, as far as the schedule depends on them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupHistory {
    /// The start of the last successful backup, or else the time since which the policy applies.
    pub since_ms: Ms,
    /// Number of attempts that have failed since then.
    pub failures: u32,
    /// The end of the last failed attempt.
    pub failed_ms: Ms,
}

impl BackupPolicy {
    /// Returns the command that runs `script` in the container's shell, for `before` and `after`.
    #[must_use]
    pub fn shell(script: &str) -> Vec<String> {
        ["/bin/sh", "-c", script].map(str::to_owned).to_vec()
    }

    /// Returns the annotation that gives this policy to a container without a mesh.
    #[must_use]
    pub fn annotation(&self) -> (String, String) {
        (BACKUP_ANNOTATION.to_owned(), serde_json::to_string(self).expect("the policy serializes to JSON"))
    }

    /// Returns the checked policy in a container's annotation.
    pub fn of_container(config: &ContainerConfig) -> Result<Option<Self>, BackupPolicyError> {
        let Some(text) = config.annotations.get(BACKUP_ANNOTATION) else { return Ok(None) };
        let invalid = |reason| BackupPolicyError { key: BACKUP_ANNOTATION, reason };
        let fields: serde_json::Map<_, _> = serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
        if let Some(unknown) = fields.keys().find(|field| !FIELDS.contains(&field.as_str())) {
            return Err(invalid(format!("unknown field `{unknown}`")));
        }
        let policy: Self = serde_json::from_value(fields.into()).map_err(|error| invalid(error.to_string()))?;
        policy.check_on_host(&config.mounts).map(|()| Some(policy))
    }

    /// Returns the targets, with the default applied.
    #[must_use]
    pub fn targets(&self) -> &[BackupTarget] {
        if self.to.is_empty() { &[BackupTarget::Mesh] } else { &self.to }
    }

    /// Returns the snapshots to keep, with the default applied.
    #[must_use]
    pub fn retention(&self) -> Retention {
        if self.keep.is_unset() { Retention::USUAL } else { self.keep }
    }

    /// Returns the mounts whose volumes are backed up.
    pub fn mounts<'a>(&'a self, mounts: &'a [Mount]) -> impl Iterator<Item = &'a Mount> {
        mounts.iter().filter(|mount| match self.volumes.is_empty() {
            true => is_named_volume(mount) && !mount.read_only,
            false => is_named_volume(mount) && self.volumes.contains(&mount.target),
        })
    }

    /// Parses the schedule.
    pub fn timetable(&self) -> Result<Timetable, TimetableError> {
        let text = self.schedule.trim();
        let is_interval = text::quantity::parse_duration_ms(text).is_ok();
        let expression = if is_interval { format!("@every {text}") } else { text.to_owned() };
        Timetable::new(&[expression], &self.time_zone, 0)
    }

    /// Returns the time of the next attempt. A time in the past means that a backup is due: all
    /// missed times lead to one backup. A failed attempt is repeated before the next regular time.
    #[must_use]
    pub fn next_due(&self, history: &BackupHistory) -> Option<Ms> {
        let timetable = self.timetable().ok()?;
        let Some(doublings) = history.failures.checked_sub(1) else { return timetable.next(history.since_ms) };
        let retry = history.failed_ms.saturating_add(text::backoff::doubled(RETRY_MS, doublings, HOUR_MS));
        Some(timetable.next(history.failed_ms).map_or(retry, |regular| regular.min(retry)))
    }

    /// Returns the time at which the missing backup was due, if it is late by more than one period
    /// of the schedule (at least 30 seconds, at most 6 hours).
    #[must_use]
    pub fn overdue(&self, history: &BackupHistory, now: Ms) -> Option<Ms> {
        let timetable = self.timetable().ok()?;
        let due = timetable.next(history.since_ms)?;
        let period = timetable.next(due).map_or(Ms::MAX, |following| following - due);
        (now > due.saturating_add(period.clamp(GRACE_MS.0, GRACE_MS.1))).then_some(due)
    }

    /// Returns the interval between verifications, unless they are turned off.
    #[must_use]
    pub fn verify_interval(&self) -> Option<Ms> {
        (self.verify_ms != 0).then_some(self.verify_ms)
    }

    /// Returns true if a backup runs a command in the container.
    #[must_use]
    pub fn has_hooks(&self) -> bool {
        !self.before.is_empty() || !self.after.is_empty()
    }

    /// Checks the policy of a container that has these `mounts`.
    pub fn check(&self, mounts: &[Mount]) -> Result<(), BackupPolicyError> {
        let fail = |key, reason: String| Err(BackupPolicyError { key, reason });
        if let Err(error) = self.timetable().and_then(|timetable| timetable.check_fires(0)) {
            let key = if matches!(error, TimetableError::Zone { .. }) { "time_zone" } else { "schedule" };
            return fail(key, error.to_string());
        }
        if self.to.len() > TARGETS_MAX {
            return fail("to", format!("{} targets exceed the limit of {TARGETS_MAX}", self.to.len()));
        }
        if let Some((_, twice)) = self.to.iter().enumerate().find(|(at, target)| self.to[..*at].contains(target)) {
            return fail("to", format!("{twice} is named twice"));
        }
        if self.credentials.is_some() && !self.to.iter().any(|target| matches!(target, BackupTarget::S3(_))) {
            return fail("credentials", "only a target that starts with s3: needs credentials".to_owned());
        }
        for (key, list) in [("before", &self.before), ("after", &self.after), ("volumes", &self.volumes)] {
            if list.len() > ENTRIES_MAX || list.iter().any(|text| text.len() > TEXT_BYTES_MAX || text.contains('\0')) {
                return fail(
                    key,
                    format!("expected at most {ENTRIES_MAX} entries of {TEXT_BYTES_MAX} bytes, without NUL"),
                );
            }
        }
        let is_mounted = |path: &&String| self.mounts(mounts).any(|mount| mount.target == **path);
        if let Some(path) = self.volumes.iter().find(|path| !is_mounted(path)) {
            return fail("volumes", format!("no named volume is mounted at {path}"));
        }
        match self.mounts(mounts).next() {
            Some(_) => Ok(()),
            None => fail("volumes", "nothing to back up: mount a named volume that is not read-only".to_owned()),
        }
    }

    /// Checks the policy of a container that belongs to no service of a mesh.
    pub fn check_on_host(&self, mounts: &[Mount]) -> Result<(), BackupPolicyError> {
        if self.targets().contains(&BackupTarget::Mesh) {
            let reason = "name a folder or an s3: bucket; only services of a mesh (`shoal stack deploy`) can back up \
                          to other nodes";
            return Err(BackupPolicyError { key: "to", reason: reason.to_owned() });
        }
        if self.credentials.as_ref().is_some_and(|path| !path.starts_with('/')) {
            let reason = "expected the absolute path of a file with AWS_*=VALUE lines".to_owned();
            return Err(BackupPolicyError { key: "credentials", reason });
        }
        self.check(mounts)
    }
}

fn is_named_volume(mount: &Mount) -> bool {
    mount.kind == MountKind::Volume && !mount.source.is_empty() && !mount.anonymous
}

impl ServiceSpec {
    pub(super) fn check_backup(&self) -> Result<(), BackupPolicyError> {
        if self.template.container.annotations.contains_key(BACKUP_ANNOTATION) {
            let reason = format!("the annotation {BACKUP_ANNOTATION} is for one host; a service has `backup`");
            return Err(BackupPolicyError { key: "schedule", reason });
        }
        let Some(policy) = &self.backup else { return Ok(()) };
        let secret = policy.credentials.iter().try_for_each(|name| check_name(name));
        secret.map_err(|error| BackupPolicyError { key: "credentials", reason: error.to_string() })?;
        policy.check(&self.template.container.mounts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn every(schedule: &str) -> BackupPolicy {
        BackupPolicy { schedule: schedule.to_owned(), ..BackupPolicy::default() }
    }

    fn database() -> ServiceSpec {
        let mut spec = ServiceSpec::new("db", "a");
        let mounts = ["data:/data", "seed:/seed:ro", "/host:/bind", "/anonymous"];
        spec.template.container.mounts =
            mounts.map(|text| container::parse_volume(text, "/".as_ref()).unwrap()).to_vec();
        spec
    }

    #[test]
    fn targets_and_retentions_are_parsed_and_printed() {
        for text in ["mesh", "/mnt/backups", "s3:s3.amazonaws.com/bucket", "s3:http://10.0.0.1:8333/bucket/a/b"] {
            assert_eq!(text.parse::<BackupTarget>().unwrap().to_string(), text);
        }
        for text in ["", "/", "mesh/", "backups", "s3:", "s3:https://host/", "s3:https://a:b@host/c", "/a\nb"] {
            assert!(text.parse::<BackupTarget>().is_err(), "{text}");
        }
        assert_eq!("weekly=4, last=2".parse::<Retention>().unwrap().to_string(), "last=2,weekly=4");
        assert!(["", "7", "daily=-1", "often=1"].iter().all(|text| text.parse::<Retention>().is_err()));
    }

    #[test]
    fn a_bad_policy_names_its_key_and_a_good_one_keeps_the_revision() {
        let accept = |policy| ServiceSpec { backup: Some(policy), ..database() }.accept_new();
        let field = |policy| accept(policy).unwrap_err().field;
        assert_eq!(accept(every("6h")).unwrap().revision, database().revision());
        for schedule in ["", "0s", "often", "0 0 30 2 *"] {
            assert_eq!(field(every(schedule)), "backup.schedule");
        }
        assert_eq!(field(BackupPolicy { time_zone: "Mars".to_owned(), ..every("1h") }), "backup.time_zone");
        assert_eq!(field(BackupPolicy { to: vec![BackupTarget::Mesh; 2], ..every("1h") }), "backup.to");
        assert_eq!(field(BackupPolicy { credentials: Some("aws".to_owned()), ..every("1h") }), "backup.credentials");
        assert_eq!(field(BackupPolicy { volumes: vec!["/bind".to_owned()], ..every("1h") }), "backup.volumes");
        assert_eq!(every("1h").check(&[]).unwrap_err().key, "volumes");
        assert_eq!(every("1h").check_on_host(&database().template.container.mounts).unwrap_err().key, "to");
    }

    #[test]
    fn a_policy_travels_in_an_annotation_that_services_refuse() {
        let policy =
            BackupPolicy { to: vec!["/mnt".parse().unwrap()], before: BackupPolicy::shell("a"), ..every("1h") };
        let mut spec = database();
        let config = &mut spec.template.container;
        assert_eq!(BackupPolicy::of_container(config), Ok(None));
        config.annotations.extend([policy.annotation()]);
        assert_eq!(BackupPolicy::of_container(config), Ok(Some(policy)));
        config.annotations.insert(BACKUP_ANNOTATION.to_owned(), r#"{"to": ["/mnt"], "every": "1h"}"#.to_owned());
        assert_eq!(BackupPolicy::of_container(config).unwrap_err().reason, "unknown field `every`");
        assert!(spec.accept().is_err());
    }

    #[test]
    fn named_writable_volumes_are_the_default() {
        let mounts = database().template.container.mounts;
        let sources =
            |policy: BackupPolicy| policy.mounts(&mounts).map(|mount| mount.source.clone()).collect::<Vec<_>>();
        assert_eq!(sources(every("1h")), ["data"]);
        assert_eq!(sources(BackupPolicy { volumes: vec!["/seed".to_owned()], ..every("1h") }), ["seed"]);
    }

    #[test]
    fn failures_are_retried_ever_later_but_never_after_the_next_regular_time() {
        let failed = |failures, failed_ms| BackupHistory { since_ms: 5, failures, failed_ms };
        let due = |history| every("0 */3 * * *").next_due(&history).unwrap();
        assert_eq!(due(failed(0, 0)), 3 * HOUR_MS);
        assert_eq!(due(failed(1, 3 * HOUR_MS)), 3 * HOUR_MS + MINUTE_MS);
        assert_eq!(due(failed(3, 3 * HOUR_MS)), 3 * HOUR_MS + 4 * MINUTE_MS);
        assert_eq!(due(failed(u32::MAX, 3 * HOUR_MS)), 4 * HOUR_MS);
        assert_eq!(due(failed(9, 6 * HOUR_MS - 1)), 6 * HOUR_MS);
    }

    #[test]
    fn a_backup_is_overdue_after_one_period_or_six_hours() {
        let history = BackupHistory::default();
        assert_eq!(every("1h").overdue(&history, 2 * HOUR_MS), None);
        assert_eq!(every("1h").overdue(&history, 2 * HOUR_MS + 1), Some(HOUR_MS));
        assert_eq!(every("@daily").overdue(&history, 30 * HOUR_MS + 1), Some(24 * HOUR_MS));
        assert_eq!(every("1s").overdue(&history, 30_000), None);
    }
}
