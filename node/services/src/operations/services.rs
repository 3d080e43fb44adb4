//! Operations for services.
//!
//! Service specs are stored in a replicated table that any node can write to. A service's status is
//! computed from the records that the nodes publish about its instances.

pub mod admission;
pub(super) mod forecast;
mod instances;
pub(super) mod networks;
mod new_volumes;
pub(super) mod promotion;
pub(super) mod removal;
pub(super) mod schedule;
pub(super) mod view;

use super::confine;
use crate::Context;
use admission::{check_template, free_id, held_ports, one_at_a_time, pinned, select_versions, settle_ports};
use base::tables::Condition;
use base::tables::shared::{ROLLOUTS, SERVICES};
use client::view::{Deployment, Done, PinView, ServiceView};
use client::{Problem, request};
use host::traits::Images;
use images::pin::pin as pin_image;
use operation::context::durability_name;
use operation::ownership::lookup;
use operation::{Call, Operation};
use p2p::table::{Row, Table};
use replicas::operations::templates;
use scheduler::core::Core;
use scheduler::disruption;
use service::history::{History, RevisionOutcome, RevisionSummary, RollbackError};
use service::random::{Rng, mix};
use service::{Level, Ms, RolloutRow, RolloutState, Service, ServiceRow, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use traffic::operations::firewalls;
use view::{find, find_id};

/// A request that changes one service. Its [`Operation`] also records the change as a release of
/// the service's stack.
pub(super) trait ServiceWrite: client::Request {
    /// Changes the service, and records no release.
    fn apply(self, context: &Arc<Context>, call: &Call)
    -> impl Future<Output = Result<Self::Response, Problem>> + Send;
}

impl Operation<Context> for request::ServiceList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<ServiceView>, Problem> {
        let cluster = context.mesh.cluster().to_string();
        context.query(move |core, now| view::all(core, &cluster, now)).await
    }
}

impl Operation<Context> for request::ServiceGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<ServiceView, Problem> {
        let mut view = find(context, &self.name).await?;
        if view.service.spec.backup.is_some() {
            view.backups = context.backups.shown_statuses().await;
            view.backups.retain(|backup| backup.service == view.service.spec.name);
        }
        Ok(view)
    }
}

impl ServiceWrite for request::ServiceCreate {
    async fn apply(self, context: &Arc<Context>, call: &Call) -> Result<ServiceView, Problem> {
        let mut spec = self.body;
        networks::classify(context, &mut spec, None).await?;
        confine::admit_service(context, call, &mut spec, None).await?;
        let checked = spec.check_creation().and_then(|()| spec.clone().accept_new());
        checked.map_err(Problem::refused)?;
        let name = spec.name.clone();
        if SERVICES.exists(&context.mesh, &name).await? {
            return Err(Problem::conflict(format!(
                "service {name} exists; change it with `shoal service update {name}`"
            )));
        }
        check_template(context, &spec)?;
        networks::check_local(context, &spec, &[]).await?;
        select_versions(context, &mut spec.template.files, &[]).await?;
        templates::check_service(&context.replicas, &spec, &[]).await?;
        let mut warnings =
            if self.resolve == Some(false) { Vec::new() } else { pinned(context, &mut spec, None).await };
        warnings.extend(super::autoscale::check_change(context, &mut spec, None).await?);
        warnings.extend(firewalls::for_service(&context.traffic, call, &spec).await);
        // Hold the admission lock, so that concurrent requests on this node do not choose the same
        // published port or address for different services.
        let _one = one_at_a_time(context, call, &spec).await;
        settle_ports(context, &mut spec).await?;
        networks::assign(context, &mut spec).await?;
        warnings.extend(held_ports(context, call, &spec, &[]).await?);
        warnings.extend(spec.order_warning());
        let service = spec.clone().accept_new().map_err(Problem::refused)?;
        warnings.extend(operation::confine::sharing_warnings(context, &spec, None));
        warnings.extend(context.backups.store_warning(&spec).await);
        warnings.extend(admission::check_new_single(context, &spec).await?);
        admission::check_constraints(context, &service).await?;
        let _quota = super::quotas::admit(context, call, &service).await?;
        warnings.extend(schedule::check(context, call, &spec, None).await?);
        warnings.extend(disruption::warnings(&forecast::effects(context, &service, None).await?));
        let now = context.clock.unix_ms();
        let rng = Rng::new(now ^ mix(&context.mesh.id().to_string(), &name));
        let id = context.query(move |core: &Core, _| free_id(core, rng, now)).await?;
        let mut row = ServiceRow {
            v: 1,
            level: Level::FIRST,
            id,
            generation: 1,
            spec,
            previous: None,
            history: History::default(),
            rolled_back: false,
            direct_changes: service::DirectChanges::default(),
            created_ms: now,
            updated_ms: now,
            seen_alive: 0,
            settled: BTreeSet::new(),
            extra: BTreeMap::new(),
        };
        row.attribute_change(None, !call.is_checked_release);
        row.set_version();
        context.require_level(row.level, &format!("service {name}")).await?;
        let admitted = operation::confine::admit_row(call, &row, None)?;
        if self.dry_run {
            let query = move |core: &Core, now: Ms| ServiceView { warnings, ..view::view(core, &row, &service, now) };
            return context.query(query).await;
        }
        let durability = write(context, call, admitted, None).await?;
        written(context, &name, durability, warnings).await
    }
}

/// Resolves an image tag to its current digest.
impl Operation<Context> for request::ImagePin {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<PinView, Problem> {
        if self.image.is_empty() {
            return Err(Problem::bad_request("missing query parameter `image`"));
        }
        let image = &self.image;
        let busy = context.images.claim_image(None, image).await;
        let mut pin = pin_image(&context.mesh, &(context.engine() as Arc<dyn Images>), image, &[], None).await;
        pin.warning = pin.warning.or(busy);
        Ok(pin)
    }
}

/// A service's complete row, and the state of its current revision.
struct Stored {
    row: ServiceRow,
    outcome: RevisionOutcome,
    is_paused: bool,
}

/// Reads a service by name, id or id prefix. Unlike [`find`], this includes the earlier revisions.
async fn stored(context: &Context, wanted: &str) -> Result<Stored, Problem> {
    let wanted = wanted.to_owned();
    let query = move |core: &Core, _| {
        let (row, _) = lookup(core, &wanted)?;
        let name = &row.spec.name;
        Ok(Stored { row: row.clone(), outcome: core.outcome(name), is_paused: core.is_paused(name) })
    };
    context.query(query).await?
}

/// Updates a service, and returns its view with the warnings about the change.
impl ServiceWrite for request::ServiceUpdate {
    async fn apply(self, context: &Arc<Context>, call: &Call) -> Result<ServiceView, Problem> {
        let mut spec = self.body;
        let Stored { row: before, outcome, is_paused } = stored(context, &self.name).await?;
        if spec.name != before.spec.name {
            return Err(Problem::bad_request("a service cannot be renamed; create a new one"));
        }
        spec.check_mode_change(&before.spec).map_err(Problem::refused)?;
        if let Some(wanted) = self.generation
            && wanted != before.generation
        {
            let text = format!("the service is at generation {}, not {wanted}: somebody changed it", before.generation);
            return Err(Problem::conflict(text));
        }
        networks::classify(context, &mut spec, Some(&before.spec)).await?;
        confine::admit_service(context, call, &mut spec, Some(&before.spec)).await?;
        // Reject fields that this version does not know, unless the stored spec has the same field
        // with the same value. In that case a node with a newer shoal version wrote the field, and
        // the client has only sent it back.
        let unknown = |new: &BTreeMap<String, serde_json::Value>, old: &BTreeMap<String, serde_json::Value>| {
            new.iter().find(|(key, value)| old.get(*key) != Some(value)).map(|(key, _)| key.clone())
        };
        let template = unknown(&spec.template.extra, &before.spec.template.extra);
        if let Some(field) = unknown(&spec.extra, &before.spec.extra).or(template) {
            return Err(Problem::refused(format!("{field}: this version of shoal does not know the field")));
        }
        // Reject an unsupported field only if this update adds it. A field that is already in the
        // stored spec may have been set by a newer version that supports it.
        let stored = before.spec.template.container.unsupported_in_services();
        let unsupported = spec.template.container.unsupported_in_services();
        if let Some(field) = unsupported.into_iter().find(|field| !stored.contains(field)) {
            return Err(Problem::refused(format!("{field}: not supported in services")));
        }
        // A rollout would stop instances whose successors cannot be placed.
        if spec.placement.constraints != before.spec.placement.constraints
            || spec.template != before.spec.template
            || spec.ports != before.spec.ports
        {
            spec.check_constraints().map_err(Problem::refused)?;
        }
        if spec.template != before.spec.template {
            spec.check_placeholders().map_err(Problem::refused)?;
            check_template(context, &spec)?;
        }
        // Resolve the image tag to a digest again only if the update names a different image or the
        // `resolve` query parameter is set.
        let named = self.resolve == Some(true) || spec.template.container.image != before.spec.template.container.image;
        let mut warnings = if named && self.resolve != Some(false) {
            pinned(context, &mut spec, Some(&before)).await
        } else {
            Vec::new()
        };
        warnings.extend(super::autoscale::check_change(context, &mut spec, Some(&before.spec)).await?);
        warnings.extend(firewalls::for_service(&context.traffic, call, &spec).await);
        networks::check_local(context, &spec, &before.spec.template.container.networks).await?;
        select_versions(context, &mut spec.template.files, &before.spec.template.files).await?;
        if spec.template.files != before.spec.template.files {
            templates::check_service(&context.replicas, &spec, &[]).await?;
        }
        let _one = one_at_a_time(context, call, &spec).await;
        settle_ports(context, &mut spec).await?;
        networks::assign(context, &mut spec).await?;
        warnings.extend(held_ports(context, call, &spec, &before.spec.ports).await?);
        warnings.extend(spec.order_warning());
        spec.number_job_run(&before.spec);
        let accept = |spec: &ServiceSpec| spec.clone().accept().map_err(Problem::refused);
        let service = accept(&spec)?;
        let old = accept(&before.spec)?;
        let mut new_routes = spec.routes.iter().filter(|route| !before.spec.routes.contains(route));
        new_routes.try_for_each(|route| route.rule.check_hosts()).map_err(Problem::refused)?;
        if spec == before.spec {
            return written(context, &before.spec.name, "unchanged".to_owned(), warnings).await;
        }
        // Other nodes or other limits may be all that a paused rollout needs.
        let limits = |spec: &ServiceSpec| (spec.placement.clone(), spec.update, spec.update_deadline_ms, spec.rollout);
        let rolls_out = service.revision != old.revision || (is_paused && limits(&spec) != limits(&before.spec));
        let mut row = before.updated(spec, outcome, context.clock.unix_ms());
        row.attribute_change(Some(&before.spec), !call.is_checked_release);
        let change = Change { before: &before, row: &row, service: &service, dry_run: self.dry_run };
        commit(context, call, change, rolls_out.then_some(RolloutState::Updating), warnings).await
    }
}

impl Operation<Context> for request::ServiceHistory {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<RevisionSummary>, Problem> {
        let Stored { row, outcome, is_paused: _ } = stored(context, &self.name).await?;
        Ok(row.revisions(outcome))
    }
}

impl ServiceWrite for request::ServiceRollback {
    async fn apply(self, context: &Arc<Context>, call: &Call) -> Result<ServiceView, Problem> {
        let Stored { row: before, outcome, is_paused: _ } = stored(context, &self.name).await?;
        let number = self.revision;
        let current = before.clone();
        let target = context.query(move |core: &Core, _| core.rollback_target(&current, number)).await?;
        let mut target = target.map_err(|error| no_rollback(&before.spec.name, &error))?;
        target.spec.take_project(&before.spec);
        let unproven = (target.outcome != RevisionOutcome::Healthy).then(|| {
            format!("revision {} is not known to be healthy (outcome: {})", target.origin.number, target.outcome.word())
        });
        let mut row = before.restored(target, outcome, context.clock.unix_ms());
        let earlier = (before.spec.name.as_str(), std::slice::from_ref(&row.spec));
        confine::check_rollback(context, call, earlier, std::slice::from_ref(&before)).await?;
        row.spec.keep_scale(&super::autoscale::current_spec(context, &before.spec).await?);
        select_versions(context, &mut row.spec.template.files, &[]).await?;
        networks::check_local(context, &row.spec, &before.spec.template.container.networks).await?;
        let _one = one_at_a_time(context, call, &row.spec).await;
        if row.spec.ports != before.spec.ports {
            settle_ports(context, &mut row.spec).await?;
        }
        networks::assign(context, &mut row.spec).await?;
        // A port that a container has taken meanwhile must not block the way back to a healthy
        // release.
        let held = held_ports(context, call, &row.spec, &before.spec.ports).await;
        let mut warnings = held.unwrap_or_else(|problem| vec![problem.reveal(&call.rights).detail]);
        warnings.extend(unproven);
        row.attribute_change(Some(&before.spec), !call.is_checked_release);
        let service = row.spec.clone().accept().map_err(Problem::refused)?;
        let change = Change { before: &before, row: &row, service: &service, dry_run: self.dry_run };
        commit(context, call, change, Some(RolloutState::RollbackStarted), warnings).await
    }
}

fn no_rollback(name: &str, error: &RollbackError) -> Problem {
    let text = format!("failed to roll back service {name}: {error}");
    Problem::conflict(match error {
        RollbackError::Unchanged | RollbackError::Level { .. } => text,
        RollbackError::NoneHealthy | RollbackError::AlreadyRestored { .. } | RollbackError::NoSuchRevision { .. } => {
            format!("{text}; choose from `shoal service history {name}` with `shoal service rollback --to N {name}`")
        }
    })
}

/// Returns the precondition for a conditional write: the service's stored record must still equal
/// `before`. If `before` is `None`, the service must not exist.
fn is_unchanged(name: &str, before: Option<&ServiceRow>) -> Condition {
    let before = before.cloned();
    SERVICES.when_readable(name, move |stored| stored == before)
}

/// A service update: the stored service record before and after the update, and the validated new
/// spec.
struct Change<'a> {
    before: &'a ServiceRow,
    row: &'a ServiceRow,
    service: &'a Service,
    dry_run: bool,
}

/// Stores an updated service in the replicated table. If `state` is given, first stores the record
/// that tracks the rolling update. Fails if the service was changed concurrently. A dry run only
/// returns the result.
async fn commit(
    context: &Context,
    call: &Call,
    change: Change<'_>,
    state: Option<RolloutState>,
    mut warnings: Vec<String>,
) -> Result<ServiceView, Problem> {
    let Change { before, row, service, dry_run } = change;
    let admitted = operation::confine::admit_row(call, row, Some(before))?;
    if !call.is_checked_release {
        operation::confine::check_safeguards(context, &row.spec, Some(&before.spec))?;
    }
    // A member with a lower level may have joined later. It must not block changes to a service
    // that it cannot read anyway.
    if row.level > before.level {
        context.require_level(row.level, &format!("service {}", row.spec.name)).await?;
    }
    admission::check_class_change(context, &before.spec, &row.spec).await?;
    admission::check_constraints(context, service).await?;
    let _quota = super::quotas::admit(context, call, service).await?;
    warnings.extend(schedule::check(context, call, &row.spec, Some(before)).await?);
    warnings.extend(forecast::of_rollout(context, before, row, state).await?);
    warnings.extend(promotion::warning(before, row));
    warnings.extend(networks::warning(&before.spec, &row.spec));
    warnings.extend(operation::confine::sharing_warnings(context, &row.spec, Some(&before.spec)));
    if row.spec.backup != before.spec.backup {
        warnings.extend(context.backups.store_warning(&row.spec).await);
    }
    let effects = forecast::effects(context, service, state).await?;
    warnings.extend(disruption::warnings(&effects));
    if dry_run {
        let row = row.clone();
        let service = service.clone();
        let query =
            move |core: &Core, now: Ms| ServiceView { warnings, effects, ..view::view(core, &row, &service, now) };
        return context.query(query).await;
    }
    let name = row.spec.name.clone();
    // Write a rollout record to track the rolling update, unless the service is a job. Jobs have no
    // rolling updates. Their rollout record stores task results instead, and only the scheduler may
    // write it.
    if let Some(state) = state.filter(|_| !row.spec.mode.is_job()) {
        let rollout = RolloutRow {
            v: 1,
            service_id: row.id.clone(),
            revision: service.revision.clone(),
            generation: row.generation,
            state,
            message: String::new(),
            failure: None,
            started_ms: row.updated_ms,
            changed_ms: row.updated_ms,
            done: BTreeSet::new(),
            failed: BTreeSet::new(),
            runs: None,
        };
        // The rollout record is queued ahead of the service record, which must not wait until the
        // rollout record is replicated.
        let put = ROLLOUTS.put(&name, &rollout).only_if(is_unchanged(&name, Some(before)));
        let put = Box::pin(put.begin(&context.mesh).await?);
        let (durability, _) = futures::try_join!(write(context, call, admitted, Some(before)), context.confirm(put))?;
        return written(context, &name, durability, warnings).await;
    }
    let durability = write(context, call, admitted, Some(before)).await?;
    written(context, &name, durability, warnings).await
}

/// Applies the service spec that lost write conflict `id` as a new update of that service. Returns
/// `None` if the conflict is not between two specs of an existing service.
pub(super) async fn take_lost(context: &Context, call: &Call, id: &str) -> Result<Option<ServiceView>, Problem> {
    let conflicts = context.mesh.conflicts().await?;
    let mut fits = conflicts.iter().filter(|conflict| conflict.id.starts_with(id));
    let (Some(conflict), None) = (fits.next(), fits.next()) else { return Ok(None) };
    if conflict.lost.deleted || conflict.stands.is_none() {
        return Ok(None);
    }
    let Ok(mut lost) = SERVICES.parse(&conflict.lost) else { return Ok(None) };
    let Stored { row: before, outcome, is_paused: _ } = stored(context, &conflict.key.id).await?;
    lost.spec.take_project(&before.spec);
    lost.spec.number_job_run(&before.spec);
    let service = lost.accept().map_err(Problem::refused)?;
    let mut row = before.updated(lost.spec, outcome, context.clock.unix_ms());
    row.attribute_change(Some(&before.spec), true);
    let change = Change { before: &before, row: &row, service: &service, dry_run: false };
    Ok(Some(commit(context, call, change, Some(RolloutState::Updating), Vec::new()).await?))
}

/// Updates an existing service to the spec in `saved`, its row in a backup. Returns `None` if it
/// already has that spec.
pub async fn restore(
    context: &Context,
    call: &Call,
    saved: &Row,
    dry_run: bool,
) -> Result<Option<ServiceView>, Problem> {
    let Stored { row: before, outcome, is_paused: _ } = stored(context, &saved.key.id).await?;
    let saved = SERVICES.parse(saved).ok().filter(|row| row.spec.name == before.spec.name);
    let mut saved = saved.ok_or_else(|| Problem::refused("its row in the backup is malformed"))?;
    saved.spec.take_project(&before.spec);
    // As in an update, a service that stays autoscaled keeps its first count.
    if saved.spec.autoscale.is_some() && before.spec.autoscale.is_some() {
        saved.spec.mode = before.spec.mode;
    }
    // A rotation raises the counter of a job, which alone is no change to undo.
    saved.spec.number_job_run(&before.spec);
    if saved.spec == before.spec {
        return Ok(None);
    }
    operation::confine::check_safeguards(context, &saved.spec, Some(&before.spec))?;
    saved.spec.check_mode_change(&before.spec).map_err(Problem::refused)?;
    let service = saved.accept().map_err(Problem::refused)?;
    let is_current = before.accept().is_ok_and(|old| old.revision == service.revision);
    let state = (!is_current).then_some(RolloutState::Updating);
    let mut row = before.updated(saved.spec, outcome, context.clock.unix_ms());
    row.attribute_change(Some(&before.spec), true);
    let change = Change { before: &before, row: &row, service: &service, dry_run };
    commit(context, call, change, state, Vec::new()).await.map(Some)
}

impl ServiceWrite for request::ServiceRemove {
    async fn apply(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let (name, ports) = match stored(context, &self.name).await {
            Ok(stored) => (stored.row.spec.name, stored.row.spec.ports),
            // The scheduler does not list a service whose record this version cannot parse. Look in
            // the replicated table directly, so that such a service can still be removed.
            Err(_) if SERVICES.exists(&context.mesh, &self.name).await? => (self.name.clone(), Vec::new()),
            Err(problem) => return Err(problem),
        };
        confine::check_removal(context, call, std::slice::from_ref(&name)).await?;
        let written = context.write(call, SERVICES.delete(&name)).await?;
        let gone = name.clone();
        context.wait_until(move |core| core.service(&gone).is_none()).await;
        if !ports.is_empty() {
            context.traffic.network.ports_released().await;
        }
        // There may be none, or the node that wrote it last may have deleted it just now.
        if let Err(problem) = context.apply(ROLLOUTS.delete(&name)).await
            && ROLLOUTS.exists(&context.mesh, &name).await?
        {
            return Err(problem);
        }
        let durability = Some(durability_name(written.durability));
        Ok(Done { subject: name, durability, count: None })
    }
}

/// Lists the versions of a service's spec that this node's history holds.
impl Operation<Context> for request::ServiceDeployments {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Vec<Deployment>, Problem> {
        let id = find_id(context, &self.name).await?;
        Ok(fleet::history::deployments(&context.fleet.for_party(base::party::party(&call.rights)), id).await?)
    }
}

/// Writes a service row if the current row still equals `before` (`None` for a new service).
async fn write(
    context: &Context,
    call: &Call,
    admitted: confinement::Admitted<'_>,
    before: Option<&ServiceRow>,
) -> Result<String, Problem> {
    let row = admitted.row();
    if let Some(project) = row.spec.project() {
        operation::store_shares::check_costs(context, project, &[&row.spec]).await?;
    }
    confine::create_project_network(context, call, &row.spec).await?;
    let mut signed = row.clone();
    let sign = move |core: &Core, _| {
        core.sign(&mut signed);
        signed
    };
    let signed = context.query(sign).await?;
    let bytes = SERVICES.body(&signed).0.len();
    // The spec names the project, because a controller writes the services of a stack.
    operation::store_shares::check_object(context, row.spec.project(), Table::SERVICE, &row.spec.name, Some(bytes))
        .await?;
    let put = SERVICES.put(&row.spec.name, &signed).only_if(is_unchanged(&row.spec.name, before));
    let written = context.write(call, put).await?;
    context.process().claims.settle(row.spec.project(), &row.spec.template.container.image);
    // The response is built from the scheduler's state, which lags behind the replicated table.
    // Wait until the scheduler has seen this version of the service or a newer one.
    let name = row.spec.name.clone();
    let id = row.id.clone();
    let generation = row.generation;
    context
        .wait_until(move |core| match core.service(&name) {
            Some((known, _)) => known.id != id || known.generation >= generation,
            None => false,
        })
        .await;
    if before.is_some_and(|before| before.spec.ports.iter().any(|port| !row.spec.ports.contains(port))) {
        context.traffic.network.ports_released().await;
    }
    Ok(durability_name(written.durability))
}

/// Returns the view of a service that was just written.
async fn written(
    context: &Context,
    name: &str,
    durability: String,
    warnings: Vec<String>,
) -> Result<ServiceView, Problem> {
    let mut view = find(context, name).await?;
    (view.durability, view.warnings) = (Some(durability), warnings);
    Ok(view)
}
