//! The history of tasks, node states and deployments.
//!
//! Each node records the changes that its own scheduler sees. The history of a dead node's tasks is
//! therefore on every other node.

mod files;
mod state;

use super::{Caller, ErrorKind, Fleet, FleetError, NodeProcess, Request, Work, now_ms};
use base::controller::{Controller, Next};
use client::view::{Deployment, NodeState, TasksView};
use cluster::Handle;
use observe::series::Millis;
use scheduler::core::{Core, Cursor};
use serde::{Deserialize, Serialize};
use service::{Availability, NodeLiveness};
use state::{Changes, State};
use std::path::PathBuf;
use std::time::Duration;
use tracing::warn;

/// The least time between two looks at the scheduler. States that last less long may be missed.
const PACE: Duration = Duration::from_secs(1);
/// Interval of the looks without a change. A line that proves that the node ran is this late.
const IDLE_EVERY: Duration = Duration::from_secs(5);
/// Number of peers that are asked for a time at which this node recorded nothing.
const PEERS_QUERIED: usize = 3;

/// Records the history.
pub(crate) async fn run(mut controller: Controller, handle: Handle, folder: PathBuf) {
    // A pass lends these to other threads. If it fails, the next one begins a new file.
    let mut recorded: Option<(files::Writer, State, Cursor)> = None;
    let mut has_failed = false;
    controller.on(handle.version.subscribe()).paced(PACE, 1);
    loop {
        controller.next().await;
        let pass = async {
            let empty = || (files::Writer::new(folder.clone()), State::default(), Cursor::default());
            let (mut writer, state, mut cursor) = recorded.take().unwrap_or_else(empty);
            let query = move |core: &Core, _| (state.changes(core, &mut cursor), state, cursor);
            let (changes, mut state, cursor) = handle.query(query).await.ok_or(p2p::mesh::Error::Stopped)?;
            if changes != Changes::default() || writer.is_due(now_ms()) {
                let write = move || (writer.write(now_ms(), &mut state, changes), writer, state);
                let result;
                (result, writer, state) = host::spawn_blocking(write).await?;
                if let Some(error) = result.as_ref().err().filter(|_| !has_failed) {
                    warn!("failed to record the history of tasks in {}: {error}", folder.display());
                }
                has_failed = result.is_err();
            }
            recorded = Some((writer, state, cursor));
            Ok(Next::Every(IDLE_EVERY))
        };
        controller.done(pass.await);
    }
}

async fn current<T: Send + 'static>(
    process: &NodeProcess,
    read: impl FnOnce(&Core) -> T + Send + 'static,
) -> Result<T, FleetError> {
    let state = process.handle.query(move |core, _| read(core)).await;
    state.ok_or_else(|| FleetError::new(ErrorKind::Busy, "the node is shutting down; try another node"))
}

/// Asks a node for the nodes and tasks that it recorded at a time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MapAt {
    at_ms: Millis,
}

impl Request for MapAt {
    const KIND: &'static str = "tasks";
    /// `None` if the node did not run at that time.
    type Answer = Option<State>;

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<Option<State>, FleetError> {
        let at = self.at_ms.saturating_add(caller.offset_ms);
        fleet.blocking(Work::Read, move |host| Ok(files::state_at(&host.task_history_folder(), at))).await
    }
}

/// Returns the nodes and their tasks, now or at the time `at`.
pub async fn tasks(fleet: &Fleet, at: Option<Millis>) -> Result<TasksView, FleetError> {
    let me = fleet.me().await?;
    let now = now_ms();
    let at = at.filter(|at| *at < now);
    let mut view = TasksView { at_ms: at.unwrap_or(now), oldest_ms: now, ..TasksView::default() };
    view.answered_by.clone_from(&me.name);
    let Some(process) = fleet.process() else {
        let liveness = NodeLiveness::Alive;
        let availability = Availability::Active;
        view.nodes.push(NodeState { id: me.id, name: me.name, site: String::new(), liveness, availability });
        view.warnings.extend(at.map(|_| "only a node records a history; start one with `shoal mesh up`".to_owned()));
        return Ok(view);
    };
    let oldest = fleet.blocking(Work::Read, move |host| Ok(files::oldest(&host.task_history_folder(), now))).await;
    view.oldest_ms = oldest.unwrap_or(now);
    let state = match at {
        Some(at_ms) => recorded(fleet, MapAt { at_ms }, &mut view.warnings).await?,
        None => current(process, State::of).await?,
    };
    (view.nodes, view.tasks) = (state.nodes.into_values().collect(), state.tasks.into_values().collect());
    view.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    view.tasks.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(view)
}

/// Reads this node's history, or that of the oldest members if this node did not run at the time.
async fn recorded(fleet: &Fleet, request: MapAt, warnings: &mut Vec<String>) -> Result<State, FleetError> {
    if let Some(state) = request.clone().answer(fleet, Caller::default()).await? {
        return Ok(state);
    }
    let mut peers = fleet.nodes(None).await?;
    peers.retain(|node| node.peer.is_some() && !node.is_down());
    peers.sort_by_key(|node| node.peer.as_ref().map(|member| member.joined_ms));
    peers.truncate(PEERS_QUERIED);
    let all = fleet.ask_all(peers, &request).await?;
    let silent = all.warnings();
    if let Some((node, state)) = all.answers.into_iter().find_map(|(node, state)| Some((node, state?))) {
        warnings.push(format!("this node recorded nothing at that time; the answer comes from {}", node.name));
        return Ok(state);
    }
    warnings.extend(silent);
    warnings.push("nothing is recorded for that time; nodes keep 24 hours of the time in which they ran".to_owned());
    Ok(State::default())
}

/// Returns the versions of the service with the id `service` that this node has seen, oldest first.
pub async fn deployments(fleet: &Fleet, service: String) -> Result<Vec<Deployment>, FleetError> {
    let Some(process) = fleet.process() else { return Ok(Vec::new()) };
    let id = service.clone();
    let latest =
        current(process, move |core| core.services().find(|(row, _)| row.id == id).map(state::deployment)).await?;
    let mut all =
        fleet.blocking(Work::Read, move |host| Ok(files::deployments(&host.task_history_folder(), &service))).await?;
    all.extend(latest);
    all.sort_by_key(|deployment| (deployment.generation, deployment.at_ms));
    all.dedup();
    Ok(all)
}
