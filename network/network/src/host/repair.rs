//! Finds and restores the packet filters that another program has deleted.
//!
//! The table `inet shoal` is compared with the networks and their members. The node process writes
//! the tables `shoal-mesh` anew, and saves that transaction for the time in which it does not run.

mod history;
mod links;

use super::attach::{bridge, ports};
use super::firewall::{self, Firewall};
use super::resolver::redirect;
use super::{HostWatch, Networks, Overlay, overlay};
use crate::{Driver, Error, Network, Step};
use kernel::file::{self, Unsynced, absent};
use kernel::netlink::message::{Buffer, split};
use kernel::netlink::{Family, Socket, link};
use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, File};
use std::io;

/// The file in the run directory that holds the transaction for the tables `shoal-mesh`.
const SAVED: &str = "mesh-filters";
const SAVED_VERSION: u32 = 1;
/// The node process holds this lock, so that no other process commits the saved transaction.
const NODE_LOCK: &str = "#mesh-filters";
/// The one monitor that watches holds this lock.
const MONITOR_LOCK: &str = "#filters";
/// A repair holds this lock alone, so that it touches no port of a container that joins or leaves.
const PORTS_LOCK: &str = "#ports";

fn saved_header() -> String {
    format!("{SAVED_VERSION} {}\n", kernel::boot::id().unwrap_or_default())
}

fn reading() -> String {
    "read the packet filters".to_owned()
}

fn restoring() -> String {
    "restore the packet filters".to_owned()
}

impl Networks {
    /// Locks a file in the run directory. Returns `None` if `how` does not wait and it is locked.
    fn lock_filters(&self, name: &str, how: FlockArg) -> Result<Option<Flock<File>>, Error> {
        let path = self.run.with_file_name(name);
        match file::open_lock(&path).and_then(|opened| file::flock(opened, how)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            lock => lock.map(Some).step(|| format!("lock {}", path.display())),
        }
    }

    /// Keeps repairs away from a container's link and published ports while they differ from its
    /// file. A failure must not stop a container's start or cleanup.
    pub fn pause_port_repairs(&self) -> Option<Flock<File>> {
        self.lock_filters(PORTS_LOCK, FlockArg::LockShared).ok().flatten()
    }

    /// Starts the watch of a monitor. Returns `None` if another monitor has it.
    pub fn watch_as_monitor(&self) -> Result<Option<HostWatch>, Error> {
        self.watch_filters(MONITOR_LOCK, FlockArg::LockExclusiveNonblock)
    }

    /// Starts the watch of the node process, which from now on restores the mesh's tables itself.
    pub fn watch_as_node(&self) -> Result<Option<HostWatch>, Error> {
        self.watch_filters(NODE_LOCK, FlockArg::LockShared)
    }

    fn watch_filters(&self, name: &str, how: FlockArg) -> Result<Option<HostWatch>, Error> {
        let Some(lock) = self.lock_filters(name, how)? else { return Ok(None) };
        HostWatch::new(self.clone(), lock).map(Some).step(|| "watch the host's network".to_owned())
    }

    /// Saves the transaction that writes the mesh's tables, if they have changed.
    pub fn save_mesh_filters(&self, overlay: &mut Overlay) -> Result<(), Error> {
        let path = self.run.with_file_name(SAVED);
        let saved = overlay.save(|transaction| {
            let bytes = [saved_header().as_bytes(), transaction].concat();
            file::replace_private_unsynced(&path, &bytes, Unsynced::UntilReboot)
        });
        saved.step(|| format!("write {}", path.display()))
    }

    /// Removes the file of [`Self::save_mesh_filters`].
    pub fn forget_mesh_filters(&self) -> Result<(), Error> {
        let path = self.run.with_file_name(SAVED);
        file::remove(&path).step(|| format!("remove {}", path.display()))
    }

    /// Returns the saved transaction, unless the overlay's device is gone.
    fn saved_mesh_filters(&self) -> io::Result<Option<Vec<u8>>> {
        if link::find(&mut Socket::open(Family::Route)?, crate::overlay::DEVICE)?.is_none() {
            return Ok(None);
        }
        let bytes = absent(fs::read(self.run.with_file_name(SAVED)))?.unwrap_or_default();
        Ok(bytes.strip_prefix(saved_header().as_bytes()).map(<[u8]>::to_vec))
    }

    /// Returns the networks whose bridge exists, or `None` if the host needs no table `inet shoal`.
    fn filtered_networks(&self) -> Result<Option<Vec<Network>>, Error> {
        let mut socket = Socket::open(Family::Route).step(reading)?;
        let mut networks = Vec::new();
        for network in self.list()?.into_iter().filter(|network| network.driver == Driver::Bridge) {
            let found = link::find(&mut socket, &network.bridge).step(reading)?;
            if found.is_some_and(|found| bridge::is_ours(&network, &found)) {
                networks.push(network);
            }
        }
        Ok((!networks.is_empty() || bridge::keeps_apart(&self.run)).then_some(networks))
    }

    /// Describes each missing part of the packet filters. Changes nothing.
    pub fn missing_filters(&self) -> Result<Vec<String>, Error> {
        let mut missing = Vec::new();
        self.undo(|| self.list_missing(&mut missing))?;
        Ok(missing)
    }

    fn list_missing(&self, missing: &mut Vec<String>) -> Result<(), Error> {
        let Some(networks) = self.filtered_networks()? else { return Ok(()) };
        if self.saved_mesh_filters().step(reading)?.is_some() && !overlay::is_present().step(reading)? {
            missing.push("table inet shoal-mesh".to_owned());
        }
        let Some(mut firewall) = Firewall::present().step(reading)? else {
            missing.push("table inet shoal".to_owned());
            return Ok(());
        };
        if firewall.has_wrong_rules().step(reading)? || firewall::is_dormant(firewall::table::TABLE).step(reading)? {
            missing.push("rules of table inet shoal".to_owned());
        }
        for network in networks {
            if !firewall.has_network(&bridge::rules(&network)).step(reading)? {
                missing.push(format!("entries of network {}", network.name));
            }
            if redirect::is_missing(&mut firewall, &self.run_folder(&network.id)) {
                missing.push(format!("the DNS redirect of network {}", network.name));
            }
            for member in self.members(&network)? {
                if !ports::missing_ports(&mut firewall, &member.attachment).is_empty() {
                    missing.push(format!("published ports of container {}", member.name));
                }
            }
        }
        Ok(())
    }

    /// Restores the missing packet filters. With `saw_damage`, writes the tables of a stopped
    /// node process even if they exist. Returns false if the ports were locked: call it again soon.
    pub fn repair_filters(&self, saw_damage: bool) -> Result<bool, Error> {
        let mut is_done = true;
        self.undo(|| {
            let mesh = self.repair_mesh_tables(saw_damage);
            is_done = self.repair_host_table()?;
            mesh
        })?;
        Ok(is_done)
    }

    /// Returns true if the host has the table `shoal-mesh` although no node has written it. That
    /// happens when a ruleset is loaded that was saved before the host left its mesh.
    pub fn has_stale_mesh_table(&self) -> bool {
        let device = || link::find(&mut Socket::open(Family::Route)?, crate::overlay::DEVICE);
        !self.run.with_file_name(SAVED).exists()
            && overlay::is_present().unwrap_or(false)
            && matches!(device(), Ok(None))
    }

    fn repair_mesh_tables(&self, saw_damage: bool) -> Result<(), Error> {
        let is_stale = self.has_stale_mesh_table();
        if !is_stale && !self.run.with_file_name(SAVED).exists() {
            return Ok(());
        }
        let Some(_no_node) = self.lock_filters(NODE_LOCK, FlockArg::LockExclusiveNonblock)? else { return Ok(()) };
        if is_stale {
            return overlay::remove_tables();
        }
        if !saw_damage && overlay::is_present().step(reading)? {
            return Ok(());
        }
        let Some(transaction) = self.saved_mesh_filters().step(reading)? else { return Ok(()) };
        replay(&transaction).step(restoring)?;
        // A flow that began meanwhile leads to no replica, and each retry would keep it alive.
        let udp = overlay::forwarded_ports().into_iter().filter(|own| own.protocol == container::Protocol::Udp);
        firewall::conntrack::forget_unanswered_udp(&Vec::from_iter(udp.map(|own| own.port))).map(drop).step(restoring)
    }

    /// Restores isolation first, and then ports. A failure in one network does not stop the others.
    fn repair_host_table(&self) -> Result<bool, Error> {
        if self.filtered_networks()?.is_none() {
            return Ok(true);
        }
        let mut firewall = Firewall::open().step(restoring)?;
        if firewall::is_dormant(firewall::table::TABLE).step(reading)? {
            firewall.commit(firewall::table::wake()).step(restoring)?;
        }
        if firewall.has_wrong_rules().step(reading)? {
            firewall.commit(firewall::table::replace_rules()).step(restoring)?;
        }
        let mut first = bridge::keep_apart_again(&self.run, &mut firewall).step(restoring);
        let removed = firewall.remove_orphans().step(restoring);
        first = first.and(removed);
        // List them only now, so that a bridge that has just returned gets its entries back.
        let networks = self.filtered_networks()?.unwrap_or_default();
        for network in &networks {
            let rules = bridge::rules(network);
            if !firewall.has_network(&rules).unwrap_or(false) {
                let added = match self.hold(network) {
                    Err(Error::NotFound { .. }) => Ok(()),
                    // Isolation matters more than a lock that cannot be taken.
                    _held => firewall.network_add(&rules).step(restoring),
                };
                first = first.and(added);
            }
        }
        let Some(_alone) = self.lock_filters(PORTS_LOCK, FlockArg::LockExclusiveNonblock)? else {
            return first.map(|()| false);
        };
        // A stale entry can occupy the port of a container in any network.
        for network in &networks {
            let removed = self.unpublish_stale(&mut firewall, network);
            first = first.and(removed);
        }
        for network in &networks {
            let published = self.repair_ports(&mut firewall, network);
            first = first.and(published);
        }
        first.map(|()| true)
    }

    fn repair_ports(&self, firewall: &mut Firewall, network: &Network) -> Result<(), Error> {
        let folder = self.run_folder(&network.id);
        let mut first = if redirect::is_missing(firewall, &folder) { redirect::restore(&folder) } else { Ok(()) };
        for member in self.members(network)? {
            let published = self.publish_missing(firewall, &member.attachment);
            first = first.and(published);
        }
        first
    }
}

/// Commits a saved transaction.
pub(super) fn replay(transaction: &[u8]) -> io::Result<()> {
    // The message before the end of the batch asks for the acknowledgement.
    let last = split(transaction).iter().nth_back(1).ok_or(io::ErrorKind::InvalidData)?.sequence;
    let mut buffer = Buffer::new();
    buffer.inline(transaction);
    let failed = Socket::open(Family::Netfilter)?.transaction(&buffer, last)?;
    failed.first().map_or(Ok(()), |(_, code)| Err(io::Error::from_raw_os_error(*code)))
}
