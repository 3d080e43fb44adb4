//! Keeps the addresses of local backends from new containers while another member is absent.
//!
//! That member's proxy keeps its last backends, and would send their requests to the new container.

use super::cluster::Follower;
use super::plan::Plan;
use futures::FutureExt as _;
use host::traits::Proxy;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A former backend counts this long, which covers the time until an absence is noticed.
const RECENT_FOR: Duration = Duration::from_secs(30);

/// The recent local backends, and the members for which the host holds addresses.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    recent: BTreeMap<IpAddr, Instant>,
    /// The absent members of the last write, unless it has failed.
    written: Option<BTreeSet<String>>,
    /// Yields true after a successful write. A stalled disk must not delay the proxy's backends.
    writing: Option<host::Blocking<bool>>,
}

impl Reservations {
    pub(super) fn update(&mut self, follower: &Follower, plan: &Plan, engine: &Arc<dyn Proxy>) {
        let now = Instant::now();
        let services = plan.open_endpoints.iter().filter_map(|own| follower.cluster.services.get(&own.service));
        let local = services.flat_map(|service| &service.instances).filter(|own| own.node == plan.node);
        self.recent.extend(local.map(|own| (own.address, now)));
        self.recent.retain(|_, seen| now.duration_since(*seen) < RECENT_FOR);
        if let Some(writing) = self.writing.as_mut() {
            let Some(outcome) = writing.now_or_never() else { return };
            self.writing = None;
            if !matches!(outcome, Ok(true)) {
                self.written = None;
            }
        }
        if self.written.as_ref() != Some(&follower.absent) {
            let absent = self.written.insert(follower.absent.clone()).clone();
            let recent: BTreeSet<IpAddr> = self.recent.keys().copied().collect();
            let engine = Arc::clone(engine);
            self.writing = Some(host::spawn_blocking(move || engine.hold_backends(&absent, &recent).is_ok()));
        }
    }
}
