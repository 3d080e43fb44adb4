//! Restores the host's packet filters and bridges when another program changes them.
//!
//! One monitor holds a lock and watches for all. Each monitor tries to take that lock when its
//! place in the [ring](super::ring) changes, so the holder's neighbour takes over when it exits.

use crate::monitor::Plan;
use kernel::process::ProcessId;
use network::host::{HostFirewall, HostWatch, Networks};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Delay of a monitor's first attempt, which keeps this work out of a container's start.
const AFTER_START: Duration = Duration::from_millis(500);
/// The shortest time between two repairs. It bounds the cost of a program that keeps deleting.
const PAUSE: Duration = Duration::from_millis(100);
/// Delay of the check that follows a repair or a failure. A container that was starting during the
/// repair is listed by then.
const AGAIN: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Filters {
    watch: Option<HostWatch>,
    /// The time of the next repair of the packet filters.
    due: Option<Instant>,
    not_before: Option<Instant>,
    saw_damage: bool,
    must_check_again: bool,
    /// The last process that has updated the host's firewall.
    updater: Option<ProcessId>,
}

impl Filters {
    pub(super) fn handle(&self) -> Option<BorrowedFd<'_>> {
        self.watch.as_ref().map(AsFd::as_fd)
    }

    /// Schedules an attempt to take over. No firewall of the host reaches rootless bridges.
    pub(super) fn ring_changed(&mut self, plan: &Plan) {
        if self.watch.is_none() && !plan.is_rootless {
            self.due = Some(*self.not_before.get_or_insert_with(|| Instant::now() + AFTER_START));
        }
    }

    pub(super) fn notified(&mut self) {
        if self.watch.as_mut().is_some_and(HostWatch::saw_damage) {
            self.saw_damage = true;
            self.must_check_again = true;
            self.due = self.not_before;
        }
    }

    /// Returns the time of the next [`Self::tick`].
    pub(super) fn due(&self) -> Option<Instant> {
        self.due.into_iter().chain(self.watch.as_ref().and_then(HostWatch::due)).min()
    }

    pub(super) fn tick(&mut self, plan: &Plan) {
        // The plan has `DATA/containers/ID` and `RUN/networks`.
        let Some((data, run)) = plan.data.ancestors().nth(2).zip(plan.networks.parent()) else {
            self.due = None;
            return;
        };
        let networks = Networks::new(data, run, Path::exists);
        if let Some(watch) = &mut self.watch
            && watch.links.take()
            && !networks.repair_links().unwrap_or(false)
        {
            watch.links.request();
        }
        self.watch.iter_mut().for_each(HostWatch::keep_sources);
        self.keep_exceptions(plan);
        if self.due.is_none_or(|due| due > Instant::now()) {
            return;
        }
        // `system doctor` reports the filters that stay missing after a failure.
        let delay = self.repair(&networks).unwrap_or(Some(AGAIN));
        self.due = delay.map(|delay| Instant::now() + delay);
        self.not_before = Some(Instant::now() + PAUSE);
    }

    /// Leaves the work to another process, because a firewall's program can take seconds.
    fn keep_exceptions(&mut self, plan: &Plan) {
        // The last three words are `container cleanup ID`.
        let (Some(watch), [shoal, flags @ .., _, _, _]) = (&mut self.watch, &plan.cleanup[..]) else { return };
        if !watch.take_exceptions() || HostFirewall::find().is_none() {
            return;
        }
        if self.updater.is_some_and(ProcessId::alive) {
            return watch.exceptions.request();
        }
        let mut command = Command::new(shoal);
        command.args(flags).args(["network", "reload", "--host-firewall"]).current_dir("/").stdin(Stdio::null());
        // The monitor's main loop reaps the child, and `system doctor` reports its failure.
        self.updater = command.spawn().ok().and_then(|child| ProcessId::of(child.id().cast_signed()));
    }

    /// Returns the delay of the next check, if one is needed.
    fn repair(&mut self, networks: &Networks) -> Result<Option<Duration>, network::Error> {
        if self.watch.is_none() {
            self.watch = networks.watch_as_monitor()?;
        }
        if self.watch.is_none() {
            return Ok(None);
        }
        // A retry for a port must not write the mesh's tables anew.
        if !networks.repair_filters(std::mem::take(&mut self.saw_damage))? {
            return Ok(Some(PAUSE));
        }
        Ok(std::mem::take(&mut self.must_check_again).then_some(AGAIN))
    }
}
