//! The metrics that this host exports to Prometheus.
//!
//! The values are read when they are asked for. They have the names and labels of cAdvisor,
//! node_exporter and dockerd, so that dashboards for those programs work unchanged.

mod cadvisor;
mod daemon;
mod disks;
mod facts;
mod files;
mod hardware;
mod network;
mod report;
mod system;

pub(crate) use facts::Facts;
pub use report::Report;

use crate::Host;
use engine::{EngineError, Roots};
use files::Files;
use kernel::sync::locked;
use std::time::Instant;
use text::prometheus::Exposition;

/// A function that adds one group of the host's metrics. It returns `None` if the kernel does not
/// offer them.
type Collector = fn(&Files, &mut Exposition) -> Option<()>;

/// The groups, with the names that node_exporter gives them.
const COLLECTORS: &[(&str, Collector)] = &[
    ("arp", network::arp),
    ("bonding", hardware::bonds),
    ("conntrack", network::conntrack),
    ("cpu", system::cpu),
    ("diskstats", disks::diskstats),
    ("edac", hardware::memory_errors),
    ("entropy", system::entropy),
    ("filefd", system::file_descriptors),
    ("hwmon", hardware::temperatures),
    ("loadavg", system::load),
    ("mdadm", hardware::raid),
    ("meminfo", system::memory),
    ("netclass", network::devices),
    ("netdev", network::traffic),
    ("netstat", network::protocols),
    ("os", system::os),
    ("powersupplyclass", hardware::power),
    ("pressure", system::pressure),
    ("processes", system::processes),
    ("schedstat", system::scheduler),
    ("sockstat", network::sockets),
    ("softnet", network::softnet),
    ("stat", system::kernel_counters),
    ("thermal_zone", hardware::cooling),
    ("time", system::time),
    ("timex", system::clock_discipline),
    ("uname", system::uname),
    ("vmstat", system::paging),
];

impl Host {
    /// Returns the current metrics of this host, its containers and its registries.
    ///
    /// # Errors
    /// [`EngineError`] if the containers cannot be listed.
    pub fn exposition(&self) -> Result<Exposition, EngineError> {
        let files = Files::below("/");
        let (mut page, mounts) = of_host(&files, self.engine().roots());
        let (containers, _damaged) = self.engine().all()?;
        cadvisor::machine(&files, &mounts, &mut page);
        cadvisor::containers(self.engine(), &files, &containers, &mut page);
        let mut actions = locked(&self.actions);
        daemon::add(&files, &containers, actions.update(self.engine().roots(), &containers), &mut page);
        drop(actions);
        report::add_all(self.engine().roots(), &mut page);
        Ok(page)
    }

    /// Returns the part of [`Self::exposition`] that describes the host itself.
    pub(crate) fn exposition_of_details(&self) -> Exposition {
        of_host(&Files::below("/").without_guests(), self.engine().roots()).0
    }

    pub(crate) fn facts(&self) -> &Facts {
        self.facts.get_or_init(|| Facts::read(self.engine().roots()))
    }
}

/// Returns node_exporter's metrics, and the file systems among them.
fn of_host(files: &Files, roots: &Roots) -> (Exposition, Vec<disks::Mount>) {
    let mut page = Exposition::default();
    for (name, collect) in COLLECTORS {
        run_collector(name, &mut page, |page| collect(files, page));
    }
    system::own_process(files, &mut page);
    let mut mounts = Vec::new();
    run_collector("filesystem", &mut page, |page| {
        mounts = disks::mounts(files, roots)?;
        disks::filesystems(&mounts, page);
        Some(())
    });
    (page, mounts)
}

fn run_collector(name: &str, page: &mut Exposition, collect: impl FnOnce(&mut Exposition) -> Option<()>) {
    let began = Instant::now();
    let success = collect(page).map_or(0.0, |()| 1.0);
    let labels = [("collector", name)];
    let seconds = began.elapsed().as_secs_f64();
    page.add("node_scrape_collector_success", "1 if the group of metrics could be read.", &labels, success);
    page.add("node_scrape_collector_duration_seconds", "Time to read the group of metrics.", &labels, seconds);
}
