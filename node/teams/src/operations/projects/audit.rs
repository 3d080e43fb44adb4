//! Selects the entries of the audit log that concern one project.

use crate::Context;
use base::tables::{Format, Ids, Owner, Record, Table};
use client::view::AuditEntry;
use client::{Problem, request};
use fleet::Fleet;
use operation::accounts::{current, refused};
use operation::{Call, FleetOperation};

/// Replaces the text of an entry that can name foreign objects.
const SHARED: &str = "an action that also touches objects outside the project";

pub(crate) static AUDIT_LOG: Record<Stored> =
    Record { table: Table::AUDIT, ids: Ids::All, format: Format::JSON, check: |_, _| Ok(()), owner: Owner::Mesh };

/// A row of the audit log.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Stored {
    #[serde(flatten)]
    entry: AuditEntry,
    /// The id of the project of each object. It is empty for an object that no project owns.
    #[serde(default)]
    projects: Vec<String>,
}

impl FleetOperation<Context> for request::ProjectAudit {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Vec<AuditEntry>, Problem> {
        let id = current(fleet).await?.project(&self.project).map_err(refused)?.id.clone();
        let detail = "a host without a mesh records changes as events: shoal events --filter type=audit --since 24h";
        let process = fleet.process().ok_or_else(|| Problem::refused(detail))?;
        let mut entries = Vec::new();
        for Stored { mut entry, projects } in AUDIT_LOG.values(&process.mesh).await? {
            if call.rights.mesh.is_none() && projects.iter().any(|other| *other != id) {
                SHARED.clone_into(&mut entry.what);
            }
            if projects.contains(&id) {
                entries.push(entry);
            }
        }
        entries.sort_by_key(|entry| entry.at_ms);
        Ok(entries)
    }
}
