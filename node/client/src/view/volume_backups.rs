//! The requests and responses of the backups of volumes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{BackupTarget, Retention};

/// A text that is never printed for debugging.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Confidential(pub String);

impl std::fmt::Debug for Confidential {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("(hidden)")
    }
}

/// The repositories of a request, and the secrets that open them.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Repositories {
    /// Each is `mesh`, a folder of the node that does the work, or `s3:URL/BUCKET[/PREFIX]`. The
    /// default is `mesh` and the targets of the backup policies.
    #[schemars(with = "Vec<String>")]
    pub targets: Vec<BackupTarget>,
    /// A recovery key to use instead of the mesh's.
    pub key: Option<Confidential>,
    /// `AWS_*=VALUE` lines. The default is the secret of a policy that has the same bucket.
    pub credentials: Option<Confidential>,
}

/// A request to back up volumes of one node as one snapshot.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeBackupAsk {
    /// The default is the node that answers if it has the volumes, or else their home.
    pub node: Option<String>,
    pub volumes: Vec<String>,
    /// Omit the other volumes of the containers that use these.
    pub only: bool,
    /// A command to run in the container first. The default is that of the policy.
    pub before: Option<Vec<String>>,
    /// A command to run in the container afterwards. The default is that of the policy.
    pub after: Option<Vec<String>>,
    /// If given, the other manual snapshots of the volumes are deleted. Those of a policy stay.
    pub keep: Option<Retention>,
    pub to: Repositories,
}

/// A request to list snapshots.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SnapshotsAsk {
    /// Only the snapshots that hold this volume.
    pub volume: Option<String>,
    pub from: Repositories,
}

/// A request to delete snapshots, and to free their space.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeForgetAsk {
    /// The beginning of each id. The last backup of a policy is refused.
    pub snapshots: Vec<String>,
    pub from: Repositories,
}

/// A request to restore a volume, and the other lost volumes of its replica.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VolumeRestoreAsk {
    /// The name of the volume in the snapshot.
    pub volume: String,
    /// The beginning of an id. The default is the newest snapshot that holds the volume.
    pub snapshot: Option<String>,
    /// The default is the volume's home, or a node that can run the replica if the home is dead.
    pub node: Option<String>,
    /// The name of the restored volume, if it differs.
    pub name: Option<String>,
    /// Replace the data of an existing volume.
    pub replace: bool,
    pub from: Repositories,
}

/// The progress and the result of a backup, a listing, a restore or a verification.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BackupJob {
    /// The id of the node that does the work.
    pub node: String,
    pub id: String,
    /// The current phase and its repository.
    pub step: String,
    pub bytes: u64,
    /// 0 if unknown.
    pub total_bytes: u64,
    pub ended: bool,
    /// True once the job was asked to end. It may still have done its work.
    pub cancelled: bool,
    /// The failures. A job can fail in one repository and succeed in another.
    pub problems: Vec<String>,
    pub warnings: Vec<String>,
    /// The effects of the job, as sentences.
    pub notes: Vec<String>,
    /// The snapshots that were made, listed or restored.
    pub snapshots: Vec<SnapshotView>,
    /// The restored volumes, each as `NODE:VOLUME`.
    pub volumes: Vec<String>,
}

/// A snapshot in one repository.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SnapshotView {
    pub id: String,
    /// `NODE:/FOLDER`, or the address of a bucket.
    pub repository: String,
    /// The snapshot holds every write before this time, in Unix milliseconds.
    pub time_ms: u64,
    /// The node that had the volumes.
    pub host: String,
    pub service: Option<String>,
    pub slot: Option<u32>,
    pub volumes: Vec<String>,
    /// True if the snapshot holds the state of a mesh.
    pub mesh: bool,
    /// The size of all files.
    pub bytes: u64,
    /// The bytes by which the repository grew.
    pub added_bytes: u64,
}

/// The keys that encrypt the backups of the mesh.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryKeys {
    /// The main key comes first. Nodes that could not reach each other may have created more.
    pub keys: Vec<Confidential>,
}
