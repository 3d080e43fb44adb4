//! `monitor.json`: the monitor's configuration, written by the command that launches it.

use container::{HealthCheck, LogConfig, RestartPolicy};
use network::{Attachment, publish, usernet};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The version of `monitor.json`.
pub const PLAN_VERSION: u32 = 1;

/// The configuration of one monitor. The monitor's working directory is the container's run
/// directory, which contains the bundle.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    /// The format version; see [`PLAN_VERSION`].
    pub version: u32,
    /// The container's id.
    pub id: String,
    /// The container's name, for logs and events.
    pub name: String,
    /// The image name, for logs and events.
    pub image: String,
    /// The container's labels, for events.
    pub labels: std::collections::BTreeMap<String, String>,
    /// The labels without those of the image. Only these may name the container's service.
    pub own_labels: std::collections::BTreeMap<String, String>,
    /// The path of the runtime executable.
    pub runtime: PathBuf,
    /// The runtime's state folder.
    pub runtime_root: PathBuf,
    /// The container's data folder, where state and log live.
    pub data: PathBuf,
    /// The path of the event log that `shoal events` reads.
    pub events: PathBuf,
    /// The container's cgroup, as in the runtime spec's `cgroupsPath`.
    pub cgroup: String,
    /// The OOM kills of the runs before this monitor.
    pub earlier_oom_kills: u64,
    /// True if the network namespace is that of the host or of another container.
    pub shares_network: bool,
    /// Use a terminal instead of pipes.
    pub tty: bool,
    /// The initial terminal size as (rows, columns).
    pub size: Option<(u16, u16)>,
    /// If true, the container's stdin is a pipe that attached clients can write to. Otherwise it is
    /// `/dev/null`.
    pub stdin: bool,
    /// If true, the container's stdin is closed when an attached client disconnects or ends its
    /// input.
    pub stdin_once: bool,
    pub log: LogConfig,
    /// Attributes added to every log line.
    pub log_attributes: std::collections::BTreeMap<String, String>,
    pub restart: RestartPolicy,
    #[serde(with = "crate::container::health::stored")]
    pub health: Option<HealthCheck>,
    /// The image's `SHELL`, used for shell-form health checks.
    pub shell: Vec<String>,
    /// The default signal for stopping the container.
    pub stop_signal: i32,
    /// Seconds after which the container is killed; 0 means never.
    pub timeout: u64,
    /// The file of the container's [lease](crate::container::lease), if it has one.
    pub lease: Option<PathBuf>,
    /// Host ports to reserve so that other programs cannot bind them.
    pub ports: Vec<network::PublishedPort>,
    /// Host ports that the monitor proxies to the container.
    pub forwards: Vec<network::publish::Forward>,
    /// True for a one-off container, whose state need not reach the disk.
    pub is_ephemeral: bool,
    /// True for a rootless container. The host has no route to such a container, so the proxy for
    /// published ports must connect to it from inside the container's network namespace.
    #[serde(rename = "is_users")]
    pub is_rootless: bool,
    /// The directory `run/networks`, in which the monitor finds the DNS resolver of each network.
    /// If the path is empty, the monitor supervises no resolvers.
    pub networks: PathBuf,
    /// The path of the network namespace that contains the bridge interfaces. Empty if they are in
    /// the same namespace as the monitor.
    pub bridges: PathBuf,
    /// The values of `--network`, which have the options for a restart of pasta or slirp4netns.
    pub network_flags: Vec<container::NetworkRef>,
    /// The namespaces of other containers that this one joins.
    pub joins: Vec<Join>,
    /// True if this monitor replaces a killed one. It then loads the saved state and starts the
    /// container after the restart delay.
    pub takes_over: bool,
    /// The command line that releases mounts, addresses and files after the final exit.
    pub cleanup: Vec<String>,
    /// The command line that makes the backups that are due. Empty without a backup policy.
    pub backup: Vec<String>,
    /// The setup for sampling and for keeping rotated logs. `None` turns both off.
    pub observe: Option<crate::observe::Setup>,
}

/// A namespace that this container joins with `--pid container:NAME` or `--ipc container:NAME`. The
/// monitor looks it up again at each restart, because the container `NAME` may have restarted with
/// a new namespace.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Join {
    /// `pid` or `ipc`, as in `/proc/PID/ns`.
    pub kind: String,
    /// The path of the `state.json` of the container that owns the namespace.
    pub state: PathBuf,
}

impl Plan {
    /// Sets the reserved `ports` and proxied `forwards` from the current network attachments.
    pub fn take_ports(&mut self, attachments: &[Attachment]) {
        // Leave out the ports of an attachment that uses pasta or slirp4netns (rootless
        // networking). That program binds the host ports itself, so the monitor must not.
        let held = attachments.iter().filter(|one| !usernet::is_usernet(one));
        self.ports = held.flat_map(|one| one.ports.clone()).collect();
        let forwards = |one: &Attachment| match self.is_rootless {
            true => usernet::forwards(one),
            false => publish::forwards(&one.ports, one.ipv4(), one.ipv6()),
        };
        self.forwards = attachments.iter().flat_map(forwards).collect();
    }
}
