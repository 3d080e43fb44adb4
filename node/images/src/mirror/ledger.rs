//! Keeps a mirror's ledger in the table `mirror-ledger`, so that any node can run the mirror next.

use base::tables::{Format, Ids, Owner, Record, Table};
use futures::future::BoxFuture;
use image::mirror::Ledger;
use p2p::Mesh;
use std::io;
use std::time::Duration;

/// A restore may write a ledger long before its policy.
const GRACE: Duration = Duration::from_secs(24 * 3_600);

/// The mirror parses the rows itself, because it must not run without a damaged one.
pub static LEDGERS: Record<Vec<u8>> = Record {
    table: Table::MIRROR_LEDGER,
    ids: Ids::All,
    format: Format::BYTES,
    check: |_, _| Ok(()),
    owner: Owner::ByPrefix {
        table: Table::MIRROR_POLICY,
        prefix: |row| Ok(format!("{}/", super::POLICIES.parse(row)?.id)),
        grace: GRACE,
    },
};

/// The rows of one policy. Their ids are `POLICY-ID/KEY`.
pub(super) struct Rows {
    mesh: Mesh,
    prefix: String,
}

impl Rows {
    pub(super) fn new(mesh: &Mesh, policy_id: &str) -> Self {
        Self { mesh: mesh.clone(), prefix: format!("{policy_id}/") }
    }

    /// Deletes all rows.
    pub(super) async fn clear(&self) -> Result<(), p2p::mesh::Error> {
        for (id, _) in LEDGERS.list_below(&self.mesh, &self.prefix).await? {
            LEDGERS.delete(&id).apply(&self.mesh).await?;
        }
        Ok(())
    }
}

impl Ledger for Rows {
    fn load(&self) -> BoxFuture<'_, io::Result<Vec<Vec<u8>>>> {
        Box::pin(async move {
            let rows = LEDGERS.list_below(&self.mesh, &self.prefix).await.map_err(io::Error::other)?;
            Ok(rows.into_iter().map(|(_, record)| record).collect())
        })
    }

    fn save(&self, key: String, record: Option<Vec<u8>>) -> BoxFuture<'_, io::Result<()>> {
        let write = LEDGERS.set(&format!("{}{key}", self.prefix), record.as_ref());
        Box::pin(async move { write.apply(&self.mesh).await.map(drop).map_err(io::Error::other) })
    }
}
