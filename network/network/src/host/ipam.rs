//! Allocates IP addresses within a network.
//!
//! Each lease is a file named after the address and created atomically with `link(2)`, so no daemon
//! or database is needed.

use crate::plan;
use ipnet::IpNet;
use kernel::file::absent;
use nix::fcntl::FlockArg;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The start of a holder's id that names a probe of `system doctor` and no container.
pub(crate) const PROBE_PREFIX: &str = "probe-";
/// Each running probe shares a lock on this file. Without one, the leases of probes are stale.
const PROBES_LOCK: &str = "probes.lock";
/// The longest wait for a probe's address. A probe takes some seconds if its packets are lost.
const PROBE_WAIT: Duration = Duration::from_secs(10);
const PROBE_POLL: Duration = Duration::from_millis(20);

/// The leases of one network.
#[derive(Debug, Clone)]
pub(crate) struct Leases {
    folder: PathBuf,
    /// Parent of the container directories. A lease is stale if its container has no directory
    /// here.
    containers: PathBuf,
}

/// An error leasing an address.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The requested address is leased to the container with this id.
    Taken(String),
    /// Every address of the subnet is held.
    Exhausted,
    /// An I/O error occurred in the lease directory.
    Io(io::Error),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl Leases {
    /// Returns a handle to the leases in a network's runtime directory.
    pub(crate) fn new(network_run: &Path, containers: &Path) -> Self {
        Self { folder: network_run.join("leases"), containers: containers.to_owned() }
    }

    /// Returns the id for a probe's leases, and a file that keeps them valid until it is closed.
    pub(crate) fn begin_probe(&self) -> io::Result<(String, File)> {
        fs::create_dir_all(&self.folder)?;
        let lock = kernel::file::open_lock(&self.folder.with_file_name(PROBES_LOCK))?;
        kernel::file::lock_byte(&lock, 0, true)?;
        Ok((format!("{PROBE_PREFIX}{}", std::process::id()), lock))
    }

    /// Leases the `wanted` address, or the next free one. A container may request an address that
    /// it already holds.
    pub(crate) fn take(
        &self,
        container: &str,
        subnet: IpNet,
        range: Option<IpNet>,
        reserved: Vec<IpAddr>,
        wanted: Option<IpAddr>,
    ) -> Result<IpAddr, Refusal> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        fs::create_dir_all(&self.folder)?;
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        // Write the container id to a temporary file first. The lease file, named after the IP
        // address, is then created as a hard link to it. Other processes therefore never see an
        // empty lease file.
        let draft = self.folder.join(format!(".{}-{number}-{container}", std::process::id()));
        fs::write(&draft, container)?;
        let taken = match wanted {
            Some(address) => self.take_one(&draft, container, address).map(|()| address),
            None => self.take_next(&draft, container, subnet, range, reserved),
        };
        fs::remove_file(&draft)?;
        taken
    }

    fn take_one(&self, draft: &Path, container: &str, address: IpAddr) -> Result<(), Refusal> {
        if self.link(draft, address)? || self.reclaim(draft, container, address)? {
            return Ok(());
        }
        Err(Refusal::Taken(self.holder(address)?.unwrap_or_default()))
    }

    fn take_next(
        &self,
        draft: &Path,
        container: &str,
        subnet: IpNet,
        range: Option<IpNet>,
        reserved: Vec<IpAddr>,
    ) -> Result<IpAddr, Refusal> {
        let family = if subnet.addr().is_ipv4() { "last4" } else { "last6" };
        let hint = self.folder.with_file_name(family);
        let last = fs::read_to_string(&hint).ok().and_then(|text| text.trim().parse().ok());
        let candidates = || plan::candidates(subnet, range, reserved.clone(), last);
        for address in candidates() {
            if self.link(draft, address)? {
                // Save the leased address in a hint file, so that the next search for a free
                // address starts after it. No lock is needed, because a wrong hint only makes that
                // search a little longer. Overwrite the file without truncating it, because ext4
                // flushes a truncated file to disk on close.
                let mut file = File::options().write(true).create(true).truncate(false).open(&hint)?;
                file.write_all(format!("{address:<45}").as_bytes())?;
                return Ok(address);
            }
        }
        for address in candidates() {
            if self.reclaim(draft, container, address)? {
                return Ok(address);
            }
        }
        Err(Refusal::Exhausted)
    }

    fn link(&self, draft: &Path, address: IpAddr) -> io::Result<bool> {
        match fs::hard_link(draft, self.path(address)) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Tries to acquire an address that already has a lease file. Returns true if the lease belongs
    /// to `container` itself, or if it was taken over from a container that no longer exists. A
    /// file lock prevents two processes from taking over the same lease.
    fn reclaim(&self, draft: &Path, container: &str, address: IpAddr) -> io::Result<bool> {
        if !container.starts_with(PROBE_PREFIX) {
            self.wait_for_probe(address)?;
        }
        let lock = File::create(self.folder.with_file_name("reclaim.lock"))?;
        let _lock = kernel::file::flock(lock, FlockArg::LockExclusive)?;
        match self.holder(address)? {
            Some(holder) if holder == container => return Ok(true),
            Some(holder) if self.is_running_probe(&holder)? => return Ok(false),
            // This IP address is leased to a container that no longer exists, since its directory
            // is gone. Delete the stale lease, unless the address has just got a new holder.
            Some(holder) if !holder.is_empty() && !self.containers.join(&holder).try_exists()? => {
                self.give_back(&holder, address)?
            }
            Some(_) => return Ok(false),
            None => {}
        }
        self.link(draft, address)
    }

    /// Waits while a probe has `address`, so that the doctor makes no container's start fail.
    fn wait_for_probe(&self, address: IpAddr) -> io::Result<()> {
        let start = Instant::now();
        while self.is_running_probe(&self.holder(address)?.unwrap_or_default())? && start.elapsed() < PROBE_WAIT {
            std::thread::sleep(PROBE_POLL);
        }
        Ok(())
    }

    fn is_running_probe(&self, holder: &str) -> io::Result<bool> {
        if !holder.starts_with(PROBE_PREFIX) {
            return Ok(false);
        }
        kernel::file::is_locked(&kernel::file::open_lock(&self.folder.with_file_name(PROBES_LOCK))?)
    }

    fn path(&self, address: IpAddr) -> PathBuf {
        self.folder.join(address.to_string())
    }

    /// Returns the container that holds an address.
    pub(crate) fn holder(&self, address: IpAddr) -> io::Result<Option<String>> {
        absent(fs::read_to_string(self.path(address)))
    }

    /// Releases an address if this container holds it.
    pub(crate) fn give_back(&self, container: &str, address: IpAddr) -> io::Result<()> {
        if self.holder(address)?.as_deref() == Some(container) { self.remove(address) } else { Ok(()) }
    }

    /// Returns every address that a container holds.
    pub(crate) fn of(&self, container: &str) -> io::Result<Vec<IpAddr>> {
        Ok(self.all()?.into_iter().filter(|(_, holder)| holder == container).map(|(address, _)| address).collect())
    }

    /// Removes the container's temporary lease files left by a killed process.
    pub(crate) fn remove_drafts(&self, container: &str) -> io::Result<()> {
        let Some(entries) = absent(fs::read_dir(&self.folder))? else { return Ok(()) };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            if name.to_str().is_some_and(|name| name.starts_with('.') && name.ends_with(&format!("-{container}"))) {
                absent(fs::remove_file(entry.path()))?;
            }
        }
        Ok(())
    }

    /// Returns every lease: address and holder.
    pub(crate) fn all(&self) -> io::Result<Vec<(IpAddr, String)>> {
        let Some(entries) = absent(fs::read_dir(&self.folder))? else { return Ok(Vec::new()) };
        let mut leases = Vec::new();
        for entry in entries {
            let Some(address) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            leases.extend(self.holder(address)?.map(|holder| (address, holder)));
        }
        leases.sort();
        Ok(leases)
    }

    fn remove(&self, address: IpAddr) -> io::Result<()> {
        absent(fs::remove_file(self.path(address))).map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scratch(name: &str) -> (PathBuf, Leases) {
        let root = std::env::temp_dir().join(format!("shoal-ipam-{}-{name}", std::process::id()));
        let leases = Leases::new(&root.join("net"), &root.join("containers"));
        for id in ["a", "b", "c"] {
            fs::create_dir_all(root.join("containers").join(id)).expect("a scratch folder");
        }
        (root, leases)
    }

    fn subnet() -> IpNet {
        "10.1.0.0/29".parse().expect("a network")
    }

    #[test]
    fn addresses_are_allocated_round_robin() {
        let (root, leases) = scratch("turns");
        let gateway: IpAddr = "10.1.0.1".parse().expect("an address");
        let take = |id| leases.take(id, subnet(), None, vec![gateway], None).expect("free").to_string();
        assert_eq!(take("a"), "10.1.0.2");
        assert_eq!(take("b"), "10.1.0.3");
        leases.give_back("a", "10.1.0.2".parse().expect("an address")).expect("removable");
        assert_eq!(take("c"), "10.1.0.4");
        fs::remove_dir_all(root).expect("removable");
    }

    #[test]
    fn requested_address_is_reclaimed_only_from_removed_container() {
        let (root, leases) = scratch("wanted");
        let wanted = Some("10.1.0.5".parse().expect("an address"));
        assert!(leases.take("a", subnet(), None, vec![], wanted).is_ok());
        assert!(leases.take("a", subnet(), None, vec![], wanted).is_ok());
        assert!(matches!(leases.take("b", subnet(), None, vec![], wanted), Err(Refusal::Taken(id)) if id == "a"));
        fs::remove_dir(root.join("containers/a")).expect("removable");
        assert!(leases.take("b", subnet(), None, vec![], wanted).is_ok());
        fs::remove_dir_all(root).expect("removable");
    }

    #[test]
    fn the_address_of_a_probe_is_reclaimed_only_after_its_end() {
        let (root, leases) = scratch("probe");
        let (id, running) = leases.begin_probe().expect("lockable");
        let address = leases.take(&id, subnet(), None, vec![], None).expect("free");
        let take = |id: &str| leases.take(id, subnet(), None, vec![], Some(address));
        std::thread::scope(|scope| {
            let container = scope.spawn(|| take("a"));
            assert!(matches!(take("probe-0"), Err(Refusal::Taken(holder)) if holder == id));
            drop(running);
            assert_eq!(container.join().expect("no panic").expect("the lease is stale"), address);
        });
        fs::remove_dir_all(root).expect("removable");
    }

    #[test]
    fn full_subnet_reclaims_only_stale_leases() {
        let (root, leases) = scratch("full");
        let take = |id: &str| leases.take(id, subnet(), None, vec![], None);
        for id in ["a", "b", "c", "gone", "a", "b"] {
            take(id).expect("six addresses are free");
        }
        fs::create_dir_all(root.join("containers/d")).expect("a scratch folder");
        assert_eq!(take("d").expect("the stale lease is reclaimed").to_string(), "10.1.0.4");
        assert!(matches!(take("e"), Err(Refusal::Exhausted)));
        assert_eq!(leases.of("a").expect("readable").len(), 2);
        fs::remove_dir_all(root).expect("removable");
    }

    #[test]
    fn remove_drafts_affects_only_the_given_container() {
        let (root, leases) = scratch("drafts");
        leases.take("a", subnet(), None, vec![], None).expect("free");
        let draft = |id: &str| root.join("net/leases").join(format!(".7-0-{id}"));
        for id in ["a", "b"] {
            fs::write(draft(id), id).expect("writable");
        }
        leases.remove_drafts("a").expect("removable");
        assert!(!draft("a").exists() && draft("b").exists());
        assert_eq!(leases.of("a").expect("readable").len(), 1);
        fs::remove_dir_all(root).expect("removable");
    }

    #[test]
    fn concurrent_leases_are_unique() {
        let (root, leases) = scratch("race");
        let wide: IpNet = "10.2.0.0/24".parse().expect("a network");
        let mut all: Vec<IpAddr> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8)
                .map(|_| {
                    scope.spawn(|| {
                        (0..20).map(|_| leases.take("a", wide, None, vec![], None).expect("free")).collect::<Vec<_>>()
                    })
                })
                .collect();
            threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
        });
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 160);
        fs::remove_dir_all(root).expect("removable");
    }
}
