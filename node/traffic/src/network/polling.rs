//! Polls the parts of the host's state that have no change notifications.

use super::subnet::{inventory, underlay};
use base::controller::Activity;
use cluster::Options;
use host::blocking;
use host::traits::Engine;
use ipnet::Ipv4Net;
use network::Advice;
use p2p::Mesh;
use scheduler::workload::Inventory;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

/// Interval for polling the host's state and rechecking the network configuration, even if no
/// change was signalled.
pub(super) const POLL_EVERY: Duration = Duration::from_secs(2);

/// The result of [`poll_host`].
pub(super) struct HostState {
    /// The error message if this node's DNS resolver could not be started.
    pub(super) unanswered: Option<String>,
    pub(super) inventory: Inventory,
    pub(super) underlay: Option<Ipv4Addr>,
    pub(super) conflicts: Vec<Advice>,
    pub(super) is_forwarding_off: bool,
}

/// Waits for the next poll, then reads the parts of the host's state that have no change
/// notifications, such as its images and addresses. This can take seconds on a busy host, so it
/// runs concurrently with route updates instead of delaying them.
pub(super) async fn poll_host(
    activity: Activity,
    engine: Arc<dyn Engine>,
    mesh: Mesh,
    options: Arc<Options>,
    range: Ipv4Net,
) -> HostState {
    let unfiltered = super::filters::keep_until_poll(&engine, &activity, POLL_EVERY).await;
    let conflicts = super::filters::keep_network(&engine).await;
    let unanswered = tend(&engine).await.or(unfiltered);
    HostState {
        unanswered,
        conflicts,
        inventory: inventory(&engine).await,
        underlay: underlay(&mesh, &options, range).await,
        is_forwarding_off: std::fs::read("/proc/sys/net/ipv4/ip_forward").is_ok_and(|value| value.starts_with(b"0")),
    }
}

/// Ensures that the DNS resolver for service containers is running. Returns an error message if it
/// could not be started.
pub(super) async fn tend(engine: &Arc<dyn Engine>) -> Option<String> {
    let engine = Arc::clone(engine);
    let error = blocking(move || engine.tend()).await.err()?;
    Some(format!("this node's DNS resolver could not be started: {error}"))
}
