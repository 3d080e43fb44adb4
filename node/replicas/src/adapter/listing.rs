//! Reads the state of containers, and decides which of them must be read again without an event.

use super::Host;
use ::engine::container::lease;
use ::engine::container::record::{State, Status};
use ::engine::{Container, EngineError};
use container::overlay::PROJECT_LABEL;
use container::{HealthStatus, Protocol};
use host::error::HostError;
use host::listening::reachable_ports;
use host::traits::Listing;
use scheduler::workload::{LABEL_INSTANCE, LABEL_LISTEN, LABEL_NODE, Observed, RunDetails};
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum time to wait for an instance without a health check to listen on its ports. After that
/// it is considered ready even if it does not listen.
const LISTEN_MAX: Duration = Duration::from_secs(15);
/// A port that is still closed after this time is reported.
const LISTEN_USUAL: Duration = Duration::from_secs(2);
/// Maximum number of open ports to report. The list is part of the instance's row, and a container
/// on the host's network can have more.
const PORTS_MAX: usize = 32;
/// The first pause between two reads of a container that is about to change without an event.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// The longest pause for a new replica, which gets no traffic until a read finds it listening.
const PAUSE_STARTING: Duration = Duration::from_millis(50);
/// The longest pause for any other container that may change without an event.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The time that a monitor gets to record an exit, before the replica is reported as not ready.
/// That report would otherwise precede every exit, and cost a write to the table.
const RECORD_EXIT_WITHIN: Duration = Duration::from_millis(100);

impl Host {
    pub(super) fn list_all(&self, node: &str) -> Result<Listing, HostError> {
        let (containers, damaged) = self.engine.all().map_err(HostError::of)?;
        self.tracker.retain(&containers.iter().map(Container::id).collect());
        // Files without a container remain if the container was removed while no node ran.
        // An unreadable container may own any of them.
        let needed = instances(&containers);
        if damaged.is_empty() && !self.files.instances().is_subset(&needed) {
            self.files.sweep(|| Some(instances(&self.engine.all_or_fail().ok()?)));
        }
        let mut listing = Listing::default();
        for container in &containers {
            self.track(container, &mut listing);
            self.report(node, container, &mut listing);
        }
        Ok(listing)
    }

    pub(super) fn list_some(&self, node: &str, ids: &[String]) -> Listing {
        let mut listing = Listing::default();
        for id in ids {
            match self.engine.load(id) {
                Ok(container) => {
                    let is_exiting = self.track(&container, &mut listing).is_some_and(|time| time < RECORD_EXIT_WITHIN)
                        && container.state.status == Status::Running
                        && !container.state.process.alive();
                    if !is_exiting {
                        self.report(node, &container, &mut listing);
                    }
                }
                Err(EngineError::NoSuchContainer { .. }) => {
                    self.forget(id);
                    listing.gone.push(id.clone());
                }
                Err(_) => listing.again.push((id.clone(), PAUSE_MAX)),
            }
        }
        listing
    }

    /// Drops the entry and the secrets and configs of a container that no longer exists.
    pub(super) fn forget(&self, id: &str) {
        if let Some(instance) = self.tracker.forget(id) {
            self.files.remove(&instance);
        }
    }

    /// Watches a container. If that is not enough to notice its next change, asks for another read
    /// and returns how long this has been so.
    fn track(&self, container: &Container, listing: &mut Listing) -> Option<Duration> {
        if container.abandoned {
            self.cleanups.begin(container);
        }
        let unwatched = self.tracker.track(container)?;
        listing.again.push((container.id().to_owned(), (unwatched / 2).clamp(PAUSE_MIN, PAUSE_MAX)));
        Some(unwatched)
    }

    /// Adds a container to `listing` if it is a replica of `node`.
    fn report(&self, node: &str, container: &Container, listing: &mut Listing) {
        let is_ours = container.record.label(LABEL_NODE) == Some(node);
        let Some(instance) = container.record.config.labels.get(LABEL_INSTANCE).filter(|_| is_ours) else { return };
        let id = container.id().to_owned();
        let state = &container.state;
        let observed = match state.status {
            Status::Created | Status::Restarting => Observed::Starting,
            Status::Running | Status::Paused => {
                let ports = Ports::read(container);
                listing.again.extend(ports.as_ref().and_then(Ports::pause).map(|pause| (id.clone(), pause)));
                let is_unchecked = self.files.has_unchecked(instance);
                listing.again.extend(is_unchecked.then(|| (id.clone(), PAUSE_MAX)));
                self.running_state(container, ports, is_unchecked)
            }
            Status::Exited if state.error == State::HOST_RESTARTED => {
                Observed::Ended { code: None, message: state.error.clone() }
            }
            Status::Exited if [lease::ENDED, lease::UNGUARDED].contains(&state.error.as_str()) => {
                Observed::Fenced { code: state.exit_code, message: state.error.clone() }
            }
            Status::Exited => {
                let memory = if state.oom_killed { "killed by the kernel: out of memory" } else { "" };
                let message = if state.error.is_empty() { memory.to_owned() } else { state.error.clone() };
                Observed::Ended { code: Some(state.exit_code), message }
            }
            Status::Dead => Observed::Ended { code: None, message: "its monitor or its host went away".to_owned() },
            Status::Removing => return listing.gone.push(id),
        };
        let project = container.record.label(PROJECT_LABEL).filter(|name| !name.is_empty());
        listing.projects.extend(project.map(|name| (instance.clone(), name.to_owned())));
        listing.replicas.push((instance.clone(), id, observed));
    }

    fn running_state(&self, container: &Container, ports: Option<Ports>, is_unchecked: bool) -> Observed {
        let state = &container.state;
        // The container may have got a new link since the last probe.
        let is_unlinked = self.tracker.is_unlinked(container.id())
            && self.engine.networks().lost_links().is_ok_and(|lost| lost.contains_key(container.id()));
        let has_exited = !state.process.alive();
        Observed::Running {
            container: container.id().to_owned(),
            health: match state.health.as_ref().map(|health| health.status) {
                // On a stalled disk, the monitor cannot record the exit. Keep traffic away.
                _ if has_exited => HealthStatus::Starting,
                status if is_unchecked && status != Some(HealthStatus::Unhealthy) => HealthStatus::Starting,
                None if ports.as_ref().is_some_and(Ports::is_starting) => HealthStatus::Starting,
                None => HealthStatus::None,
                Some(status) => status,
            },
            addresses: self.addresses(container),
            details: RunDetails {
                oom_kills: if state.oom_killed { self.engine.reading(container).oom_kills.max(1) } else { 0 },
                awaited_port: ports.as_ref().and_then(Ports::awaited).filter(|_| state.health.is_none()),
                listening: ports.and_then(|ports| ports.tcp).filter(|open| open.len() <= PORTS_MAX),
                paused: state.status == Status::Paused,
                has_exited,
                has_lost_link: is_unlinked && !has_exited,
            },
        }
    }
}

fn instances(containers: &[Container]) -> BTreeSet<String> {
    containers.iter().filter_map(|container| container.record.label(LABEL_INSTANCE)).map(str::to_owned).collect()
}

/// The ports of a running replica. The kernel has no event for a new listener, so they are polled.
struct Ports {
    /// The TCP ports that are open to the outside, if the service needs one and they are readable.
    tcp: Option<BTreeSet<u16>>,
    /// True if a port of the service is closed. Ports that cannot be read count as open.
    lacks_port: bool,
    /// The first such TCP port.
    closed_tcp: Option<u16>,
    /// The time since the container's start.
    age: Duration,
}

impl Ports {
    /// Returns `None` if the service has no ports.
    fn read(container: &Container) -> Option<Self> {
        let label = container.record.config.labels.get(LABEL_LISTEN)?;
        let process = container.state.process;
        let mut lacks_port = false;
        let mut closed_tcp = None;
        let [tcp, _] = [Protocol::Tcp, Protocol::Udp].map(|protocol| {
            let ports = label.split(',').filter_map(|port| port.split_once('/'));
            let mut wanted = ports.filter(|(_, name)| *name == protocol.name()).peekable();
            wanted.peek()?;
            let open = reachable_ports(process.pid, protocol).ok()?;
            let closed = wanted.filter_map(|(number, _)| number.parse::<u16>().ok()).find(|port| !open.contains(port));
            lacks_port |= closed.is_some();
            if protocol == Protocol::Tcp {
                closed_tcp = closed;
            }
            Some(open)
        });
        // Both times count from the boot, so setting the clock has no effect. A tick has 10 ms.
        let now = kernel::time::since_boot();
        let age = now.saturating_sub(Duration::from_millis(process.start.saturating_mul(10)));
        Some(Self { tcp, lacks_port, closed_tcp, age })
    }

    fn awaited(&self) -> Option<u16> {
        let has_others = self.tcp.as_ref().is_some_and(|open| !open.is_empty());
        self.closed_tcp.filter(|_| has_others && (LISTEN_USUAL..LISTEN_MAX).contains(&self.age))
    }

    fn is_starting(&self) -> bool {
        self.lacks_port && self.age < LISTEN_MAX
    }

    /// Returns the pause before the next read, or `None` if the next full listing is soon enough.
    fn pause(&self) -> Option<Duration> {
        match (self.lacks_port, self.age < LISTEN_MAX) {
            (true, true) => Some((self.age / 8).clamp(PAUSE_MIN, PAUSE_STARTING)),
            (true, false) => Some(PAUSE_MAX),
            // A young program often opens more ports, or closes one again.
            (false, true) => Some(self.age.max(PAUSE_MAX)),
            (false, false) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Host;
    use ::engine::Roots;
    use host::rendered::INSTANCES_FOLDER;
    use std::fs;

    #[test]
    fn secrets_and_configs_are_not_swept_while_a_container_is_unreadable() {
        let root = tempfile::tempdir().unwrap();
        let roots = Roots::below(root.path());
        let host = Host::open_with(&roots, |_| None).unwrap();
        let files = roots.run.join(INSTANCES_FOLDER).join("instance1");
        let container = roots.container_data(&"a".repeat(64));
        fs::create_dir_all(&files).unwrap();
        fs::create_dir_all(&container).unwrap();
        fs::write(container.join("record.json"), "{").unwrap();
        assert!(host.list_all("n1").unwrap().replicas.is_empty());
        assert!(files.exists(), "the unreadable container may own the files");

        fs::remove_dir_all(&container).unwrap();
        assert!(host.list_all("n1").unwrap().replicas.is_empty());
        assert!(!files.exists(), "files without a container are swept");
    }
}
