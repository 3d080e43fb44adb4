//! The requests and the response of backups and restores of the whole mesh.

use super::Confidential;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Asks for a backup of the state and of the volumes of all services.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct MeshBackupAsk {
    /// `mesh`, a folder of the node that answers, or `s3:URL/BUCKET[/PREFIX]`.
    pub to: String,
    /// `AWS_*=VALUE` lines. The default is the secret of a policy that names the bucket.
    #[serde(default)]
    pub credentials: Option<Confidential>,
}

/// Asks for a restore of the state, the images and the volumes.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MeshRestoreAsk {
    /// Each is `mesh`, a folder of the node that answers, or `s3:URL/BUCKET[/PREFIX]`.
    pub from: Vec<String>,
    /// The recovery key. The default is that of this mesh.
    pub key: Option<Confidential>,
    /// `AWS_*=VALUE` lines.
    pub credentials: Option<Confidential>,
    /// The beginnings of the ids of snapshots to use instead of the newest, separated by commas.
    pub snapshot: Option<String>,
    /// Also replace the entries, labels and volumes that exist.
    pub replace: bool,
}

/// The steps and the problems of a backup or a restore of the mesh.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MeshReport {
    pub steps: Vec<MeshStep>,
    pub warnings: Vec<String>,
    /// One line for each part that was not backed up or restored.
    pub failures: Vec<String>,
}

/// One finished part of a backup or a restore.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct MeshStep {
    /// For example `volume n1:data`.
    pub subject: String,
    /// For example `restored`.
    pub result: String,
    /// The id of the snapshot.
    pub snapshot: Option<String>,
    /// The time of the snapshot, in ms since 1970.
    pub time_ms: Option<u64>,
}
