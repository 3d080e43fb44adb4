//! Promotes canary and blue-green updates, and reads the counters by which canaries are judged.

use super::{Change, commit};
use crate::Context;
use base::controller::{Controller, Next};
use client::view::{NodeStats, ServiceView};
use client::{Problem, request};
use operation::ownership::lookup;
use operation::{Call, Operation};
use routes::route::Kind;
use scheduler::core::{Cluster, Core, Cursor, Event};
use scheduler::trial::meter::Readings;
use service::{ServiceRow, TrialStage};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The pause between two readings of the proxies, and between two searches for canaries.
const READ_EVERY: Duration = Duration::from_secs(1);

impl Operation<Context> for request::ServicePromote {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<ServiceView, Problem> {
        let Self { name, dry_run } = self;
        let now = context.clock.unix_ms();
        let query = move |core: &Core, _| {
            let (before, service) = lookup(core, &name)?;
            let name = &before.spec.name;
            let refused = |reason: &str| Problem::conflict(format!("failed to promote service {name}: {reason}"));
            let row = before.promoted(now).ok_or_else(|| refused("no canary or blue-green update is open"))?;
            if core.is_paused(name) {
                return Err(refused(&format!("its update has failed; see `shoal service explain {name}`")));
            }
            if !core.awaits_promotion(name) {
                return Err(refused(&format!("its new replicas are not ready; run `shoal service wait {name}` first")));
            }
            let doubt = core.rollout(name).map(|rollout| &rollout.message).filter(|message| !message.is_empty());
            let warnings = Vec::from_iter(doubt.map(|doubt| format!("the update of service {name} is {doubt}")));
            Ok((before.clone(), row, service.clone(), warnings))
        };
        let (before, row, service, warnings) = context.query(query).await??;
        commit(context, call, Change { before: &before, row: &row, service: &service, dry_run }, None, warnings).await
    }
}

/// Returns a warning if a change replaces the replicas at once, although it asks for a promotion.
pub(super) fn warning(before: &ServiceRow, row: &ServiceRow) -> Option<String> {
    let spec = &row.spec;
    let has_trial = row.history.trial.as_ref().is_some_and(|trial| trial.stage == TrialStage::Open);
    let lacks_trial = !spec.rollout.is_rolling() && !has_trial && !row.rolled_back && before.open_trial().is_none();
    (lacks_trial && spec.revision() != before.spec.revision()).then(|| {
        format!("service {} has no other healthy revision to keep, so this update awaits no promotion", spec.name)
    })
}

/// Passes the counters of all proxies to the scheduler, while this node is the steward of a service
/// with canaries. In a mesh without canaries, it only looks at the services that change.
pub(crate) async fn watch_canaries(mut controller: Controller, context: Arc<Context>) {
    let mut known = Trials::default();
    controller.retry_max(READ_EVERY);
    controller.on(context.handle.version.subscribe()).paced(READ_EVERY, 1);
    loop {
        controller.next().await;
        let pass = async {
            let mut trials = std::mem::take(&mut known);
            let (own, trials) = context.query(move |core, _| (trials.update(core), trials)).await?;
            known = trials;
            if !own.is_empty() {
                let all = (request::ProxyStats { node: None })
                    .run(&context.traffic, &Call::of_controller("canaries"))
                    .await?;
                context.handle.event(Event::ProxiesRead(own, http_readings(&context, all))).await;
            }
            Ok(if known.services.is_empty() { Next::OnWake } else { Next::After(READ_EVERY) })
        };
        controller.done(pass.await);
    }
}

/// Leaves out the TCP routes, because a connection does not show whether its requests failed.
fn http_readings(context: &Context, all: Vec<NodeStats>) -> Readings {
    let state = context.traffic.edge.state();
    let routes = state.iter().flat_map(|state| &state.plan.routes);
    let tcp: BTreeSet<&String> = routes.filter(|route| route.kind == Kind::Tcp).map(|route| &route.name).collect();
    let mut readings = Readings::new();
    for NodeStats { node, stats, error } in all {
        // A node without routes has neither statistics nor an error.
        let mut stats = stats.unwrap_or_default();
        stats.routes.retain(|route| !tcp.contains(&route.name));
        readings.insert(node, error.is_none().then_some(stats));
    }
    readings
}

/// The services whose canaries are judged by their requests.
#[derive(Debug, Default)]
struct Trials {
    cursor: Cursor,
    services: BTreeSet<String>,
}

impl Trials {
    /// Catches up with the scheduler. Returns the services of which this node is the steward.
    fn update(&mut self, cluster: &Cluster) -> Vec<String> {
        let all = || cluster.services().map(|(row, _)| row.spec.name.as_str()).collect();
        let changed = cluster.changed_services(&mut self.cursor).unwrap_or_else(all);
        self.services.extend(changed.into_iter().filter(|name| cluster.has_metered_canaries(name)).map(str::to_owned));
        self.services.retain(|name| cluster.has_metered_canaries(name));
        let is_own = |name: &&String| cluster.service(name).is_some_and(|(row, _)| cluster.is_first_for(&row.id));
        self.services.iter().filter(is_own).cloned().collect()
    }
}
