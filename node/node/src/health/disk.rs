//! Checks that this node's disk takes writes, and publishes faults and table repairs in the node's
//! facts. The facts reach the peers even if the table cannot be written.

use crate::cluster::facts;
use crate::journal::{self, Subject};
use crate::{Clock, Handle};
use p2p::Mesh;
use p2p::mesh::{Error, STALL_AFTER, StoreFault};
use p2p::table::{Damage, Key, Table};
use scheduler::core::Event;
use service::{DiskFault, DiskFaultKind, NodeFacts, TableDamage, TableRepair};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Interval between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Interval between the checks that wait for the device. The others only reach the page cache.
const SYNC_EVERY: Duration = Duration::from_secs(30);
/// A file system with less free space is full. A new container and a few commits need this much.
const FREE_BYTES_MIN: u64 = 16 << 20;
const FREE_INODES_MIN: u64 = 64;
/// The file in the mesh's folder that each check overwrites.
const PROBE_FILE: &str = "disk-probe";
/// The folders in the data directory that may be on file systems of their own.
const DATA_FOLDERS: [&str; 3] = ["containers", "images", "volumes"];

/// The kind and the message of a fault.
type Finding = (DiskFaultKind, String);

/// The task that checks the disk.
pub(crate) struct Monitor {
    mesh: Mesh,
    handle: Handle,
    clock: Clock,
    /// The mesh's folder, followed by the [`DATA_FOLDERS`].
    folders: Vec<PathBuf>,
    /// The probe in progress. A stalled disk therefore holds only one thread.
    probe: Option<JoinHandle<Option<Finding>>>,
    synced: Instant,
    fault: Option<DiskFault>,
    repair: Option<TableRepair>,
}

impl Monitor {
    /// Creates the monitor, and tells the scheduler if the table is damaged. Call this before the
    /// scheduler gets any row.
    pub(crate) async fn new(
        mesh: &Mesh,
        handle: &Handle,
        clock: Clock,
        folder: &Path,
        roots: Option<engine::Roots>,
    ) -> Result<Self, Error> {
        let repair = mesh.store_status().await?.damage.map(|damage| {
            let damage = match damage {
                Damage::Rows => TableDamage::Rows,
                Damage::File => TableDamage::File,
                Damage::Missing => TableDamage::Missing,
            };
            let message = format!(
                "{}; the containers keep running until another member sends the lost rows. If there is none, run \
                 `shoal mesh restore FILE`; to accept the loss, restore a backup made now",
                describe(damage, folder)
            );
            TableRepair { damage, message, since_ms: clock.unix_ms(), repaired_ms: None }
        });
        if let Some(repair) = &repair {
            journal::fault("table", Subject::Node(&mesh.id().to_string()), &repair.message);
            handle.event(Event::Repairing(true)).await;
        }
        let mut folders = vec![folder.to_owned()];
        folders.extend(roots.into_iter().flat_map(|roots| DATA_FOLDERS.map(|name| roots.data.join(name))));
        Ok(Self {
            mesh: mesh.clone(),
            handle: handle.clone(),
            clock,
            folders,
            probe: None,
            synced: Instant::now(),
            fault: None,
            repair,
        })
    }

    /// Runs until the mesh stops.
    pub(crate) async fn run(mut self) {
        while self.check().await.is_ok() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    async fn check(&mut self) -> Result<(), Error> {
        let probed = self.probe().await;
        let store = self.mesh.store_status().await?;
        let of_store = store.fault.map(|fault| match fault {
            StoreFault::Stalled => (DiskFaultKind::Stalled, fault.to_string()),
            StoreFault::Failed(cause) => (DiskFaultKind::Failing, cause),
        });
        // The table is written again only a moment after the disk has recovered.
        let is_recovering = probed.is_none() && of_store.is_some() && self.fault.is_some();
        if !is_recovering {
            self.set_fault(probed.or(of_store));
        }
        if let Some(repair) = self.repair.as_mut().filter(|repair| repair.repaired_ms.is_none() && !store.is_incomplete)
        {
            repair.repaired_ms = Some(self.clock.unix_ms());
            repair.message = format!("{}; the table has been repaired", describe(repair.damage, &self.folders[0]));
            journal::note("table", Subject::Node(&self.mesh.id().to_string()), &repair.message);
            self.handle.event(Event::Repairing(false)).await;
        }
        self.publish().await
    }

    async fn probe(&mut self) -> Option<Finding> {
        let was_faulty = self.fault.is_some();
        let syncs = was_faulty || self.synced.elapsed() >= SYNC_EVERY;
        if syncs {
            self.synced = Instant::now();
        }
        let folders = self.folders.clone();
        let probe = self.probe.get_or_insert_with(|| crate::spawn_blocking(move || probe(&folders, was_faulty, syncs)));
        let Ok(finding) = timeout(STALL_AFTER, probe).await else {
            let message =
                format!("a write to {} has not finished for {} s", self.folders[0].display(), STALL_AFTER.as_secs());
            return Some((DiskFaultKind::Stalled, message));
        };
        self.probe = None;
        finding.ok().flatten()
    }

    fn set_fault(&mut self, finding: Option<Finding>) {
        if finding.as_ref().map(|(kind, _)| *kind) == self.fault.as_ref().map(|fault| fault.kind) {
            return;
        }
        let me = self.mesh.id().to_string();
        match &finding {
            Some((kind, message)) => {
                journal::fault("disk", Subject::Node(&me), &format!("the disk is {kind}: {message}"))
            }
            None => journal::note("disk", Subject::Node(&me), "the disk is writable again"),
        }
        let since_ms = self.fault.as_ref().map_or_else(|| self.clock.unix_ms(), |fault| fault.since_ms);
        self.fault = finding.map(|(kind, message)| DiskFault { kind, message, since_ms });
    }

    async fn publish(&self) -> Result<(), Error> {
        let row = self.mesh.get(Key::owned(Table::NODE_FACTS, self.mesh.id(), "")).await?;
        let facts = row.and_then(|row| row.body.parse::<NodeFacts>().ok());
        if facts.is_some_and(|facts| facts.disk_fault != self.fault || facts.table_repair != self.repair) {
            let change = facts::change_facts(&self.mesh, |facts| {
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

/// Checks the free space of all `folders`, and writes to the first.
fn probe(folders: &[PathBuf], was_faulty: bool, syncs: bool) -> Option<Finding> {
    for folder in folders {
        let Ok(space) = rustix::fs::statvfs(folder) else { continue };
        let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
        if is_short(bytes(space.f_bavail), bytes(space.f_blocks), FREE_BYTES_MIN, was_faulty) {
            return Some((DiskFaultKind::Full, format!("{} has almost no free space", folder.display())));
        }
        if is_short(space.f_favail, space.f_files, FREE_INODES_MIN, was_faulty) {
            return Some((DiskFaultKind::Full, format!("{} has almost no free inodes", folder.display())));
        }
    }
    let path = folders.first()?.join(PROBE_FILE);
    let error = overwrite(&path, syncs).err()?;
    let kind = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => DiskFaultKind::Full,
        ErrorKind::ReadOnlyFilesystem => DiskFaultKind::ReadOnly,
        _ => DiskFaultKind::Failing,
    };
    Some((kind, format!("failed to write {}: {error}", path.display())))
}

/// Returns true if less than `minimum` is free, or less than a tenth of a tiny file system. A fault
/// ends only at twice that amount, so that it does not come and go.
fn is_short(free: u64, total: u64, minimum: u64, was_faulty: bool) -> bool {
    free < minimum.min(total / 10) * if was_faulty { 2 } else { 1 }
}

fn overwrite(path: &Path, syncs: bool) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(b"\n")?;
    if syncs { file.sync_data() } else { Ok(()) }
}
