//! The problems that only a node itself can observe, such as a proxy that does not answer.
//!
//! Each node publishes its findings as a [`Report`], version 1 of the table `node-report`. Every
//! node can therefore compute the conditions of the whole mesh without asking another.

use super::{Kind, Subject};
use serde::{Deserialize, Serialize};
use service::{Ms, NodeId, Path};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Maximum number of findings of one node. It keeps the row small while a whole site fails.
pub const FINDINGS_MAX: usize = 64;
/// Members drop a worker's report above 128 KiB.
const REPORT_BYTES_MAX: usize = 60 << 10;

/// The findings that a node has published.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Format version, 1.
    pub v: u32,
    /// The start counter of the writing process. A report of an earlier process is ignored.
    pub epoch: u64,
    pub findings: Vec<Finding>,
}

impl Report {
    /// Creates a report that fits into a worker's row. The largest findings about single objects
    /// are left out first, because members of projects can cause those.
    #[must_use]
    pub fn new(epoch: u64, mut findings: Vec<Finding>) -> Self {
        let bytes = |finding: &Finding| serde_json::to_vec(finding).map_or(0, |json| json.len() + 1);
        let mut total: usize = findings.iter().map(bytes).sum();
        while total > REPORT_BYTES_MAX {
            let rank = |at: &usize| (!findings[*at].symptom.share().is_empty(), bytes(&findings[*at]));
            let Some(last) = (0..findings.len()).max_by_key(rank) else { break };
            total -= bytes(&findings.remove(last));
        }
        Self { v: 1, epoch, findings }
    }
}

/// The result of one round of this node's own checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observation {
    pub findings: Vec<Finding>,
    /// The current start counter of each member.
    pub epochs: BTreeMap<NodeId, u64>,
}

/// A symptom that has lasted long enough to be reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub symptom: Symptom,
    /// Time of the first observation in ms since 1970, by the observer's clock.
    pub since_ms: Ms,
}

/// A problem as one node observes it. If a node has too many, it drops the later variants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Symptom {
    /// The other members refuse this node.
    Expelled { reason: String },
    /// Two machines use one node's key.
    Cloned { text: String },
    /// This node has found none of the other members since its start.
    Alone { text: String },
    /// The scheduler of this node has not finished its start.
    Unsettled,
    /// This node has started from a table that was older than the collected tombstones.
    TableOutdated { text: String },
    /// A project is filling a disk, so this node runs none of its containers.
    DiskShare { project_id: String },
    /// The data directory is running out of bytes or inodes.
    DiskLow { inodes: bool },
    /// The engine fails to list some of the host's images, networks, volumes or addresses.
    Inventory { error: String },
    /// The limits of a project's parent cgroup could not be set.
    ProjectLimits { error: String },
    /// A container runs without the user namespace that its project requires.
    UserNamespace { reason: String },
    /// Forwarding, the packet filter or the resolver could not be set up.
    Network { error: String },
    /// Another program has changed the host's network, and the repair fails or recurs.
    HostNetwork { cause: String, remedy: String },
    /// The conntrack table, which holds `size` entries, is nearly full.
    ConntrackFull { size: u32 },
    /// The host is running out of `resource`, which the sysctl `setting` limits.
    KernelLimit { resource: String, setting: String, limit: u64 },
    /// This node cannot apply all limits on the connections of projects.
    ConnectionLimits { error: String },
    /// A project has nearly used its share of a conntrack table of `size` entries.
    ConnectionShare { project_id: String, size: u32 },
    /// The proxy does not serve the current routes, which lead to `services`.
    Proxy { error: String, services: BTreeSet<String> },
    /// Another program listens on a port that `services` need.
    PortHeld { text: String, services: BTreeSet<String> },
    /// A route of the host overlaps the mesh's range or the subnet of a network.
    Overlap { text: String, is_wider: bool },
    /// This node cannot hold a floating address.
    Address { ip: IpAddr, error: String },
    /// The candidate at `host` answers for a floating address, but its heartbeats do not arrive.
    HolderUnheard { ip: IpAddr, host: IpAddr },
    /// A floating address has no holder, or several.
    Holders { ip: IpAddr, cause: String },
    /// Two consensus groups exist.
    LocksSplit { text: String },
    /// The consensus group cannot elect a leader.
    LocksNoMajority { text: String },
    /// This node cannot read or write its copy of the consensus group's log, which is in `file`.
    LocksDisk { error: String, file: String },
    /// The consensus group works without some of its voters.
    LocksVoterMissing { text: String },
    /// The consensus group's store is near one of its limits.
    LocksStoreFull { text: String },
    /// This node cannot parse some rows.
    RowsUnreadable,
    /// A route cannot be served as it is written.
    RouteInvalid { route: String, fault: String, services: BTreeSet<String> },
    /// A target of a route has no ready backend.
    RouteNoBackend { route: String, target: String },
    /// A large share of a route's recent answers had a status of 500 or more.
    RouteErrors { route: String, services: BTreeSet<String> },
    /// A certificate was not obtained or renewed.
    Certificate { name: String, error: String, is_usable: bool },
    /// A templated config of a local replica cannot be rendered or applied.
    Template { service: String, error: String },
    /// Blobs of the registry are on one live member only, or with `is_unavailable` on none.
    RegistryCopies { is_unavailable: bool },
    /// This node cannot serve or store its part of the registry.
    Registry { error: String },
    /// A webhook or the scheduled retention of a project fails on this node.
    RegistryProject { project: String, error: String },
    /// The last run of a mirror failed, or no node can run it.
    Mirror { name: String, error: String },
    /// This node cannot send its metrics or logs to a target, or has dropped some.
    Forward { name: String, error: String },
    /// Several attempts in a row to notify a receiver of alerts have failed.
    Receiver { name: String, error: String },
    /// This node cannot evaluate an alerting or recording rule, or cannot read a rule file.
    Rule { name: String, error: String },
    /// The passes of a controller keep failing, or one does not end. The error stays on the node,
    /// because it can name the objects of any project.
    Controller { name: String, is_overdue: bool },
    /// This node cannot listen for GELF messages, or cannot store them.
    Gelf { error: String },
    /// This node cannot read, store or publish a registration of an outside service.
    Registration { error: String },
    /// This node cannot serve the names `*.consul` to hosts or to containers.
    ConsulDns { error: String },
    /// This node cannot listen for Consul's API, on its address or in a granted container.
    ConsulApi { error: String },
    /// This node failed in its latest use of the OIDC provider, or of an issuer of CI tokens.
    Oidc { issuer: String, error: String },
    /// This node cannot adopt or write its host's file of accounts. Without `error`, the host has
    /// accounts of its own or of an earlier mesh.
    Accounts { error: Option<String> },
    /// Robot accounts expire soon, or have just expired. Each name is `PROJECT/NAME`.
    Robots { names: Vec<String> },
    /// An NFS server does not answer. `volumes` lists its volumes that are mounted on this node.
    VolumeServer { server: std::net::SocketAddr, volumes: String },
    /// A container's `SERVICE_*` variables or labels cannot be applied. `subject` is the name of
    /// the container, or of its service.
    Registrator { subject: String, error: String },
    /// This node does not store all requests of its proxy for searches.
    AccessLog { error: String, is_overload: bool },
    /// Pings to the containers of a live peer have failed, or have no result.
    Path { peer: NodeId, path: Path },
    /// A peer's clock differs from this node's by more than a second.
    ClockSkew { peer: NodeId },
    /// A backup, a repository or the recovery key has a problem. Every node reads it from the rows.
    Backup { kind: Kind, subject: Subject, cause: String, remedy: String },
    /// The node's store takes no backups, and its snapshots could not be copied to other stores.
    StoreNotCopied { error: String },
    /// A peer's node process does not answer this node. `path` is that to its containers.
    Unreached { peer: NodeId, path: Path },
    /// A symptom of a newer release.
    #[serde(other)]
    Other,
}

impl Symptom {
    /// Returns false if every node observes the symptom itself, or if no peer would accept the row.
    #[must_use]
    pub fn is_published(&self) -> bool {
        !matches!(
            self,
            Self::Expelled { .. }
                | Self::Mirror { .. }
                | Self::Robots { .. }
                | Self::Backup { .. }
                | Self::Receiver { .. }
                | Self::ClockSkew { .. }
                | Self::Holders { .. }
        )
    }

    /// Returns the name by which the symptom takes turns in a full report.
    fn share(&self) -> String {
        match self {
            Self::RouteInvalid { route: name, .. }
            | Self::RouteNoBackend { route: name, .. }
            | Self::RouteErrors { route: name, .. }
            | Self::Template { service: name, .. }
            | Self::RegistryProject { project: name, .. }
            | Self::Backup { subject: Subject { name, .. }, .. } => format!("object/{name}"),
            Self::Certificate { name, .. } => format!("domain/{}", Vec::from_iter(name.rsplit('.')).join(".")),
            _ => String::new(),
        }
    }

    /// Returns the time for which the symptom must last before it is reported.
    fn delay_ms(&self) -> Ms {
        match self {
            // The first pings to a peer take a few seconds.
            Self::Path { path: Path::Unknown, .. } => 10_000,
            // A dead host misses pings before it misses heartbeats. Without the delay, it would
            // first be diagnosed as a closed port.
            Self::Path { .. } => 3_000,
            // A node that starts alone waits 20 s for the others.
            Self::Unsettled => 25_000,
            // An election takes a moment.
            Self::Holders { .. } => 3_000,
            // One listing can fail because of a concurrent removal.
            Self::Inventory { .. } => 3_000,
            // These occur briefly while a proxy or a container starts.
            Self::Proxy { .. } | Self::RouteNoBackend { .. } | Self::ClockSkew { .. } => 1_000,
            _ => 0,
        }
    }
}

/// The time at which this node first observed each of its current symptoms.
#[derive(Debug, Default)]
pub struct Onsets(BTreeMap<Symptom, Ms>);

impl Onsets {
    /// Returns true if the last round had no symptom, not even one too young to be a finding.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the symptoms of one round, and returns those that have lasted long enough.
    pub fn update(&mut self, symptoms: Vec<Symptom>, now: Ms) -> Vec<Finding> {
        let before = std::mem::take(&mut self.0);
        for symptom in symptoms {
            let since_ms = before.get(&symptom).copied().unwrap_or(now);
            self.0.insert(symptom, since_ms);
        }
        let findings: Vec<Finding> = self
            .0
            .iter()
            .filter(|(symptom, since_ms)| now >= *since_ms + symptom.delay_ms())
            .map(|(symptom, since_ms)| Finding { symptom: symptom.clone(), since_ms: *since_ms })
            .collect();
        crate::fair::take(findings, FINDINGS_MAX, |finding| finding.symptom.share())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_path_is_reported_only_if_it_stays_silent() {
        let silent = || vec![Symptom::Path { peer: "n2".into(), path: Path::Silent }];
        let mut onsets = Onsets::default();
        assert_eq!(onsets.update(silent(), 0), []);
        assert_eq!(onsets.update(Vec::new(), 2_000), []);
        assert_eq!(onsets.update(silent(), 4_000), []);
        assert_eq!(onsets.update(silent(), 8_000)[0].since_ms, 4_000);
    }

    #[test]
    fn the_findings_of_one_project_hide_no_others() {
        let template = |service: String| Symptom::Template { service, error: String::new() };
        let others = [template("shop_web".to_owned()), Symptom::Gelf { error: String::new() }];
        let all = (0..FINDINGS_MAX).map(|number| template(format!("a_{number}"))).chain(others.clone());
        let findings = Onsets::default().update(all.collect(), 0);
        assert_eq!(findings.iter().filter(|finding| others.contains(&finding.symptom)).count(), 2);
    }

    #[test]
    fn a_symptom_of_a_newer_release_is_kept_as_unknown() {
        let finding: Finding = serde_json::from_str(r#"{"symptom":{"type":"fan","rpm":0},"since_ms":1}"#).unwrap();
        assert_eq!(finding.symptom, Symptom::Other);
    }

    #[test]
    fn large_findings_about_routes_leave_space_for_the_others() {
        let errors = |route: &str, count: usize| {
            let services = (0..count).map(|number| format!("{number:0250}")).collect();
            Finding { symptom: Symptom::RouteErrors { route: route.to_owned(), services }, since_ms: 0 }
        };
        let kept = [errors("small", 1), Finding { symptom: Symptom::DiskLow { inodes: false }, since_ms: 0 }];
        assert_eq!(Report::new(1, [&[errors("a", 256), errors("b", 256)], &kept[..]].concat()).findings, kept);
    }
}
