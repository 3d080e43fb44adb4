//! Registers this host's containers as Registrator would. It runs only with `--consul`.
//!
//! Every node derives the entries of replicas from their specs. The replica's own node registers
//! it only to add checks, or the settings in its image.

use super::client_names::ClientNames;
use super::replicas::{self, Source};
use crate::Context;
use base::controller::{Controller, Failure, Next, Turn};
use catalog::definition::{CheckDefinition, Definition, Probe};
use catalog::registration::Service;
use catalog::registrator::{self, Origin, Port, Settings, Subject};
use cluster::catalog::IGNORED_META;
use cluster::catalog::rows::{EXTERNAL_NODES, REGISTRATIONS};
use container::Protocol;
use host::error::brief;
use host::traits::PlainContainer;
use p2p::mesh::Error;
use routes::upstream::Endpoint;
use scheduler::condition::report::Symptom;
use scheduler::core::{Cluster, Core};
use service::{InstanceRow, Node, NodeId, Phase};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use traffic::routes::edge::State;

/// The shortest time between two rounds.
const PAUSE: Duration = Duration::from_millis(200);
/// The most problems that are reported, because the number of a node's findings is limited.
const PROBLEMS_MAX: usize = 8;
/// An image must not get a share of the clients of another service.
const NAME_TAKEN: &str =
    "SERVICE_NAME: the image has chosen the name of a service of the mesh or of a client; set a name yourself";

/// The registrations of one round.
#[derive(Debug, Default, PartialEq)]
struct Wanted {
    /// Each with the id of its container.
    definitions: Vec<(String, Definition)>,
    /// The name under which the user knows each of those containers.
    subjects: BTreeMap<String, String>,
    /// The subject and the text of each problem.
    problems: BTreeSet<(String, String)>,
    /// The names of the mesh's services and of clients' registrations, in lower case.
    services: BTreeSet<String>,
}

pub(super) struct Registrator {
    context: Arc<Context>,
    names: ClientNames,
    containers: watch::Receiver<()>,
    versions: watch::Receiver<u64>,
    routes: watch::Receiver<Option<Arc<State>>>,
    plain: Arc<Vec<PlainContainer>>,
    images: BTreeMap<String, Settings>,
    applied: Option<Wanted>,
}

impl Registrator {
    pub(super) async fn new(context: Arc<Context>) -> Result<Self, Error> {
        let (changed, mut containers) = watch::channel(());
        context.engine().watch_running(Box::new(move |is_container| !is_container || changed.send(()).is_ok()));
        containers.mark_changed();
        let names = ClientNames::follow(&context.mesh).await?;
        let versions = context.handle.version.subscribe();
        let routes = context.traffic.edge.states();
        Ok(Self {
            context,
            names,
            containers,
            versions,
            routes,
            plain: Arc::default(),
            images: BTreeMap::new(),
            applied: None,
        })
    }

    /// Runs the passes, and never returns.
    pub(super) async fn run(mut self, mut controller: Controller) {
        controller.retry_max(Duration::from_secs(2));
        let mesh = &self.context.mesh;
        controller.on_record(mesh, &REGISTRATIONS).on_record(mesh, &EXTERNAL_NODES);
        controller.on(self.containers.clone()).on(self.versions.clone()).on(self.routes.clone()).paced(PAUSE, 1);
        loop {
            let turn = controller.next().await;
            controller.done(self.pass(&turn).await);
        }
    }

    async fn pass(&mut self, turn: &Turn) -> Result<Next, Failure> {
        let Self { context, names, containers, versions, routes, plain, images, applied } = self;
        let mut is_stale = containers.borrow_and_update().has_changed();
        if is_stale {
            let engine = context.engine();
            let listed = host::blocking(move || engine.plain_containers()).await;
            *plain = Arc::new(listed.inspect_err(|_| containers.mark_changed())?);
        }
        is_stale |= versions.borrow_and_update().has_changed();
        is_stale |= routes.borrow_and_update().has_changed();
        // Most changes of rows are results of checks, which need no round.
        if !names.update().await? && !is_stale {
            return Ok(Next::OnWake);
        }
        let wanted = round(context, plain, images, names.current()).await.ok_or(Error::Stopped)?;
        if let Some(wanted) = wanted.filter(|wanted| applied.as_ref() != Some(wanted)) {
            context.registrations.set_projects(&context.fleet.identity().directory());
            let refused = context.registrations.set_derived(wanted.definitions.clone()).await.into_iter();
            let refused = refused.filter_map(|(id, error)| Some((wanted.subjects.get(&id)?.clone(), error)));
            let problems = Vec::from_iter(wanted.problems.iter().cloned().chain(refused));
            let problems = scheduler::fair::take(problems, PROBLEMS_MAX, |(subject, _)| subject.clone()).into_iter();
            let symptom = |(subject, error): (_, String)| Symptom::Registrator { subject, error: brief(&error) };
            turn.report(problems.map(symptom).collect());
            *applied = Some(wanted);
        }
        Ok(Next::OnWake)
    }
}

/// Returns `None` if the node is shutting down, and `Some(None)` until it has loaded its state.
/// `images` keeps the settings in the image of each running replica, by the container's id.
async fn round(
    context: &Context,
    plain: &Arc<Vec<PlainContainer>>,
    images: &mut BTreeMap<String, Settings>,
    taken: BTreeSet<String>,
) -> Option<Option<Wanted>> {
    let me = NodeId::new(context.id());
    let own = me.clone();
    let list = move |core: &Core, _| running(core, &own).map(|(id, _)| id.clone()).collect::<BTreeSet<_>>();
    let mut ids = context.handle.query(list).await?;
    images.retain(|id, _| ids.remove(id));
    if !ids.is_empty() {
        let engine = context.engine();
        // A container that cannot be read is about to end. The next round tries again.
        let read = move || ids.into_iter().filter_map(|id| Some((id.clone(), engine.image_settings(&id)?))).collect();
        images.append(&mut host::spawn_blocking(read).await.ok()?);
    }
    let Some(routes) = context.traffic.edge.state() else { return Some(None) };
    let plain = Arc::clone(plain);
    let images = images.clone();
    let describe = move |core: &Core, _| {
        let node = core.nodes().find(|node| node.id == me).filter(|node| core.ready() && node.facts.v > 0)?;
        let services = core.services().map(|(row, _)| row.spec.name.to_ascii_lowercase()).chain(taken).collect();
        let mut wanted = Wanted { services, ..Wanted::default() };
        plain.iter().for_each(|container| wanted.add_plain(node, container));
        for (id, row) in running(core, &me) {
            if let Some(image) = images.get(id) {
                wanted.add_replica(core, &routes.plan.open_endpoints, node, (id, row), image);
            }
        }
        Some(wanted)
    };
    context.handle.query(describe).await
}

/// Returns the running replicas of a node, each with the id of its container.
fn running<'a>(cluster: &'a Cluster, node: &'a NodeId) -> impl Iterator<Item = (&'a String, &'a InstanceRow)> {
    let rows = cluster.instances().filter(move |row| row.phase == Phase::Running && row.node == *node);
    rows.filter_map(|row| Some((row.container.as_ref()?, row)))
}

impl Wanted {
    fn add_plain(&mut self, node: &Node, container: &PlainContainer) {
        let PlainContainer { id, name, image, settings, ports, is_ready } = container;
        let port = |port: &network::PublishedPort| {
            let ip = port.host_ip.filter(|ip| !ip.is_unspecified()).unwrap_or_else(|| replicas::address(node));
            let is_udp = port.protocol == Protocol::Udp;
            Port { target: port.container_port, is_udp, address: (ip, port.host_port).into() }
        };
        let mut ports: Vec<Port> = ports.iter().filter(|own| own.protocol != Protocol::Sctp).map(port).collect();
        ports.sort_by_key(|port| (port.target, port.address.ip().is_loopback(), port.address));
        let subject = Subject { node: node.name(), container: name, origin: Origin::Image(image), ports };
        let (mut definitions, errors) = registrator::describe(&subject, settings);
        self.drop_taken(name, &mut definitions, |name| settings.chooses_name(name));
        for Definition { service, checks } in definitions.iter_mut().filter(|_| !is_ready) {
            checks.push(CheckDefinition {
                id: format!("container:{}", service.id),
                name: "Container health".to_owned(),
                notes: "The container is starting, paused or unhealthy".to_owned(),
                ..CheckDefinition::new(Probe::Maintenance)
            });
        }
        self.problems.extend(errors.iter().map(|error| (name.clone(), error.to_string())));
        self.add(id, name, definitions);
    }

    fn add_replica(
        &mut self,
        cluster: &Cluster,
        routed: &BTreeSet<Endpoint>,
        node: &Node,
        (container, row): (&str, &InstanceRow),
        image: &Settings,
    ) {
        let Some((known, service)) = cluster.service(&row.service).filter(|(known, _)| known.id == row.service_id)
        else {
            return;
        };
        let source = Source { row: known, revision: &service.revision, routed };
        let describe = |image| source.describe(row, source.spec_of(row), node, image);
        let (mut definitions, errors) = describe(image.clone());
        self.problems.extend(errors.iter().map(|error| (row.service.clone(), error.to_string())));
        let mut is_derived = true;
        if *image != Settings::default() {
            let of_spec = describe(Settings::default()).0;
            let is_own = |name: &str| name == row.service || of_spec.iter().any(|own| own.service.name == name);
            if self.drop_taken(&row.service, &mut definitions, is_own) {
                definitions.clone_from(&of_spec);
            }
            is_derived = definitions == of_spec;
        }
        if is_derived && definitions.iter().all(|own| own.checks.is_empty()) {
            return;
        }
        if definitions.is_empty() {
            let meta = replicas::marks(row).into_iter().chain([(IGNORED_META.to_owned(), "true".to_owned())]).collect();
            let service = Service { id: row.container_name(), name: row.service.clone(), meta, ..Service::default() };
            definitions.push(Definition { service, checks: Vec::new() });
        }
        self.add(container, &row.service, definitions);
    }

    /// Removes the entries that have the name of a service of the mesh, unless the user has chosen
    /// that name. Returns true if there were any.
    fn drop_taken(
        &mut self,
        subject: &str,
        definitions: &mut Vec<Definition>,
        is_chosen: impl Fn(&str) -> bool,
    ) -> bool {
        let count = definitions.len();
        let is_free = |name: &str| !self.services.contains(&name.to_ascii_lowercase()) || is_chosen(name);
        definitions.retain(|own| is_free(&own.service.name));
        let is_dropped = definitions.len() < count;
        self.problems.extend(is_dropped.then(|| (subject.to_owned(), NAME_TAKEN.to_owned())));
        is_dropped
    }

    fn add(&mut self, container: &str, subject: &str, definitions: Vec<Definition>) {
        self.subjects.insert(container.to_owned(), subject.to_owned());
        self.definitions.extend(definitions.into_iter().map(|definition| (container.to_owned(), definition)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_user_can_add_a_container_to_a_service_of_the_mesh() {
        let variables = ["SERVICE_NAME=PG".to_owned()];
        let image = Settings::of_image(&variables, &BTreeMap::new());
        for (settings, count) in [(image.clone(), 0), (image.with_variables(&variables), 1)] {
            let port =
                network::PublishedPort { host_ip: None, host_port: 1, container_port: 1, protocol: Protocol::Tcp };
            let [id, name, image] = ["id", "name", "image"].map(str::to_owned);
            let container = PlainContainer { id, name, image, settings, ports: vec![port], is_ready: true };
            let mut wanted = Wanted { services: ["pg".to_owned()].into(), ..Wanted::default() };
            wanted.add_plain(&Node::default(), &container);
            assert_eq!((wanted.definitions.len(), wanted.problems.len()), (count, 1 - count));
        }
    }
}
