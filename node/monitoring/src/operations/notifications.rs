//! Operations for the receivers of alerts, and for the alerts that other programs post.

use crate::Context;
use crate::notifications::{self, POSTED, Store};
use alerts::notify::{Access, Delivery, Facts, Notice, Notification, Receiver};
use client::view::{Done, FiringView, ReceiverAsk, ReceiverView};
use client::{Problem, request};
use operation::context::durability_name;
use operation::{Call, Operation};
use service::{FileKind, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most receivers. Each has a row for each alert that it gets.
const RECEIVERS_MAX: usize = 32;
/// The most alerts of other programs. Every node holds their rows.
const POSTED_MAX: usize = 1_000;

impl Context {
    pub(super) fn notifications(&self) -> Store {
        Store { mesh: self.mesh.clone(), secrets: self.secrets().clone(), clock: self.clock }
    }

    /// Runs `inspect` on the facts from which the notifier decides, and on the posted alerts.
    pub(super) async fn with_routing<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&Facts, &BTreeMap<String, Notice>, u64) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let store = self.notifications();
        let receivers = store.receivers().await?;
        let silences = store.silences().await?;
        let inhibitions = store.inhibitions().await?;
        let posted = store.posted().await?;
        let own = self.alerts.current();
        let now = self.clock.unix_ms();
        let work = move || {
            let firing = Store::firing(&own, &posted, now);
            inspect(&Facts { receivers, firing, silences, inhibitions }, &posted, now)
        };
        host::spawn_blocking(work).await.map_err(|_| Problem::ending())
    }
}

impl Operation<Context> for request::ReceiverList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<ReceiverView>, Problem> {
        let store = context.notifications();
        let mut histories = store.histories().await?;
        let view = |receiver: Receiver| {
            let history = histories.remove(&receiver.name).unwrap_or_default();
            ReceiverView { receiver, failing: history.failure().is_some(), last: history.deliveries.into_iter().next() }
        };
        Ok(store.receivers().await?.into_iter().map(view).collect())
    }
}

impl Operation<Context> for request::ReceiverAdd {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<ReceiverView, Problem> {
        let ReceiverAsk { name, url, url_secret, password, ca, allow_plaintext, route } = self.body;
        // The message does not quote the name, which may be a URL in the wrong place.
        service::check_name(&name).map_err(|_| {
            Problem::refused("the name of a receiver has at most 63 letters, digits, dots, dashes and underscores")
        })?;
        let store = context.notifications();
        let url = match (url, url_secret) {
            (Some(url), None) => url,
            (None, Some(secret)) => {
                let record = store.secrets.find(FileKind::Secret, &secret).await?;
                let value = store.secrets.value(FileKind::Secret, &record.name, &record.version).await?;
                String::from_utf8_lossy(&value).into_owned()
            }
            _ => return Err(Problem::refused("a receiver needs either `url` or `url_secret`")),
        };
        let access = Access { url, password, ca, allow_plaintext };
        let target = access.target().map_err(Problem::refused)?;
        notifications::check(&target).map_err(Problem::refused)?;
        let route = route.resolve(target.kind).map_err(Problem::refused)?;
        if store.receivers().await?.iter().filter(|other| other.name != name).count() >= RECEIVERS_MAX {
            return Err(Problem::refused(format!("the mesh has reached the limit of {RECEIVERS_MAX} receivers")));
        }
        let receiver = Receiver { name, kind: target.kind, server: target.server(), route };
        store.put(&receiver, &access, &call.actor).await?;
        Ok(ReceiverView { receiver, failing: false, last: None })
    }
}

impl Operation<Context> for request::ReceiverRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let durability = context.notifications().remove(&self.name, &call.actor).await?;
        let durability = durability.ok_or_else(|| no_receiver(&self.name))?;
        Ok(Done { subject: self.name, durability: Some(durability_name(durability)), count: None })
    }
}

impl Operation<Context> for request::ReceiverTest {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Delivery, Problem> {
        let Self { name } = self;
        let store = context.notifications();
        if !store.receivers().await?.iter().any(|receiver| receiver.name == name) {
            return Err(no_receiver(&name));
        }
        context.audit(call, &format!("send a test message to the receiver {name}")).await?;
        let me = NodeId::new(context.id());
        let node = context.query(move |core, _| core.nodes().find(|node| node.id == me).map(|it| it.name().to_owned()));
        let node = node.await?.unwrap_or_default();
        let notification = Notification::test(&name, &node, context.clock.unix_ms());
        let outcome = store.send(&notification).await;
        let delivery = Delivery { test: true, ..outcome.of(&notification, node, context.clock.unix_ms()) };
        store.record(delivery.clone()).await?;
        Ok(delivery)
    }
}

impl Operation<Context> for request::NotificationList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<Delivery>, Problem> {
        let histories = context.notifications().histories().await?;
        let mut deliveries: Vec<_> = histories.into_values().flat_map(|history| history.deliveries).collect();
        deliveries.sort_by_key(|delivery| std::cmp::Reverse(delivery.at_ms));
        Ok(deliveries)
    }
}

impl Operation<Context> for request::FiringList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<FiringView>, Problem> {
        context.with_routing(firing_views).await
    }
}

impl Operation<Context> for request::AlertsPost {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let store = context.notifications();
        let now = context.clock.unix_ms();
        let mut stored = store.posted().await?;
        stored.retain(|_, alert| alert.fires_at(now));
        let count_before = stored.len();
        let mut changes = BTreeMap::new();
        for (index, alert) in self.body.into_iter().enumerate() {
            let mut alert = alert.accept(now).map_err(|error| Problem::refused(format!("alert {index}: {error}")))?;
            let fingerprint = alert.fingerprint();
            let before = stored.get(&fingerprint);
            if before.map_or_else(|| alert.fires_at(now), |before| alert.supersedes(before, now)) {
                alert.starts_ms = before.map_or(alert.starts_ms, |before| before.starts_ms);
                changes.insert(fingerprint.clone(), POSTED.set(&fingerprint, alert.fires_at(now).then_some(&alert)));
                stored.insert(fingerprint, alert);
            }
        }
        let added = stored.len() - count_before;
        if added > 0 && stored.values().filter(|alert| alert.fires_at(now)).count() > POSTED_MAX {
            return Err(Problem::refused(format!("at most {POSTED_MAX} posted alerts may fire at once")));
        }
        if added > 0 {
            context.audit(call, &format!("post {added} new alerts")).await?;
        }
        let count = Some(changes.len());
        for write in changes.into_values() {
            store.write(write).await?;
        }
        Ok(Done { subject: "alerts".to_owned(), durability: None, count })
    }
}

fn firing_views(facts: &Facts, posted: &BTreeMap<String, Notice>, now: u64) -> Vec<FiringView> {
    let muting = facts.muting(now);
    let owned = |texts: Vec<&str>| texts.into_iter().map(str::to_owned).collect();
    let view = |(fingerprint, alert): (&String, &Notice)| {
        let expiry = posted.get(fingerprint).filter(|alert| alert.fires_at(now)).and_then(|alert| alert.ends_ms);
        let receivers = facts.receivers.iter().filter(|receiver| receiver.route.accepts(&alert.labels));
        FiringView {
            alert: Notice { ends_ms: expiry, ..alert.clone() },
            fingerprint: alerts::Fingerprint::of_alertmanager(&alert.labels).to_string(),
            posted: expiry.is_some(),
            receivers: receivers.map(|receiver| receiver.name.clone()).collect(),
            silenced_by: owned(muting.silenced_by(&alert.labels)),
            inhibited_by: owned(muting.inhibited_by(&alert.labels)),
        }
    };
    facts.firing.iter().map(view).collect()
}

fn no_receiver(name: &str) -> Problem {
    Problem::not_found(format!("no receiver {name}; `shoal alert receiver ls` lists them"))
}
