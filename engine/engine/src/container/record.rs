//! The persistent data of a container: its record (configuration) and its state.
//!
//! Both are versioned JSON files in `data/containers/ID/`. Only commands such as `rename`, `update`
//! and `network connect` change the record. The state is written by the container's monitor (its
//! supervising process). If no monitor is running, the process that holds the container's lock may
//! write the state.

use crate::container::health::Health;
use crate::container::restart::Backoff;
use crate::error::EngineError;
use container::{ContainerConfig, PortRange, Setting, Signal};
use container::{HealthCheck, LogNames};
use kernel::process::ProcessId;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use text::time::Nanos;

/// The beginnings of the labels by which tools select containers.
const TOOL_LABELS: [&str; 6] = ["com.docker.", "io.containers.", "io.kubernetes.", "io.podman.", "shoal.", "traefik."];

/// The version of `record.json`.
pub const RECORD_VERSION: u32 = 2;
/// The version of `state.json`.
pub const STATE_VERSION: u32 = 1;

/// A container's identity and configuration, stored in `record.json`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The format version; see [`RECORD_VERSION`].
    pub version: u32,
    /// The container id: 64 hexadecimal digits.
    pub id: String,
    /// The container's name, unique on this host.
    pub name: String,
    pub created: Nanos,
    /// The image reference as the user typed it.
    pub image: String,
    /// The digest of the image's configuration.
    pub image_id: String,
    /// The options given by the user.
    pub config: ContainerConfig,
    /// A copy of the image's defaults, taken when the container was created.
    pub defaults: ImageDefaults,
    /// The origin of a container with `--rm`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub creation: Option<Creation>,
    /// Unknown fields from newer versions, preserved on rewrite.
    #[serde(flatten)]
    pub other: BTreeMap<String, serde_json::Value>,
}

impl Record {
    /// Returns the record as the JSON to store on disk. Empty fields of `defaults` are omitted to
    /// keep the file small, because `ps` may have to parse thousands of these files.
    pub fn sparse(&self) -> Value {
        let mut own = serde_json::to_value(self).expect("all map keys in a record are strings");
        if let Value::Object(fields) = &mut own["defaults"] {
            let is_empty = |value: &Value| match value {
                Value::Null => true,
                Value::String(text) => text.is_empty(),
                Value::Array(items) => items.is_empty(),
                Value::Object(map) => map.is_empty(),
                _ => false,
            };
            fields.retain(|_, value| !is_empty(value));
        }
        own
    }
}

/// The facts that show whether a container with `--rm` can still be started or removed by its user.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Creation {
    pub boot_id: String,
    /// The process that has created the container in order to start it, such as `run`.
    pub starter: Option<ProcessId>,
}

/// Container defaults taken from the image (image-spec config.md, "config").
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageDefaults {
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// Environment variables as `NAME=VALUE`.
    pub env: Vec<String>,
    pub workdir: String,
    pub user: String,
    /// Exposed ports in the form `80/tcp`.
    pub exposed: Vec<Setting<PortRange>>,
    /// `Volumes`: paths that get an anonymous volume.
    pub volumes: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub stop_signal: Setting<Signal>,
    #[serde(with = "crate::container::health::stored")]
    pub health: Option<container::HealthCheck>,
    /// The shell that runs a health check's command line.
    pub shell: Vec<String>,
}

/// The lifecycle status of a container, named as in docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// Created but never started.
    #[default]
    Created,
    Running,
    /// The container's processes are frozen.
    Paused,
    /// Exited and waiting to be restarted.
    Restarting,
    Removing,
    Exited,
    /// An operation on the container was interrupted because its monitor process or the host died.
    /// The container can be removed or started again.
    Dead,
}

impl Status {
    /// Returns the status as docker prints it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Removing => "removing",
            Self::Exited => "exited",
            Self::Dead => "dead",
        }
    }

    /// Returns true if a container with this status should have a live monitor, the process that
    /// supervises it.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Paused | Self::Restarting)
    }
}

/// A container's run state, stored in `state.json`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// The format version; see [`STATE_VERSION`].
    pub version: u32,
    pub status: Status,
    /// The container's init process.
    pub process: ProcessId,
    /// The container's monitor process.
    pub monitor: ProcessId,
    /// The kernel's boot id at the time the container started. After a reboot it no longer matches,
    /// which shows that the pids in `process` and `monitor` are stale.
    pub boot_id: String,
    /// Time of the last start.
    pub started: Nanos,
    /// Time of the last exit.
    pub finished: Nanos,
    /// The last exit code, 128 + signal when killed by one.
    pub exit_code: i32,
    /// True if the OOM killer has killed a process of the container since its last start.
    pub oom_killed: bool,
    /// Number of processes that the OOM killer has killed in all finished runs.
    pub earlier_oom_kills: u64,
    /// The error from the last start or exit, if any.
    pub error: String,
    /// Number of restarts by the restart policy.
    pub restart_count: u32,
    /// The recent failures of the container, from which the delay before its next restart is
    /// computed.
    pub backoff: Backoff,
    /// True if the user stopped the container with `stop` or `kill`. The `unless-stopped` restart
    /// policy then does not start it at boot.
    pub stopped_by_hand: bool,
    /// The results of the container's health check, or `None` if no health check is running.
    pub health: Option<Health>,
    /// Unknown fields from newer versions, preserved on rewrite.
    #[serde(flatten)]
    pub other: BTreeMap<String, serde_json::Value>,
}

impl State {
    /// The `error` of a container that ended with its host.
    pub const HOST_RESTARTED: &str = "the host was restarted";

    /// Returns the state of a newly created container.
    pub fn created() -> Self {
        Self { version: STATE_VERSION, ..Self::default() }
    }

    /// Corrects a saved state that is out of date because the host rebooted or the container's
    /// monitor (its supervising process) died.
    ///
    /// `monitored` is true if the monitor is alive. `is_alive` checks whether the container's init
    /// process is alive.
    #[must_use]
    pub fn reconciled(mut self, boot_id: &str, monitored: bool, is_alive: impl FnOnce(ProcessId) -> bool) -> Self {
        if !self.status.is_active() {
            return self;
        }
        let same_boot = self.boot_id == boot_id;
        if same_boot && monitored {
            return self;
        }
        if same_boot && is_alive(self.process) {
            "its monitor was killed: restart it with `shoal restart`".clone_into(&mut self.error);
            // Clear the health status. The monitor process ran the health checks, so the status has
            // not been updated since that process died.
            self.health = None;
            return self;
        }
        // The container is no longer running. If it was waiting to restart after an error, keep
        // that error message, because it says more than the generic one set below.
        let has_error = same_boot && self.status == Status::Restarting && !self.error.is_empty();
        self.status = Status::Exited;
        if self.exit_code == 0 {
            self.exit_code = 255;
        }
        if !has_error {
            (if same_boot { "its monitor was killed and its exit code lost" } else { Self::HOST_RESTARTED })
                .clone_into(&mut self.error);
        }
        self
    }
}

impl Record {
    /// Returns the image's labels merged with the user's, which take precedence.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.defaults.labels.clone();
        labels.retain(|key, value| self.inherits(key, value));
        labels.extend(self.config.labels.clone());
        labels
    }

    /// Returns the value of one of the [`labels`](Self::labels).
    pub fn label(&self, key: &str) -> Option<&str> {
        let inherited = || self.defaults.labels.get(key).filter(|value| self.inherits(key, value));
        self.config.labels.get(key).or_else(inherited).map(String::as_str)
    }

    /// Returns true if a label of the image applies. A project's image must not make its container
    /// pose as another. It may opt out of routes.
    fn inherits(&self, key: &str, value: &str) -> bool {
        let has_prefix = |prefix: &str| key.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));
        !TOOL_LABELS.into_iter().any(has_prefix)
            || (key, value) == ("traefik.enable", "false")
            || container::overlay::confined_to(&self.config).is_none()
    }

    /// Returns the name of the container's [lease](super::lease), if it has one.
    pub fn lease(&self) -> Option<&str> {
        self.config.labels.get(super::lease::LABEL).map(String::as_str)
    }

    /// Returns the container ports that the image or the user exposes or publishes.
    pub fn exposed(&self) -> std::collections::BTreeSet<(u16, container::Protocol)> {
        let published = self.config.publish.iter().filter_map(Setting::value).flat_map(|range| range.container.ports());
        self.declared_ports().chain(published).collect()
    }

    /// Returns the ports of `--expose` and of the image's `EXPOSE`.
    pub fn declared_ports(&self) -> impl Iterator<Item = (u16, container::Protocol)> {
        let declared = self.config.expose.iter().chain(&self.defaults.exposed);
        let mut ranges: Vec<PortRange> = declared.filter_map(Setting::value).copied().collect();
        // An image can list thousands of wide ranges, so overlapping ones are merged first.
        ranges.sort_by_key(|range| (range.protocol, range.first));
        ranges.dedup_by(|next, kept| {
            let overlaps = next.protocol == kept.protocol && next.first <= kept.last;
            if overlaps {
                kept.last = kept.last.max(next.last);
            }
            overlaps
        });
        ranges.into_iter().flat_map(PortRange::ports)
    }

    /// Returns the user's stop signal, or else the image's. It is empty if neither has one.
    pub fn stop_signal(&self) -> &Setting<Signal> {
        if self.config.stop_signal.is_empty() { &self.defaults.stop_signal } else { &self.config.stop_signal }
    }

    /// Returns the entrypoint and the command that apply: the user's, or else the image's.
    pub fn command(&self) -> (&[String], &[String]) {
        let config = &self.config;
        let image = &self.defaults;
        let is_own = !config.args.is_empty() || config.entrypoint.is_some();
        (config.entrypoint.as_ref().unwrap_or(&image.entrypoint), if is_own { &config.args } else { &image.cmd })
    }

    /// Returns the extra key-value pairs to store with each line of the container's log. The
    /// logging options select them, for example from the container's labels and environment.
    pub fn log_attributes(&self) -> BTreeMap<String, String> {
        let named = LogNames { id: &self.id, name: &self.name, image: &self.image, image_id: &self.image_id };
        let env = container::conversion::environment(&self.defaults.env, &self.config.env, "", false);
        self.config.logging.attributes(&named, &self.labels(), &env)
    }

    /// Returns the command line, combining the image's entrypoint and command with the user's
    /// overrides.
    pub(crate) fn argv(&self) -> Result<Vec<String>, EngineError> {
        let config = &self.config;
        let image = &self.defaults;
        Ok(container::conversion::argv(&image.entrypoint, &image.cmd, config.entrypoint.as_deref(), &config.args)?)
    }

    /// Returns the configured user, or else the image's. An empty text stands for root.
    pub fn user(&self) -> &str {
        if self.config.user.is_empty() { &self.defaults.user } else { &self.config.user }
    }

    /// Returns the configured working directory, or else the image's. An empty text stands for `/`.
    pub fn workdir(&self) -> &str {
        if self.config.workdir.is_empty() { &self.defaults.workdir } else { &self.config.workdir }
    }

    /// Returns the configured host name, or the short id by default.
    pub fn hostname(&self) -> String {
        if self.config.hostname.is_empty() {
            self.id.get(..12).unwrap_or(&self.id).to_owned()
        } else {
            self.config.hostname.clone()
        }
    }

    /// Returns `true` for a one-off container: one created with `--rm` and without `--detach`.
    pub(crate) fn is_ephemeral(&self) -> bool {
        self.config.remove && !self.config.detach
    }

    /// Returns the image's health check with the user's overrides applied.
    pub fn health(&self) -> Option<HealthCheck> {
        match (&self.config.healthcheck, &self.defaults.health) {
            (Some(own), Some(image)) if own.test.is_empty() => Some(own.over(image)),
            (Some(own), _) => Some(own.clone()),
            (None, image) => image.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_of_another_boot_is_not_running() {
        let own = ProcessId { pid: 7, start: 7 };
        let state =
            State { status: Status::Running, process: own, monitor: own, boot_id: "a".into(), ..State::created() };
        assert_eq!(state.clone().reconciled("a", true, |_| true).status, Status::Running);
        let later = state.reconciled("b", true, |_| true);
        assert_eq!((later.status, later.exit_code), (Status::Exited, 255));
    }

    #[test]
    fn fields_of_a_newer_version_survive_a_rewrite() {
        let text = r#"{"version":1,"status":"exited","tomorrow":{"a":1}}"#;
        let state: State = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_value(&state).unwrap()["tomorrow"]["a"], 1);
    }

    #[test]
    fn sparse_record_round_trips() {
        let config = ContainerConfig { entrypoint: Some(Vec::new()), tty: true, ..ContainerConfig::default() };
        let record = Record { id: "a".into(), config, ..Record::default() };
        let text = record.sparse().to_string();
        assert!(text.len() < 420, "{text}");
        let read: Record = serde_json::from_str(&text).unwrap();
        assert_eq!(read, record);
    }

    #[test]
    fn missing_fields_of_a_record_have_defaults() {
        let record: Record = serde_json::from_str(r#"{"version":2,"id":"a","name":"b"}"#).unwrap();
        assert_eq!(record.name, "b");
    }

    #[test]
    fn overlapping_ranges_give_each_port_once() {
        let mut record = Record::default();
        record.defaults.exposed = ["2-4", "1-3", "2", "2/udp"].iter().map(Into::into).collect();
        assert_eq!(Vec::from_iter(record.declared_ports().map(|(port, _)| port)), [1, 2, 3, 4, 2]);
    }

    #[test]
    fn a_confined_container_inherits_no_labels_of_tools() {
        let keys =
            ["com.docker.compose.project", "io.podman.compose.project", "shoal.service", "Traefik.enable", "vendor"];
        let mut record = Record::default();
        record.defaults.labels.extend(keys.map(|key| (key.to_owned(), "a".to_owned())));
        assert_eq!(record.labels().len(), keys.len());
        record.config.labels.insert("shoal.project".to_owned(), "test".to_owned());
        assert_eq!(Vec::from_iter(record.labels().into_keys()), ["shoal.project", "vendor"]);
        assert_eq!(keys.map(|key| record.label(key)), [None, None, None, None, Some("a")]);
    }
}
