//! Tells the node which services are in use, so that it can scale and wake them.

use crate::config::Config;
use routes::demand::{Demand, PIPE, Signal};
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeSet;

/// Returns the demand for the services that `is_wanted` selects.
pub(crate) fn read(config: &Config, is_wanted: impl Fn(&str) -> bool) -> Demand {
    let mut demand = Demand { pid: std::process::id(), ..Demand::default() };
    for active in &config.routes {
        let targets = active.route.targets.iter().map(|target| target.endpoint.service.as_str());
        for service in targets.filter(|service| is_wanted(service)).collect::<BTreeSet<_>>() {
            active.balancer.add_demand(service, demand.services.entry(service.to_owned()).or_default());
        }
    }
    demand
}

/// Asks the node to wake `services`.
pub(crate) fn wake(services: Vec<String>) {
    for service in services {
        send(&Signal { service, requests: 0, addresses: Vec::new() });
    }
}

/// Reports the services that have been used since `before`, and updates `before`.
pub(crate) fn report_changes(config: &Config, before: &mut Option<Demand>) {
    let now = read(config, |_| true);
    for (service, demand) in &now.services {
        let earlier = before.as_ref().and_then(|before| before.services.get(service)).unwrap_or(demand);
        let requests = demand.requests.saturating_sub(earlier.requests);
        if requests > 0 || demand.open > 0 {
            // An older node ignores the signals with addresses.
            send(&Signal { service: service.clone(), requests, addresses: Vec::new() });
            let mut rest = demand.addresses.iter().copied();
            for _ in 0..rest.len().div_ceil(Signal::ADDRESSES_MAX) {
                let addresses = rest.by_ref().take(Signal::ADDRESSES_MAX).collect();
                send(&Signal { service: service.clone(), requests: 0, addresses });
            }
        }
    }
    *before = Some(now);
}

/// Writes to the pipe in the working directory without waiting. The signal is lost if no node
/// reads the pipe, so the callers repeat it.
fn send(signal: &Signal) {
    if let Ok(pipe) = rustix::fs::open(PIPE, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()) {
        let _ = rustix::io::write(pipe, signal.to_line().as_bytes());
    }
}
