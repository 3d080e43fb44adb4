//! Connects the build of one member to a builder process on another one.
//!
//! The node only carries bytes. The crate `build` defines the messages.

use crate::streams::Peer;
use p2p::Mesh;
use p2p::membership::{Liveness, Member, Role};
use p2p::supervisor::Supervisor;
use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tracing::{debug, warn};

/// The protocol between nodes.
const PROTOCOL: &str = "/shoal/build/1";
/// The most builder processes that serve other members at once.
const BUILDERS_MAX: usize = 64;
/// The time after which the step of a member that is down is ended. Its build waits as long.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// The pause between two looks at the liveness of that member.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Starts accepting streams from members. Each gets a new process on the state in `roots`.
pub(crate) async fn serve(mesh: &Mesh, roots: &engine::Roots, tasks: &mut Supervisor) -> Result<(), p2p::mesh::Error> {
    let mut streams = mesh.accept(PROTOCOL).await?;
    let arguments = arguments(roots, ["builder", "serve-member"]);
    let mesh = mesh.clone();
    let permits = Arc::new(Semaphore::new(BUILDERS_MAX));
    let spawner = tasks.spawner();
    tasks.spawn("build server", async move {
        while let Some((peer, stream)) = streams.recv().await {
            let may = mesh.role(peer).await.is_ok_and(|role| role >= Role::Member);
            let Some(permit) = Arc::clone(&permits).try_acquire_owned().ok().filter(|_| may) else { continue };
            match crate::streams::start_shoal(&arguments) {
                Ok(mut process) => {
                    let mesh = mesh.clone();
                    spawner.spawn("build stream", async move {
                        let mut stream = Peer(stream);
                        // The process ends its step when its end of the stream closes.
                        tokio::select! {
                            _ = tokio::io::copy_bidirectional(&mut stream, &mut process) => {}
                            () = lost(&mesh, peer) => debug!(%peer, "gave up the build of a member that is down"),
                        }
                        drop(permit);
                    });
                }
                Err(error) => warn!(%peer, "failed to start a builder: {error}"),
            }
        }
    });
    Ok(())
}

/// Returns when `peer` has been down for [`LOST_AFTER`]. A connection over a cut link stays open
/// for many minutes.
pub(crate) async fn lost(mesh: &Mesh, peer: p2p::NodeId) {
    let is_up = |member: &Member| member.id == peer && matches!(member.liveness, Liveness::Alive | Liveness::Suspect);
    let mut seen = Instant::now();
    while seen.elapsed() < LOST_AFTER {
        tokio::time::sleep(CHECK_EVERY).await;
        if mesh.members().await.is_ok_and(|members| members.iter().any(is_up)) {
            seen = Instant::now();
        }
    }
}

/// Connects an API client to a builder on `peer`. The stream closes if `peer` cannot be reached.
pub(crate) async fn pass(mut client: impl AsyncRead + AsyncWrite + Unpin, mesh: &Mesh, peer: p2p::NodeId) {
    match mesh.open(peer, PROTOCOL).await {
        Ok(stream) => drop(tokio::io::copy_bidirectional(&mut client, &mut Peer(stream)).await),
        Err(error) => debug!(%peer, "failed to reach the builder: {error}"),
    }
}

/// Enforces the limit of the build cache after an image was removed. Only the command knows it.
pub(crate) fn enforce_cache_limit(roots: &engine::Roots) {
    let mut command = Command::new("/proc/self/exe");
    match command.args(arguments(roots, ["image", "gc"])).stdin(Stdio::null()).stdout(Stdio::null()).status() {
        Ok(status) if status.success() => {}
        Ok(status) => warn!(%status, "failed to enforce the limit of the build cache"),
        Err(error) => warn!("failed to enforce the limit of the build cache: {error}"),
    }
}

/// Returns the arguments of a command of this program that works on the state in `roots`.
fn arguments(roots: &engine::Roots, command: [&str; 2]) -> Vec<OsString> {
    let place: [OsString; 2] = match roots.root() {
        Some(root) => ["--root".into(), root.into()],
        None => ["--context".into(), "default".into()],
    };
    [place, command.map(OsString::from)].concat()
}
