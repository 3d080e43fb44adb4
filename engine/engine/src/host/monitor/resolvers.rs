//! Supervises the DNS resolvers of a container's networks and restarts any that die.
//!
//! Each container has a monitor process, and all monitors on a network notice the exit of its
//! resolver at the same time. Each waits for a different delay, so that only the first one has to
//! restart the resolver. In rootless mode, pasta and slirp4netns are supervised with the resolvers.

use crate::monitor::Plan;
use kernel::file;
use kernel::netlink::in_namespace;
use network::host::resolver;
use network::{Attachment, usernet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Maximum delay before a monitor tries to restart a DNS resolver that has exited. Each monitor
/// picks a different delay so that they do not all try at once.
const SPREAD_MS: u32 = 500;
/// Retry delay after a resolver failed to start.
const AGAIN: Duration = Duration::from_secs(5);
/// Delay before checking again on a resolver that is still starting.
const SOON: Duration = Duration::from_millis(200);

/// Watches the DNS resolver processes of the networks that one container is attached to.
#[derive(Debug, Default)]
pub(super) struct Resolvers {
    alive: Vec<OwnedFd>,
    /// The time at which to check again that the DNS resolvers are running.
    pub(super) due: Option<Instant>,
}

impl Resolvers {
    /// Returns descriptors that become readable when a resolver exits.
    pub(super) fn handles(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.alive.iter().map(AsFd::as_fd)
    }

    /// Schedules a restart of a DNS resolver that has exited. The delay is derived from this
    /// process's PID, so that the monitors of different containers do not all restart it at once.
    pub(super) fn ended(&mut self) {
        self.alive.clear();
        self.due = Some(Instant::now() + Duration::from_millis(u64::from(std::process::id() % SPREAD_MS)));
    }

    /// Schedules an immediate check that the DNS resolvers are running.
    pub(super) fn schedule_refresh(&mut self) {
        self.alive.clear();
        self.due = Some(Instant::now());
    }

    /// Finds the resolvers of the container's networks, and starts those that do not run.
    pub(super) fn refresh(&mut self, plan: &Plan) {
        self.alive.clear();
        self.due = None;
        let attachments: Vec<Attachment> = file::load(&plan.data.join("network.json")).unwrap_or_default();
        if let Some(own) = attachments.iter().find(|one| usernet::is_usernet(one)) {
            self.watch(revive_usernet(plan, own));
        }
        if plan.is_rootless
            && !attachments.iter().all(usernet::is_usernet)
            && let Some(run) = plan.networks.parent()
        {
            self.watch(network::host::revive_uplink(run).map_err(io::Error::other));
        }
        for folder in folders(plan, &attachments) {
            self.watch(if plan.bridges.as_os_str().is_empty() {
                resolver::revive(&folder)
            } else {
                in_namespace(&plan.bridges, || resolver::revive(&folder)).and_then(|revived| revived)
            });
        }
    }

    fn watch(&mut self, revived: io::Result<Option<OwnedFd>>) {
        match revived {
            Ok(Some(handle)) => self.alive.push(handle),
            // The process is still starting, so check again soon.
            Ok(None) => self.due = Some(Instant::now() + SOON),
            Err(_) => self.retry_later(),
        }
    }

    /// Schedules another check after a failure, unless one is already due.
    pub(super) fn retry_later(&mut self) {
        self.due = Some(self.due.unwrap_or_else(|| Instant::now() + AGAIN));
    }
}

/// Restarts the container's own pasta or slirp4netns if it has died, and returns its pidfd.
fn revive_usernet(plan: &Plan, attachment: &Attachment) -> io::Result<Option<OwnedFd>> {
    use network::host::usernet::{handle, runs, start, stop, wanted};
    let run = std::env::current_dir()?;
    if !runs(&run) {
        let options = wanted(&plan.network_flags).map_err(io::Error::other)?.unwrap_or_default();
        stop(&run);
        // A process that has failed to publish a port must not count as running.
        start(&options, &run, &run.join("netns"), &attachment.ports)
            .inspect_err(|_| stop(&run))
            .map_err(io::Error::other)?;
    }
    Ok(handle(&run))
}

/// Returns the run directories of the container's networks that have a resolver.
fn folders(plan: &Plan, attachments: &[Attachment]) -> Vec<PathBuf> {
    if plan.networks.as_os_str().is_empty() {
        return Vec::new();
    }
    let named = attachments.iter().filter(|one| !one.nameservers.is_empty() && !usernet::is_usernet(one));
    named.map(|attachment| plan.networks.join(&attachment.network_id)).collect()
}
