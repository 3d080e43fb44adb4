//! The endpoints that back up and restore the whole mesh.

use crate::endpoint::endpoints;
use crate::problem::ProblemDocument;
use crate::view::{MeshBackupAsk, MeshReport, MeshRestoreAsk};

endpoints! {
    list mesh_backup_endpoints;

    /// Back up the state of the mesh and the volumes of all services to a repository
    MeshBackup: Operator POST "/v1/backup/repository" (MeshBackupAsk) => MeshReport, {
        /// Send server-sent events: `progress` for each step, then `done` or `failed`
        progress: bool,
    } where for_page: false, needs_member: true, events: Some(events), example: r#"{"to": "/mnt/backups"}"#;

    /// Restore the images, the volumes and then the definitions of a mesh from repositories
    ///
    /// A repeated request continues an interrupted one.
    MeshRestore: Operator POST "/v1/restore/repository" (MeshRestoreAsk) => MeshReport, {
        /// Return the plan and change nothing
        dry_run: bool,
        /// Send server-sent events: `progress` for each step, then `done` or `failed`
        progress: bool,
    } where
        needs_all_rows: false,
        for_page: false,
        needs_member: true,
        events: Some(events),
        example: r#"{"from": ["/mnt/backups"]}"#;
}

fn events(generator: &mut schemars::SchemaGenerator) -> serde_json::Value {
    serde_json::json!({"anyOf": [generator.subschema_for::<MeshReport>(), generator.subschema_for::<ProblemDocument>()]})
}
