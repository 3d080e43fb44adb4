//! Endpoints for services.
//!
//! Service specs are stored in a replicated table that any node can write to. A service's status is
//! computed from the records that the nodes publish about its instances.

use super::kv::{soon, word};
use super::reply::{Body, Problem, json};
use super::secrets::select_versions;
use super::{Call, Context, features};
use crate::host::traits::Images;
use crate::images::pin::pin as pin_image;
use crate::instances::requests;
use crate::network::traffic;
use client::view::{Done, InstanceView, LogView, RouteView, RoutesView, ServiceConflict, ServiceView};
use container::{HostPort, NetworkRef};
use hyper::Response;
use p2p::table::{Body as RowBody, Key, Row, Table};
use scheduler::conflict::LostVersion;
use scheduler::core::Core;
use scheduler::discovery::endpoint;
use scheduler::discovery::table::{self, RouteTable};
use scheduler::place::lacks_network;
use scheduler::reconcile::{NodeEffect, wanted};
use scheduler::workload::{LogPart, LogQuery};
use service::history::{History, RevisionOutcome, RollbackError};
use service::random::{Rng, is_id, mix};
use service::{
    GIVEN_PORTS, InstanceRow, Ms, Node, NodeLiveness, Phase, Port, PortMode, RolloutRow, RolloutState, Service,
    ServiceRow, ServiceSpec,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

type Answer = Result<Response<Body>, Problem>;

/// Maximum time that a request waits for its write to become visible in the scheduler's state. This
/// normally takes milliseconds.
const SHOWN_WITHIN: Duration = Duration::from_secs(1);
const SHOWN_LOOK: Duration = Duration::from_millis(5);
/// Maximum number of log lines per instance in one response.
const TAIL_MAX: usize = 10_000;

const GUARANTEE: &str = "available: runs the requested replicas, briefly more while duplicates stop; \
    during a network partition, each side runs up to that many";
const JOB_GUARANTEE: &str = "at least once: a task that is known to have completed is not started again; \
    a task can run twice if its node fails or the network is partitioned";

pub(super) async fn list(context: &Context) -> Answer {
    let cluster = context.mesh.cluster().to_string();
    let look = move |core: &Core, now: Ms| -> Vec<ServiceView> {
        let views = core.services().map(|(row, service)| view(core, row, service, now)).collect();
        with_addresses(core, &cluster, views)
    };
    Ok(json(200, &context.handle.query(look).await.ok_or_else(Problem::ending)?))
}

pub(super) async fn get(context: &Context, call: &Call) -> Answer {
    Ok(json(200, &find(context, call.part("name")).await?))
}

pub(super) async fn create(context: &Context, call: &Call) -> Answer {
    let mut spec = call.service()?;
    let checked = spec.check_creation().and_then(|()| spec.clone().accept_new());
    checked.map_err(|error| Problem::new(422, "refused", error.to_string()))?;
    let name = spec.name.clone();
    if context.mesh.get(Key::global(Table::SERVICE, &name)).await?.is_some() {
        return Err(Problem::conflict(format!("service {name} exists; change it with `shoal service update {name}`")));
    }
    check_template(context, &spec)?;
    networks_exist(context, &spec, &[]).await?;
    select_versions(context, &mut spec.template.files, &[]).await?;
    let mut warnings = if call.off("resolve") { Vec::new() } else { pinned(context, &mut spec).await };
    // Hold the port assignment lock, so that concurrent requests on this node do not choose the
    // same published port for different services.
    let _one = one_at_a_time(context, &spec).await;
    settle_ports(context, &mut spec).await?;
    warnings.extend(held_ports(context, &spec, &[]).await?);
    warnings.extend(spec.order_warning());
    let service = spec.clone().accept_new().map_err(|error| Problem::new(422, "refused", error.to_string()))?;
    super::homes::check_constraints(context, &service).await?;
    let now = context.clock.unix_ms();
    let rng = Rng::new(now ^ mix(&context.mesh.id().to_string(), &name));
    let id = context.handle.query(move |core: &Core, _| free_id(core, rng, now)).await.ok_or_else(Problem::ending)?;
    let mut row = ServiceRow {
        v: 1,
        features: BTreeSet::new(),
        id,
        generation: 1,
        spec,
        previous: None,
        history: History::default(),
        rolled_back: false,
        created_ms: now,
        updated_ms: now,
        seen_alive: 0,
        signed: None,
        settled: BTreeSet::new(),
        extra: BTreeMap::new(),
    };
    row.set_version();
    warnings.extend(features::check_members(context, &row, None).await?);
    if call.flag("dry_run") {
        let look = move |core: &Core, now: Ms| ServiceView { warnings, ..view(core, &row, &service, now) };
        return Ok(json(200, &context.handle.query(look).await.ok_or_else(Problem::ending)?));
    }
    let durability = write(context, call, &row, None).await?;
    Ok(json(201, &written(context, &name, durability, warnings).await?))
}

/// Maximum number of random ids to try for a new service. The id determines the service's virtual
/// IP address, and that address may already be in use.
const IDS_MAX: usize = 32;

/// Generates an id for a new service. The id determines the service's virtual IP address, so this
/// tries up to [`IDS_MAX`] ids to find an unused address. If all are in use, returns the first id.
fn free_id(core: &Core, mut rng: Rng, now: Ms) -> String {
    let subnets = traffic::subnets(core);
    let is_free = |id: &String| endpoint::is_free(id, core.services().map(|(row, _)| row), &subnets);
    let first = rng.id(now);
    std::iter::once(first.clone()).chain((1..IDS_MAX).map(|_| rng.id(now))).find(is_free).unwrap_or(first)
}

fn images(context: &Context) -> Arc<dyn Images> {
    context.worker.port()
}

/// Resolves an image tag to its current digest.
pub(super) async fn pin(context: &Context, call: &Call) -> Answer {
    let image = call.query.get("image").ok_or_else(|| Problem::bad_request("missing query parameter `image`"))?;
    Ok(json(200, &pin_image(&context.mesh, &images(context), image).await))
}

/// Takes the lock that serializes the assignment of published ports, if the service has ingress
/// ports (ports published on every node).
async fn one_at_a_time<'a>(context: &'a Context, spec: &ServiceSpec) -> Option<tokio::sync::MutexGuard<'a, ()>> {
    match spec.ports.iter().any(|port| port.mode == PortMode::Ingress) {
        true => Some(context.ports.lock().await),
        false => None,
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
    let name = find(context, wanted).await?.service.spec.name;
    let query = move |core: &Core, _| {
        let (row, _) = core.service(&name)?;
        Some(Stored { row: row.clone(), outcome: core.outcome(&name), is_paused: core.is_paused(&name) })
    };
    let stored = context.handle.query(query).await.ok_or_else(Problem::ending)?;
    stored.ok_or_else(|| Problem::not_found(format!("service {wanted} was just removed")))
}

/// Returns an error for container options that the engine rejects on every node.
fn check_template(context: &Context, spec: &ServiceSpec) -> Result<(), Problem> {
    let checked = context.worker.port().check_template(&spec.template.container);
    checked.map_err(|error| Problem::new(422, "refused", error.to_string()))
}

/// Fails if the spec uses a network that exists on no node. The networks in `before` were already
/// used by the service before this update and are not checked.
async fn networks_exist(context: &Context, spec: &ServiceSpec, before: &[NetworkRef]) -> Result<(), Problem> {
    let port = context.worker.port();
    let own = tokio::task::spawn_blocking(move || port.inventory()).await.ok().flatten();
    let own: BTreeSet<String> = own.map(|inventory| inventory.networks.into_iter().collect()).unwrap_or_default();
    let new: Vec<NetworkRef> = spec
        .template
        .container
        .networks
        .iter()
        .filter(|name| !before.contains(name) && !own.contains(&name.to_string()))
        .cloned()
        .collect();
    let look = move |core: &Core, _| -> Option<NetworkRef> {
        let lacks = |name: &NetworkRef, node: &Node| lacks_network(std::slice::from_ref(name), node).is_some();
        new.into_iter().find(|name| core.placeable().all(|node| lacks(name, node)))
    };
    match context.handle.query(look).await.ok_or_else(Problem::ending)? {
        None => Ok(()),
        Some(name) => {
            let text = format!(
                "no node has a network {name}; create it on the nodes that should run the service: shoal network create {name}"
            );
            Err(Problem::new(422, "refused", text))
        }
    }
}

/// Returns a warning for each newly published port that a program on some node already listens on.
/// That program keeps the port, so the service cannot be reached through it on that node.
/// Fails if a standalone container publishes such a port.
async fn held_ports(context: &Context, spec: &ServiceSpec, before: &[Port]) -> Result<Vec<String>, Problem> {
    let new = spec.ports.iter().filter(|port| port.mode == PortMode::Ingress && !before.contains(port));
    let ports: Vec<HostPort> = new.map(Port::on_host).collect();
    if ports.is_empty() {
        return Ok(Vec::new());
    }
    let look = |core: &Core, _| -> Vec<(String, String)> {
        let alive = core.placeable().filter(|node| node.liveness == NodeLiveness::Alive);
        alive.map(|node| (node.id.clone(), node.name().to_owned())).collect()
    };
    let nodes = context.handle.query(look).await.ok_or_else(Problem::ending)?;
    let ports = &ports;
    let asked = nodes.iter().map(|(id, _)| async move {
        let held = requests::ask_held(&context.mesh, &context.worker, id, ports).await;
        crate::routes::edge::peers::without_released(&context.mesh, &context.edge, id, held).await
    });
    let answers = futures::future::join_all(asked).await;
    let mut warnings = Vec::new();
    for ((_, name), all) in nodes.iter().zip(answers) {
        if let Some(held) = all.iter().find(|held| held.is_published) {
            return Err(Problem::conflict(format!("{held} on {name}; stop the container, or publish another port")));
        }
        warnings
            .extend(all.iter().map(|held| format!("{held} on {name}: the service does not answer on that port there")));
    }
    Ok(warnings)
}

/// Pins a service's image to its digest. Returns any warning from resolving the tag.
async fn pinned(context: &Context, spec: &mut ServiceSpec) -> Vec<String> {
    let pin = pin_image(&context.mesh, &images(context), &spec.template.container.image).await;
    spec.template.container.image = pin.image;
    pin.warning.into_iter().collect()
}

pub(super) async fn update(context: &Context, call: &Call) -> Answer {
    Ok(json(200, &apply_update(context, call).await?))
}

/// Updates a service, and returns its view with the warnings about the change.
pub(super) async fn apply_update(context: &Context, call: &Call) -> Result<ServiceView, Problem> {
    let mut spec = call.service()?;
    let Stored { row: before, outcome, is_paused } = stored(context, call.part("name")).await?;
    if spec.name != before.spec.name {
        return Err(Problem::bad_request("a service cannot be renamed; create a new one"));
    }
    spec.check_mode_change(&before.spec).map_err(|error| Problem::new(422, "refused", error.to_string()))?;
    if let Some(wanted) = call.query.get("generation")
        && *wanted != before.generation.to_string()
    {
        let text = format!("the service is at generation {}, not {wanted}: somebody changed it", before.generation);
        return Err(Problem::conflict(text));
    }
    // Reject fields that this version does not know, unless the stored spec has the same field with
    // the same value. In that case a node with a newer shoal version wrote the field, and the
    // client has only sent it back.
    let unknown = |new: &BTreeMap<String, serde_json::Value>, old: &BTreeMap<String, serde_json::Value>| {
        new.iter().find(|(key, value)| old.get(*key) != Some(value)).map(|(key, _)| key.clone())
    };
    let template = unknown(&spec.template.extra, &before.spec.template.extra);
    if let Some(field) = unknown(&spec.extra, &before.spec.extra).or(template) {
        return Err(Problem::new(422, "refused", format!("{field}: this version of shoal does not know the field")));
    }
    // Reject an unsupported field only if this update adds it. A field that is already in the
    // stored spec may have been set by a newer version that supports it.
    let stored = before.spec.template.container.unsupported_in_services();
    let unsupported = spec.template.container.unsupported_in_services();
    if let Some(field) = unsupported.into_iter().find(|field| !stored.contains(field)) {
        return Err(Problem::new(422, "refused", format!("{field}: not supported in services")));
    }
    if spec.template != before.spec.template {
        spec.check_placeholders().map_err(|error| Problem::new(422, "refused", error.to_string()))?;
        check_template(context, &spec)?;
    }
    // Resolve the image tag to a digest again only if the update names a different image or the
    // `resolve` query parameter is set.
    let named = call.flag("resolve") || spec.template.container.image != before.spec.template.container.image;
    let mut warnings = if named && !call.off("resolve") { pinned(context, &mut spec).await } else { Vec::new() };
    networks_exist(context, &spec, &before.spec.template.container.networks).await?;
    select_versions(context, &mut spec.template.files, &before.spec.template.files).await?;
    let _one = one_at_a_time(context, &spec).await;
    settle_ports(context, &mut spec).await?;
    warnings.extend(held_ports(context, &spec, &before.spec.ports).await?);
    warnings.extend(spec.order_warning());
    spec.number_job_run(&before.spec);
    let accept =
        |spec: &ServiceSpec| spec.clone().accept().map_err(|error| Problem::new(422, "refused", error.to_string()));
    let (service, old) = (accept(&spec)?, accept(&before.spec)?);
    if spec == before.spec {
        return written(context, &before.spec.name, "unchanged".to_owned(), warnings).await;
    }
    // Other nodes or other limits may be all that a paused rollout needs.
    let limits = |spec: &ServiceSpec| (spec.placement.clone(), spec.update, spec.update_deadline_ms);
    let rolls_out = service.revision != old.revision || (is_paused && limits(&spec) != limits(&before.spec));
    let row = before.updated(spec, outcome, context.clock.unix_ms());
    let change = Change { before: &before, row: &row, service: &service };
    commit(context, call, change, rolls_out.then_some(RolloutState::Updating), warnings).await
}

pub(super) async fn history(context: &Context, call: &Call) -> Answer {
    let Stored { row, outcome, is_paused: _ } = stored(context, call.part("name")).await?;
    Ok(json(200, &row.revisions(outcome)))
}

pub(super) async fn rollback(context: &Context, call: &Call) -> Answer {
    let Stored { row: before, outcome, is_paused: _ } = stored(context, call.part("name")).await?;
    let number = call.number::<u64>("revision")?;
    let current = before.clone();
    let target = context.handle.query(move |core: &Core, _| core.rollback_target(&current, number)).await;
    let target = target.ok_or_else(Problem::ending)?.map_err(|error| no_rollback(&before.spec.name, &error))?;
    let unproven = (target.outcome != RevisionOutcome::Healthy).then(|| {
        format!("revision {} is not known to be healthy (outcome: {})", target.origin.number, target.outcome.word())
    });
    let mut row = before.restored(target, outcome, context.clock.unix_ms());
    select_versions(context, &mut row.spec.template.files, &[]).await?;
    networks_exist(context, &row.spec, &before.spec.template.container.networks).await?;
    let _one = one_at_a_time(context, &row.spec).await;
    if row.spec.ports != before.spec.ports {
        settle_ports(context, &mut row.spec).await?;
    }
    // A port that a container has taken meanwhile must not block the way back to a healthy release.
    let held = held_ports(context, &row.spec, &before.spec.ports).await;
    let mut warnings = held.unwrap_or_else(|problem| vec![problem.detail]);
    warnings.extend(unproven);
    let service = row.spec.clone().accept().map_err(|error| Problem::new(422, "refused", error.to_string()))?;
    let change = Change { before: &before, row: &row, service: &service };
    let view = commit(context, call, change, Some(RolloutState::RollbackStarted), warnings).await?;
    Ok(json(200, &view))
}

fn no_rollback(name: &str, error: &RollbackError) -> Problem {
    let text = format!("failed to roll back service {name}: {error}");
    Problem::conflict(match error {
        RollbackError::Unchanged | RollbackError::UnknownFeature { .. } => text,
        RollbackError::NoneHealthy | RollbackError::AlreadyRestored { .. } | RollbackError::NoSuchRevision { .. } => {
            format!("{text}; choose from `shoal service history {name}` with `shoal service rollback --to N {name}`")
        }
    })
}

/// A function that looks up a row of the replicated table by key.
type Lookup<'a> = dyn Fn(&Key) -> Option<Row> + 'a;

/// Returns the precondition for a conditional write: the service's stored record must still equal
/// `before`. If `before` is `None`, the service must not exist.
fn stands(name: &str, before: Option<&ServiceRow>) -> impl FnOnce(&Lookup<'_>) -> bool + Send + use<> {
    let (key, before) = (Key::global(Table::SERVICE, name), before.cloned());
    move |get| get(&key).and_then(|row| row.body.parse::<ServiceRow>().ok()) == before
}

/// A service update: the stored service record before and after the update, and the validated new
/// spec.
struct Change<'a> {
    before: &'a ServiceRow,
    row: &'a ServiceRow,
    service: &'a Service,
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
    let Change { before, row, service } = change;
    warnings.extend(features::check_members(context, row, Some(before)).await?);
    super::homes::check_constraints(context, service).await?;
    warnings.extend(features::widened_ports(&before.spec.ports, &row.spec.ports));
    let next = service.clone();
    warnings.extend(context.handle.query(move |core: &Core, _| core.downtime_warning(&next, state)).await.flatten());
    if call.flag("dry_run") {
        let row = row.clone();
        let service = service.clone();
        let query = move |core: &Core, now: Ms| ServiceView { warnings, ..view(core, &row, &service, now) };
        return context.handle.query(query).await.ok_or_else(Problem::ending);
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
        };
        let (mesh, key) = (context.mesh.clone(), Key::global(Table::ROLLOUT, &name));
        let body = RowBody::json(&rollout).expect("the value serializes to JSON");
        // The rollout record must be stored before the service record. Poll its write once, which
        // puts it in the write queue ahead of the service record. Do not await it yet, because the
        // service write would then have to wait for the rollout record to be replicated.
        let check = stands(&name, Some(before));
        let mut put = Box::pin(async move { mesh.put_if(None, key, body, check).await });
        match futures::poll!(&mut put) {
            std::task::Poll::Ready(done) => drop(done?),
            std::task::Poll::Pending => {
                let (durability, _) = futures::try_join!(write(context, call, row, Some(before)), soon(context, put))?;
                return written(context, &name, durability, warnings).await;
            }
        }
    }
    let durability = write(context, call, row, Some(before)).await?;
    written(context, &name, durability, warnings).await
}

/// Applies the service spec that lost write conflict `id` as a new update of that service. Returns
/// `None` if the conflict is not between two specs of an existing service.
pub(super) async fn take_lost(context: &Context, call: &Call, id: &str) -> Result<Option<Response<Body>>, Problem> {
    let conflicts = context.mesh.conflicts().await?;
    let mut fits = conflicts.iter().filter(|conflict| conflict.id.starts_with(id));
    let (Some(conflict), None) = (fits.next(), fits.next()) else { return Ok(None) };
    if conflict.key.table != Table::SERVICE || conflict.lost.deleted || conflict.stands.is_none() {
        return Ok(None);
    }
    let Ok(mut lost) = conflict.lost.body.parse::<ServiceRow>() else { return Ok(None) };
    let Stored { row: before, outcome, is_paused: _ } = stored(context, &conflict.key.id).await?;
    lost.spec.number_job_run(&before.spec);
    let service = lost.accept().map_err(|error| Problem::new(422, "refused", error.to_string()))?;
    let row = before.updated(lost.spec, outcome, context.clock.unix_ms());
    let change = Change { before: &before, row: &row, service: &service };
    Ok(Some(json(200, &commit(context, call, change, Some(RolloutState::Updating), Vec::new()).await?)))
}

/// Updates an existing service to the spec in `saved`, its row in a backup. Returns `None` if it
/// already has that spec.
pub(super) async fn restore(context: &Context, call: &Call, saved: &Row) -> Result<Option<ServiceView>, Problem> {
    let refused = |detail: String| Problem::new(422, "refused", detail);
    let Stored { row: before, outcome, is_paused: _ } = stored(context, &saved.key.id).await?;
    let saved = saved.body.parse::<ServiceRow>().ok().filter(|row| row.spec.name == before.spec.name);
    let saved = saved.ok_or_else(|| refused("its row in the backup is malformed".to_owned()))?;
    if saved.spec == before.spec {
        return Ok(None);
    }
    saved.spec.check_mode_change(&before.spec).map_err(|error| refused(error.to_string()))?;
    let service = saved.accept().map_err(|error| refused(error.to_string()))?;
    let is_current = before.accept().is_ok_and(|old| old.revision == service.revision);
    let state = (!is_current).then_some(RolloutState::Updating);
    let row = before.updated(saved.spec, outcome, context.clock.unix_ms());
    let change = Change { before: &before, row: &row, service: &service };
    commit(context, call, change, state, Vec::new()).await.map(Some)
}

pub(super) async fn remove(context: &Context, call: &Call) -> Answer {
    let name = match find(context, call.part("name")).await {
        Ok(view) => view.service.spec.name,
        // The scheduler does not list a service whose record this version cannot parse. Look in the
        // replicated table directly, so that such a service can still be removed.
        Err(problem) => match context.mesh.get(Key::global(Table::SERVICE, call.part("name"))).await? {
            Some(row) if !row.deleted => row.key.id,
            _ => return Err(problem),
        },
    };
    let (mesh, actor, key) = (context.mesh.clone(), call.actor.clone(), Key::global(Table::SERVICE, &name));
    let written = soon(context, async move { mesh.delete(key, Some(actor)).await }).await?;
    let gone = name.clone();
    shown(context, move |core| core.service(&gone).is_none()).await;
    let rollout = Key::global(Table::ROLLOUT, &name);
    if context.mesh.get(rollout.clone()).await?.is_some() {
        let mesh = context.mesh.clone();
        soon(context, async move { mesh.delete(rollout, None).await }).await?;
    }
    let durability = Some(word(written.durability));
    Ok(json(200, &Done { subject: name, durability, count: None }))
}

pub(super) async fn instances(context: &Context, call: &Call) -> Answer {
    let service = match call.query.get("service") {
        Some(name) => Some(find(context, name).await?.service.id),
        None => None,
    };
    let node = match call.query.get("node") {
        Some(name) => Some(super::nodes::find(context, name).await?.id),
        None => None,
    };
    let look = move |core: &Core, now: Ms| -> Vec<InstanceView> {
        let mut views: Vec<InstanceView> = core
            .instances()
            .filter(|row| service.as_ref().is_none_or(|id| row.service_id == *id))
            .filter(|row| node.as_ref().is_none_or(|id| row.node == *id))
            .map(|row| instance_view(core, row, now))
            .collect();
        views.sort_by_key(|view| {
            (view.instance.service.clone(), view.instance.slot.clone(), std::cmp::Reverse(view.instance.id.clone()))
        });
        views
    };
    Ok(json(200, &context.handle.query(look).await.ok_or_else(Problem::ending)?))
}

/// Lists the versions of a service's spec that this node's history holds.
pub(super) async fn deployments(context: &Context, call: &Call) -> Answer {
    let id = find(context, call.part("name")).await?.service.id;
    Ok(json(200, &crate::fleet::history::deployments(&context.fleet, id).await?))
}

/// Collects the logs of a service's instances from their nodes. An unreachable node is reported as
/// an error in its instances' entries.
pub(super) async fn logs(context: &Context, call: &Call) -> Answer {
    let id = find(context, call.part("name")).await?.service.id;
    let (tail, since) = (call.number("tail")?.unwrap_or(usize::MAX), call.number("since")?);
    let after = positions(call.query.get("after").map_or("", String::as_str))?;
    // Fetch one line more than the response limit, in order to detect that the log had to be
    // truncated.
    let log_query = |id: &str| LogQuery {
        tail: tail.min(TAIL_MAX + 1),
        since,
        times: call.flag("times"),
        after: after.get(id).cloned(),
    };
    let look = move |core: &Core, now: Ms| -> Vec<InstanceView> {
        core.instances_of(&id).map(|row| instance_view(core, row, now)).collect()
    };
    let views = context.handle.query(look).await.ok_or_else(Problem::ending)?;
    let me = context.mesh.id().to_string();
    // An instance without a container has no log yet.
    let wrote = |view: &InstanceView| view.instance.phase > Phase::Starting || view.instance.container.is_some();
    let asked = views.into_iter().filter(wrote).map(|view| {
        let (me, log_query) = (me.clone(), log_query(&view.instance.id));
        let goes_on = log_query.after.is_some();
        async move {
            let part = if view.node_liveness != NodeLiveness::Alive {
                Err(format!("its node is {}", view.node_liveness.word()))
            } else if view.instance.node == me {
                context.worker.logs(&view.instance.id, log_query).await.map_err(|error| error.to_string())
            } else {
                let part = requests::ask_logs(&context.mesh, &view.instance.node, &view.instance.id, log_query).await;
                part.map_err(|error| format!("its node did not send its log: {error}"))
            };
            let (mut part, error) = match part {
                Ok(part) => (part, None),
                Err(error) => (LogPart::default(), Some(error)),
            };
            if !goes_on && part.lines.len() > TAIL_MAX {
                let dropped = part.lines.len() - TAIL_MAX;
                part.lines.drain(..dropped);
                part.stderr = part.stderr.iter().filter_map(|index| index.checked_sub(dropped)).collect();
                part.gap = true;
            }
            let task = format!("{}.{}", view.name, &view.instance.id);
            let next = Some(part.next).filter(|next| !next.is_empty());
            LogView { task, node: view.node_name, lines: part.lines, stderr: part.stderr, error, next, gap: part.gap }
        }
    });
    Ok(json(200, &futures::future::join_all(asked).await))
}

/// Parses `ID=POSITION,ID=POSITION`: the log position from which each instance continues.
fn positions(text: &str) -> Result<BTreeMap<String, String>, Problem> {
    let read = |entry: &str| entry.split_once('=').map(|(id, position)| (id.to_owned(), position.to_owned()));
    let each = text.split(',').filter(|entry| !entry.is_empty());
    let read = |entry| read(entry).ok_or_else(|| Problem::bad_request(format!("after={entry}: not ID=POSITION")));
    each.map(read).collect()
}

pub(super) async fn routes(context: &Context) -> Answer {
    let table = context.handle.query(|core: &Core, _| route_table(core)).await.ok_or_else(Problem::ending)?;
    let ports: Vec<RouteView> = table
        .ingress
        .into_iter()
        .map(|(HostPort { port, protocol, address }, ingress)| RouteView {
            published: port,
            protocol,
            host_ip: address,
            ingress,
        })
        .collect();
    Ok(json(200, &RoutesView { ports, services: table.services }))
}

/// Picks a free port number for each ingress port that does not specify one. Fails if a requested
/// port is already published by another service.
async fn settle_ports(context: &Context, spec: &mut ServiceSpec) -> Result<(), Problem> {
    let name = spec.name.clone();
    let look = move |core: &Core, _| -> BTreeMap<HostPort, String> {
        let others = core.services().filter(|(row, _)| row.spec.name != name);
        others
            .flat_map(|(row, _)| row.spec.ports.iter().map(|port| (port, row.spec.name.clone())))
            .filter(|(port, _)| port.mode == PortMode::Ingress && port.published != 0)
            .map(|(port, name)| (port.on_host(), name))
            .collect()
    };
    let mut taken = context.handle.query(look).await.ok_or_else(Problem::ending)?;
    let begin = usize::try_from(mix(&spec.name, "ports")).unwrap_or(0) % GIVEN_PORTS.len();
    for port in spec.ports.iter_mut().filter(|port| port.mode == PortMode::Ingress) {
        let holder = |port: Port| taken.iter().find(|(other, _)| other.overlaps(&port.on_host()));
        if port.published == 0 {
            let mut from_begin = GIVEN_PORTS.cycle().skip(begin).take(GIVEN_PORTS.len());
            let free = from_begin.find(|number| holder(Port { published: *number, ..*port }).is_none());
            port.published = free.ok_or_else(|| Problem::conflict("every port from 30000 to 32767 is taken"))?;
        } else if let Some((port, other)) = holder(*port) {
            return Err(Problem::conflict(format!("port {port} is published by service {other}")));
        }
        taken.insert(port.on_host(), spec.name.clone());
    }
    Ok(())
}

/// Writes a service row if the current row still equals `before` (`None` for a new service).
async fn write(
    context: &Context,
    call: &Call,
    row: &ServiceRow,
    before: Option<&ServiceRow>,
) -> Result<String, Problem> {
    let (mesh, actor) = (context.mesh.clone(), call.actor.clone());
    let mut signed = row.clone();
    let sign = move |core: &Core, _| {
        core.sign(&mut signed);
        signed
    };
    let signed = context.handle.query(sign).await.ok_or_else(Problem::ending)?;
    let body = RowBody::json(&signed).expect("the value serializes to JSON");
    let key = Key::global(Table::SERVICE, &row.spec.name);
    let check = stands(&row.spec.name, before);
    let written = soon(context, async move { mesh.put_if(Some(actor), key, body, check).await }).await?;
    // The response is built from the scheduler's state, which lags behind the replicated table.
    // Wait until the scheduler has seen this version of the service or a newer one.
    let (name, id, generation) = (row.spec.name.clone(), row.id.clone(), row.generation);
    shown(context, move |core| match core.service(&name) {
        Some((known, _)) => known.id != id || known.generation >= generation,
        None => false,
    })
    .await;
    Ok(word(written.durability))
}

/// Waits up to [`SHOWN_WITHIN`] until the predicate `is` holds for the scheduler's state. Handlers
/// call this after a write, because the scheduler learns of table changes asynchronously.
pub(super) async fn shown(context: &Context, is: impl Fn(&Core) -> bool + Clone + Send + 'static) {
    let deadline = tokio::time::Instant::now() + SHOWN_WITHIN;
    while tokio::time::Instant::now() < deadline {
        let is = is.clone();
        if context.handle.query(move |core, _| is(core)).await != Some(false) {
            return;
        }
        tokio::time::sleep(SHOWN_LOOK).await;
    }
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

/// Finds a service by name, id or id prefix.
pub(super) async fn find(context: &Context, wanted: &str) -> Result<ServiceView, Problem> {
    let (name, cluster) = (wanted.to_owned(), context.mesh.cluster().to_string());
    let look = move |core: &Core, now: Ms| -> Vec<ServiceView> {
        if let Some((row, service)) = core.service(&name) {
            return with_addresses(core, &cluster, vec![view(core, row, service, now)]);
        }
        let by_id = core.services().filter(|(row, _)| name.len() >= 4 && is_id(&row.id, &name));
        with_addresses(core, &cluster, by_id.map(|(row, service)| view(core, row, service, now)).collect())
    };
    let mut found = context.handle.query(look).await.ok_or_else(Problem::ending)?;
    match found.len() {
        1 => Ok(found.remove(0)),
        0 => Err(Problem::not_found(format!("no service {wanted}; `shoal service ls` lists them"))),
        more => Err(Problem::conflict(format!("{more} services have an id that begins with {wanted}"))),
    }
}

fn view(core: &Core, row: &ServiceRow, service: &Service, now: Ms) -> ServiceView {
    let wanted = wanted(service, core.placeable()).len();
    // If the service is scaled to 0, count instances that are still stopping as running. The user
    // may be waiting for them to exit before modifying the service's volumes.
    let lives = |instance: &InstanceRow| instance.works() || (wanted == 0 && !instance.phase.ended());
    let counts = |instance: &&InstanceRow| lives(instance) && core.standing_of(service, instance) != NodeEffect::Lost;
    let working: Vec<&InstanceRow> = core.instances_of(&row.id).filter(counts).collect();
    let current: BTreeSet<_> = working
        .iter()
        .filter(|instance| instance.revision == service.revision)
        .map(|instance| &instance.slot)
        .collect();
    let job = core.job_status(&row.spec.name);
    let rollout = core.rollout(&row.spec.name).filter(|rollout| rollout.service_id == row.id && job.is_none());
    let mut brief = row.clone();
    brief.history.omit_past();
    ServiceView {
        service: brief,
        revision: service.revision.clone(),
        running: working.len(),
        wanted,
        current: current.len(),
        finished: core.finished(&row.spec.name).iter().filter(|slot| !current.contains(slot)).count(),
        job,
        rollout: rollout.cloned(),
        rollback: core.rollback_target(row, None).ok().map(|target| target.summary()),
        no_fit: core.no_fit(&row.spec.name),
        causes: core.causes(&row.spec.name, now),
        guarantee: if job.is_some() { JOB_GUARANTEE } else { GUARANTEE }.to_owned(),
        durability: None,
        warnings: Vec::new(),
        lost_ports: core.lost_ports(row),
        conditions: Some(core.service_conditions(&row.spec.name, now)),
        virtual_addresses: Vec::new(),
        conflicts: core.conflicts(&row.spec.name).map(|version| conflict(core, version)).collect(),
    }
}

fn conflict(core: &Core, version: &LostVersion) -> ServiceConflict {
    let writer = core.nodes().find(|node| node.id == version.writer);
    ServiceConflict {
        id: version.id.clone(),
        writer: writer.map_or_else(|| version.writer.clone(), |node| node.name().to_owned()),
        at_ms: version.row.as_ref().map_or(version.at_ms, |row| row.updated_ms),
        seen_alive: version.row.as_ref().map_or(0, |row| row.alive()),
        image: version.row.as_ref().map(|row| row.spec.template.container.image.clone()),
    }
}

/// Fills in the virtual IP addresses of the services in `views`. They are computed in one pass,
/// because each service's address depends on which addresses the other services have taken.
fn with_addresses(core: &Core, cluster: &str, mut views: Vec<ServiceView>) -> Vec<ServiceView> {
    let mut endpoints = traffic::endpoints(core, &route_table(core), cluster);
    for view in &mut views {
        let endpoint = endpoints.remove(&view.service.spec.name).unwrap_or_default();
        view.virtual_addresses = endpoint.into_keys().collect();
    }
    views
}

fn route_table(core: &Core) -> RouteTable {
    let nodes = core.nodes().map(|node| (node.id.clone(), node)).collect();
    table::build(core.services().map(|(row, _)| row), core.instances(), &nodes)
}

fn instance_view(core: &Core, row: &InstanceRow, now: Ms) -> InstanceView {
    let node = core.nodes().find(|node| node.id == row.node);
    let liveness = node.map_or(NodeLiveness::Down, |node| node.liveness);
    let node_away = node.is_some_and(|node| node.away);
    let lost = matches!(liveness, NodeLiveness::Down | NodeLiveness::Left) && !node_away;
    InstanceView {
        instance: row.clone(),
        name: row.slot.task_name(&row.service),
        node_name: node.map_or_else(|| row.node.clone(), |node| node.name().to_owned()),
        node_liveness: liveness,
        path: node.map(|node| node.path).unwrap_or_default(),
        node_away,
        desired: !lost && !row.phase.ended() && row.phase != Phase::Stopping,
        age_ms: now.saturating_sub(row.changed_ms),
    }
}
