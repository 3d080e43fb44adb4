//! The monitor's periodic work: samples its container, takes part in sampling the host, and keeps
//! `shoal container scrape` running if the container asks for it.
//!
//! Nothing is opened before the first timer expires, so a short container pays nothing.

use crate::host::cgroup;
use crate::host::observe::container::Meter;
use crate::host::observe::kept::RotatedLogs;
use crate::host::observe::machine::HostSampler;
use crate::host::observe::{RING, background, ring};
use crate::monitor::Plan;
use crate::observe::schedule::Schedule;
use crate::observe::{ContainerField, DESCRIPTION_VERSION, Description, SCRAPE_LABEL, Setup};
use kernel::time::now_ms;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::{ChildStdin, Stdio};
use std::time::{Duration, Instant};

/// Minimum time between two starts of the scrape process, in case it fails at once.
const SCRAPER_PAUSE: Duration = Duration::from_secs(5);

/// The sampling state of one monitor.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// `None` before the first start, and if sampling is turned off.
    schedule: Option<Schedule>,
    /// Present from the first sample of a run until its exit.
    meter: Option<Box<Meter>>,
    ring: Option<ring::Writer>,
    earlier_oom_kills: u64,
    host: HostSampler,
    scraper: Option<Scraper>,
}

impl Sampler {
    /// Returns the time of the next [`Self::tick`].
    pub(super) fn due(&self) -> Option<Instant> {
        self.schedule.map(|schedule| schedule.due)
    }

    /// Schedules the first sample of a run.
    pub(super) fn started(&mut self, plan: &Plan, earlier_oom_kills: u64) {
        self.earlier_oom_kills = earlier_oom_kills;
        self.schedule = plan.observe.as_ref().map(|setup| Schedule::new(setup.settings.interval_ms, Instant::now()));
    }

    /// Does the periodic work. `pid` is the container's init process, unless it awaits a restart.
    pub(super) fn tick(&mut self, plan: &Plan, pid: Option<i32>) {
        let (Some(setup), Some(schedule)) = (&plan.observe, &mut self.schedule) else { return };
        let time_ms = schedule.fire(Instant::now(), now_ms());
        if let Some(pid) = pid {
            self.record(plan, pid, time_ms);
            let is_wanted = plan.labels.get(SCRAPE_LABEL).is_some_and(|value| value == "true");
            if is_wanted && self.scraper.as_ref().is_none_or(Scraper::needs_restart) {
                self.scraper = Scraper::start(setup, &plan.id, self.scraper.is_some());
            }
        }
        // The monitor reaps a compaction process like every child.
        drop(self.host.tick(setup, time_ms));
    }

    /// Ends the scrape process and records the final counters. Call this before the container's
    /// cgroup is deleted.
    pub(super) fn exited(&mut self) {
        self.scraper = None;
        if let (Some(mut meter), Some(ring)) = (self.meter.take(), &mut self.ring) {
            ring.append(meter.last_sample(now_ms()));
        }
    }

    fn record(&mut self, plan: &Plan, pid: i32, time_ms: u64) {
        let meter = self.meter.get_or_insert_with(|| {
            let cgroup = cgroup::actual(&plan.cgroup, &plan.id, pid);
            let folder = |controller: &str| cgroup::folder(controller, &cgroup);
            let process = format!("/proc/{pid}");
            let network = (!plan.shares_network).then_some(Path::new(&process));
            Box::new(Meter::open(&folder, network, self.earlier_oom_kills))
        });
        if self.ring.is_none() {
            // The working directory is the container's run directory.
            let opened = ring::Writer::open::<ContainerField>(Path::new(RING), Some(&plan.data.join(RING)));
            self.ring = opened.ok().map(|(writer, _)| writer);
        }
        if let Some(ring) = &mut self.ring {
            ring.append(meter.sample(time_ms));
        }
    }
}

/// Returns the receiver of the log files that rotation would delete, unless it is turned off.
pub(super) fn rotated_logs(plan: &Plan) -> Option<RotatedLogs> {
    let description = Description {
        version: DESCRIPTION_VERSION,
        id: plan.id.clone(),
        name: plan.name.clone(),
        image: plan.image.clone(),
        labels: plan.own_labels.clone(),
        log_driver: plan.log.driver().to_owned(),
        ..Description::default()
    };
    Some(RotatedLogs::new(plan.observe.clone()?, description))
}

/// The process `shoal container scrape ID`. It is killed when this is dropped.
#[derive(Debug)]
struct Scraper {
    handle: OwnedFd,
    since: Instant,
    /// The process reads the end of its standard input if the monitor is killed.
    _input: Option<ChildStdin>,
}

impl Scraper {
    fn start(setup: &Setup, id: &str, is_restart: bool) -> Option<Self> {
        let mut command = background(setup, &["container", "scrape", id])?;
        let mut child = command.args(is_restart.then_some("--restarted")).stdin(Stdio::piped()).spawn().ok()?;
        // A large page can exhaust the memory. The kernel must then spare the container.
        kernel::memory::kill_first(child.id());
        let Some(handle) = i32::try_from(child.id()).ok().and_then(|pid| kernel::process::pidfd_open(pid).ok()) else {
            child.kill().ok();
            return None;
        };
        Some(Self { handle, since: Instant::now(), _input: child.stdin.take() })
    }

    fn needs_restart(&self) -> bool {
        self.since.elapsed() >= SCRAPER_PAUSE && kernel::process::pidfd_send_signal(self.handle.as_fd(), 0).is_err()
    }
}

impl Drop for Scraper {
    fn drop(&mut self) {
        kernel::process::pidfd_send_signal(self.handle.as_fd(), libc::SIGKILL).ok();
    }
}
