//! The rows of receivers, silences and notifications.
//!
//! A receiver is the internal secret `receiver:NAME`. Its value is the [`Access`] and its label
//! `settings` is the [`Receiver`], so one write replaces both.

use alerts::Alert;
use alerts::notify::{Access, Delivery, Entry, History, Inhibition, Notice, Receiver, Silence};
use base::Clock;
use base::tables::{self, Format, Ids, Owner, Table, Write};
use p2p::Mesh;
use p2p::mesh::{Actor, Durability, Error};
use scheduler::condition::report::Symptom;
use secrets::{Edit, Record, SecretError, Secrets};
use serde::Serialize;
use serde::de::DeserializeOwned;
use service::{FileKind, Ms};
use std::collections::BTreeMap;

pub(super) const RECEIVERS: &str = "receiver:";
const SETTINGS: &str = "settings";

/// The silences, by id.
pub(crate) static SILENCES: tables::Record<Silence> = rows(Table::MUTING, "silence/", Owner::User);
/// The operators' inhibition rules, by name.
pub(crate) static INHIBITIONS: tables::Record<Inhibition> = rows(Table::MUTING, "inhibition/", Owner::User);
/// The alerts of other programs, by fingerprint.
pub(crate) static POSTED: tables::Record<Notice> = rows(Table::NOTIFICATION, "posted/", Owner::Mesh);
/// The state of the messages about each alert, by `RECEIVER/FINGERPRINT`.
pub(super) static LOG: tables::Record<Entry> = rows(Table::NOTIFICATION, "log/", Owner::Mesh);
/// The last attempts, by receiver.
static HISTORIES: tables::Record<History> = rows(Table::NOTIFICATION, "history/", Owner::Mesh);

const fn rows<T: Serialize + DeserializeOwned>(
    table: Table,
    prefix: &'static str,
    owner: Owner<T>,
) -> tables::Record<T> {
    // Parsing a matcher compiles its regular expression, and the other rows can be many.
    let format = Format { is_slow: true, ..Format::JSON_V1 };
    tables::Record { table, ids: Ids::Below(prefix), format, check: |_, _| Ok(()), owner }
}

#[derive(Debug, Clone)]
pub(crate) struct Store {
    pub(crate) mesh: Mesh,
    pub(crate) secrets: Secrets,
    pub(crate) clock: Clock,
}

impl Store {
    /// Returns the receivers, sorted by name.
    pub(crate) async fn receivers(&self) -> Result<Vec<Receiver>, SecretError> {
        let receiver = |record: &Record| {
            let receiver = (Format::<Receiver>::JSON_V1.decode)(record.labels.get(SETTINGS)?.as_bytes()).ok()?;
            let is_valid = record.name == secret_name(&receiver.name) && service::check_name(&receiver.name).is_ok();
            (is_valid && receiver.route.check().is_ok()).then_some(receiver)
        };
        Ok(self.secrets.list_internal(RECEIVERS).await?.iter().filter_map(receiver).collect())
    }

    /// Creates or replaces a receiver, and forgets the answers to its predecessor.
    pub(crate) async fn put(&self, receiver: &Receiver, access: &Access, actor: &Actor) -> Result<(), SecretError> {
        let name = &secret_name(&receiver.name);
        let before = self.secrets.get_internal(name).await?;
        let settings = (Format::<Receiver>::JSON_V1.encode)(receiver);
        let labels = BTreeMap::from([(SETTINGS.to_owned(), String::from_utf8_lossy(&settings).into())]);
        let value = (Format::<Access>::JSON_V1.encode)(access);
        let value = Some(value.as_slice());
        let now_ms = self.clock.unix_ms();
        let edit =
            Edit { kind: FileKind::Secret, name, before: before.as_ref(), labels, value, templated: false, now_ms };
        self.secrets.write_internal(&edit, actor).await?;
        Ok(self.write(HISTORIES.delete(&receiver.name)).await?)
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
        let value = self.secrets.value(FileKind::Secret, &record.name, &record.version).await?;
        Ok((Format::<Access>::JSON_V1.decode)(&value).ok())
    }

    pub(crate) async fn silences(&self) -> Result<Vec<Silence>, Error> {
        Ok(SILENCES.list(&self.mesh).await?.into_iter().map(|(id, silence)| Silence { id, ..silence }).collect())
    }

    /// Returns the built-in rules, followed by those of the operators.
    pub(crate) async fn inhibitions(&self) -> Result<Vec<Inhibition>, Error> {
        let rows = INHIBITIONS.values(&self.mesh).await?;
        Ok(Inhibition::built_in().into_iter().chain(rows).collect())
    }

    /// Returns the alerts of other programs by fingerprint, including the expired ones.
    pub(crate) async fn posted(&self) -> Result<BTreeMap<String, Notice>, Error> {
        POSTED.list(&self.mesh).await.map(BTreeMap::from_iter)
    }

    /// Returns the firing alerts among `own` and `posted`, by fingerprint.
    pub(crate) fn firing(own: &[Alert], posted: &BTreeMap<String, Notice>, now: Ms) -> BTreeMap<String, Notice> {
        let posted = posted.values().filter(|alert| alert.fires_at(now));
        let posted = posted.map(|alert| Notice { ends_ms: None, ..alert.clone() });
        posted.chain(own.iter().filter_map(Notice::of)).map(|alert| (alert.fingerprint(), alert)).collect()
    }

    /// Returns the history of each receiver.
    pub(crate) async fn histories(&self) -> Result<BTreeMap<String, History>, Error> {
        HISTORIES.list(&self.mesh).await.map(BTreeMap::from_iter)
    }

    /// Adds an attempt to the history of its receiver.
    pub(crate) async fn record(&self, delivery: Delivery) -> Result<(), Error> {
        let name = delivery.receiver.clone();
        let mut history = HISTORIES.get(&self.mesh, &name).await?.unwrap_or_default();
        history.record(delivery);
        self.write(HISTORIES.put(&name, &history)).await
    }

    /// Deletes the histories of all receivers except these.
    pub(super) async fn keep_histories(&self, receivers: &[Receiver]) -> Result<(), Error> {
        for name in self.histories().await?.keys() {
            if !receivers.iter().any(|receiver| receiver.name == *name) {
                self.write(HISTORIES.delete(name)).await?;
            }
        }
        Ok(())
    }

    /// Queues a write or a deletion. Later reads on this node see it. The result is not awaited,
    /// because a message must go out even if the disk is stuck.
    pub(crate) async fn write(&self, write: Write) -> Result<(), Error> {
        write.begin(&self.mesh).await.map(drop)
    }
}

/// Returns a symptom for each receiver that fails.
pub(super) async fn failures(mesh: Mesh) -> Vec<Symptom> {
    let histories = HISTORIES.list(&mesh).await.unwrap_or_default();
    let symptom = |(name, history): (String, History)| {
        let Delivery { partial, answer, .. } = history.failure()?;
        let error = if *partial { answer.clone() } else { format!("it takes no messages: {answer}") };
        Some(Symptom::Receiver { name, error })
    };
    histories.into_iter().filter_map(symptom).collect()
}

fn secret_name(receiver: &str) -> String {
    format!("{RECEIVERS}{receiver}")
}
