//! The endpoints for the backups of volumes.

use crate::endpoint::endpoints;
use crate::view::{
    BackupJob, RecoveryKeys, Repositories, SnapshotsAsk, VolumeBackupAsk, VolumeForgetAsk, VolumeRestoreAsk,
};

endpoints! {
    list volume_backup_endpoints;

    /// Start a backup of volumes
    VolumeBackup: Developer[?] POST "/v1/volume-backups" (VolumeBackupAsk) => BackupJob where
        needs_member: true,
        example: r#"{"volumes": ["data"]}"#;

    /// Start to list the snapshots of volumes
    VolumeSnapshots: Developer[?] POST "/v1/volume-backups/list" (SnapshotsAsk) => BackupJob where
        needs_all_rows: false,
        needs_member: true,
        example: r#"{"volume": "data"}"#;

    /// Start to delete snapshots
    VolumeForget: Operator POST "/v1/volume-backups/forget" (VolumeForgetAsk) => BackupJob where
        for_page: false,
        needs_member: true,
        example: r#"{"snapshots": ["4f0c1a9e"]}"#;

    /// Start to restore a volume; a replica that waits for it then starts
    VolumeRestore: Developer[?] POST "/v1/volume-backups/restore" (VolumeRestoreAsk) => BackupJob where
        needs_member: true,
        example: r#"{"volume": "data", "node": "n2"}"#;

    /// Start to read and check all snapshots of repositories
    VolumeVerify: Operator POST "/v1/volume-backups/verify" (Repositories) => BackupJob where
        needs_member: true,
        example: r#"{"targets": ["mesh"]}"#;

    /// Get the progress or the result of a backup, a listing, a restore or a verification
    ///
    /// The job continues without its caller. Its result is kept for ten minutes.
    BackupJobGet(node, id): Developer[?] GET "/v1/volume-backups/jobs/{node}/{id}" => BackupJob where
        needs_all_rows: false,
        needs_member: true;

    /// Cancel a backup, a listing, a restore or a verification
    ///
    /// The job ends once it has thawed its containers, run the command `after` and removed its
    /// unfinished volumes.
    BackupJobCancel(node, id): Developer[?] DELETE "/v1/volume-backups/jobs/{node}/{id}" => BackupJob where
        needs_all_rows: false,
        for_page: false,
        needs_member: true;

    /// Get the recovery key of the mesh, and create it if there is none
    RecoveryKeyShow: Operator POST "/v1/volume-backups/key" => RecoveryKeys, {
        /// Do not count the key as saved; repeat the request without this once it is
        preview: bool,
    } where for_page: false, needs_member: true;
}
