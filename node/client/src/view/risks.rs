//! The precautions that a mesh lacks, and the cost of losing each of its hosts and sites.

use scheduler::condition::Subject;
use scheduler::failure::Impact;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The risks of a mesh. They are no health conditions, because nothing is broken yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RiskReport {
    /// The risks, ordered by kind and name. They include the accepted ones.
    pub risks: Vec<Risk>,
    /// One entry for each host that runs, and then for each site if there are several.
    pub failures: Vec<FailureCost>,
}

/// One missing precaution.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Risk {
    pub kind: RiskKind,
    pub subject: Subject,
    /// One line that says what is missing.
    pub cause: String,
    /// One line with the command or the key that ends the risk.
    pub remedy: String,
    /// The reason that somebody gave for accepting the risk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted: Option<String>,
}

/// The kinds of risks, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RiskKind {
    NoBackup,
    NoReceiver,
    CertificateExpiring,
    NoOffsiteCopy,
    BackupUnverified,
    SingleHost,
    HostOutage,
    SingleReplica,
    SiteOutage,
}

impl fmt::Display for RiskKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(out)
    }
}

/// The predicted cost of the sudden loss of a host or a site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct FailureCost {
    /// The name of the node or the site.
    pub name: String,
    pub is_site: bool,
    /// The effects on services, floating addresses and locks, the heaviest first.
    pub impacts: Vec<Impact>,
    /// The volumes that are lost if the hosts never return, the oldest copy first.
    pub volumes: Vec<LostVolume>,
}

/// A volume or a host path on a lost host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct LostVolume {
    pub service: String,
    pub name: String,
    /// The moment of the newest backup or standby copy that is left, in ms since 1970. Absent if
    /// all data is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_ms: Option<u64>,
}

/// The acceptance of a risk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RiskAcceptance {
    /// One line of at most 200 bytes. Everybody who sees the risk can read it.
    pub reason: String,
}
