//! The recovery key of the mesh, which is an internal secret.
//!
//! Each key has a secret of its own with a random name. If two nodes create a key at once, or on
//! both sides of a partition, neither write replaces the other. The oldest key is the one to keep,
//! and a backup adds all keys to its repository, so each of them opens it.

use super::{Backups, failed};
use backup::{Error, ErrorKind, Key};
use base::poll::Attempts;
use p2p::mesh::Actor;
use scheduler::steward::{Rank, rank};
use secrets::{Edit, Record, SecretError};
use service::FileKind;
use std::collections::BTreeMap;
use std::time::Duration;

const PREFIX: &str = "backup:key:";
/// The label of a key that an administrator has seen.
const SHOWN: &str = "shown";
/// The label of a key that an administrator gave. It precedes the generated keys.
const GIVEN: &str = "given";
/// Maximum number of keys. restic tries 20 keys of a repository.
const KEYS_MAX: usize = 16;
/// The record of a secret can reach this node before its value and the key that decrypts it.
const ARRIVAL_ATTEMPTS: usize = 25;
const ARRIVAL_PAUSE: Duration = Duration::from_millis(200);
/// The first backups of all nodes may be due in the same second. Each node waits this long for each
/// node before it, so that usually only one creates a key.
const PATIENCE_MS: u64 = 400;
const RANK_MAX: Rank = Rank(25);

fn unreadable(error: SecretError) -> Error {
    failed("read the recovery key", error)
}

impl Backups {
    async fn key_records(&self) -> Result<Vec<Record>, Error> {
        let mut records = self.secrets.list_internal(PREFIX).await.map_err(unreadable)?;
        records.sort_by_key(|record| (!record.labels.contains_key(GIVEN), record.created_ms));
        Ok(records)
    }

    /// Returns the keys that this node can decrypt, each with its record.
    async fn stored_keys(&self) -> Result<Vec<(Record, Key)>, Error> {
        self.secrets.check_access().await.map_err(unreadable)?;
        let mut attempts = Attempts::at_most(ARRIVAL_ATTEMPTS, ARRIVAL_PAUSE);
        while attempts.next().await {
            let records = self.key_records().await?;
            let mut keys = Vec::new();
            for record in &records {
                match self.secrets.value(FileKind::Secret, &record.name, &record.version).await {
                    Ok(value) => keys.push((record.clone(), Key::new(&String::from_utf8_lossy(&value)))),
                    Err(error) => tracing::debug!("{error}"),
                }
            }
            if records.is_empty() || !keys.is_empty() {
                // Only a generated key can create a repository.
                keys.sort_by_key(|(_, key)| !key.is_generated());
                return Ok(keys);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the keys of the mesh, the main one first. There may be none.
    pub(super) async fn known_keys(&self) -> Result<Vec<Key>, Error> {
        Ok(self.stored_keys().await?.into_iter().map(|(_, key)| key).collect())
    }

    /// Returns the keys of the mesh, the main one first. Creates one if there is none.
    pub(crate) async fn keys(&self) -> Result<Vec<Key>, Error> {
        let _creating = self.shared.creating_key.lock().await;
        let mut keys = self.known_keys().await?;
        if keys.is_empty() {
            let ranking = self.controllers.ranking();
            let rank = rank(PREFIX, &self.me, ranking.candidates.keys()).unwrap_or(Rank::FIRST).min(RANK_MAX);
            let mut looks = Attempts::within(Duration::from_millis(rank.turn_at(0, PATIENCE_MS)), ARRIVAL_PAUSE);
            while !keys.iter().any(Key::is_generated) && looks.again().await {
                keys = self.known_keys().await?;
            }
        }
        if !keys.iter().any(Key::is_generated) {
            let key = Key::generate();
            let actor = Actor { who: "backups".to_owned(), from: "node".to_owned() };
            self.add_key(&key, &[], &actor).await?;
            keys.insert(0, key);
        }
        Ok(keys)
    }

    /// Makes `key` the main recovery key, unless the mesh has it. The other keys stay valid.
    pub(crate) async fn install_key(&self, key: &Key, actor: &Actor) -> Result<(), Error> {
        let _creating = self.shared.creating_key.lock().await;
        let Some((record, _)) = self.stored_keys().await?.into_iter().find(|(_, known)| known == key) else {
            return self.add_key(key, &[GIVEN, SHOWN], actor).await;
        };
        self.mark_shown(&record, actor).await
    }

    async fn mark_shown(&self, record: &Record, actor: &Actor) -> Result<(), Error> {
        let mut labels = record.labels.clone();
        match labels.insert(SHOWN.to_owned(), String::new()) {
            Some(_) => Ok(()),
            None => self.write_key(&record.name, Some(record), labels, None, actor).await,
        }
    }

    async fn add_key(&self, key: &Key, labels: &[&str], actor: &Actor) -> Result<(), Error> {
        if self.key_records().await?.len() >= KEYS_MAX {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("the mesh has the maximum of {KEYS_MAX} recovery keys"),
            ));
        }
        let name = format!("{PREFIX}{}", hex::encode(rand::random::<[u8; 8]>()));
        let labels = labels.iter().map(|label| ((*label).to_owned(), String::new())).collect();
        self.write_key(&name, None, labels, Some(key), actor).await
    }

    async fn write_key(
        &self,
        name: &str,
        before: Option<&Record>,
        labels: BTreeMap<String, String>,
        key: Option<&Key>,
        actor: &Actor,
    ) -> Result<(), Error> {
        let value = key.map(|key| key.expose().as_bytes());
        let now_ms = self.clock.unix_ms();
        let edit = Edit { kind: FileKind::Secret, name, before, labels, value, templated: false, now_ms };
        let written = self.secrets.write_internal(&edit, actor).await;
        written.map(drop).map_err(|error| failed("store the recovery key", error))
    }

    /// Returns the keys for an administrator, and notes that they were shown.
    pub(crate) async fn show_keys(&self, actor: &Actor) -> Result<Vec<Key>, Error> {
        let keys = self.keys().await?;
        // A key that has arrived meanwhile is not shown.
        for (record, _) in self.stored_keys().await?.into_iter().filter(|(_, key)| keys.contains(key)) {
            // After a failure, the key merely still counts as unsaved.
            let _ = self.mark_shown(&record, actor).await;
        }
        Ok(keys)
    }

    /// Returns true if the mesh has a recovery key that nobody has asked for yet.
    pub(crate) async fn has_unseen_key(&self) -> bool {
        let is_unseen = |record: &Record| !record.labels.contains_key(SHOWN) && self.secrets.can_decrypt(record);
        self.key_records().await.is_ok_and(|records| records.iter().any(is_unseen))
    }
}
