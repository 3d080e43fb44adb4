//! Tells the other nodes that this node is about to stop, so that they can tell a planned stop from
//! a failure.
//!
//! The node sets the `absence` field of its replicated `NodeFacts` record and waits for peers to
//! confirm the write. Before a reboot, it also waits until its service replicas have moved or
//! stopped. The field is cleared when the node starts again.

use crate::handle::Handle;
use base::tables::shared::change_facts;
use base::{Clock, poll};
use p2p::Mesh;
use service::{Absence, AbsenceKind, NodeId};
use std::time::Duration;

/// Maximum time to wait for two peers to confirm that they have stored this node's shutdown
/// announcement.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);
/// Maximum time to wait for replicas to move or stop before a reboot. This is below the 90 s after
/// which systemd kills a stopping service.
const EMPTY_WITHIN: Duration = Duration::from_secs(60);
/// Interval between checks for remaining replicas.
const EMPTY_POLL: Duration = Duration::from_millis(50);
/// Maximum time for `systemctl` to answer.
const SYSTEMD_WITHIN: Duration = Duration::from_secs(2);

/// Determines why this process received a stop signal. Returns `Reboot` if systemd is shutting down
/// the host, and `Process` if only this process is being stopped.
pub async fn of_signal() -> AbsenceKind {
    let ask =
        || std::process::Command::new("systemctl").arg("is-system-running").stdin(std::process::Stdio::null()).output();
    let answer = tokio::time::timeout(SYSTEMD_WITHIN, tokio::task::spawn_blocking(ask)).await;
    match answer {
        Ok(Ok(Ok(output))) => of_state(&output.stdout),
        _ => AbsenceKind::Process,
    }
}

/// Parses the output of `systemctl is-system-running`.
fn of_state(state: &[u8]) -> AbsenceKind {
    if state.trim_ascii() == b"stopping" { AbsenceKind::Reboot } else { AbsenceKind::Process }
}

/// Tells the other nodes that this node is about to stop. Before a reboot, also waits for a limited
/// time until no service replica runs on this node.
pub async fn announce(mesh: &Mesh, handle: &Handle, clock: Clock, kind: AbsenceKind) {
    let absence = Some(Absence { kind, since_ms: clock.unix_ms() });
    let change = change_facts(mesh, |facts| facts.absence = absence);
    // Continue shutting down even if the announcement fails. The other nodes then treat this node
    // as failed and replace its replicas.
    let _ = tokio::time::timeout(CONFIRMED_WITHIN, change).await;
    if kind == AbsenceKind::Reboot {
        let _ = tokio::time::timeout(EMPTY_WITHIN, empty(handle, NodeId::new(mesh.id()))).await;
    }
}

/// Waits until no replica is left on this node.
pub async fn empty(handle: &Handle, me: NodeId) {
    let is_busy =
        move |core: &scheduler::core::Core, _| core.instances().any(|row| row.node == me && !row.phase.ended());
    poll::until(EMPTY_POLL, || async { handle.query(is_busy.clone()).await != Some(true) }).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_shutdown_is_distinguished_from_a_service_restart() {
        assert_eq!(of_state(b"stopping\n"), AbsenceKind::Reboot);
        for state in ["running\n", "degraded\n", "offline\n", ""] {
            assert_eq!(of_state(state.as_bytes()), AbsenceKind::Process, "{state}");
        }
    }
}
