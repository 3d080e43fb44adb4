//! Follows the names of the services that clients have registered, which no image may choose.

use catalog::registration::{ExternalNode, Registration};
use p2p::Mesh;
use p2p::mesh::Change;
use p2p::table::{Row, Table};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::mpsc;

/// The names in one table, in lower case.
#[derive(Debug)]
pub(super) struct ClientNames {
    table: Table,
    changes: mpsc::Receiver<Change>,
    by_key: BTreeMap<String, Vec<String>>,
    /// True if the table must be read again.
    is_stale: bool,
}

impl ClientNames {
    /// Returns `None` if the node is shutting down, as do the other functions.
    pub(super) async fn watch(mesh: &Mesh, table: Table) -> Option<Self> {
        Some(Self { table, changes: mesh.watch(table).await.ok()?, by_key: BTreeMap::new(), is_stale: true })
    }

    pub(super) async fn current(&mut self, mesh: &Mesh) -> Option<BTreeSet<String>> {
        while let Ok(change) = self.changes.try_recv() {
            self.take(change);
        }
        if std::mem::take(&mut self.is_stale) {
            self.by_key.clear();
            for row in mesh.rows_with(self.table, "", true).await.ok()? {
                self.set_row(&row);
            }
        }
        Some(self.by_key.values().flatten().cloned().collect())
    }

    /// Waits until the names may differ. Cancelling it loses no change.
    pub(super) async fn changed(&mut self) -> Option<()> {
        loop {
            let change = self.changes.recv().await?;
            if self.take(change) {
                return Some(());
            }
        }
    }

    fn take(&mut self, change: Change) -> bool {
        match change {
            Change::Row(row) => self.set_row(&row),
            Change::Gone(key) => self.by_key.remove(&key.id).is_some(),
            Change::Lagged => {
                self.is_stale = true;
                true
            }
        }
    }

    fn set_row(&mut self, row: &Row) -> bool {
        let names = if row.deleted { Vec::new() } else { names_in(self.table, &row.body.0) };
        if names.is_empty() {
            return self.by_key.remove(&row.key.id).is_some();
        }
        self.by_key.insert(row.key.id.clone(), names.clone()) != Some(names)
    }
}

fn names_in(table: Table, body: &[u8]) -> Vec<String> {
    let rows = match table {
        Table::REGISTRATION => Vec::from_iter(Registration::parse(body)),
        _ => ExternalNode::parse(body).unwrap_or_default().registrations,
    };
    let services = rows.into_iter().filter(|row| !row.is_derived).filter_map(|row| row.service);
    services.map(|service| service.name.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use catalog::registration::Service;

    #[test]
    fn only_a_client_reserves_a_name() {
        let names = |is_derived| {
            let service = Some(Service { id: "one".to_owned(), name: "PG".to_owned(), ..Service::default() });
            let row = Registration { v: 1, service, checks: Vec::new(), is_derived };
            names_in(Table::REGISTRATION, &serde_json::to_vec(&row).unwrap())
        };
        assert_eq!(names(false), ["pg"]);
        assert!(names(true).is_empty());
    }
}
