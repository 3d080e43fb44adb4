//! Manages container networks on the host: records, interfaces, addresses and firewall entries.
//! There is no daemon; each process sets up the networks it needs.
//!
//! Each network's configuration is stored in `data/networks/NAME/network.json`. Runtime state is
//! stored in `run/networks/ID` and is lost on reboot. It consists of the IP address leases, one
//! file per attached container, and the files of the network's DNS resolver.

mod addresses;
pub(crate) mod attach;
mod backends;
mod dhcpcd;
mod exceptions;
mod firewall;
mod interface;
mod ipam;
mod neighbours;
pub mod netns;
mod overlay;
mod overlays;
mod probe;
mod proxy;
mod record;
mod repair;
pub mod reserve;
pub mod resolver;
mod services;
mod sources;
mod uplink;
pub mod usernet;
mod watch;

pub use addresses::{bindable_addresses, foreign_routes, host_addresses, lack_of_ipv4};
pub use attach::{Reservation, loopback, reserve, reserve_except, settle};
pub use exceptions::{Delivery, HostFirewall, port_advice};
pub use firewall::container_ports;
pub use overlay::{Census, Overlay, TableHealth, end_connections, forwarded_ports};
pub use overlays::Reply;
pub use probe::Prober;
pub use proxy::ProxyPorts;
pub use resolver::main as resolver_main;
pub use watch::{HostWatch, PendingCheck};

use crate::{DIRECTORY_FOLDER, DIRECTORY_VERSION, DirectoryFile, Error, Member, Network, Step, plan};
use container::HostPort;
use container::overlay::directory::Directory;
use kernel::file::absent;
use resolver::redirect::is_resolver;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use uplink::Uplink;

/// Handle to all container networks of one engine, identified by its data and runtime directories.
#[derive(Debug, Clone)]
pub struct Networks {
    pub(crate) data: PathBuf,
    pub(crate) run: PathBuf,
    pub(crate) containers: PathBuf,
    /// Distinguishes the data directory of a container from the leftovers of a killed command.
    container_exists: fn(&Path) -> bool,
    /// Offset at which the search for a free subnet starts. It is a hash of the data directory's
    /// path, so that two engines on one host tend to pick different subnets. It is 0 for
    /// `/var/lib/shoal`.
    pub(crate) salt: u64,
    /// In rootless mode, the separate network namespace in which the networks' bridges are created.
    /// `None` when running as root.
    uplink: Option<Uplink>,
}

/// Restarts the process that connects the rootless networks under the run directory `run` to the
/// outside, if it has died. Returns its pidfd, or `None` if the caller should try again.
pub fn revive_uplink(run: &Path) -> Result<Option<std::os::fd::OwnedFd>, Error> {
    Uplink::below(run).revive()
}

impl Networks {
    /// Returns a handle to the networks under an engine's data and run directories, without reading
    /// or creating any. `container_exists` receives a container's data directory.
    pub fn new(data: &Path, run: &Path, container_exists: fn(&Path) -> bool) -> Self {
        let salt = if data == Path::new("/var/lib/shoal") { 0 } else { plan::spread(&[&data.to_string_lossy()]) };
        Self {
            data: data.join("networks"),
            run: run.join("networks"),
            containers: data.join("containers"),
            container_exists,
            salt,
            uplink: kernel::user::rootless().map(|_| Uplink::below(run)),
        }
    }

    /// Returns the path of the network namespace that holds the bridges in rootless mode.
    pub fn rootless_netns(&self) -> Option<PathBuf> {
        self.uplink.as_ref().map(Uplink::netns)
    }

    /// Runs `work` in the network namespace that holds the bridges. In rootless mode, creates that
    /// namespace if needed.
    pub(crate) fn make<T: Send>(&self, work: impl FnOnce() -> Result<T, Error> + Send) -> Result<T, Error> {
        let Some(uplink) = &self.uplink else { return work() };
        let _held = uplink.open()?;
        uplink.within(work)
    }

    /// Runs the cleanup function `work` in the network namespace that holds the bridges. If the
    /// rootless namespace no longer exists, there is nothing to clean up and `work` is skipped.
    pub(crate) fn undo(&self, work: impl FnOnce() -> Result<(), Error> + Send) -> Result<(), Error> {
        match &self.uplink {
            None => work(),
            Some(uplink) if uplink.is_present() => uplink.within(work),
            Some(_) => Ok(()),
        }
    }

    /// Starts the network's DNS resolver, or continues it if a signal has suspended it.
    pub(crate) fn resolve(&self, network: &Network) -> Result<(), Error> {
        let upstream = self.uplink.as_ref().and_then(Uplink::nameserver);
        resolver::ensure(network, &self.run_folder(&network.id), upstream)
    }

    /// Returns a network's runtime directory. It holds the IP address leases, one file per attached
    /// container, and the DNS resolver's state.
    pub(crate) fn run_folder(&self, network_id: &str) -> PathBuf {
        self.run.join(network_id)
    }

    pub(crate) fn leases(&self, network_id: &str) -> ipam::Leases {
        ipam::Leases::new(&self.run_folder(network_id), &self.containers)
    }

    /// Returns the containers attached to a network, sorted by id.
    pub fn members(&self, network: &Network) -> Result<Vec<Member>, Error> {
        record::members(&self.run_folder(&network.id))
    }

    /// Returns the published ports of this host's containers and of services.
    pub fn published_ports(&self) -> Result<Vec<(HostPort, Delivery)>, Error> {
        let mut ports = Vec::from_iter(forwarded_ports().into_iter().map(|port| (port, Delivery::Forwarded)));
        // The networks' records lie on the data disk, which may hang.
        for entry in fs::read_dir(&self.run).into_iter().flatten().flatten().filter(|own| own.path().is_dir()) {
            ports.extend(record::members(&entry.path())?.iter().flat_map(|own| Delivery::of(&own.attachment)));
        }
        Ok(ports)
    }

    /// Returns the container with this id, if it is attached to the network.
    pub fn member(&self, network: &Network, container: &str) -> Result<Option<Member>, Error> {
        if container.contains('/') {
            return Ok(None);
        }
        record::member(&self.run_folder(&network.id).join(format!("members/{container}.json")))
    }
}

impl Networks {
    /// Creates the network's bridge if it is missing, and enables forwarding for it.
    pub fn prepare(&self, network: &Network) -> Result<(), Error> {
        attach::make_present(network, &self.run)
    }

    /// Creates a network's bridge and starts its DNS resolver. The resolver then keeps running even
    /// when no container is attached, until [`Networks::release`] is called.
    ///
    /// Calling this again is cheap. It restarts the resolver if the resolver has died or belongs to
    /// a different version of shoal.
    pub fn keep(&self, network: &Network) -> Result<(), Error> {
        let folder = self.run_folder(&network.id);
        // Lock the network so that it cannot be removed while we set up its bridge and DNS
        // resolver.
        let _held = self.hold(network)?;
        self.prepare(network)?;
        let write = || -> io::Result<()> {
            fs::create_dir_all(folder.join("members"))?;
            let kept = folder.join(resolver::KEPT);
            if kept.exists() { Ok(()) } else { fs::write(kept, b"") }
        };
        write().step(|| format!("keep network {}", network.name))?;
        resolver::end_outdated(&folder);
        if network.has_names() { self.resolve(network) } else { Ok(()) }
    }

    /// Reverses [`Networks::keep`], so that the resolver exits once no container is attached.
    pub fn release(&self, network: &Network) -> Result<(), Error> {
        let folder = self.run_folder(&network.id);
        resolver::resume(&folder);
        let kept = folder.join(resolver::KEPT);
        absent(fs::remove_file(&kept)).map(|_| ()).step(|| format!("remove {}", kept.display()))
    }

    /// Returns true if [`Networks::keep`] has told the network's DNS resolver to keep running
    /// without containers.
    pub fn is_kept(&self, network: &Network) -> bool {
        self.run_folder(&network.id).join(resolver::KEPT).exists()
    }

    /// Returns the time at which a file of the mesh's names was last added, replaced or removed.
    pub fn names_changed_at(&self, network: &Network) -> Option<std::time::SystemTime> {
        fs::metadata(self.run_folder(&network.id).join(DIRECTORY_FOLDER)).ok()?.modified().ok()
    }

    /// Changes the mesh's names in the resolvers, from the next query on. The names are stored in
    /// parts. `changed` holds new content by the key of a part, and `None` for a part to remove.
    /// With `is_complete`, all other parts are removed too.
    pub fn set_names(
        &self,
        network: &Network,
        changed: &BTreeMap<u64, Option<&Directory>>,
        is_complete: bool,
    ) -> Result<(), Error> {
        let folder = self.run_folder(&network.id);
        let parts = folder.join(DIRECTORY_FOLDER);
        let path = |key: &u64| parts.join(format!("{key:016x}.json"));
        let write = || -> io::Result<()> {
            fs::create_dir_all(&parts)?;
            // If a part splits, or two merge, a name is in its new file before it leaves the old.
            let mut contents = Vec::from_iter(changed.iter().filter_map(|(key, own)| Some((key, (*own)?))));
            contents.sort_by_cached_key(|(key, _)| path(key).exists());
            for (key, directory) in contents {
                let bytes = serde_json::to_vec(&DirectoryFile { version: DIRECTORY_VERSION, directory })?;
                resolver::share(&self.run, &path(key), &bytes)?;
            }
            let mut gone: Vec<PathBuf> =
                changed.iter().filter(|(_, own)| own.is_none()).map(|(key, _)| path(key)).collect();
            if is_complete {
                let known: BTreeSet<PathBuf> = changed.keys().map(path).collect();
                gone.extend(
                    fs::read_dir(&parts)?.flatten().map(|entry| entry.path()).filter(|path| !known.contains(path)),
                );
            }
            gone.iter().try_for_each(|path| kernel::file::remove(path))
        };
        write().step(|| format!("write the names of network {}", network.name))
    }
}
