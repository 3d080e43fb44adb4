//! Mirror policies, which continuously copy the tags of repositories to other ones.

pub mod chain;

use crate::{Ms, NameError};
use oci::Scope;
use oci::reference::ReferenceError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use thiserror::Error;

/// The format version of policies. Version 1 has some of its fields, with the same meaning.
pub const VERSION: u32 = 2;
/// Minimum polling interval. Each poll costs two requests per tag.
pub const EVERY_MS_MIN: u64 = 1_000;
/// Maximum polling interval (one day).
pub const EVERY_MS_MAX: u64 = 86_400_000;
/// Maximum number of globs in one policy.
const GLOBS_MAX: usize = 64;
/// Maximum number of per-tag error messages in a report.
pub const FAILED_MAX: usize = 8;

/// A rule that mirrors a repository, a project or a registry. Stored by name in the replicated
/// table `mirror-policy`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "MirrorPolicy")]
#[schemars(extend("x-public" = true))]
pub struct Policy {
    /// Format version, which the node sets.
    #[serde(default)]
    pub v: u32,
    /// A random id, which changes if the policy is removed and recreated.
    #[serde(default)]
    pub id: String,
    /// The policy's unique name.
    pub name: String,
    /// The source: `HOST/NAME`, or `HOST/PREFIX/*` for a project, or `HOST/*` for a registry.
    pub from: String,
    /// The destination. It ends with `/*` if the source does.
    pub to: String,
    /// Glob patterns of the tags to mirror. Empty means all tags.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub include: Vec<String>,
    /// Glob patterns of the tags to skip.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// Also copy referrers, such as signatures and SBOMs.
    #[serde(default)]
    pub all: bool,
    /// Delete a tag that this mirror has copied once the other side has deleted it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete: bool,
    /// Also copy the destination's changes to the source. If both changed a tag, the source wins.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub two_way: bool,
    /// The name of a secret with `USER:PASSWORD` for the source. If absent, the node's login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_secret: Option<String>,
    /// The name of a secret with `USER:PASSWORD` for the destination. If absent, the node's login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_secret: Option<String>,
    /// With `two_way`: nodes of this site pull the destination's images from the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_site: Option<String>,
    /// Nodes of this site pull the source's images from the destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_site: Option<String>,
    /// Bandwidth limit per direction for all repositories together, in bytes per second. Unlimited
    /// if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<u64>,
    /// Allow plain HTTP and untrusted TLS certificates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub insecure: bool,
    /// Interval at which the source is polled, in milliseconds.
    pub every_ms: Ms,
    /// Upper limit to which the polling interval grows while the source is unchanged. 0 keeps it
    /// fixed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub every_ms_max: Ms,
    /// If set, only nodes of this site run the policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// Creation time, in ms since 1970.
    #[serde(default)]
    pub created_ms: Ms,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

fn is_zero(ms: &Ms) -> bool {
    *ms == 0
}

/// The status of one node's runs of a mirror policy. Each node writes its own entry, keyed by
/// policy id, in the replicated table `mirror-state`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "MirrorState")]
#[schemars(extend("x-public" = true))]
pub struct State {
    /// Format version, 1.
    pub v: u32,
    /// The policy's random id.
    pub policy_id: String,
    /// The policy's name.
    pub name: String,
    /// True while a run is in progress.
    pub running: bool,
    /// Start time of the last run, by the node's clock.
    pub began_ms: Ms,
    /// End time of the last run.
    #[serde(default)]
    pub ended_ms: Ms,
    /// The result of the last run.
    #[serde(default)]
    pub report: Report,
    /// The error that aborted the last run, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// Time at which this node last found a change in the source repository, or first ran the
    /// policy.
    #[serde(default)]
    pub changed_ms: Ms,
    /// Start time of this node's last run that copied all tags.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub succeeded_ms: Ms,
    /// Total bytes that this node has copied for the policy.
    #[serde(default)]
    pub bytes_total: u64,
    /// Total bytes that deltas have saved this node for the policy.
    #[serde(default)]
    pub saved_total: u64,
    /// The transfer of the current run, updated every few seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

impl State {
    /// Returns true if bytes have moved since the previous update of a running transfer.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.running && self.progress.is_some_and(|progress| progress.rate > 0)
    }
}

/// The state of a running transfer. In a mirror, a blob counts for its download and for its upload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "MirrorProgress")]
#[schemars(extend("x-public" = true))]
pub struct Progress {
    /// The bytes that have moved.
    pub moved: u64,
    /// The bytes that remain of the downloads and uploads that have begun or are queued.
    pub left: u64,
    /// The bytes per second since the previous update.
    pub rate: u64,
}

impl Progress {
    /// Returns the state that follows this one after `time`, with the bytes `[moved, left]`.
    #[must_use]
    pub fn after(self, time: std::time::Duration, [moved, left]: [u64; 2]) -> Self {
        let rate = u128::from(moved.saturating_sub(self.moved)) * 1000 / time.as_millis().max(1);
        Self { moved, left, rate: rate.try_into().unwrap_or(u64::MAX) }
    }
}

impl std::fmt::Display for Progress {
    /// Writes for example `12MB of 32MB, 1MB/s, 20s left`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        use text::quantity::{show_duration, show_size};
        write!(f, "{} of {}", show_size(self.moved), show_size(self.moved.saturating_add(self.left)))?;
        if self.rate == 0 {
            return f.write_str(", no bytes move now");
        }
        let time = std::time::Duration::from_secs(self.left.div_ceil(self.rate));
        write!(f, ", {}/s, {} left", show_size(self.rate), show_duration(time))
    }
}

/// The result of one mirror run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Report {
    /// Number of tags checked.
    pub tags: u64,
    /// Number of tags copied.
    pub copied: u64,
    /// Number of tags deleted.
    #[serde(default)]
    pub deleted: u64,
    /// Number of copied tags that both sides had changed.
    #[serde(default)]
    pub conflicts: u64,
    /// Number of bytes copied.
    pub bytes: u64,
    /// Number of bytes that deltas have saved.
    #[serde(default)]
    pub saved: u64,
    /// The reason why a layer had no delta in the last run that copied a tag, as `TAG: reason`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub whole: String,
    /// Number of tags that failed.
    pub failed: u64,
    /// Up to [`FAILED_MAX`] error messages, as `TAG: reason`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<String>,
}

/// An error from validating a mirror policy.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PolicyError {
    /// The name is invalid.
    #[error("name: {0}")]
    Name(#[from] NameError),
    /// The policy contains a field that this version of shoal does not know.
    #[error("{field}: this version of shoal does not know the field")]
    Unknown { field: String },
    /// `from` or `to` is not a valid repository reference.
    #[error("{field}: {text:?}: {source}")]
    Repository { field: &'static str, text: String, source: ReferenceError },
    /// The source and destination are the same repository.
    #[error("from and to are the same repository")]
    Same,
    /// Only one side ends with `/*`.
    #[error("from and to must both end with /*, or neither")]
    Mixed,
    /// One side contains the other, so the mirror would copy its own copies.
    #[error("from and to overlap, so the mirror would copy its own copies")]
    Nested,
    /// `from_site` is set, but nothing is copied to the source.
    #[error("from_site: needs two_way")]
    FromSite,
    /// `every_ms` is out of range.
    #[error("every: {ms} ms is not between a second and a day")]
    Every { ms: Ms },
    /// `every_ms_max` is less than `every_ms` or more than a day.
    #[error("every_ms_max: {ms} ms is not between every_ms and a day")]
    EveryMax { ms: Ms },
    /// There are too many patterns.
    #[error("more than {max} globs", max = GLOBS_MAX)]
    Globs,
    /// The bandwidth limit is zero.
    #[error("bandwidth: must be greater than 0")]
    Bandwidth,
}

/// Checks that a mirror can copy from `from` to `to`.
pub fn check_sides(from: &Scope, to: &Scope) -> Result<(), PolicyError> {
    match from.is_prefix() == to.is_prefix() {
        false => Err(PolicyError::Mixed),
        true if from == to => Err(PolicyError::Same),
        true if from.overlaps(to) => Err(PolicyError::Nested),
        true => Ok(()),
    }
}

impl Policy {
    /// Parses the source and the destination.
    pub fn scopes(&self) -> Result<(Scope, Scope), PolicyError> {
        let parse = |field, text: &String| {
            text.parse().map_err(|source| PolicyError::Repository { field, text: text.clone(), source })
        };
        Ok((parse("from", &self.from)?, parse("to", &self.to)?))
    }

    /// Validates a policy submitted by a user.
    ///
    /// # Errors
    /// [`PolicyError`] names the field.
    pub fn check(&self) -> Result<(), PolicyError> {
        crate::check_name(&self.name)?;
        if let Some(field) = self.extra.keys().next() {
            return Err(PolicyError::Unknown { field: field.clone() });
        }
        let (from, to) = self.scopes()?;
        check_sides(&from, &to)?;
        if self.from_site.is_some() && !self.two_way {
            return Err(PolicyError::FromSite);
        }
        if !(EVERY_MS_MIN..=EVERY_MS_MAX).contains(&self.every_ms) {
            return Err(PolicyError::Every { ms: self.every_ms });
        }
        if self.every_ms_max > EVERY_MS_MAX || (self.every_ms_max != 0 && self.every_ms_max < self.every_ms) {
            return Err(PolicyError::EveryMax { ms: self.every_ms_max });
        }
        if self.include.len() + self.exclude.len() > GLOBS_MAX {
            return Err(PolicyError::Globs);
        }
        if self.bandwidth == Some(0) {
            return Err(PolicyError::Bandwidth);
        }
        Ok(())
    }

    /// Returns true if the policy copies from a repository that is named `repository`.
    ///
    /// The registry host is not compared, because one registry can have many addresses. A false
    /// match is harmless: it only causes an extra poll.
    #[must_use]
    pub fn reads(&self, repository: &str) -> bool {
        let has = |scope: &Scope| scope.suffix(repository).is_some();
        self.scopes().is_ok_and(|(from, to)| has(&from) || (self.two_way && has(&to)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy() -> Policy {
        Policy {
            v: 1,
            id: "p1".to_owned(),
            name: "shop".to_owned(),
            from: "a.example:5000/shop/web".to_owned(),
            to: "b.example:5000/shop/web".to_owned(),
            every_ms: 10_000,
            ..Policy::default()
        }
    }

    #[test]
    fn invalid_policy_error_names_the_field() {
        assert_eq!(policy().check(), Ok(()));
        let wrong = |change: fn(&mut Policy)| {
            let mut policy = policy();
            change(&mut policy);
            policy.check().unwrap_err().to_string()
        };
        assert!(wrong(|policy| policy.name = "a b".to_owned()).starts_with("name: "));
        assert!(wrong(|policy| policy.from = "UPPER/Case:".to_owned()).starts_with("from: "));
        assert!(wrong(|policy| policy.to = policy.from.clone()).contains("same repository"));
        assert!(wrong(|policy| policy.to = "b.example/*".to_owned()).contains("both end with"));
        let nested =
            |policy: &mut Policy| [policy.from, policy.to] = ["a.example/*", "a.example/b/*"].map(String::from);
        assert!(wrong(nested).contains("overlap"));
        assert!(wrong(|policy| policy.every_ms = 10).starts_with("every: "));
        assert!(wrong(|policy| policy.bandwidth = Some(0)).starts_with("bandwidth: "));
    }
}
