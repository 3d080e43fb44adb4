//! Creates, lists, removes and prunes networks and volumes, and records their events.

use crate::filter::{FilterError, ListFilter, PruneFilter, Subject};
use crate::host::clock;
use crate::volume::{self, Volume};
use crate::{Engine, EngineError};
use network::{DEFAULT, Mode, Network};
use std::collections::{BTreeMap, BTreeSet};

/// Parses the conditions of a `prune` command. A time without a zone is in the host's time zone.
pub fn prune_filter(texts: &[String]) -> Result<PruneFilter, FilterError> {
    PruneFilter::parse(texts, |text| clock::parse_local(text, kernel::time::now()))
}

impl Engine {
    /// Creates a network and records the event.
    pub fn create_network(&self, request: &network::Create) -> Result<Network, network::Error> {
        self.networks().create(request).inspect(|network| self.network_event(network, "create", None))
    }

    /// Removes a network and records the event.
    pub fn remove_network(&self, name: &str) -> Result<Network, network::Error> {
        self.retry_after_cleanups(|| self.networks().remove(name))
            .inspect(|network| self.network_event(network, "destroy", None))
    }

    /// Lists the networks that `prune` may remove: those that neither a running container, a
    /// stopped container nor the mesh node uses. Fails if a container is unreadable.
    pub fn unused_networks(&self) -> Result<Vec<Network>, EngineError> {
        let mut used = BTreeSet::from([DEFAULT.to_owned()]);
        for container in self.all_or_fail()? {
            if let Ok(Mode::Networks(names)) = Mode::parse(&container.record.config.networks) {
                used.extend(names);
            }
        }
        let networks = self.networks();
        let mut unused = networks.list()?;
        // The network `mesh` holds the host's subnet, also while its node starts or is stopped.
        unused.retain(|network| !used.contains(&network.name) && !network.is_mesh() && !networks.is_kept(network));
        Ok(unused)
    }

    /// Removes the unused networks that match `filter` and returns their names.
    pub fn prune_networks(&self, filter: &PruneFilter) -> Result<Vec<String>, EngineError> {
        let wanted =
            self.unused_networks()?.into_iter().filter(|network| filter.fits(&network.labels, network.created));
        let mut removed = Vec::new();
        for network in wanted {
            match self.remove_network(&network.name) {
                Ok(network) => removed.push(network.name),
                Err(
                    network::Error::InUse { .. } | network::Error::NotFound { .. } | network::Error::Predefined { .. },
                ) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // `host-gateway` is the bridge's address, also for containers that are not on the bridge.
        if self.all_or_fail()?.is_empty() {
            self.networks().dismantle_default()?;
        }
        Ok(removed)
    }

    /// Creates a volume, or finds the existing one with that name, and records the event. An empty
    /// name creates an anonymous volume.
    pub fn create_volume(
        &self,
        name: &str,
        options: &BTreeMap<String, String>,
        labels: &BTreeMap<String, String>,
    ) -> Result<Volume, volume::Error> {
        self.volumes().create(name, options, labels).inspect(|volume| self.volume_event("create", &volume.name))
    }

    /// Removes a volume and records the event.
    pub fn remove_volume(&self, name: &str) -> Result<Volume, volume::Error> {
        self.volumes().remove(name).inspect(|volume| self.volume_event("destroy", &volume.name))
    }

    /// Lists the volumes that match `filter`, sorted by name.
    pub fn list_volumes(&self, filter: &ListFilter) -> Result<Vec<Volume>, volume::Error> {
        let volumes = self.volumes();
        let mut found = Vec::new();
        for volume in volumes.list()? {
            let Volume { name, driver, labels, .. } = &volume;
            if filter.fits(&Subject { id: name, name, driver, scope: "local", labels, built_in: false })
                && (filter.dangling.is_none() || filter.dangling == Some(volumes.users(name)?.is_empty()))
            {
                found.push(volume);
            }
        }
        Ok(found)
    }

    /// Removes the unused anonymous volumes that match `filter`, and named ones too if `all` is
    /// set. Returns their names and the number of bytes freed.
    pub fn prune_volumes(&self, all: bool, filter: &PruneFilter) -> Result<(Vec<String>, u64), volume::Error> {
        let wanted = |volume: &Volume| (all || volume.is_anonymous()) && filter.fits(&volume.labels, volume.created);
        let (names, bytes) = self.volumes().prune(wanted)?;
        names.iter().for_each(|name| self.volume_event("destroy", name));
        Ok((names, bytes))
    }

    /// Appends a volume event to the event log.
    fn volume_event(&self, action: &str, name: &str) {
        self.happened("volume", action, name, [("driver".to_owned(), "local".to_owned())].into());
    }
}
