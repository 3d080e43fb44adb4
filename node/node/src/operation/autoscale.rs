//! Autoscaling: measures the services of which this node is the steward, and writes their counts.
//!
//! [`scheduler::autoscale`] makes the decisions. Any node wakes a sleeping service ([`wake`]).

mod admission;
mod measure;
mod wake;

pub(super) use admission::{check_change, current_spec};

use super::context::Context;
use base::tables::shared::SCALES;
use scheduler::autoscale::{Decision, Facts, Round, Scaler};
use scheduler::core::{Core, Cursor};
use service::{Hindrance, Ms, ScaleRow};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The changes of services within this time are read together.
const SETTLE: Duration = Duration::from_millis(100);

/// Services that are measured together. No group waits for another.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Counters,
    /// The services with a query, of one project or of none.
    Queries(Option<String>),
}

/// The result of a group's round.
struct Measured {
    group: Group,
    began: Ms,
    due: Vec<String>,
    rounds: BTreeMap<String, Round>,
}

/// An autoscaled service.
struct Tracked {
    id: String,
    group: Group,
    every_ms: Ms,
    /// The time of the next round.
    due: Ms,
    scaler: Scaler,
}

struct Controller {
    context: Arc<Context>,
    cursor: Cursor,
    services: BTreeMap<String, Tracked>,
    /// The groups whose round is in progress.
    busy: BTreeSet<Group>,
}

/// Runs until the node stops.
pub(super) async fn run(context: Arc<Context>) {
    if measure::serve(&context).await.is_err() {
        return;
    }
    let mut versions = context.handle.version.subscribe();
    let mut controller =
        Controller { context, cursor: Cursor::default(), services: BTreeMap::new(), busy: BTreeSet::new() };
    let (sender, mut results) = mpsc::channel::<Measured>(1);
    let mut listener = None;
    while controller.follow().await.is_some() {
        controller.begin_rounds(&sender);
        let Controller { context, services, busy, .. } = &controller;
        if !services.is_empty() {
            listener.get_or_insert_with(|| context.tasks().spawn("wake", wake::listen(Arc::clone(context))));
        }
        let due = services.values().filter(|tracked| !busy.contains(&tracked.group)).map(|tracked| tracked.due).min();
        let pause = Duration::from_millis(due.unwrap_or(0).saturating_sub(context.clock.now()));
        tokio::select! {
            biased;
            Some(measured) = results.recv() => {
                if controller.decide(measured).await.is_none() {
                    return;
                }
            }
            _ = versions.changed() => tokio::time::sleep(SETTLE).await,
            () = tokio::time::sleep(pause), if due.is_some() => {}
        }
    }
}

impl Controller {
    /// Updates the set of autoscaled services. Returns `None` if the node is shutting down.
    async fn follow(&mut self) -> Option<()> {
        let mut cursor = self.cursor;
        let query = move |core: &Core, _| {
            let changed = core.changed_services(&mut cursor);
            let is_all = changed.is_none();
            let names = changed.unwrap_or_else(|| core.services().map(|(row, _)| row.spec.name.as_str()).collect());
            let pace = |name| {
                let (row, _) = core.service(name)?;
                let settings = row.spec.autoscale.as_ref()?;
                let project = row.spec.project().map(str::to_owned);
                let group = if settings.query.is_some() { Group::Queries(project) } else { Group::Counters };
                Some((row.id.clone(), group, settings.every_ms))
            };
            let paces: BTreeMap<_, _> = names.into_iter().map(|name| (name.to_owned(), pace(name))).collect();
            (paces, is_all, cursor)
        };
        let (paces, is_all, cursor) = self.context.handle.query(query).await?;
        self.cursor = cursor;
        let has_ended = |name: &String, _: &mut Tracked| paces.get(name).map_or(is_all, Option::is_none);
        for (name, Tracked { id, .. }) in self.services.extract_if(.., has_ended) {
            self.context.tasks().spawn("scale row", forget(Arc::clone(&self.context), name, id));
        }
        for (name, (id, group, every_ms)) in paces.into_iter().filter_map(|(name, pace)| Some((name, pace?))) {
            if self.services.get(&name).is_none_or(|old| old.id != id || old.group != group || old.every_ms != every_ms)
            {
                let due = self.context.clock.now() + every_ms;
                self.services.insert(name, Tracked { id, group, every_ms, due, scaler: Scaler::default() });
            }
        }
        Some(())
    }

    /// Starts to measure the services that are due, with one task for each group.
    fn begin_rounds(&mut self, results: &mpsc::Sender<Measured>) {
        let began = self.context.clock.now();
        let mut groups: BTreeMap<Group, Vec<String>> = BTreeMap::new();
        for (name, tracked) in &mut self.services {
            if tracked.due <= began && !self.busy.contains(&tracked.group) {
                tracked.due = began + tracked.every_ms;
                groups.entry(tracked.group.clone()).or_default().push(name.clone());
            }
        }
        for (group, due) in groups {
            self.busy.insert(group.clone());
            let context = Arc::clone(&self.context);
            let results = results.clone();
            let names = due.clone();
            let rounds = self.context.tasks().run("scale round", async move {
                let facts = own_facts(&context, &names).await.unwrap_or_default();
                measure::all(&context, &facts).await
            });
            // A round that panics must free its group too.
            self.context.tasks().spawn("scale result", async move {
                let rounds = rounds.await.unwrap_or_default();
                let _ = results.send(Measured { group, began, due, rounds }).await;
            });
        }
    }

    /// Decides for the services of a round. Returns `None` if the node is shutting down.
    async fn decide(&mut self, measured: Measured) -> Option<()> {
        let Measured { group, began, due, mut rounds } = measured;
        self.busy.remove(&group);
        let context = &self.context;
        // A silent node delays the answers, and the counts may have changed meanwhile.
        let mut current = own_facts(context, &due).await?;
        for name in due {
            let Some(tracked) = self.services.get_mut(&name).filter(|tracked| tracked.group == group) else { continue };
            let Some((facts, round)) = current.remove(&name).zip(rounds.remove(&name)) else {
                // Another node is the steward, so this history would have a gap.
                tracked.scaler = Scaler::default();
                continue;
            };
            let decision = tracked.scaler.decide(began, &facts, round);
            let decision = within_quota(context, &name, &facts, decision).await?;
            if let Some(row) = facts.row_after(decision, context.clock.unix_ms()) {
                write(context, &name, &facts, &row);
            }
        }
        Some(())
    }
}

/// Returns the facts of those `services` of which this node is the steward.
async fn own_facts(context: &Context, services: &[String]) -> Option<BTreeMap<String, Facts>> {
    let Some(edge) = context.edge.state() else { return Some(BTreeMap::new()) };
    let services: Vec<_> = services.iter().map(|name| (name.clone(), edge.plan.routes_to(name).count() > 0)).collect();
    let query = move |core: &Core, _| {
        let own = |(name, is_routed): (String, bool)| {
            core.service(&name).filter(|(row, _)| core.settled() && core.is_first_for(&row.id))?;
            core.scale_facts(&name, is_routed).map(|facts| (name, facts))
        };
        services.into_iter().filter_map(own).collect()
    };
    context.handle.query(query).await
}

/// Lowers a growing count to the highest one that the stack's quota allows.
async fn within_quota(context: &Context, name: &str, facts: &Facts, decision: Decision) -> Option<Decision> {
    let current = facts.replicas;
    // The refusal of a wake stays in the row for as long as the next wake would be refused too.
    let hindrance = facts.row.as_ref().and_then(|row| row.hindrance.as_ref());
    let was_refused = current == 0 && matches!(hindrance, Some(Hindrance::Quota { .. }));
    let wanted = decision.replicas.max(was_refused.into());
    if wanted <= current {
        return Some(decision);
    }
    let name = name.to_owned();
    let refused = context.handle.query(move |core, _| core.first_refused_count(&name, wanted)).await?;
    Some(match refused {
        Some((count, refusal)) => {
            Decision { replicas: count - 1, hindrance: Some(Hindrance::Quota { refusal }), ..decision }
        }
        None => decision,
    })
}

/// Stores `row` unless the count has changed since `facts`. The scheduler acts on the row at once,
/// so nothing waits for the disk or for peers. The next round repeats a failed write.
fn write(context: &Context, name: &str, facts: &Facts, row: &ScaleRow) {
    let mesh = context.mesh.clone();
    let id = row.service_id.clone();
    let before = facts.row.clone();
    let unchanged = SCALES.when_readable(name, move |stored| stored.filter(|it| it.service_id == id) == before);
    let write = SCALES.put(name, row).only_if(unchanged);
    // Of two concurrent writes, the one that adds replicas wins.
    let write = if row.replicas > facts.replicas { write } else { write.yielding() };
    context.tasks().spawn("scale row", async move { drop(write.apply(&mesh).await) });
}

/// Deletes the row of a service that was removed or is no longer autoscaled, on its steward. The
/// collector would be too late for a service that is autoscaled again at once.
async fn forget(context: Arc<Context>, name: String, id: String) {
    let subject = id.clone();
    if context.handle.query(move |core, _| core.is_first_for(&subject)).await == Some(true) {
        let is_own = SCALES.when(&name, move |row| row.is_some_and(|row| row.service_id == id));
        let _ = SCALES.delete(&name).only_if(is_own).apply(&context.mesh).await;
    }
}
