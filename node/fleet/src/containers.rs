//! Lists, describes, starts and stops the containers of any node.

use super::{Answers, Caller, ErrorKind, Fleet, FleetError, Node, Request, Work, millis};
use client::view::{ContainerChange, ContainerDetails, ContainerView, ContainersView, Exit, Process};
use container::ContainerConfig;
use engine::container::record::{Record, State, Status};
use engine::host::events;
use engine::observe::Kept;
use engine::{Container, Engine};
use observe::Host;
use observe::metrics::names::container_labels;
use observe::series::Millis;
use scheduler::workload::{LABEL_INSTANCE, LABEL_SERVICE};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

/// Maximum number of containers in one node's answer, which then has about 1 MB.
const CONTAINERS_MAX: usize = 2_000;
/// Maximum number of processes in the description of a container.
const PROCESSES_MAX: usize = 500;
/// Maximum length of a process's command line, which the container chooses.
const COMMAND_BYTES_MAX: u64 = 1_000;
/// Number of exits in the description of a container.
const EXITS_MAX: usize = 20;
/// Number of digits in a full id, and in the short form that lists and links use.
const ID_DIGITS: usize = 64;
const SHORT_ID_DIGITS: usize = 12;
/// The status of a container that only its metrics and logs remain of.
pub const REMOVED: &str = "removed";

/// Asks for a node's containers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct List {
    /// Selects the containers of this service.
    pub service: Option<String>,
    /// Selects the containers with this name or id prefix.
    pub container: Option<String>,
    /// Includes removed containers.
    pub removed: bool,
}

/// The answer to [`List`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Listed {
    containers: Vec<ContainerView>,
    warnings: Vec<String>,
}

impl Request for List {
    const KIND: &'static str = "containers";
    type Answer = Listed;

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<Listed, FleetError> {
        fleet.blocking(Work::Read, move |host| self.read(host, caller)).await
    }
}

impl List {
    fn read(&self, host: &Host, caller: Caller) -> Result<Listed, FleetError> {
        let (present, mut warnings) = host.engine().all()?;
        let mut containers: Vec<ContainerView> =
            present.iter().map(|found| view(&found.record, &found.state, None, caller)).collect();
        if self.removed {
            let gone = removed(host).filter(|(gone, ..)| present.iter().all(|found| found.id() != gone.id));
            containers.extend(gone.map(|(record, state, at)| view(&record, &state, Some(at), caller)));
        }
        containers.retain(|view| {
            (self.service.is_none() || view.service == self.service)
                && self.container.as_ref().is_none_or(|wanted| is_called(view, wanted))
        });
        if containers.len() > CONTAINERS_MAX {
            containers
                .sort_by_key(|view| (view.removed_ms.is_some(), view.exit_code.is_some(), Reverse(view.created_ms)));
            containers.truncate(CONTAINERS_MAX);
            warnings
                .push(format!("only {CONTAINERS_MAX} containers are listed, the running and the newest ones first"));
        }
        Ok(Listed { containers, warnings })
    }
}

/// Returns the containers of `nodes`, newest first, and warnings.
pub async fn list(fleet: &Fleet, nodes: Vec<Node>, request: &List) -> Result<ContainersView, FleetError> {
    let all = fleet.ask_all(nodes, request).await?;
    let mut containers = Vec::new();
    let mut warnings = all.warnings();
    for (node, listed) in all.answers {
        warnings.extend(node.warnings(listed.warnings));
        containers.extend(checked(listed.containers, &node));
    }
    containers.sort_by_key(|view| Reverse(view.created_ms));
    Ok(ContainersView { containers, answered_by: fleet.me().await?.name, warnings })
}

/// A [`List`] that looks for one container. Peers receive it as a plain [`List`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
struct Lookup(List);

impl Request for Lookup {
    const KIND: &'static str = List::KIND;
    const IS_ESSENTIAL: bool = true;
    type Answer = Listed;

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<Listed, FleetError> {
        self.0.answer(fleet, caller).await
    }
}

/// The best match for a name or id prefix among the nodes that answered.
#[derive(Debug)]
pub struct Located {
    pub node: Node,
    pub container: ContainerView,
    /// Names the nodes that gave no answer, if one of them could have a match that is as good.
    pub doubt: Option<String>,
}

impl Located {
    /// Returns the match for an action. Fails if the caller may have meant another container.
    pub fn certain(self) -> Result<(Node, ContainerView), FleetError> {
        match self.doubt {
            Some(doubt) => Err(FleetError::new(ErrorKind::Silent, doubt)),
            None => Ok((self.node, self.container)),
        }
    }
}

/// Finds the container with the name or id prefix `wanted`, on all nodes or on the node `on`. A
/// removed container is found only if no existing one matches. Containers that `shows` rejects are
/// ignored.
pub async fn locate(
    fleet: &Fleet,
    wanted: &str,
    on: Option<&str>,
    shows: &(dyn Fn(&ContainerView) -> bool + Sync),
) -> Result<Located, FleetError> {
    let request = Lookup(List { service: None, container: Some(wanted.to_owned()), removed: true });
    let nodes = fleet.nodes(on).await?;
    // A full id on this host is unambiguous, so no peer needs to be asked.
    if let Some(me) = nodes.iter().find(|node| node.peer.is_none() && wanted.len() == ID_DIGITS) {
        let mine = fleet.ask(me, &request).await?.containers.into_iter().find(|view| view.id == wanted);
        if let Some(container) = mine.map(|view| placed(view, me)).filter(shows) {
            return Ok(Located { node: me.clone(), container, doubt: None });
        }
    }
    let mut all = fleet.ask_all(nodes, &request).await?;
    for (node, listed) in &mut all.answers {
        listed.containers.retain(|view| shows(&placed(view.clone(), node)));
    }
    choose(wanted, all)
}

fn choose(wanted: &str, all: Answers<Listed>) -> Result<Located, FleetError> {
    let silent = all.warnings().join("; ");
    let mut found = Vec::new();
    for (node, listed) in all.answers {
        let matching = checked(listed.containers, &node).filter(|view| is_called(view, wanted));
        found.extend(matching.map(|view| (node.clone(), view)));
    }
    let rank = |view: &ContainerView| (view.id != wanted, view.removed_ms.is_some(), view.name != wanted);
    found.sort_by_key(|(_, view)| (rank(view), Reverse(view.removed_ms)));
    let several = || {
        let message = format!("several containers match {wanted}; give the full id, or the node with `node=`");
        FleetError::new(ErrorKind::Conflict, message)
    };
    // No node may take over the id of another node's container, not even that of a removed one.
    let has_id = |view: &ContainerView| {
        view.id.starts_with(wanted) && (view.removed_ms.is_none() || wanted.len() >= SHORT_ID_DIGITS)
    };
    match found.as_slice() {
        [(best, _), rest @ ..] if rest.iter().any(|(node, view)| node.id != best.id && has_id(view)) => Err(several()),
        [] if silent.is_empty() => Err(FleetError::new(ErrorKind::NotFound, format!("no such container: {wanted}"))),
        [] => Err(FleetError::new(ErrorKind::Silent, format!("failed to find the container {wanted}: {silent}"))),
        // Many removed containers can have had one name. The name then means the latest.
        [(_, one), (_, other), ..] if rank(one) == rank(other) && (one.removed_ms.is_none() || one.name != wanted) => {
            Err(several())
        }
        _ => {
            let (node, container) = found.swap_remove(0);
            // Names and shorter prefixes are not unique across nodes.
            let is_id = wanted.len() >= SHORT_ID_DIGITS && container.id.starts_with(wanted);
            let doubt = (!is_id && !silent.is_empty()).then(|| {
                let remedy = "give the full id, or the node with `node=`";
                format!("{wanted} matches a container on {}, but may match others: {silent}; {remedy}", node.name)
            });
            Ok(Located { node, container, doubt })
        }
    }
}

fn is_called(view: &ContainerView, wanted: &str) -> bool {
    view.name == wanted || view.id.starts_with(wanted)
}

/// Returns the containers that `node` listed, without those whose id is malformed.
fn checked(views: Vec<ContainerView>, node: &Node) -> impl Iterator<Item = ContainerView> {
    let is_id = |id: &str| id.len() == ID_DIGITS && id.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    views.into_iter().filter(move |view| is_id(&view.id)).take(CONTAINERS_MAX).map(move |view| placed(view, node))
}

/// Describes the container with the full id `id` on `node`.
pub async fn inspect(fleet: &Fleet, node: &Node, id: &str) -> Result<ContainerDetails, FleetError> {
    let mut details = fleet.ask(node, &Inspect { id: id.to_owned() }).await?;
    if details.container.id != id {
        return Err(FleetError::failed("it described another container than the requested one"));
    }
    details.container = placed(details.container, node);
    Ok(details)
}

/// Sets the node of a container. A peer's own statement about that is not trusted.
pub(crate) fn placed(view: ContainerView, node: &Node) -> ContainerView {
    ContainerView { node: node.name.clone(), node_id: node.id.clone(), ..view }
}

/// Asks for the description of the container with this full id.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Inspect {
    pub(crate) id: String,
}

impl Request for Inspect {
    const KIND: &'static str = "container";
    const IS_ESSENTIAL: bool = true;
    type Answer = ContainerDetails;

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<ContainerDetails, FleetError> {
        let read = move |host: &Host| match host.engine().find(&self.id) {
            Ok(found) => Ok(with_processes(host.engine(), &found, caller)),
            Err(error) => match removed(host).find(|(gone, ..)| gone.id == self.id) {
                Some((record, state, at)) => Ok(details(host.engine(), &record, &state, Some(at), caller)),
                None => Err(error.into()),
            },
        };
        fleet.blocking(Work::Read, read).await
    }
}

/// An action on a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum_macros::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Verb {
    Start,
    Stop,
    Restart,
}

/// Asks a node to start, stop or restart the container with this full id.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Change {
    pub id: String,
    pub verb: Verb,
}

impl Request for Change {
    const KIND: &'static str = "container-change";
    const CHANGES: bool = true;
    type Answer = ContainerChange;

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<ContainerChange, FleetError> {
        fleet.blocking(Work::Action, move |host| self.apply(host.engine())).await
    }
}

impl Change {
    fn apply(&self, engine: &Engine) -> Result<ContainerChange, FleetError> {
        let record = engine.find(&self.id)?.record;
        let id = record.id.clone();
        let name = record.name.clone();
        let service = record.config.labels.get(LABEL_SERVICE);
        let warnings = match (self.verb, service) {
            (Verb::Start, Some(service)) => {
                let message = format!(
                    "{name} belongs to the service {service}, which starts its own containers; \
                     use `shoal service scale` or `shoal service update --force {service}`"
                );
                return Err(FleetError::new(ErrorKind::Conflict, message));
            }
            // The scheduler never resumes an instance that has ended, so a restart is a stop.
            (Verb::Stop | Verb::Restart, Some(service)) => {
                engine.stop(&id, None, None)?;
                vec![format!("{name} has stopped; the service {service} replaces it if its restart policy says so")]
            }
            (Verb::Start, None) => engine.start(&id)?,
            (Verb::Stop, None) => engine.stop(&id, None, None).map(|()| Vec::new())?,
            (Verb::Restart, None) => engine.restart(&id, None, None)?,
        };
        Ok(ContainerChange { id, name, node: String::new(), warnings })
    }
}

/// Returns the removed containers that the host remembers, each with the time of its removal.
/// Their command, environment and mounts are not kept.
fn removed(host: &Host) -> impl Iterator<Item = (Record, State, Millis)> {
    host.engine().removed().into_iter().map(|Kept { description: kept, .. }| {
        let config = ContainerConfig { labels: kept.labels, ..ContainerConfig::default() };
        let id = kept.id;
        let name = kept.name;
        let image = kept.image;
        let created = kept.created;
        let state = State {
            status: Status::Exited,
            started: kept.started,
            finished: kept.finished,
            exit_code: kept.exit_code,
            oom_killed: kept.oom_killed,
            restart_count: kept.restart_count,
            ..State::default()
        };
        let record = Record { id, name, image, created, config, ..Record::default() };
        (record, state, millis(kept.removed))
    })
}

fn view(record: &Record, state: &State, removed_ms: Option<Millis>, caller: Caller) -> ContainerView {
    let time = |time| (time > 0).then(|| millis(time).saturating_sub(caller.offset_ms));
    let mut labels = container_labels(&record.id, &record.name, &record.image, &record.config.labels);
    let has_ended = state.finished > 0 && !matches!(state.status, Status::Running | Status::Paused);
    ContainerView {
        id: record.id.clone(),
        name: record.name.clone(),
        node: String::new(),
        node_id: String::new(),
        image: record.image.clone(),
        image_id: record.image_id.clone(),
        status: if removed_ms.is_some() { REMOVED } else { state.status.as_str() }.to_owned(),
        health: state.health.as_ref().map(|health| health.status).unwrap_or_default(),
        created_ms: time(record.created).unwrap_or(0),
        started_ms: time(state.started),
        finished_ms: time(state.finished),
        removed_ms: removed_ms.map(|at| at.saturating_sub(caller.offset_ms)),
        exit_code: has_ended.then_some(state.exit_code),
        oom_killed: state.oom_killed,
        restart_count: state.restart_count,
        service: labels.remove("service"),
        slot: labels.remove("slot"),
        instance: record.config.labels.get(LABEL_INSTANCE).cloned(),
        stack: labels.remove("stack"),
        project: labels.remove("project"),
    }
}

/// Describes a container that exists.
fn with_processes(engine: &Engine, container: &Container, caller: Caller) -> ContainerDetails {
    let mut details = details(engine, &container.record, &container.state, None, caller);
    if container.state.status.is_active() {
        let addresses = engine.attachments(container).into_iter().flat_map(|attachment| attachment.addresses);
        details.addresses = addresses.map(|address| address.addr().to_string()).collect();
        let mut pids = engine.processes(container);
        if pids.len() > PROCESSES_MAX {
            details.warnings.push(format!("{PROCESSES_MAX} of {} processes are listed", pids.len()));
            pids.truncate(PROCESSES_MAX);
        }
        details.processes = processes(&pids);
    }
    details
}

fn details(
    engine: &Engine,
    record: &Record,
    state: &State,
    removed_ms: Option<Millis>,
    caller: Caller,
) -> ContainerDetails {
    let (entrypoint, arguments) = record.command();
    ContainerDetails {
        container: view(record, state, removed_ms, caller),
        command: [entrypoint, arguments].concat(),
        env: container::conversion::environment(&record.defaults.env, &record.config.env, "", false),
        labels: record.labels(),
        mounts: record.config.mounts.clone(),
        ports: record.config.publish.iter().map(ToString::to_string).collect(),
        addresses: Vec::new(),
        limits: record.config.resources.limits.clone(),
        error: state.error.clone(),
        exits: exits(engine, &record.id, caller),
        processes: Vec::new(),
        answered_by: String::new(),
        warnings: Vec::new(),
    }
}

fn exits(engine: &Engine, id: &str, caller: Caller) -> Vec<Exit> {
    let events = events::Follower::new(&events::file(&engine.roots().run), true).and_then(|mut log| log.news());
    let ends = events.unwrap_or_default().into_iter().filter(|event| event.id == id && event.action == "die");
    let exit = |event: engine::event::Event| {
        let code = event.attributes.get("exitCode")?.parse().ok()?;
        Some(Exit { at_ms: millis(event.time).saturating_sub(caller.offset_ms), code })
    };
    let mut exits: Vec<Exit> = ends.filter_map(exit).collect();
    exits.split_off(exits.len().saturating_sub(EXITS_MAX))
}

fn processes(pids: &[i32]) -> Vec<Process> {
    let options = ["-opid,user,stat,%cpu,rss,args".to_owned()];
    let rows = Engine::describe_processes(pids, &options, COMMAND_BYTES_MAX).unwrap_or_default();
    let process = |row: Vec<String>| {
        let [pid, user, state, cpu, kib, command] = <[String; 6]>::try_from(row).ok()?;
        Some(Process {
            pid: pid.parse().ok()?,
            user,
            state,
            cpu_percent: cpu.parse().ok()?,
            memory_bytes: kib.parse::<u64>().ok()?.saturating_mul(1024),
            command,
        })
    };
    rows.into_iter().skip(1).filter_map(process).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(wanted: &str, found: &[(&str, &str, Option<Millis>)], silent: bool) -> Result<String, ErrorKind> {
        let node = Node { id: "1".into(), name: "n1".into(), peer: None };
        let view = |&(id, name, removed_ms): &(&str, &str, _)| ContainerView {
            id: format!("{id:0<64}"),
            name: name.into(),
            removed_ms,
            ..ContainerView::default()
        };
        let listed = Listed { containers: found.iter().map(view).collect(), warnings: Vec::new() };
        let failures = silent.then(|| (node.clone(), FleetError::new(ErrorKind::Silent, ""))).into_iter().collect();
        let all = Answers { answers: vec![(node, listed)], failures };
        let (_, view) = choose(wanted, all).and_then(Located::certain).map_err(|error| error.kind)?;
        Ok(view.id.trim_end_matches('0').to_owned())
    }

    #[test]
    fn a_name_selects_one_container_or_is_refused() {
        assert_eq!(chosen("db", &[("a", "db", Some(1)), ("db1", "x", None), ("c", "db", None)], false).unwrap(), "c");
        assert_eq!(chosen("db", &[("a", "db", Some(1)), ("b", "db", Some(2))], false).unwrap(), "b");
        assert_eq!(chosen("db", &[("a", "db", None), ("b", "db", None)], false), Err(ErrorKind::Conflict));
        assert_eq!(chosen("db", &[], false), Err(ErrorKind::NotFound));
        assert_eq!(chosen("db", &[], true), Err(ErrorKind::Silent));
    }

    #[test]
    fn only_an_id_is_certain_while_a_node_is_silent() {
        let found = [("abc", "db", None)];
        assert_eq!(chosen("db", &found, true), Err(ErrorKind::Silent));
        assert_eq!(chosen("abc", &found, true), Err(ErrorKind::Silent));
        assert_eq!(chosen("abc000000000", &found, true).unwrap(), "abc");
    }

    #[test]
    fn a_peer_cannot_take_over_an_id() {
        let short = "a".repeat(12);
        let honest = "a".repeat(64);
        let against = |id: &str, name: &str| {
            let answer = |node: &str, id: &str, name: &str| {
                let containers = vec![ContainerView { id: id.into(), name: name.into(), ..ContainerView::default() }];
                (Node { id: node.into(), name: node.into(), peer: None }, Listed { containers, warnings: Vec::new() })
            };
            let all =
                Answers { answers: vec![answer("n1", id, name), answer("n2", &honest, "db")], failures: Vec::new() };
            choose(&short, all).map(|found| found.node.name).map_err(|error| error.kind)
        };
        assert_eq!(against(&short, "x").unwrap(), "n2");
        assert_eq!(against(&"b".repeat(64), "x").unwrap(), "n2");
        assert_eq!(against(&"b".repeat(64), &short), Err(ErrorKind::Conflict));
    }
}
