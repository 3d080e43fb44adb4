//! Answers the requests of [`cluster::requests`].

use crate::instances::runner::Runner;
use base::peers::{CallError, Handlers};
use cluster::Handle;
use cluster::requests::{
    Firewall, HeldPorts, Logs, Pushed, Run, Stop, advice_here, ask_about_ports, release_here, reserve_here,
};
use container::HostPort;
use host::listening::{self, Held};
use images::mirror::Pushes;
use p2p::Mesh;
use p2p::mesh::Error;
use scheduler::core::RESERVE_MS_MAX;
use scheduler::workload::{LABEL_INSTANCE, LogQuery};
use service::{Answer, LIST_MAX, NodeId, Reserve};
use std::sync::Arc;
use std::time::Duration;

/// The time for which a worker waits for the rows of a reservation.
const HANDED_WITHIN: Duration = Duration::from_millis(RESERVE_MS_MAX - 1_000);

/// Registers the handler for scheduler requests from other nodes.
pub(crate) async fn serve(mesh: &Mesh, handle: &Handle, runner: &Runner, pushes: &Arc<Pushes>) -> Result<(), Error> {
    let is_worker = cluster::worker_calls::is_worker(mesh).await?;
    let handlers = Handlers::<(Handle, Runner, Arc<Pushes>)>::default()
        .on(move |(handle, ..), _, Run { reserve }| async move {
            if is_worker && !has_rows(&handle, &reserve).await {
                return Ok(Answer::Refused("the worker has not got the service's rows".to_owned()));
            }
            Ok(reserve_here(&handle, reserve).await)
        })
        .on(|(handle, ..), _, Stop { release }| async move { Ok(release_here(&handle, release).await) })
        .on(|(_, runner, _), _, Logs { id, tail, since, times, after }| async move {
            Ok(runner.logs(&id, LogQuery { tail, since, times, after }).await?)
        })
        .on(|(.., pushes), _, Pushed { repository }| async move {
            pushes.notify(&repository);
            Ok(())
        })
        .on(|(_, runner, _), _, HeldPorts { mut ports }| async move {
            ports.truncate(LIST_MAX);
            Ok(held_here(&runner, ports).await)
        })
        .on(|_, _, Firewall { mut ports, is_proxy }| async move {
            ports.truncate(LIST_MAX);
            Ok(advice_here(ports, is_proxy).await)
        });
    handlers.serve(mesh, (handle.clone(), runner.clone(), Arc::clone(pushes))).await
}

/// Asks a node, possibly this one, which of `ports` are already in use by processes on its host.
/// Returns `None` if the node does not answer. Fails if the caller's share of the calls is in use,
/// because a member could otherwise skip the check at will.
pub async fn ask_held(
    mesh: &Mesh,
    runner: &Runner,
    to: &NodeId,
    ports: &[HostPort],
) -> Result<Option<Vec<Held>>, CallError> {
    if *to == NodeId::new(mesh.id()) {
        return Ok(Some(held_here(runner, ports.to_vec()).await));
    }
    ask_about_ports(mesh, to, HeldPorts { ports: ports.to_vec() }).await
}

async fn held_here(runner: &Runner, ports: Vec<HostPort>) -> Vec<Held> {
    let engine = runner.engine();
    let find = move || {
        let mut held = listening::unavailable(&ports, &[]);
        for container in
            engine.running().unwrap_or_default().iter().filter(|own| !own.labels.contains_key(LABEL_INSTANCE))
        {
            for port in ports.iter().filter(|port| container.published.iter().any(|own| own.overlaps(port))) {
                held.retain(|other| other.port != *port);
                held.push(Held { port: *port, program: format!("container {}", container.name), is_published: true });
            }
        }
        held
    };
    host::spawn_blocking(find).await.unwrap_or_default()
}

/// Waits until a worker has been handed the rows of a reservation. Returns false if that takes so
/// long that the steward is about to give up.
async fn has_rows(handle: &Handle, reserve: &Reserve) -> bool {
    let reserve = Arc::new(reserve.clone());
    let mut versions = handle.version.subscribe();
    let arrived = async {
        loop {
            let reserve = Arc::clone(&reserve);
            if handle.query(move |core, _| core.has_rows_for(&reserve)).await != Some(false) {
                return;
            }
            let _ = versions.changed().await;
        }
    };
    tokio::time::timeout(HANDED_WITHIN, arrived).await.is_ok()
}
