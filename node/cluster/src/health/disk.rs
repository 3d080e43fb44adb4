//! Checks that this node's disk takes writes, and publishes faults and table repairs in the node's
//! facts. The facts reach the peers even if the table cannot be written.

mod probe;

use crate::handle::Handle;
use base::Clock;
use base::controller::{Controller, Failure, Next};
use base::journal::{self, Subject};
use base::tables::shared::{NODE_FACTS, change_facts};
use p2p::Mesh;
use p2p::mesh::{Error, StoreFault, StoreStatus};
use p2p::table::Damage;
use probe::{CHECK_EVERY, Finding, Probe};
use scheduler::core::Event;
use service::{DiskFault, DiskFaultKind, TableDamage, TableRepair};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout;

/// Interval between the checks that wait for the device. The others only reach the page cache.
const SYNC_EVERY: Duration = Duration::from_secs(10);

/// The controller that checks the disk.
pub(crate) struct Monitor {
    mesh: Mesh,
    handle: Handle,
    clock: Clock,
    /// The mesh's folder.
    folder: PathBuf,
    /// The engine's data directory.
    data: Option<PathBuf>,
    store: watch::Receiver<StoreStatus>,
    probes: Vec<Probe>,
    synced: Instant,
    fault: Option<DiskFault>,
    repair: Option<TableRepair>,
    /// True if this node's facts had `fault` and `repair` at their last comparison.
    is_published: bool,
}

impl Monitor {
    /// Runs the passes, and never returns.
    pub(crate) async fn run(mut self, mut controller: Controller) {
        controller.retry_max(CHECK_EVERY);
        loop {
            controller.next().await;
            controller.done(self.pass().await);
        }
    }

    async fn pass(&mut self) -> Result<Next, Failure> {
        let began = Instant::now();
        if self.probes.is_empty() {
            self.probes = self.find_disks().await?;
        }
        self.check().await?;
        // A probe measures the duration of a fault in checks.
        Ok(if began.elapsed() < CHECK_EVERY { Next::Every(CHECK_EVERY) } else { Next::After(Duration::ZERO) })
    }

    /// Creates the monitor, and tells the scheduler if the table is damaged. Call this before the
    /// scheduler gets any row.
    pub(crate) async fn new(
        mesh: &Mesh,
        handle: &Handle,
        clock: Clock,
        folder: &Path,
        roots: Option<engine::Roots>,
    ) -> Result<Self, Error> {
        let store = mesh.watch_store().await?;
        let damage = store.borrow().damage;
        let repair = damage.map(|damage| {
            let damage = match damage {
                Damage::Rows => TableDamage::Rows,
                Damage::File => TableDamage::File,
                Damage::Missing => TableDamage::Missing,
            };
            let message = format!(
                "{}; the containers keep running until another member sends the lost rows. If there is none, run \
                 `shoal backup mesh restore FILE`; to accept the loss, first write FILE with \
                 `shoal backup mesh create --force FILE`",
                describe(damage, folder)
            );
            TableRepair { damage, message, since_ms: clock.unix_ms(), repaired_ms: None }
        });
        if let Some(repair) = &repair {
            journal::fault("table", Subject::Node(&mesh.id().to_string()), &repair.message);
            handle.event(Event::Repairing(true)).await;
        }
        Ok(Self {
            mesh: mesh.clone(),
            handle: handle.clone(),
            clock,
            folder: folder.to_owned(),
            data: roots.map(|roots| roots.data),
            store,
            probes: Vec::new(),
            synced: Instant::now(),
            fault: None,
            repair,
            is_published: false,
        })
    }

    async fn check(&mut self) -> Result<(), Error> {
        let must_compare = self.fault.is_some() || self.repair.is_some() || !self.is_published;
        let probed = self.probe().await;
        let store = self.store.borrow().clone();
        let of_store = store.fault.map(|fault| match fault {
            StoreFault::Stalled => Finding::new(DiskFaultKind::Stalled, fault.to_string()),
            StoreFault::Failed(cause) => Finding::new(DiskFaultKind::Failing, cause),
        });
        // The table is written again only a moment after the disk has recovered.
        let is_recovering = probed.is_none() && of_store.is_some() && self.fault.is_some();
        if !is_recovering {
            self.set_fault(probed.or(of_store));
        }
        if let Some(repair) = self.repair.as_mut().filter(|repair| repair.repaired_ms.is_none() && !store.is_incomplete)
        {
            repair.repaired_ms = Some(self.clock.unix_ms());
            repair.message = format!("{}; the table has been repaired", describe(repair.damage, &self.folder));
            journal::note("table", Subject::Node(&self.mesh.id().to_string()), &repair.message);
            self.handle.event(Event::Repairing(false)).await;
        }
        if must_compare || self.fault.is_some() { self.publish().await } else { Ok(()) }
    }

    fn find_disks(&self) -> host::Blocking<Vec<Probe>> {
        let folder = self.folder.clone();
        let data = self.data.clone();
        host::spawn_blocking(move || Probe::all(&folder, data.as_deref()))
    }

    /// Checks all file systems, and returns the worst fault.
    async fn probe(&mut self) -> Option<Finding> {
        let syncs = self.fault.is_some() || self.synced.elapsed() >= SYNC_EVERY;
        if syncs {
            self.synced = Instant::now();
            // Facts from before a restart, or from a clone, can arrive at any time.
            self.is_published = false;
            // A disk may have been mounted or unmounted since.
            if self.fault.is_none()
                && self.probes.iter().all(Probe::is_idle)
                && let Ok(Ok(probes)) = timeout(CHECK_EVERY, self.find_disks()).await
            {
                self.probes = probes;
            }
        }
        let mut checks = Vec::new();
        for probe in &mut self.probes {
            checks.push(probe.check(syncs));
        }
        futures::future::join_all(checks).await.into_iter().flatten().max_by_key(|finding| finding.fitness)
    }

    fn set_fault(&mut self, finding: Option<Finding>) {
        let before = self.fault.as_ref().map(|fault| (fault.kind, fault.fitness));
        if finding.as_ref().map(|finding| (finding.kind, finding.fitness)) == before {
            return;
        }
        let me = self.mesh.id().to_string();
        match &finding {
            Some(Finding { kind, message, fitness }) if fitness.has_failed() => {
                journal::fault("disk", Subject::Node(&me), &format!("the disk is {kind}, and has failed: {message}"))
            }
            Some(Finding { kind, message, .. }) if before.is_none_or(|(former, _)| former != *kind) => {
                journal::fault("disk", Subject::Node(&me), &format!("the disk is {kind}: {message}"))
            }
            Some(_) => {}
            None => journal::note("disk", Subject::Node(&me), "the disk is writable again"),
        }
        let since_ms = self.fault.as_ref().map_or_else(|| self.clock.unix_ms(), |fault| fault.since_ms);
        self.fault = finding.map(|Finding { kind, message, fitness }| DiskFault { kind, message, since_ms, fitness });
    }

    async fn publish(&mut self) -> Result<(), Error> {
        let Some(facts) = NODE_FACTS.get(&self.mesh, &self.mesh.id().to_string()).await? else { return Ok(()) };
        self.is_published = facts.disk_fault == self.fault && facts.table_repair == self.repair;
        if !self.is_published {
            let change = change_facts(&self.mesh, |facts| {
                facts.disk_fault.clone_from(&self.fault);
                facts.table_repair.clone_from(&self.repair);
            });
            // The row is sent at once, so its confirmation does not matter.
            let _ = timeout(CHECK_EVERY, change).await;
        }
        Ok(())
    }
}

fn describe(damage: TableDamage, folder: &Path) -> String {
    let state = match damage {
        TableDamage::Rows => "had damaged rows and was set aside as table.redb.damaged",
        TableDamage::File => "was unreadable and was set aside as table.redb.damaged",
        TableDamage::Missing => "was missing",
    };
    format!("the table file in {} {state}", folder.display())
}
