//! The task that runs the dispatcher while this node is the first in the order of notifiers.

use super::deliver::Addressed;
use super::smtp::Missed;
use super::store::{self, Store};
use crate::Handle;
use crate::alerts::Alerts;
use crate::secrets::SecretError;
use alerts::notify::{Action, Delivery, Dispatcher, Facts, Notice, Notification};
use p2p::mesh::{Change, Error};
use p2p::table::{Key, Table, Version};
use scheduler::core::Core;
use scheduler::steward::Rank;
use service::{Ms, Node, NodeId, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::JoinSet;

/// The subject of the rendezvous hash.
const SUBJECT: &str = "notifications";
/// The changes within this time are read together.
const BATCH: Duration = Duration::from_millis(100);
/// The longest pause between two looks at the order of notifiers and at the clock.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The time in which a starting node fetches the rows that it has missed. From its old rows, it
/// would repeat alerts that were resolved long ago.
const CATCH_UP: Duration = Duration::from_secs(5);
/// The pauses in seconds before the attempts for deferred recipients. Greylisting takes minutes.
const REPEAT_PAUSES_S: [u64; 8] = [2, 15, 60, 120, 180, 600, 900, 1_800];
/// The most mails that are kept in memory for deferred recipients.
const REPEATS_MAX: usize = 64;

/// The nodes that can send a message, each with its name. This node comes first.
type Senders = Vec<(NodeId, String)>;

/// The state of this node while it notifies.
struct Notifier {
    store: Store,
    alerts: Alerts,
    dispatcher: Dispatcher,
    facts: Facts,
    posted: BTreeMap<String, Notice>,
    stale: BTreeSet<Part>,
    /// At most one for each receiver.
    deliveries: JoinSet<Attempt>,
    /// The mails for deferred recipients. They do not hold up the next messages to the others.
    repeats: JoinSet<Option<Delivery>>,
}

/// A finished attempt, with everything that is needed to repeat it.
struct Attempt {
    sender: NodeId,
    notification: Notification,
    delivery: Delivery,
    missed: Missed,
}

/// A part of the state that must be read again.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Receivers,
    Muting,
    Posted,
    Firing,
    /// An entry of the log that another node has changed.
    Entry(Key),
}

/// Runs until the node stops.
pub(crate) async fn run(store: Store, alerts: Alerts, handle: Handle) {
    if store.serve().await.is_err() {
        return;
    }
    if store.mesh.members().await.is_ok_and(|members| members.len() > 1) {
        tokio::time::sleep(CATCH_UP).await;
    }
    let mut versions = handle.version.subscribe();
    while !store.mesh.has_stopped() {
        if senders(&store, &handle).await.is_some() {
            // An error means that the node is shutting down.
            let _ = Notifier::new(&store, &alerts).lead(&handle).await;
        } else {
            let _ = tokio::time::timeout(LOOK_EVERY, versions.changed()).await;
        }
        tokio::time::sleep(BATCH).await;
    }
}

/// Returns the senders if this node is the notifier.
async fn senders(store: &Store, handle: &Handle) -> Option<Senders> {
    let me = NodeId::new(store.mesh.id());
    let query = move |core: &Core, _| {
        let can_send = |node: &&Node| node.liveness == NodeLiveness::Alive;
        let nodes = core.trusted().filter(can_send);
        // After a restart, this node's table may lack the latest alerts and messages.
        if !core.settled()
            || scheduler::steward::rank(SUBJECT, &me, core.acting().map(|node| &node.id)) != Some(Rank::FIRST)
        {
            return None;
        }
        let mut senders: Senders = nodes.map(|node| (node.id.clone(), node.name().to_owned())).collect();
        senders.sort_by_key(|(id, _)| *id != me);
        Some(senders)
    };
    handle.query(query).await?
}

impl Notifier {
    fn new(store: &Store, alerts: &Alerts) -> Self {
        Self {
            store: store.clone(),
            alerts: alerts.clone(),
            dispatcher: Dispatcher::default(),
            facts: Facts::default(),
            posted: BTreeMap::new(),
            stale: BTreeSet::from([Part::Receivers, Part::Muting, Part::Posted]),
            deliveries: JoinSet::new(),
            repeats: JoinSet::new(),
        }
    }

    /// Notifies until another node takes over.
    async fn lead(mut self, handle: &Handle) -> Result<(), SecretError> {
        let mesh = self.store.mesh.clone();
        let mut secrets = mesh.watch(Table::SECRET).await?;
        let mut muting = mesh.watch(Table::MUTING).await?;
        let mut rows = mesh.watch(Table::NOTIFICATION).await?;
        let mut alerts = self.alerts.watch();
        let mut versions = handle.version.subscribe();
        self.read_log().await?;
        while let Some(senders) = senders(&self.store, handle).await {
            let now = self.store.clock.unix_ms();
            if !self.stale.is_empty() || self.timeout().is_some_and(|at| at <= now) {
                self.step(now, &senders).await?;
            }
            let pause = self.timeout().map(|at| Duration::from_millis(at.saturating_sub(now)));
            tokio::select! {
                Some(change) = secrets.recv() => self.note(change).await?,
                Some(change) = muting.recv() => self.note(change).await?,
                Some(change) = rows.recv() => self.note(change).await?,
                Ok(()) = alerts.changed() => self.stale.extend([Part::Firing]),
                Ok(()) = versions.changed() => {}
                Some(repeated) = self.repeats.join_next() => {
                    if let Some(delivery) = repeated.map_err(|_| Error::Stopped)? {
                        self.record(delivery).await?;
                    }
                }
                Some(attempt) = self.deliveries.join_next() => {
                    let attempt = attempt.map_err(|_| Error::Stopped)?;
                    let delivery = attempt.delivery.clone();
                    if !attempt.missed.deferred.is_empty() && self.repeats.len() < REPEATS_MAX {
                        self.repeats.spawn(repeat(self.store.clone(), attempt));
                    }
                    self.dispatcher.finished(self.store.clock.unix_ms(), &delivery.receiver, delivery.delivered);
                    // The log is written at once, which keeps the window for a duplicate small.
                    self.step(self.store.clock.unix_ms(), &senders).await?;
                    self.record(delivery).await?;
                }
                () = tokio::time::sleep(pause.unwrap_or(LOOK_EVERY).min(LOOK_EVERY)) => continue,
            }
            tokio::time::sleep(BATCH).await;
            for changes in [&mut secrets, &mut muting, &mut rows] {
                while let Ok(change) = changes.try_recv() {
                    self.note(change).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the time at which a message is due or a posted alert expires.
    fn timeout(&self) -> Option<Ms> {
        self.posted.values().filter_map(|alert| alert.ends_ms).chain(self.dispatcher.poll_timeout()).min()
    }

    async fn read_log(&mut self) -> Result<(), Error> {
        for row in self.store.mesh.rows_with(Table::NOTIFICATION, store::LOG, true).await? {
            if let Some((receiver, fingerprint)) = store::split_log_key(&row.key) {
                self.dispatcher.learn(receiver, fingerprint, store::parse_entry(&row));
            }
        }
        Ok(())
    }

    /// Marks the part of the state that a change of the table concerns.
    async fn note(&mut self, change: Change) -> Result<(), Error> {
        let row = match change {
            Change::Row(row) => row,
            Change::Gone(_) => return Ok(()),
            Change::Lagged => {
                self.stale.extend([Part::Receivers, Part::Muting, Part::Posted]);
                return self.read_log().await;
            }
        };
        let is_own = matches!(row.version, Version::Shared { writer, .. } if writer == self.store.mesh.id());
        self.stale.extend(match row.key.table {
            Table::MUTING => Some(Part::Muting),
            Table::SECRET => row.key.id.contains(store::RECEIVERS).then_some(Part::Receivers),
            _ if row.key.id.starts_with(store::POSTED) => Some(Part::Posted),
            _ => (!is_own && row.key.id.starts_with(store::LOG)).then_some(Part::Entry(row.key)),
        });
        Ok(())
    }

    async fn refresh(&mut self, now: Ms) -> Result<(), SecretError> {
        while let Some(part) = self.stale.pop_first() {
            match part {
                Part::Receivers => {
                    self.facts.receivers = self.store.receivers().await?;
                    self.store.keep_histories(&self.facts.receivers).await?;
                    self.stale.insert(Part::Firing);
                }
                Part::Muting => {
                    self.facts.silences = self.store.silences().await?;
                    self.facts.inhibitions = self.store.inhibitions().await?;
                }
                Part::Posted => {
                    self.posted = self.store.posted().await?;
                    self.stale.insert(Part::Firing);
                }
                Part::Firing if self.facts.receivers.is_empty() => self.facts.firing.clear(),
                Part::Firing => self.facts.firing = Store::firing(&self.alerts.current(), &self.posted, now),
                Part::Entry(key) => {
                    // This node may have written the row again since the change.
                    let entry = self.store.mesh.get(key.clone()).await?.as_ref().and_then(store::parse_entry);
                    if let Some((receiver, fingerprint)) = store::split_log_key(&key) {
                        self.dispatcher.learn(receiver, fingerprint, entry);
                    }
                }
            }
        }
        Ok(())
    }

    async fn step(&mut self, now: Ms, senders: &Senders) -> Result<(), SecretError> {
        self.refresh(now).await?;
        let expired: Vec<_> = self.posted.extract_if(.., |_, alert| !alert.fires_at(now)).collect();
        for (fingerprint, _) in expired {
            self.store.write(store::posted_key(&fingerprint), None).await?;
            self.stale.insert(Part::Firing);
        }
        self.refresh(now).await?;
        // Each alert is compared with each silence and route, which takes a while in a storm.
        let mut dispatcher = std::mem::take(&mut self.dispatcher);
        let facts = std::mem::take(&mut self.facts);
        let decide = crate::spawn_blocking(move || (dispatcher.step(now, &facts), dispatcher, facts));
        let actions;
        (actions, self.dispatcher, self.facts) = decide.await.map_err(|_| Error::Stopped)?;
        for action in actions {
            match action {
                Action::Store { receiver, fingerprint, entry } => {
                    let body = entry.as_ref().map(store::row_body);
                    self.store.write(store::log_key(&receiver, &fingerprint), body).await?;
                }
                Action::Send { notification, detours } => {
                    let sender = senders[detours % senders.len()].clone();
                    self.deliveries.spawn(deliver(
                        self.store.clone(),
                        sender,
                        Addressed { notification, only: Vec::new() },
                    ));
                }
            }
        }
        Ok(())
    }

    async fn record(&self, delivery: Delivery) -> Result<(), Error> {
        let Delivery { receiver, node, delivered, answer, .. } = &delivery;
        tracing::debug!(receiver, node, delivered, answer, "sent a notification");
        if self.facts.receivers.iter().any(|known| known.name == *receiver) {
            self.store.record(delivery).await?;
        }
        Ok(())
    }
}

async fn deliver(store: Store, (sender, name): (NodeId, String), message: Addressed) -> Attempt {
    let outcome = store.send_through(&sender, &message).await;
    let missed = outcome.missed.clone();
    let delivery = outcome.of(&message.notification, name, store.clock.unix_ms());
    Attempt { sender, notification: message.notification, delivery, missed }
}

/// Sends a mail to its deferred recipients, from the node that the server has already seen. Returns
/// the last delivery if every recipient now has the mail.
async fn repeat(store: Store, mut attempt: Attempt) -> Option<Delivery> {
    let mut missed = attempt.missed;
    for pause in REPEAT_PAUSES_S {
        tokio::time::sleep(Duration::from_secs(pause)).await;
        let message = Addressed { notification: attempt.notification, only: missed.deferred.clone() };
        attempt = deliver(store.clone(), (attempt.sender, attempt.delivery.node), message).await;
        if attempt.delivery.delivered {
            missed.has_refused |= attempt.missed.has_refused;
            missed.deferred = attempt.missed.deferred;
        }
        if missed.deferred.is_empty() {
            return (!missed.has_refused).then_some(attempt.delivery);
        }
    }
    None
}
