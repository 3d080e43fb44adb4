//! Secrets that the node stores for itself, such as the private keys of certificates.
//!
//! Their names contain a colon, which the name of a user's secret cannot. The API for secrets does
//! not find them, and no service can mount them. Encryption and backups treat them like any secret.

use super::error::SecretError;
use super::rows::{self, Record};
use super::{Edit, Secrets};
use p2p::mesh::{Actor, Durability};
use service::FileKind;
use std::collections::BTreeSet;

/// Returns true if `name` is the name of an internal secret.
#[must_use]
pub fn is_internal(name: &str) -> bool {
    name.contains(':')
}

impl Secrets {
    /// Returns the internal secrets whose names start with `prefix`, sorted by name.
    pub async fn list_internal(&self, prefix: &str) -> Result<Vec<Record>, SecretError> {
        let records = rows::records(FileKind::Secret).list_below(&self.mesh, prefix).await?;
        Ok(records.into_iter().map(|(_, record)| record).filter(|record| is_internal(&record.name)).collect())
    }

    /// Returns the internal secret with exactly this name.
    pub async fn get_internal(&self, name: &str) -> Result<Option<Record>, SecretError> {
        Ok(rows::records(FileKind::Secret).get(&self.mesh, name).await?)
    }

    /// Writes an internal secret, and deletes its versions before the one that is replaced.
    pub async fn write_internal(&self, edit: &Edit<'_>, actor: &Actor) -> Result<Durability, SecretError> {
        assert!(is_internal(edit.name));
        let (record, durability) = self.store(edit, edit.unchecked_record(), actor).await?;
        let mut needed = BTreeSet::from([record.version]);
        needed.extend(edit.before.map(|before| before.version.clone()));
        self.prune(edit.kind, edit.name, &needed, edit.now_ms).await;
        Ok(durability)
    }
}
