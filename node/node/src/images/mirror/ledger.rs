//! Keeps a mirror's ledger in the table `mirror-ledger`, so that any node can run the mirror next.

use futures::future::BoxFuture;
use image::mirror::Ledger;
use p2p::Mesh;
use p2p::table::{Body, Key, Row, Table};
use std::io;

/// The rows of one policy. Their ids are `POLICY-ID/KEY`.
pub(super) struct Rows {
    mesh: Mesh,
    prefix: String,
}

impl Rows {
    pub(super) fn new(mesh: &Mesh, policy_id: &str) -> Self {
        Self { mesh: mesh.clone(), prefix: format!("{policy_id}/") }
    }

    async fn rows(&self) -> io::Result<Vec<Row>> {
        let rows = self.mesh.rows_with(Table::MIRROR_LEDGER, &self.prefix, true).await.map_err(io::Error::other)?;
        Ok(rows.into_iter().filter(|row| !row.deleted).collect())
    }

    /// Deletes all rows.
    pub(super) async fn clear(&self) -> io::Result<()> {
        for row in self.rows().await? {
            self.mesh.delete(row.key, None).await.map_err(io::Error::other)?;
        }
        Ok(())
    }
}

impl Ledger for Rows {
    fn load(&self) -> BoxFuture<'_, io::Result<Vec<Vec<u8>>>> {
        let bytes = |row: Row| {
            let record = row.body.parse::<serde_json::Value>().map_err(io::Error::other)?;
            Ok(serde_json::to_vec(&record)?)
        };
        Box::pin(async move { self.rows().await?.into_iter().map(bytes).collect() })
    }

    fn save(&self, key: String, record: Option<Vec<u8>>) -> BoxFuture<'_, io::Result<()>> {
        let key = Key::global(Table::MIRROR_LEDGER, format!("{}{key}", self.prefix));
        Box::pin(async move {
            let Some(record) = record else {
                return self.mesh.delete(key, None).await.map(drop).map_err(io::Error::other);
            };
            let body = Body::json(&serde_json::from_slice::<serde_json::Value>(&record)?).map_err(io::Error::other)?;
            self.mesh.put(key, body).await.map(drop).map_err(io::Error::other)
        })
    }
}
