//! Creates, finds, lists and removes [`Network`] records on disk.
//!
//! A file lock serializes creation and removal, which keeps subnets unique. Starting a container
//! takes that lock only if the default network has yet to be created.

use super::Networks;
use crate::record::{VERSION, build_record, check_name, is_name};
use crate::{Create, DEFAULT, Error, Member, Network, Step};
use ipnet::IpNet;
use kernel::file::absent;
use kernel::netlink::{Family, Socket, link, route};
use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

/// Maximum number of bytes to read from a `network.json` file. Valid files are far smaller.
const RECORD_BYTES_MAX: u64 = 1 << 20;

impl Networks {
    /// Creates a network's record. The bridge is created when the first container attaches.
    pub fn create(&self, request: &Create) -> Result<Network, Error> {
        check_name(&request.name)?;
        fs::create_dir_all(&self.data).step(|| format!("create {}", self.data.display()))?;
        let _lock = self.lock()?;
        self.create_locked(request)
    }

    fn lock(&self) -> Result<Flock<File>, Error> {
        let path = self.data.join(".lock");
        let file = File::create(&path).step(|| format!("create {}", path.display()))?;
        kernel::file::flock(file, FlockArg::LockExclusive).step(|| format!("lock {}", path.display()))
    }

    /// Takes a shared lock that prevents removal of the network while a container is being
    /// attached.
    pub(crate) fn hold(&self, network: &Network) -> Result<Flock<File>, Error> {
        self.lock_one(network, FlockArg::LockShared)
    }

    /// Tries to lock a network exclusively. Returns `None` if it is already locked or was removed.
    pub(crate) fn hold_alone(&self, network: &Network) -> Result<Option<Flock<File>>, Error> {
        match self.lock_one(network, FlockArg::LockExclusiveNonblock) {
            Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::WouldBlock => Ok(None),
            Err(Error::NotFound { .. }) => Ok(None),
            lock => lock.map(Some),
        }
    }

    fn lock_one(&self, network: &Network, how: FlockArg) -> Result<Flock<File>, Error> {
        let folder = self.data.join(&network.name);
        let path = folder.join("lock");
        let missing = || Error::NotFound { name: network.name.clone() };
        let file = kernel::file::open_lock(&path);
        let file = absent(file).step(|| format!("create {}", path.display()))?.ok_or_else(missing)?;
        let lock = kernel::file::flock(file, how).step(|| format!("lock {}", path.display()))?;
        // The network may have been removed or recreated while we waited for the lock.
        let same = read(&folder)?.is_some_and(|now| now.id == network.id);
        if same { Ok(lock) } else { Err(missing()) }
    }

    fn create_locked(&self, request: &Create) -> Result<Network, Error> {
        let is_overlay = request.name != container::overlay::NETWORK && self.overlays().get(&request.name).is_some();
        if is_overlay || self.data.join(&request.name).exists() {
            return Err(Error::Exists { name: request.name.clone() });
        }
        let id = kernel::random::new_id();
        let taken = self.taken()?;
        let network = build_record(request, &id, &taken, self.salt, kernel::time::now())?;
        self.check_bridge(&network)?;
        let draft = self.data.join(format!(".new-{id}"));
        let write = || -> std::io::Result<()> {
            fs::create_dir(&draft)?;
            fs::write(draft.join("network.json"), serde_json::to_vec_pretty(&network)?)?;
            File::open(draft.join("network.json"))?.sync_all()?;
            kernel::file::sync_folder(&draft)?;
            fs::rename(&draft, self.data.join(&request.name))?;
            kernel::file::sync_folder(&self.data)
        };
        write().step(|| format!("write the record of network {}", request.name))?;
        Ok(network)
    }

    /// Rejects a bridge name that a host interface or another network already uses.
    fn check_bridge(&self, network: &Network) -> Result<(), Error> {
        let name = &network.bridge;
        if name.is_empty() {
            return Ok(());
        }
        if let Some(other) = self.list()?.into_iter().find(|other| other.bridge == *name) {
            return Err(Error::Invalid { reason: format!("bridge {name} is already used by network {}", other.name) });
        }
        let step = || format!("look up bridge {name}");
        let mut socket = Socket::open(Family::Route).step(step)?;
        match link::find(&mut socket, name).step(step)? {
            Some(_) => {
                Err(Error::Invalid { reason: format!("interface {name} already exists: choose another bridge name") })
            }
            None => Ok(()),
        }
    }

    /// Returns the subnets used by the host's routes and addresses and by existing networks.
    fn taken(&self) -> Result<Vec<IpNet>, Error> {
        let mut taken = Socket::open(Family::Route)
            .and_then(|mut socket| route::networks_in_use(&mut socket))
            .step(|| "list this host's routes".to_owned())?;
        // In rootless mode, also exclude the subnet that pasta or slirp4netns uses to connect to
        // the host.
        taken.extend(self.uplink.as_ref().map(|_| crate::usernet::SUBNET));
        taken.extend(self.list()?.iter().flat_map(|network| network.subnets.iter().map(|subnet| subnet.subnet)));
        taken.extend(self.overlays().networks.iter().flat_map(|overlay| &overlay.subnets).map(|own| own.subnet));
        Ok(taken)
    }

    /// Finds a local or an overlay network by name, id or id prefix. Creates the default network on
    /// first use.
    pub fn find(&self, name: &str) -> Result<Network, Error> {
        if is_name(name)
            && let Some(network) = read(&self.data.join(name))?
        {
            return Ok(network);
        }
        if name == DEFAULT {
            return self.make_default();
        }
        let mut found = self.list()?;
        found.extend(self.overlays().records().filter(|overlay| overlay.name != container::overlay::NETWORK));
        let is_name = found.iter().any(|network| network.name == name);
        found.retain(|own| if is_name { own.name == name } else { !name.is_empty() && own.id.starts_with(name) });
        match found.len() {
            1 => Ok(found.remove(0)),
            0 => Err(Error::NotFound { name: name.to_owned() }),
            count => Err(Error::Ambiguous { name: name.to_owned(), count }),
        }
    }

    fn make_default(&self) -> Result<Network, Error> {
        fs::create_dir_all(&self.data).step(|| format!("create {}", self.data.display()))?;
        let _lock = self.lock()?;
        if let Some(network) = read(&self.data.join(DEFAULT))? {
            return Ok(network);
        }
        self.create_locked(&Create { name: DEFAULT.to_owned(), ..Create::default() })
    }

    /// Lists the local networks by name. The default network appears only after its first use.
    pub fn list(&self) -> Result<Vec<Network>, Error> {
        let entries = absent(fs::read_dir(&self.data)).step(|| format!("list {}", self.data.display()))?;
        let mut networks = Vec::new();
        for entry in entries.into_iter().flatten() {
            let entry = entry.step(|| format!("list {}", self.data.display()))?;
            if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                networks.extend(read(&entry.path())?);
            }
        }
        networks.sort_by(|a: &Network, b| a.name.cmp(&b.name));
        Ok(networks)
    }

    /// Removes the bridge and the firewall entries of the default network, if it is unused and the
    /// only network. The next container creates them again.
    pub fn dismantle_default(&self) -> Result<(), Error> {
        let networks = self.list()?;
        if let [network] = &networks[..]
            && network.name == DEFAULT
            && let Some(_alone) = self.hold_alone(network)?
            && self.members(network)?.is_empty()
        {
            self.undo(|| crate::host::attach::dismantle(network))?;
        }
        Ok(())
    }

    /// Removes a network, including its stored configuration, bridge and firewall entries. Fails if
    /// a running container is attached.
    pub fn remove(&self, name: &str) -> Result<Network, Error> {
        let network = self.find(name)?;
        if network.name == DEFAULT {
            return Err(Error::Predefined { name: network.name });
        }
        let _lock = self.lock()?;
        // Take the exclusive lock to wait for containers that are being attached right now. Any
        // attach that starts later fails with "not found".
        let _alone = self.lock_one(&network, FlockArg::LockExclusive)?;
        let members = self.members(&network)?;
        let alive: Vec<&str> = members
            .iter()
            .filter(|member| (self.container_exists)(&self.containers.join(&member.attachment.container)))
            .map(|member| member.name.as_str())
            .collect();
        if !alive.is_empty() {
            return Err(Error::InUse { name: network.name, containers: alive.join(", ") });
        }
        self.undo(|| {
            crate::host::attach::dismantle(&network)?;
            let gateways = network.subnets.iter().map(|subnet| subnet.gateway);
            crate::host::resolver::redirect::close(&self.run_folder(&network.id), gateways)
                .step(|| format!("remove the DNS redirect of network {}", network.name))
        })?;
        // Rename the directory first, so that readers never see a partly deleted network.
        let gone = self.data.join(format!(".old-{}", network.id));
        let clear = || -> std::io::Result<()> {
            let folder = self.data.join(&network.name);
            match fs::rename(&folder, &gone) {
                // The new name may need a block, which a full disk does not have.
                Err(error) if kernel::file::is_full(&error) => fs::remove_dir_all(&folder)?,
                renamed => renamed.and_then(|()| fs::remove_dir_all(&gone))?,
            }
            kernel::file::sync_folder(&self.data)?;
            absent(fs::remove_dir_all(self.run_folder(&network.id))).map(|_| ())
        };
        clear().step(|| format!("remove the record of network {}", network.name))?;
        Ok(network)
    }
}

fn read(folder: &Path) -> Result<Option<Network>, Error> {
    let path = folder.join("network.json");
    let Some(file) = absent(File::open(&path)).step(|| format!("open {}", path.display()))? else { return Ok(None) };
    // Reserve enough memory to read a typical record with one system call.
    let mut text = String::with_capacity(1024);
    file.take(RECORD_BYTES_MAX).read_to_string(&mut text).step(|| format!("read {}", path.display()))?;
    let network: Network =
        serde_json::from_str(&text).map_err(|error| Error::Record { path: path.clone(), reason: error.to_string() })?;
    if network.version != VERSION {
        return Err(Error::Record {
            path,
            reason: format!("version {} is not {VERSION}: written by a newer shoal", network.version),
        });
    }
    Ok(Some(network))
}

/// Reads a member file, if it exists.
pub(super) fn member(path: &Path) -> Result<Option<Member>, Error> {
    let bytes = absent(fs::read(path)).step(|| format!("read {}", path.display()))?;
    let member = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose();
    member.map_err(|error| Error::Record { path: path.to_owned(), reason: error.to_string() })
}

/// Reads a network's member files, sorted by container id. Skips files that are removed
/// concurrently.
pub(super) fn members(run: &Path) -> Result<Vec<Member>, Error> {
    let folder = run.join("members");
    let Some(entries) = absent(fs::read_dir(&folder)).step(|| format!("list {}", folder.display()))? else {
        return Ok(Vec::new());
    };
    let mut members = Vec::new();
    for entry in entries {
        let path = entry.step(|| format!("list {}", folder.display()))?.path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        members.extend(member(&path)?);
    }
    members.sort_by(|a, b| a.attachment.container.cmp(&b.attachment.container));
    Ok(members)
}
