//! Checks a service spec against the mesh, and fills in its id, digest, ports and versions.

use crate::Context;
use access::Message;
use base::tables::shared::SERVICES;
use client::Problem;
use container::HostPort;
use host::listening::Held;
use host::traits::{Content, Images};
use images::pin::pin as pin_image;
use operation::Call;
use replicas::instances::requests::ask_held;
use scheduler::core::{Cluster, Core};
use scheduler::discovery::endpoint;
use service::random::{Rng, mix};
use service::{FileRef, GIVEN_PORTS, Ms, Node, NodeId, NodeLiveness, Port, PortMode, Service, ServiceRow, ServiceSpec};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use traffic::operations::firewalls;
use traffic::routes::edge::peers::without_released;

/// The time that all nodes have to report their copies of a service's volumes.
const COPIES_WITHIN: Duration = Duration::from_secs(3);
/// Maximum number of random ids to try for a new service. The id determines the service's virtual
/// IP address, and that address may already be in use.
const IDS_MAX: usize = 32;
/// The number of steps that share one [`check_ports_together`]. They take about a second.
pub(crate) const STEPS_PER_PORT_CHECK: usize = 32;

/// Generates an id for a new service. The id determines the service's virtual IP address, so this
/// tries up to [`IDS_MAX`] ids to find an unused address. If all are in use, returns the first id.
pub(super) fn free_id(cluster: &Cluster, mut rng: Rng, now: Ms) -> String {
    let is_free = |id: &String| endpoint::is_free(id, cluster.services().map(|(row, _)| row), cluster.range());
    let first = rng.id(now);
    std::iter::once(first.clone()).chain((1..IDS_MAX).map(|_| rng.id(now))).find(is_free).unwrap_or(first)
}

/// Returns an error for container options that the engine rejects on every node.
pub(super) fn check_template(context: &Context, spec: &ServiceSpec) -> Result<(), Problem> {
    let checked = context.engine().check_template(&spec.template.container);
    checked.map_err(Problem::refused)
}

/// Refuses an unsafe change to or from the partition class `single`. A node that misses the change
/// to `single` would go on starting instances without a lease.
pub(super) async fn check_class_change(
    context: &Context,
    before: &ServiceSpec,
    spec: &ServiceSpec,
) -> Result<(), Problem> {
    spec.check_class_change(before).map_err(Problem::refused)?;
    if before.is_single() || !spec.is_single() {
        return Ok(());
    }
    unreachable_node(context).await?.map_or(Ok(()), |node| Err(may_run_without_lease(&spec.name, &node)))
}

/// Refuses a new `single` service if an unreachable node may have missed the removal of an earlier
/// one of its name. For any other name it returns a warning, because each side can create services.
pub async fn check_new_single(context: &Context, spec: &ServiceSpec) -> Result<Option<String>, Problem> {
    let name = &spec.name;
    if !spec.is_single() || SERVICES.exists(&context.mesh, name).await? {
        return Ok(None);
    }
    let Some(node) = unreachable_node(context).await? else { return Ok(None) };
    if context.mesh.was_deleted(SERVICES.key(name)).await? {
        return Err(may_run_without_lease(name, &node));
    }
    Ok(Some(format!("{node} is unreachable; if it has another service {name}, that one can run without the lease")))
}

async fn unreachable_node(context: &Context) -> Result<Option<String>, Problem> {
    context.query(|core: &Core, _| core.unreachable_node().map(str::to_owned)).await
}

fn may_run_without_lease(service: &str, node: &str) -> Problem {
    Problem::conflict(format!(
        "service {service} cannot become single while {node} is unreachable, because it may run there without a \
         lease; bring the node back, or remove it with `shoal node rm {node}`"
    ))
}

/// Pins a service's image to its digest. Returns any warning from resolving the tag.
pub(super) async fn pinned(context: &Context, spec: &mut ServiceSpec, before: Option<&ServiceRow>) -> Vec<String> {
    let images: Arc<dyn Images> = context.engine();
    let rows = before.map_or(&[][..], std::slice::from_ref);
    let busy = context.images.claim_image(spec.project(), &spec.template.container.image).await;
    let pin = pin_image(&context.mesh, &images, &spec.template.container.image, rows, spec.project()).await;
    spec.template.container.image = pin.image;
    pin.warning.into_iter().chain(busy).collect()
}

/// Takes the lock that serializes the assignment of published ports and addresses, if the service
/// has ingress ports (ports published on every node) or overlay networks.
pub(super) async fn one_at_a_time(
    context: &Context,
    call: &Call,
    spec: &ServiceSpec,
) -> Option<serve::limiter::Permit> {
    match spec.ports.iter().any(|port| port.mode == PortMode::Ingress) || !spec.template.overlays.is_empty() {
        true => Some(context.admission.enter(&call.rights).await),
        false => None,
    }
}

/// Picks a free port number for each ingress port that does not specify one. Fails if a requested
/// port is already published by another service.
pub(super) async fn settle_ports(context: &Context, spec: &mut ServiceSpec) -> Result<(), Problem> {
    if spec.ports.iter().any(|port| port.mode == PortMode::Ingress) {
        let name = spec.name.clone();
        let ports = spec.ports.clone();
        let ranges = spec.project().map(|project| operation::confine::ports_of(context, project));
        let ranges = ranges.filter(|ranges| !ranges.is_empty()).unwrap_or_else(|| vec![GIVEN_PORTS]);
        spec.ports = context.query(move |core, _| settled_ports(core, &name, ports, &ranges)).await??;
    }
    Ok(())
}

fn settled_ports(
    cluster: &Cluster,
    name: &str,
    mut ports: Vec<Port>,
    ranges: &[RangeInclusive<u16>],
) -> Result<Vec<Port>, Problem> {
    let others = cluster.services().filter(|(row, _)| row.spec.name != name);
    let published = others
        .flat_map(|(row, _)| row.spec.ports.iter().map(|port| (port, row.spec.name.as_str())))
        .filter(|(port, _)| port.mode == PortMode::Ingress && port.published != 0)
        .filter(|(port, name)| !cluster.is_former_port(name, port.published))
        .map(|(port, name)| (port.on_host(), name));
    // The scheduler waits meanwhile, so each candidate is compared only with ports of its number.
    let mut taken: BTreeMap<u16, Vec<(HostPort, &str)>> = BTreeMap::new();
    for (port, service) in published {
        taken.entry(port.port).or_default().push((port, service));
    }
    let count: usize = ranges.iter().map(ExactSizeIterator::len).sum();
    let begin = usize::try_from(mix(name, "ports")).unwrap_or(0) % count.max(1);
    for port in ports.iter_mut().filter(|port| port.mode == PortMode::Ingress) {
        let holder = |port: Port| {
            taken.get(&port.published).and_then(|same| same.iter().find(|(other, _)| other.overlaps(&port.on_host())))
        };
        if port.published == 0 {
            let mut from_begin = ranges.iter().cloned().flatten().cycle().skip(begin).take(count);
            let free = from_begin.find(|number| holder(Port { published: *number, ..*port }).is_none());
            port.published = free.ok_or_else(|| {
                let ranges = ranges.iter().map(|range| format!("from {} to {}", range.start(), range.end()));
                Problem::conflict(format!("every port {} is taken", Vec::from_iter(ranges).join(" and ")))
            })?;
        } else if let Some((port, other)) = holder(*port) {
            let message = Message::from(format!("port {port} is published by "));
            return Err(Problem::naming(Problem::conflict, message.and(Message::object("service", other))));
        }
        taken.entry(port.published).or_default().push((port.on_host(), name));
    }
    Ok(ports)
}

/// Returns a warning for each newly published port that a program on some node already listens on.
/// That program keeps the port, so the service cannot be reached through it on that node.
/// Fails if a standalone container of a member publishes such a port. Also warns about firewalls.
pub(super) async fn held_ports(
    context: &Context,
    call: &Call,
    spec: &ServiceSpec,
    before: &[Port],
) -> Result<Vec<String>, Problem> {
    let new = spec.ports.iter().filter(|port| !before.contains(port) && !call.free_ports.contains(port));
    let new: Vec<Port> = new.copied().collect();
    ask_about_ports(context, call, &new).await
}

/// Asks the nodes about the ports of all new services among `specs` at once, and returns the call
/// for their steps. After any finding, each step asks again, so that the message names its service.
pub(crate) async fn check_ports_together(context: &Context, call: &Call, specs: &[&ServiceSpec]) -> Call {
    let mut ports = Vec::new();
    let mut count = 0;
    for spec in specs {
        if !spec.ports.is_empty() && !SERVICES.exists(&context.mesh, &spec.name).await.unwrap_or(true) {
            ports.extend(spec.ports.iter().filter(|port| port.published != 0));
            count += 1;
        }
    }
    // A node ignores the ports beyond this limit.
    ports.truncate(service::LIST_MAX);
    let mut call = call.clone();
    if count > 1 && ask_about_ports(context, &call, &ports).await.is_ok_and(|warnings| warnings.is_empty()) {
        call.free_ports = ports;
    }
    call
}

/// Does the work of [`held_ports`] for the ports `new`.
async fn ask_about_ports(context: &Context, call: &Call, new: &[Port]) -> Result<Vec<String>, Problem> {
    let ports: Vec<HostPort> = new.iter().filter(|port| port.mode == PortMode::Ingress).map(Port::on_host).collect();
    let of_any_mode: Vec<HostPort> = new.iter().map(Port::on_host).filter(|port| port.port != 0).collect();
    if ports.is_empty() && of_any_mode.is_empty() {
        return Ok(Vec::new());
    }
    let query = |core: &Core, _| -> Vec<(NodeId, String, bool)> {
        let alive = core.nodes().filter(|node| node.liveness == NodeLiveness::Alive);
        alive.map(|node| (node.id.clone(), node.name().to_owned(), node.is_worker)).collect()
    };
    let nodes = context.query(query).await?;
    let ports = &ports;
    let pending = nodes.iter().map(|(id, _, is_worker)| async move {
        if *is_worker {
            return Ok(held_on_worker(context, id, ports).await);
        }
        let Some(held) = ask_held(&context.mesh, &context.replicas.runner, id, ports).await? else {
            return Ok(None);
        };
        let held = without_released(&context.mesh, &context.traffic.edge, id, held).await;
        Ok::<_, base::peers::CallError>(Some(held))
    });
    let answers = futures::future::join_all(pending).await;
    let mut warnings = Vec::new();
    let mut answering = Vec::new();
    for ((id, name, _), all) in nodes.iter().zip(answers) {
        let all = all.map_err(|error| {
            let detail = format!("failed to check the ports on {name}: {error}");
            Problem::new(client::ProblemKind::Unavailable, "busy", detail)
        })?;
        let Some(all) = all else {
            warnings.push(format!(
                "{name} did not answer, so a program or container there may already use the published ports"
            ));
            continue;
        };
        answering.push((id.clone(), name.clone()));
        for held in all {
            let taken = Message::about_host(held.to_string(), &format!("port {} is taken", held.port));
            if held.is_published {
                let message = taken.and(format!(" on {name}; stop the container, or publish another port"));
                return Err(Problem::naming(Problem::conflict, message));
            }
            let warning = taken.and(format!(" on {name}: the service does not answer on that port there"));
            warnings.push(warning.render(&call.rights));
        }
    }
    warnings.extend(firewalls::warnings(&context.traffic, call, &answering, &of_any_mode, false).await);
    warnings.dedup();
    Ok(warnings)
}

/// Asks a worker for its used ports. It could claim all of them to block every service, so its
/// answer leads only to warnings, at most one for each port.
async fn held_on_worker(context: &Context, node: &NodeId, ports: &[HostPort]) -> Option<Vec<Held>> {
    let claimed = ask_held(&context.mesh, &context.replicas.runner, node, ports).await.ok()??;
    let found = ports.iter().filter_map(|port| claimed.iter().find(|held| held.port == *port));
    Some(
        found
            .map(|held| Held { port: held.port, program: host::error::brief(&held.program), is_published: false })
            .collect(),
    )
}

/// Fills in the current version where a reference has none, and checks that the other versions
/// exist. References that are also in `unchanged` are not checked.
pub(super) async fn select_versions(
    context: &Context,
    files: &mut [FileRef],
    unchanged: &[FileRef],
) -> Result<(), Problem> {
    for file in files {
        let kind = file.kind;
        let name = file.source.clone();
        let record = context.secrets().get(kind, &name).await?;
        file.templated = record.as_ref().map_or(file.templated, |record| record.templated);
        let text = if file.version.is_empty() {
            if let Some(record) = record {
                file.version = record.version;
                continue;
            }
            format!("no {kind} {name}; create it with `shoal {kind} create {name} FILE`")
        } else if unchanged.contains(file) || context.secrets().has_version(file).await? {
            continue;
        } else {
            format!("version {} of {kind} {name} no longer exists", file.version)
        };
        return Err(Problem::refused(text));
    }
    Ok(())
}

/// Fails if the new spec of a service has a new constraint that excludes a node with its data.
pub(super) async fn check_constraints(context: &Context, service: &Service) -> Result<(), Problem> {
    check_unused_copies(context, service.clone()).await?;
    let service = service.clone();
    let query = move |core: &Core, _| {
        let (row, constraint) = core.excluded_home(&service)?;
        let home = core.name_of(row.moving_to.as_ref().unwrap_or(&row.node));
        Some(format!(
            "the constraint {constraint} excludes node {home}, which has the volume {} of service {}; move the data first \
             (as an operator: `shoal node drain --move-volumes {home}`). Nothing was changed",
            row.volume, service.spec.name
        ))
    };
    let refusal = context.query(query).await?;
    refusal.map_or(Ok(()), |text| Err(Problem::refused(text)))
}

/// Fails if a volume that no service has used yet has data, but exists on none of the nodes that
/// the constraints allow. The service would start with an empty volume.
async fn check_unused_copies(context: &Context, service: Service) -> Result<(), Problem> {
    let query = move |core: &Core, _| {
        let volumes = core.constrained_volumes(&service);
        let nodes = core.nodes().filter(|node| !volumes.is_empty() && !core.is_gone(&node.id)).cloned();
        let (allowed, excluded): (Vec<Node>, Vec<Node>) =
            nodes.partition(|node| service.constraints.iter().all(|constraint| constraint.holds(node)));
        (volumes, allowed, excluded)
    };
    let (volumes, allowed, excluded) = context.query(query).await?;
    let Some(target) = allowed.first().map(Node::name) else { return Ok(()) };
    let deadline = Instant::now() + COPIES_WITHIN;
    for volume in &volumes {
        let requests = allowed.iter().chain(&excluded).map(|node| content(context, node, volume, deadline));
        let contents = futures::future::join_all(requests).await;
        let (inside, outside) = contents.split_at(allowed.len());
        if inside.iter().all(|content| *content == Content::Absent)
            && let Some(index) = outside.iter().position(|content| *content == Content::Filled)
        {
            let source = excluded[index].name();
            let text = format!(
                "the constraints exclude node {source}, which has the data of volume {volume}; copy it with \
                 `shoal volume copy {source}:{volume} {target}:{volume}`, or run `shoal volume create {volume}` on \
                 {target} to start empty. The service was not changed"
            );
            return Err(Problem::refused(text));
        }
    }
    Ok(())
}

/// Asks a node for the state of a volume. The node's facts lag by seconds, so they count only if it
/// does not answer.
async fn content(context: &Context, node: &Node, volume: &str, deadline: Instant) -> Content {
    if node.liveness == NodeLiveness::Alive
        && Instant::now() < deadline
        && let Ok(Ok(status)) = timeout_at(deadline, context.storage.volumes.status(&node.id, volume, &node.id)).await
    {
        return status.content;
    }
    if node.facts.volumes.iter().any(|listed| listed.contains_key(volume)) { Content::Filled } else { Content::Absent }
}
