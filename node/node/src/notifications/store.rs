//! The rows of receivers, silences and notifications.
//!
//! A receiver is the internal secret `receiver:NAME`. Its value is the [`Access`] and its label
//! `settings` is the [`Receiver`], so one write replaces both. The table `muting` has the rows
//! `silence/ID` and `inhibition/NAME`. The table `notification` has `log/RECEIVER/FINGERPRINT`,
//! `history/RECEIVER` and `posted/FINGERPRINT`. A row that cannot be read is skipped.

use crate::Clock;
use crate::secrets::{Edit, Record, SecretError, Secrets};
use alerts::Alert;
use alerts::notify::{Access, Delivery, Entry, History, Inhibition, Notice, Receiver, Silence};
use p2p::Mesh;
use p2p::mesh::{Actor, Durability, Error};
use p2p::table::{Body, Key, Row, Table};
use scheduler::condition::report::Symptom;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use service::{FileKind, Ms};
use std::collections::BTreeMap;

/// Format version of all rows.
const FORMAT: u8 = 1;
pub(super) const RECEIVERS: &str = "receiver:";
pub(super) const LOG: &str = "log/";
pub(super) const POSTED: &str = "posted/";
const HISTORIES: &str = "history/";
const SILENCES: &str = "silence/";
const INHIBITIONS: &str = "inhibition/";
const SETTINGS: &str = "settings";

#[derive(Debug, Clone)]
pub(crate) struct Store {
    pub(crate) mesh: Mesh,
    pub(crate) secrets: Secrets,
    pub(crate) clock: Clock,
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    v: u8,
    #[serde(flatten)]
    value: T,
}

impl Store {
    /// Returns the receivers, sorted by name.
    pub(crate) async fn receivers(&self) -> Result<Vec<Receiver>, SecretError> {
        let receiver = |record: &Record| {
            let receiver: Receiver = parse(record.labels.get(SETTINGS)?.as_bytes())?;
            let is_valid = record.name == secret_name(&receiver.name) && service::check_name(&receiver.name).is_ok();
            (is_valid && receiver.route.check().is_ok()).then_some(receiver)
        };
        Ok(self.secrets.list_internal(RECEIVERS).await?.iter().filter_map(receiver).collect())
    }

    /// Creates or replaces a receiver, and forgets the answers to its predecessor.
    pub(crate) async fn put(&self, receiver: &Receiver, access: &Access, actor: &Actor) -> Result<(), SecretError> {
        let name = &secret_name(&receiver.name);
        let before = self.secrets.get_internal(name).await?;
        let labels = BTreeMap::from([(SETTINGS.to_owned(), String::from_utf8_lossy(&row_body(receiver).0).into())]);
        let value = row_body(access).0;
        let value = Some(value.as_slice());
        let now_ms = self.clock.unix_ms();
        let edit =
            Edit { kind: FileKind::Secret, name, before: before.as_ref(), labels, value, templated: false, now_ms };
        self.secrets.write_internal(&edit, actor).await?;
        Ok(self.write(history_key(&receiver.name), None).await?)
    }

    /// Deletes a receiver. Returns `None` if there is none of this name.
    pub(crate) async fn remove(&self, name: &str, actor: &Actor) -> Result<Option<Durability>, SecretError> {
        let name = secret_name(name);
        if self.secrets.get_internal(&name).await?.is_none() {
            return Ok(None);
        }
        self.secrets.remove(FileKind::Secret, &name, actor).await.map(Some)
    }

    /// Decrypts the URL and the password of a receiver.
    pub(super) async fn access(&self, name: &str) -> Result<Option<Access>, SecretError> {
        let Some(record) = self.secrets.get_internal(&secret_name(name)).await? else { return Ok(None) };
        Ok(parse(&self.secrets.value(FileKind::Secret, &record.name, &record.version).await?))
    }

    pub(crate) async fn silences(&self) -> Result<Vec<Silence>, Error> {
        let rows = read::<Silence>(&self.mesh, Table::MUTING, SILENCES).await?;
        Ok(rows.into_iter().map(|(id, silence)| Silence { id, ..silence }).collect())
    }

    /// Returns the built-in rules, followed by those of the operators.
    pub(crate) async fn inhibitions(&self) -> Result<Vec<Inhibition>, Error> {
        let rows = read::<Inhibition>(&self.mesh, Table::MUTING, INHIBITIONS).await?;
        Ok(Inhibition::built_in().into_iter().chain(rows.into_values()).collect())
    }

    /// Returns the alerts of other programs by fingerprint, including the expired ones.
    pub(crate) async fn posted(&self) -> Result<BTreeMap<String, Notice>, Error> {
        read(&self.mesh, Table::NOTIFICATION, POSTED).await
    }

    /// Returns the firing alerts among `own` and `posted`, by fingerprint.
    pub(crate) fn firing(own: &[Alert], posted: &BTreeMap<String, Notice>, now: Ms) -> BTreeMap<String, Notice> {
        let posted = posted.values().filter(|alert| alert.fires_at(now));
        let posted = posted.map(|alert| Notice { ends_ms: None, ..alert.clone() });
        posted.chain(own.iter().filter_map(Notice::of)).map(|alert| (alert.fingerprint(), alert)).collect()
    }

    /// Returns the history of each receiver.
    pub(crate) async fn histories(&self) -> Result<BTreeMap<String, History>, Error> {
        read(&self.mesh, Table::NOTIFICATION, HISTORIES).await
    }

    /// Adds an attempt to the history of its receiver.
    pub(crate) async fn record(&self, delivery: Delivery) -> Result<(), Error> {
        let key = history_key(&delivery.receiver);
        let row = self.mesh.get(key.clone()).await?;
        let mut history: History = row.and_then(|row| parse(&row.body.0)).unwrap_or_default();
        history.record(delivery);
        self.write(key, Some(row_body(&history))).await
    }

    /// Deletes the histories of all receivers except these.
    pub(super) async fn keep_histories(&self, receivers: &[Receiver]) -> Result<(), Error> {
        for name in self.histories().await?.keys() {
            if !receivers.iter().any(|receiver| receiver.name == *name) {
                self.write(history_key(name), None).await?;
            }
        }
        Ok(())
    }

    /// Queues a write or a deletion. Later reads on this node see it. The result is not awaited,
    /// because a message must go out even if the disk is stuck.
    pub(crate) async fn write(&self, key: Key, body: Option<Body>) -> Result<(), Error> {
        self.mesh.begin(key, body).await.map(drop)
    }
}

/// Returns a symptom for each receiver that fails.
pub(crate) async fn failures(mesh: &Mesh) -> Option<Vec<Symptom>> {
    let histories = read::<History>(mesh, Table::NOTIFICATION, HISTORIES).await.ok()?;
    let symptom = |(name, history): (String, History)| {
        let Delivery { partial, answer, .. } = history.failure()?;
        let error = if *partial { answer.clone() } else { format!("it takes no messages: {answer}") };
        Some(Symptom::Receiver { name, error })
    };
    Some(histories.into_iter().filter_map(symptom).collect())
}

pub(crate) fn silence_key(id: &str) -> Key {
    Key::global(Table::MUTING, format!("{SILENCES}{id}"))
}

pub(crate) fn inhibition_key(name: &str) -> Key {
    Key::global(Table::MUTING, format!("{INHIBITIONS}{name}"))
}

pub(crate) fn posted_key(fingerprint: &str) -> Key {
    Key::global(Table::NOTIFICATION, format!("{POSTED}{fingerprint}"))
}

pub(super) fn log_key(receiver: &str, fingerprint: &str) -> Key {
    Key::global(Table::NOTIFICATION, format!("{LOG}{receiver}/{fingerprint}"))
}

/// Returns the receiver and the fingerprint in the key of a log entry.
pub(super) fn split_log_key(key: &Key) -> Option<(&str, &str)> {
    key.id.strip_prefix(LOG)?.split_once('/')
}

pub(super) fn parse_entry(row: &Row) -> Option<Entry> {
    parse(&row.body.0)
}

/// Encodes a value with the format version.
pub(crate) fn row_body(value: &impl Serialize) -> Body {
    Body::json(&Versioned { v: FORMAT, value }).expect("the value serializes to JSON")
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let Versioned { v, value } = serde_json::from_slice(bytes).ok()?;
    (v == FORMAT).then_some(value)
}

/// Returns the rows below `prefix`, by the rest of their keys.
async fn read<T>(mesh: &Mesh, table: Table, prefix: &'static str) -> Result<BTreeMap<String, T>, Error>
where
    T: DeserializeOwned + Send + 'static,
{
    let rows = mesh.rows_with(table, prefix, true).await?;
    if rows.is_empty() {
        return Ok(BTreeMap::new());
    }
    // Parsing a matcher compiles its regular expression.
    let entry = move |row: &Row| Some((row.key.id.strip_prefix(prefix)?.to_owned(), parse(&row.body.0)?));
    crate::spawn_blocking(move || rows.iter().filter_map(entry).collect()).await.map_err(|_| Error::Stopped)
}

fn history_key(receiver: &str) -> Key {
    Key::global(Table::NOTIFICATION, format!("{HISTORIES}{receiver}"))
}

fn secret_name(receiver: &str) -> String {
    format!("{RECEIVERS}{receiver}")
}
