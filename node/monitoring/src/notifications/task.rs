//! The controller that runs the dispatcher on one member.

use super::deliver::Addressed;
use super::smtp::Missed;
use super::store::{self, LOG, POSTED, Store};
use crate::alerts::Current;
use alerts::notify::{Action, Delivery, Dispatcher, Facts, Notice, Notification};
use base::controller::{Controller, Failure, Next, Ranking, RunsOn, Stage, Subtasks, Turn};
use base::poll::Attempts;
use base::tables::{Feed, Update};
use cluster::Startup;
use p2p::mesh::Error;
use p2p::table::{Row, Table, Version};
use secrets::{SecretError, Secrets};
use service::{Ms, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

/// The changes within this time are read together.
const BATCH: Duration = Duration::from_millis(100);
/// The longest pause between two looks at the clock.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The time in which a starting node fetches the rows that it has missed. From its old rows, it
/// would repeat alerts that were resolved long ago.
const CATCH_UP: Duration = Duration::from_secs(5);
/// The pauses in seconds before the attempts for deferred recipients. Greylisting takes minutes.
const REPEAT_PAUSES_S: [u64; 8] = [2, 15, 60, 120, 180, 600, 900, 1_800];
/// The most mails that are kept in memory for deferred recipients.
const REPEATS_MAX: usize = 64;

struct Notifications {
    store: Store,
    alerts: watch::Receiver<Current>,
    /// Signals the end of a delivery.
    finished: watch::Sender<()>,
    first_delay: Duration,
    notifier: Option<Notifier>,
}

/// The state of this node while it notifies.
struct Notifier {
    store: Store,
    alerts: watch::Receiver<Current>,
    /// The signals of the receivers, of the table `muting` and of the posted alerts.
    signals: [watch::Receiver<()>; 3],
    log: Feed,
    dispatcher: Dispatcher,
    facts: Facts,
    posted: BTreeMap<String, Notice>,
    /// At most one for each receiver.
    deliveries: Subtasks<Attempt>,
    /// The mails for deferred recipients. They do not hold up the next messages to the others.
    repeats: Subtasks<Option<Delivery>>,
}

/// A finished attempt, with everything that is needed to repeat it.
struct Attempt {
    sender: NodeId,
    notification: Notification,
    delivery: Delivery,
    missed: Missed,
}

/// Starts to deliver `alerts`, and to send the messages that other members ask for.
pub async fn start(node: &mut Startup, secrets: Secrets, alerts: watch::Receiver<Current>) -> Result<(), Error> {
    let store = Store { mesh: node.mesh.clone(), secrets, clock: node.clock };
    store.serve().await?;
    let first_delay = if store.mesh.members().await?.len() > 1 { CATCH_UP } else { Duration::ZERO };
    node.symptoms.add_async(&node.mesh, store::failures);
    node.control("notifications", |controller| {
        Notifications { store, alerts, finished: watch::Sender::default(), first_delay, notifier: None }.run(controller)
    });
    Ok(())
}

impl Notifications {
    /// Runs the passes, and never returns.
    async fn run(mut self, mut controller: Controller) {
        controller.runs_on(RunsOn::FirstMember).retry_max(Duration::from_secs(1));
        // After a restart, this node's table may lack the latest alerts and messages.
        controller.needs(Stage::Settled);
        let mesh = &self.store.mesh;
        controller
            .on_table(mesh, Table::SECRET)
            .on_table(mesh, Table::MUTING)
            .on_table(mesh, Table::NOTIFICATION)
            .on(self.alerts.clone())
            .batched(BATCH)
            .first_after(self.first_delay);
        // The log is written at once, which keeps the window for a duplicate small.
        let mut finished = self.finished.subscribe();
        loop {
            while let Some(turn) = controller.next_in_term_or(finished.changed()).await {
                controller.done(self.pass(&turn).await);
            }
            self.notifier = None;
        }
    }

    async fn pass(&mut self, turn: &Turn) -> Result<Next, Failure> {
        // After a failure, the next pass starts again from the table.
        let mut notifier = match self.notifier.take() {
            Some(notifier) => notifier,
            None => self.take_over().await?,
        };
        notifier.pass(turn.ranking()).await?;
        let pause = notifier.timeout().map(|at| Duration::from_millis(at.saturating_sub(self.store.clock.unix_ms())));
        self.notifier = Some(notifier);
        Ok(Next::Within(pause.unwrap_or(LOOK_EVERY).min(LOOK_EVERY)))
    }

    async fn take_over(&self) -> Result<Notifier, Error> {
        let mesh = &self.store.mesh;
        let mut signals = [
            mesh.signal(Table::SECRET, Box::new(|key| key.id.contains(store::RECEIVERS))).await?,
            mesh.signal(Table::MUTING, Box::new(|_| true)).await?,
            POSTED.signal(mesh).await?,
        ];
        signals.iter_mut().for_each(watch::Receiver::mark_changed);
        let (mut log, _) = Feed::open(mesh, LOG.table).await?;
        // The list below has these rows too.
        log.take().await?;
        let mut dispatcher = Dispatcher::default();
        for (id, entry) in LOG.list(mesh).await? {
            if let Some((receiver, fingerprint)) = id.split_once('/') {
                dispatcher.learn(receiver, fingerprint, Some(entry));
            }
        }
        Ok(Notifier {
            store: self.store.clone(),
            alerts: self.alerts.clone(),
            signals,
            log,
            dispatcher,
            facts: Facts::default(),
            posted: BTreeMap::new(),
            deliveries: Subtasks::new(self.finished.clone()),
            repeats: Subtasks::new(self.finished.clone()),
        })
    }
}

impl Notifier {
    async fn pass(&mut self, ranking: &Ranking) -> Result<(), Failure> {
        let now = self.store.clock.unix_ms();
        let mut is_due = self.timeout().is_some_and(|at| at <= now);
        is_due |= self.read_facts(now).await?;
        is_due |= self.read_log().await?;
        let mut ended = Vec::from_iter(self.repeats.finished()?.into_iter().flatten());
        for attempt in self.deliveries.finished()? {
            is_due = true;
            self.dispatcher.finished(now, &attempt.delivery.receiver, attempt.delivery.delivered);
            ended.push(attempt.delivery.clone());
            if !attempt.missed.deferred.is_empty() && self.repeats.count() < REPEATS_MAX {
                self.repeats.spawn(repeat(self.store.clone(), attempt));
            }
        }
        if is_due {
            self.step(now, ranking).await?;
        }
        for delivery in ended {
            self.record(delivery).await?;
        }
        Ok(())
    }

    /// Returns the time at which a message is due or a posted alert expires.
    fn timeout(&self) -> Option<Ms> {
        self.posted.values().filter_map(|alert| alert.ends_ms).chain(self.dispatcher.poll_timeout()).min()
    }

    /// Reads the entries of the log that other nodes have changed. Returns true if there are any.
    async fn read_log(&mut self) -> Result<bool, Error> {
        let me = self.store.mesh.id();
        let mut has_changed = false;
        for update in self.log.take().await? {
            let key = match update {
                Update::Written(Row { version: Version::Shared { writer, .. }, .. }) if writer == me => continue,
                Update::Written(Row { key, .. }) | Update::Removed(key) => key,
            };
            if let Some(id) = LOG.id(&key)
                && let Some((receiver, fingerprint)) = id.split_once('/')
            {
                // This node may have written the row again since the change.
                self.dispatcher.learn(receiver, fingerprint, LOG.get(&self.store.mesh, id).await?);
                has_changed = true;
            }
        }
        Ok(has_changed)
    }

    /// Reads the changed facts, and deletes the expired alerts. Returns true if there are any.
    async fn read_facts(&mut self, now: Ms) -> Result<bool, SecretError> {
        let [receivers, muting, posted] = self.signals.each_mut().map(take_change);
        if receivers {
            self.facts.receivers = self.store.receivers().await?;
            self.store.keep_histories(&self.facts.receivers).await?;
        }
        if muting {
            self.facts.silences = self.store.silences().await?;
            self.facts.inhibitions = self.store.inhibitions().await?;
        }
        if posted {
            self.posted = self.store.posted().await?;
        }
        let expired: Vec<_> = self.posted.extract_if(.., |_, alert| !alert.fires_at(now)).collect();
        for (fingerprint, _) in &expired {
            self.store.write(POSTED.delete(fingerprint)).await?;
        }
        let firing = take_change(&mut self.alerts) || receivers || posted || !expired.is_empty();
        if self.facts.receivers.is_empty() {
            self.facts.firing.clear();
        } else if firing {
            let own = Current::clone(&self.alerts.borrow());
            self.facts.firing = Store::firing(&own, &self.posted, now);
        }
        Ok(firing || muting)
    }

    async fn step(&mut self, now: Ms, ranking: &Ranking) -> Result<(), Error> {
        // This node makes the first attempt. It is a candidate, because it ranks first.
        let mut senders = Vec::from_iter(ranking.candidates.clone());
        senders.sort_by_key(|(id, _)| *id != ranking.me);
        // Each alert is compared with each silence and route, which takes a while in a storm.
        let mut dispatcher = std::mem::take(&mut self.dispatcher);
        let facts = std::mem::take(&mut self.facts);
        let decide = host::spawn_blocking(move || (dispatcher.step(now, &facts), dispatcher, facts));
        let actions;
        (actions, self.dispatcher, self.facts) = decide.await.map_err(|_| Error::Stopped)?;
        for action in actions {
            match action {
                Action::Store { receiver, fingerprint, entry } => {
                    self.store.write(LOG.set(&format!("{receiver}/{fingerprint}"), entry.as_ref())).await?;
                }
                Action::Send { notification, detours } => {
                    let sender = senders[detours % senders.len()].clone();
                    let message = Addressed { notification, only: Vec::new() };
                    self.deliveries.spawn(deliver(self.store.clone(), sender, message));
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

/// Returns true if `signal` was set, and resets it.
fn take_change<T>(signal: &mut watch::Receiver<T>) -> bool {
    signal.borrow_and_update().has_changed()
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
    let mut repeats = Attempts::with_pauses(REPEAT_PAUSES_S.map(Duration::from_secs).into_iter());
    while repeats.again().await {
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
