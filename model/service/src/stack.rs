//! A row of the table `stack`: the releases of one stack, and the progress of the latest one.
//!
//! The row names the services of a release, but lacks their specs. Those are in the release's
//! definition, which has rows of its own and never changes.

mod merge;

use crate::node_id::NodeId;
use crate::spec::{FileKind, ServiceSpec, check_name};
use crate::time::Ms;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use strum_macros::Display;
use thiserror::Error;

/// Number of releases that a stack keeps.
pub const RELEASES_MAX: usize = 10;
/// Number of dropped releases whose ids a stack keeps. They take 3 KiB of its row.
const DROPPED_MAX: usize = 90;
/// Number of rotated secrets and configs that a stack remembers, which keeps its row small.
const ROTATIONS_MAX: usize = 64;

/// The explanation of [`StackRow::is_mixed`] for operators.
pub const MIXED: &str =
    "the releases of two sides of a partition could not be merged, so the services may be a mix of both";

/// The releases of one stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackRow {
    /// Format version, 1. A node does not act on a row of another version.
    pub v: u32,
    pub name: String,
    /// The ids of the releases that were last dropped from `past`, with their states. They tell an
    /// old copy of the row from one with releases of its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<(String, ReleaseState)>,
    /// The earlier releases, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past: Vec<StackRelease>,
    pub current: StackRelease,
    /// The node that carries out the current release.
    pub driver: NodeId,
    /// The services of the current release, by name. Empty once it has succeeded.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub steps: BTreeMap<String, ReleaseStep>,
    /// The services that the current release removes at its end.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub obsolete: BTreeSet<String>,
    /// The services that the releases in this row have removed, each with the release's number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pruned: BTreeMap<String, u64>,
    /// The [direct changes](crate::DirectChanges) that a release in this row contains or was meant
    /// to replace, each with the release's number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub seen_changes: BTreeMap<Ms, u64>,
    /// True if two sides of a partition have made releases that cannot be merged, so that the
    /// services may be a mix of both. The next deploy or rollback ends that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_mixed: bool,
    /// The number of the last release that an operator has run with `--prune`, once it has pruned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_prune: Option<u64>,
    /// True until the current release has removed `obsolete` and the networks that it lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prunes: bool,
    /// True until the current release has stored its networks, secrets, configs and quota, which
    /// are its first changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prepares: bool,
    /// The versions of secrets and configs that the checks of the current release have found, until
    /// its first step. A version that has replaced one of them since is a rotation, and stays.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub found: Vec<FileVersion>,
    /// The new values that the current release has yet to give to services outside the stack.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<FileVersion>,
    /// The earlier state of the objects that the current release changes, if it may be rolled back
    /// automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<DefinitionRef>,
    /// The latest rotation of each secret and config, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rotations: Vec<Rotation>,
}

/// One version of a secret or config.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    pub kind: FileKind,
    pub name: String,
    pub version: String,
}

/// A value that a secret or config got outside a deploy. The rollback of a deploy keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The number of the last release that was to give the value to the services.
    pub release: u64,
    pub file: FileVersion,
}

/// Replaces the texts of a release for a caller who does not see its [`StackRelease::scope`].
pub const WIDER_RELEASE: &str = "the release involves objects outside the stack; an operator sees the details";

/// One change of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct StackRelease {
    /// Counts the stack's releases from 1.
    pub number: u64,
    /// A random id. It tells concurrent releases with the same number apart.
    pub id: String,
    /// The time of the request, in ms since 1970.
    pub created_ms: Ms,
    /// The time at which the release ended, in ms since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<Ms>,
    pub state: ReleaseState,
    #[serde(default)]
    pub origin: ReleaseOrigin,
    /// The cause of a failure, or a remark on a success.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The service whose failure ended the release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_service: Option<String>,
    #[serde(default)]
    pub on_failure: OnFailure,
    /// True if the release has dependencies, may be rolled back, or gives a value to another stack.
    /// It then continues after the request has returned, and prunes only after its success.
    #[serde(default)]
    pub staged: bool,
    /// The number of the restored release, if this is a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<u64>,
    /// True if no operator has asked for this rollback.
    #[serde(default)]
    pub automatic: bool,
    /// The number of services in the definition.
    pub services: usize,
    /// A summary of the services that the release was to create, update or remove.
    #[serde(default)]
    pub changes: String,
    /// The first new images of the release, with shortened digests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<String>,
    /// The caller who has begun the release, as the audit log names them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
    /// The git commit that the caller has named as the source of the release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// The longest name that owns the stack and all objects that the texts can name. It is absent
    /// if that is the stack's name, and empty if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    #[schemars(extend("x-public" = false))]
    pub definition: DefinitionRef,
}

/// The place and the identity of a stored definition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = false))]
pub struct DefinitionRef {
    /// The id of the release that stored the definition.
    pub id: String,
    /// The BLAKE3 hash of the definition's JSON.
    pub digest: String,
    /// The versions of secrets and configs that the definition needs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub versions: BTreeSet<String>,
}

/// The state of a release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum ReleaseState {
    /// Services are being changed, or are not ready yet.
    #[default]
    Running,
    /// All jobs have completed, and all other services were ready.
    Succeeded,
    /// A service failed, and no further one was changed.
    Failed,
    /// Another release began before this one ended.
    Replaced,
}

/// The kind of change that began a release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReleaseOrigin {
    /// A deploy or a rollback of the stack.
    #[default]
    Deploy,
    /// A new value of a secret or config.
    Rotation,
    /// Changes of single services, as `docker stack deploy` and `service update` make them.
    Direct,
}

/// The reaction to a failed release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnFailure {
    /// Change no further service.
    #[default]
    Stop,
    /// Undo the changes of the release. Jobs are neither undone nor run again.
    Rollback,
}

/// The treatment of one service in a release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseStep {
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: Dependencies,
    /// The service's generation after the step. Absent while the step waits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    /// True if the service did not exist before the release.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
    /// True if the service stays as it is and only passes on its dependencies, as a job does in a
    /// rollback.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_skipped: bool,
    /// True once this release, or an unfinished one that it has replaced, has taken the step.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_taken: bool,
    /// Present if the step is taken again because another side of a partition may have undone it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repetition: Option<Repetition>,
    /// The lowest counter of forced updates after the step. It runs a failed job again, and a step
    /// that is repeated does not raise it twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<u64>,
}

/// The terms on which a step is taken again after a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repetition {
    /// True if a release of the other side has removed the service. Only then is it created again.
    pub was_pruned: bool,
}

/// The services that one service waits for, by name.
pub type Dependencies = BTreeMap<String, Dependency>;

/// The terms on which a service waits for another one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "StackDependency")]
pub struct Dependency {
    #[serde(default)]
    pub condition: Milestone,
    /// True if the release continues when the other service fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

/// The state that a dependency must reach.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Milestone {
    /// All replicas run, and no rolling update is under way.
    #[default]
    Started,
    /// All replicas are ready, and no rolling update is under way.
    Healthy,
    /// All tasks of a job have exited with code 0.
    Completed,
}

/// The reason why the dependencies of a stack are refused.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DependencyError {
    #[error("depends_on.{service}: the stack has no service {missing}")]
    Unknown { service: String, missing: String },
    #[error("depends_on.{service}: {other} is not a job that runs once, so it never completes")]
    NoJob { service: String, other: String },
    #[error("depends_on.{}: dependency cycle detected: {}", .0[0], .0.join(" -> "))]
    Cycle(Vec<String>),
}

impl FileVersion {
    /// Returns true if both are versions of one secret or config.
    #[must_use]
    pub fn is_same_file(&self, other: &Self) -> bool {
        self.kind == other.kind && self.name == other.name
    }

    /// Returns true if `spec` uses another version of the secret or config.
    #[must_use]
    pub fn is_lacking_in(&self, spec: &ServiceSpec) -> bool {
        spec.template.files.iter().any(|file| file.refers_to(self.kind, &self.name) && file.version != self.version)
    }

    /// Makes `spec` use this version wherever it uses the secret or config.
    pub fn apply_to(&self, spec: &mut ServiceSpec) {
        for file in spec.template.files.iter_mut().filter(|file| file.refers_to(self.kind, &self.name)) {
            file.version.clone_from(&self.version);
        }
    }
}

impl StackRelease {
    /// Appends `remark`, which may be empty, to the message.
    pub fn add_remark(&mut self, remark: &str) {
        let separator = if self.message.is_empty() || remark.is_empty() { "" } else { "; " };
        self.message.extend([separator, remark]);
    }

    /// Returns true for a deploy or a rollback that an operator has asked for.
    fn is_command(&self) -> bool {
        self.origin == ReleaseOrigin::Deploy && !self.automatic
    }
}

impl StackRow {
    /// Returns a row whose only release is `current`, without steps.
    #[must_use]
    pub fn new(name: &str, current: StackRelease, driver: NodeId) -> Self {
        Self {
            v: 1,
            name: name.to_owned(),
            dropped: Vec::new(),
            past: Vec::new(),
            current,
            driver,
            steps: BTreeMap::new(),
            obsolete: BTreeSet::new(),
            pruned: BTreeMap::new(),
            seen_changes: BTreeMap::new(),
            is_mixed: false,
            last_prune: None,
            prunes: false,
            prepares: false,
            found: Vec::new(),
            shares: Vec::new(),
            undo: None,
            rotations: Vec::new(),
        }
    }

    /// Returns all releases, oldest first.
    pub fn releases(&self) -> impl DoubleEndedIterator<Item = &StackRelease> {
        self.past.iter().chain([&self.current])
    }

    /// Returns the places of all definitions that the row refers to.
    pub fn definitions(&self) -> impl Iterator<Item = &DefinitionRef> {
        self.releases().map(|release| &release.definition).chain(&self.undo)
    }

    /// Returns true if a release or a rotation names this version of a secret or config.
    #[must_use]
    pub fn names_version(&self, version: &str) -> bool {
        self.definitions().any(|place| place.versions.contains(version))
            || self.rotations.iter().any(|rotation| rotation.file.version == version)
    }

    /// Returns true if this build may act on the row, which is stored under `key`.
    #[must_use]
    pub fn is_valid(&self, key: &str) -> bool {
        self.v == 1 && self.name == key && check_name(key).is_ok()
    }

    /// Returns true until the current release has ended.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.current.state == ReleaseState::Running
    }

    /// Returns true if the current release has yet to change or to remove a service.
    #[must_use]
    pub fn has_steps_left(&self) -> bool {
        self.prunes || self.steps.values().any(|step| step.generation.is_none())
    }

    /// Returns the last deploy or rollback that an operator has asked for.
    #[must_use]
    pub fn command(&self) -> Option<&StackRelease> {
        self.releases().rfind(|release| release.is_command())
    }

    /// Returns the last deploy or rollback of an operator that has succeeded or still runs.
    #[must_use]
    pub fn standing_command(&self) -> Option<&StackRelease> {
        self.releases().rfind(|release| {
            release.is_command() && matches!(release.state, ReleaseState::Succeeded | ReleaseState::Running)
        })
    }

    /// Records that the current release has removed its obsolete services and networks.
    pub fn end_prune(&mut self) {
        let number = self.current.number;
        self.pruned.extend(std::mem::take(&mut self.obsolete).into_iter().map(|name| (name, number)));
        self.last_prune = self.current.is_command().then_some(number).or(self.last_prune);
        self.prunes = false;
    }

    /// Returns the automatic rollback that followed the failure of [`Self::command`].
    #[must_use]
    pub fn undoing(&self) -> Option<&StackRelease> {
        let failed = self.command().filter(|command| command.state == ReleaseState::Failed)?;
        self.releases().find(|release| release.automatic && release.number > failed.number)
    }

    /// Makes the current release take all its steps again, in their order.
    pub fn restart_steps(&mut self) {
        self.steps.values_mut().for_each(|step| step.generation = None);
    }

    /// Records that the current release gives the new value `file` to the services.
    pub fn add_rotation(&mut self, file: FileVersion) {
        self.rotations.retain(|earlier| !earlier.file.is_same_file(&file));
        if self.rotations.len() >= ROTATIONS_MAX {
            self.rotations.remove(0);
        }
        self.rotations.push(Rotation { release: self.current.number, file });
    }

    /// Returns the values that the release `number` and later ones have rotated.
    pub fn rotated_since(&self, number: u64) -> impl Iterator<Item = &FileVersion> {
        self.rotations.iter().filter(move |rotation| rotation.release >= number).map(|rotation| &rotation.file)
    }

    /// Returns the release that a rollback restores by default: the last earlier one that
    /// succeeded. After a rollback that succeeded, there is none, so that a repeated command does
    /// not bring back the version that was just left.
    #[must_use]
    pub fn rollback_target(&self) -> Option<&StackRelease> {
        match (self.current.restores, self.current.state) {
            (Some(_), ReleaseState::Succeeded) => None,
            (Some(number), _) => self.past.iter().find(|release| release.number == number),
            (None, _) => self.past.iter().rfind(|release| release.state == ReleaseState::Succeeded),
        }
    }

    /// Ends the current release.
    pub fn end(&mut self, state: ReleaseState, message: String, now: Ms) {
        self.current.state = state;
        self.current.message = message;
        self.current.ended_ms = Some(now);
        self.obsolete.clear();
        self.prunes = false;
        self.prepares = false;
        self.found.clear();
        self.shares.clear();
        if state == ReleaseState::Succeeded {
            self.steps.clear();
        }
    }

    /// Makes this row the successor of `before`, whose releases become its history.
    pub fn follow(&mut self, mut before: Self) {
        self.current.number = before.current.number.saturating_add(1);
        if before.is_running() {
            self.shares.append(&mut before.shares);
            before.end(ReleaseState::Replaced, String::new(), self.current.created_ms);
            // Some services may still lack these values.
            for rotation in before.rotations.iter_mut().filter(|it| it.release == before.current.number) {
                rotation.release = self.current.number;
            }
        }
        self.rotations = before.rotations;
        self.is_mixed = before.is_mixed && !self.current.is_command();
        self.pruned = before.pruned;
        self.seen_changes = before.seen_changes;
        self.last_prune = before.last_prune;
        self.dropped = before.dropped;
        self.past = before.past;
        self.past.push(before.current);
        while self.past.len() >= RELEASES_MAX && self.drop_oldest() {}
    }

    /// Drops the oldest release that is not the target of a rollback. Returns false if none is.
    pub fn drop_oldest(&mut self) -> bool {
        let target = self.rollback_target().map(|release| release.number);
        let oldest = self.past.iter().position(|release| Some(release.number) != target);
        let Some(dropped) = oldest.map(|index| self.past.remove(index)) else { return false };
        self.pruned.retain(|_, number| *number != dropped.number);
        self.seen_changes.retain(|_, number| *number != dropped.number);
        if self.dropped.len() >= DROPPED_MAX {
            self.dropped.remove(0);
        }
        self.dropped.push((dropped.id, dropped.state));
        true
    }
}

impl ServiceSpec {
    /// Returns true for a job without a schedule. A release runs such a job, and waits for it.
    #[must_use]
    pub fn runs_once(&self) -> bool {
        self.mode.is_job() && self.schedule.is_none()
    }
}

/// Checks the dependencies between `specs`, and returns the stage of each service: 0 without
/// dependencies, and otherwise one more than the highest stage among them.
pub fn stages<'a>(
    specs: &'a [ServiceSpec],
    depends_on: &'a BTreeMap<String, Dependencies>,
) -> Result<BTreeMap<&'a str, usize>, DependencyError> {
    let by_name: BTreeMap<&str, &ServiceSpec> = specs.iter().map(|spec| (spec.name.as_str(), spec)).collect();
    for (service, dependencies) in depends_on {
        let unknown = |name: &str| DependencyError::Unknown { service: service.clone(), missing: name.to_owned() };
        by_name.get(service.as_str()).ok_or_else(|| unknown(service))?;
        for (other, dependency) in dependencies {
            let spec = by_name.get(other.as_str()).ok_or_else(|| unknown(other))?;
            if dependency.condition == Milestone::Completed && !spec.runs_once() {
                return Err(DependencyError::NoJob { service: service.clone(), other: other.clone() });
            }
        }
    }
    let awaited = |name: &str| depends_on.get(name).into_iter().flat_map(BTreeMap::keys).map(String::as_str);
    let mut stages = BTreeMap::new();
    let mut left: BTreeSet<&str> = by_name.into_keys().collect();
    let mut stage = 0;
    while let Some(&first) = left.first() {
        let free: Vec<&str> =
            left.iter().copied().filter(|name| awaited(name).all(|other| !left.contains(other))).collect();
        if free.is_empty() {
            return Err(cycle(first, |name| awaited(name).find(|other| left.contains(other))));
        }
        for name in free {
            left.remove(name);
            stages.insert(name, stage);
        }
        stage += 1;
    }
    Ok(stages)
}

/// Follows `next` from `start` until a service repeats.
fn cycle<'a>(start: &'a str, next: impl Fn(&str) -> Option<&'a str>) -> DependencyError {
    let mut path = Vec::new();
    let mut name = start;
    while !path.contains(&name) {
        path.push(name);
        name = next(name).unwrap_or(name);
    }
    DependencyError::Cycle(path.into_iter().skip_while(|each| *each != name).chain([name]).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn row(state: ReleaseState) -> StackRow {
        let current = StackRelease { number: 1, state, ..StackRelease::default() };
        from_value(json!({"v": 1, "name": "shop", "current": current, "driver": "n1"})).unwrap()
    }

    fn order(depends_on: Value) -> Result<Vec<usize>, String> {
        let specs = ["a", "b", "c"].map(|name| ServiceSpec::new(name, "x"));
        let depends_on = from_value(depends_on).unwrap();
        stages(&specs, &depends_on).map(|stages| stages.into_values().collect()).map_err(|error| error.to_string())
    }

    #[test]
    fn dependencies_give_stages_or_are_refused_with_their_place() {
        assert_eq!(order(json!({"a": {"b": {}, "c": {}}, "b": {"c": {}}})).unwrap(), [2, 1, 0]);
        let cycle = order(json!({"a": {"b": {}}, "b": {"c": {}}, "c": {"b": {}}})).unwrap_err();
        assert_eq!(cycle, "depends_on.b: dependency cycle detected: b -> c -> b");
        assert_eq!(order(json!({"a": {"d": {}}})).unwrap_err(), "depends_on.a: the stack has no service d");
        assert!(order(json!({"a": {"b": {"condition": "completed"}}})).unwrap_err().contains("b is not a job"));
    }

    #[test]
    fn the_last_good_release_outlives_any_number_of_bad_ones() {
        let mut stack = row(ReleaseState::Succeeded);
        for _ in 0..30 {
            let before = std::mem::replace(&mut stack, row(ReleaseState::Running));
            stack.follow(before);
        }
        assert_eq!(stack.releases().count(), RELEASES_MAX);
        assert_eq!(stack.current.number, 31);
        assert_eq!(stack.past.last().unwrap().state, ReleaseState::Replaced);
        assert_eq!(stack.rollback_target().unwrap().number, 1);
        stack.current.restores = Some(1);
        stack.end(ReleaseState::Succeeded, String::new(), 0);
        assert_eq!(stack.rollback_target(), None);
    }
}
