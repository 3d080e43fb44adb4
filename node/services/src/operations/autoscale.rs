//! Autoscaling: measures the services of which this node is the steward, and writes their counts.
//!
//! [`scheduler::autoscale`] makes the decisions. Any node wakes a sleeping service ([`wake`]).

mod admission;
mod measure;
mod wake;

pub(super) use admission::{check_change, current_spec};
pub(super) use measure::serve;

use crate::Context;
use base::controller::{Controller, Failure, Next};
use base::tables::shared::SCALES;
use client::Problem;
use scheduler::autoscale::{Decision, Facts, Round, Scaler};
use scheduler::core::{Core, Cursor};
use service::{Hindrance, Ms, ScaleRow};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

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

/// Runs the rounds of all autoscaled services.
pub(super) struct Autoscale {
    context: Arc<Context>,
    cursor: Cursor,
    services: BTreeMap<String, Tracked>,
    /// The groups whose round is in progress.
    busy: BTreeSet<Group>,
    /// The rounds that have ended since the last pass, at most one for each group.
    results: watch::Sender<Vec<Measured>>,
    is_listening: bool,
}

impl Autoscale {
    /// Runs the passes, and never returns.
    pub(super) async fn run(mut self, mut controller: Controller) {
        controller.on(self.context.handle.version.subscribe()).batched(SETTLE);
        let mut results = self.results.subscribe();
        loop {
            controller.next_or(results.changed()).await;
            controller.done(self.pass().await);
        }
    }

    async fn pass(&mut self) -> Result<Next, Failure> {
        let mut ended = Vec::new();
        // Taking the results must not wake this controller.
        self.results.send_if_modified(|results| {
            ended.append(results);
            false
        });
        for measured in ended {
            self.decide(measured).await?;
        }
        self.follow().await?;
        self.begin_rounds();
        if !self.services.is_empty() && !self.is_listening {
            self.is_listening = true;
            self.context.tasks().spawn("wake", wake::listen(Arc::clone(&self.context)));
        }
        let waiting = self.services.values().filter(|tracked| !self.busy.contains(&tracked.group));
        let pause_ms = waiting.map(|tracked| tracked.due.saturating_sub(self.context.clock.now())).min();
        Ok(pause_ms.map_or(Next::OnWake, |ms| Next::Within(Duration::from_millis(ms))))
    }

    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            cursor: Cursor::default(),
            services: BTreeMap::new(),
            busy: BTreeSet::new(),
            results: watch::Sender::default(),
            is_listening: false,
        }
    }

    /// Updates the set of autoscaled services.
    async fn follow(&mut self) -> Result<(), Problem> {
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
        let (paces, is_all, cursor) = self.context.query(query).await?;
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
        Ok(())
    }

    /// Starts to measure the services that are due, with one task for each group.
    fn begin_rounds(&mut self) {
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
            let results = self.results.clone();
            let names = due.clone();
            let rounds = self.context.tasks().run("scale round", async move {
                let facts = own_facts(&context, &names).await.unwrap_or_default();
                measure::all(&context, &facts).await
            });
            // A round that panics must free its group too.
            self.context.tasks().spawn("scale result", async move {
                let rounds = rounds.await.unwrap_or_default();
                results.send_modify(|results| results.push(Measured { group, began, due, rounds }));
            });
        }
    }

    /// Decides for the services of a round.
    async fn decide(&mut self, measured: Measured) -> Result<(), Problem> {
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
        Ok(())
    }
}

/// Returns the facts of those `services` of which this node is the steward.
async fn own_facts(context: &Context, services: &[String]) -> Result<BTreeMap<String, Facts>, Problem> {
    let Some(edge) = context.traffic.edge.state() else { return Ok(BTreeMap::new()) };
    let services: Vec<_> = services.iter().map(|name| (name.clone(), edge.plan.routes_to(name).count() > 0)).collect();
    let query = move |core: &Core, _| {
        let own = |(name, is_routed): (String, bool)| {
            core.service(&name).filter(|(row, _)| core.settled() && core.is_first_for(&row.id))?;
            core.scale_facts(&name, is_routed).map(|facts| (name, facts))
        };
        services.into_iter().filter_map(own).collect()
    };
    context.query(query).await
}

/// Lowers a growing count to the highest one that the stack's quota allows.
async fn within_quota(context: &Context, name: &str, facts: &Facts, decision: Decision) -> Result<Decision, Problem> {
    let current = facts.replicas;
    // The refusal of a wake stays in the row for as long as the next wake would be refused too.
    let hindrance = facts.row.as_ref().and_then(|row| row.hindrance.as_ref());
    let was_refused = current == 0 && matches!(hindrance, Some(Hindrance::Quota { .. }));
    let wanted = decision.replicas.max(was_refused.into());
    if wanted <= current {
        return Ok(decision);
    }
    let name = name.to_owned();
    let refused = context.query(move |core, _| core.first_refused_count(&name, wanted)).await?;
    Ok(match refused {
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
