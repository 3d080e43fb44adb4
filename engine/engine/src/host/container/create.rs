//! `create`: validates a container's configuration, stores its record and fills its volumes.

use super::Engine;
use super::images::{FoundImage, StoredImage};
use super::names::Claim;
use crate::container::check::{self, Processors};
use crate::container::name;
use crate::container::record::{Creation, RECORD_VERSION, Record, State};
use crate::error::EngineError;
use container::{ContainerConfig, MountKind, NamespaceMode};
use image::store::label::Contexts;
use kernel::file::{self, Unsynced};
use kernel::process::ProcessId;
use kernel::random;
use kernel::time::now;
use network::Mode;
use network::host::usernet;
use nix::fcntl::{Flock, FlockArg};
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

/// Maximum number of attempts to generate an unused name, first without and then with a suffix.
const NAMES_MAX: usize = 64;

/// The result of creating a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Created {
    pub id: String,
    pub name: String,
    pub warnings: Vec<String>,
}

impl Engine {
    /// Validates a configuration and its image without creating a container.
    pub fn check(&self, config: &ContainerConfig) -> Result<(), EngineError> {
        self.check_without_image(config)?;
        self.check_links(config)?;
        self.image_of(config).map(drop)
    }

    /// Runs the configuration checks that do not need the image, so that mistakes can be reported
    /// before a slow pull.
    pub fn check_without_image(&self, config: &ContainerConfig) -> Result<(), EngineError> {
        check(config)?;
        if let Mode::Networks(names) = Mode::parse(&config.networks)?
            && usernet::wanted(&config.networks)?.is_none()
        {
            names.iter().try_for_each(|name| self.networks().find(name).map(drop))?;
        }
        Ok(())
    }

    /// Creates a container. Its image must already be in the local store.
    pub fn create(&self, config: &ContainerConfig) -> Result<Created, EngineError> {
        self.populated(self.create_for(config, None)?)
    }

    /// Like [`Self::create`]. A container with `--rm` is removed if this process ends before it has
    /// started the container.
    pub fn create_owned(&self, config: &ContainerConfig) -> Result<Created, EngineError> {
        self.populated(self.create_to_start(config)?)
    }

    fn populated(&self, created: Created) -> Result<Created, EngineError> {
        if let Err(error) = self.populate(&created.id) {
            self.remove(&created.id, true, true).ok();
            return Err(error);
        }
        Ok(created)
    }

    /// Like [`Self::create`], for a caller that starts the container at once. The start then fills
    /// the volumes and creates the working directory, which saves one mount of the image.
    pub fn create_to_start(&self, config: &ContainerConfig) -> Result<Created, EngineError> {
        self.create_for(config, config.remove.then(ProcessId::own))
    }

    fn create_for(&self, config: &ContainerConfig, starter: Option<ProcessId>) -> Result<Created, EngineError> {
        let mut warnings = check(config)?;
        warnings.extend(self.project_volume_warnings(config));
        let mut config = self.with_networks_named(config)?;
        config.logging.limit();
        let config = &config;
        let image = self.stored_image_of(config)?;
        self.check_links(config)?;
        for name in [&config.pid, &config.ipc].into_iter().filter_map(NamespaceMode::container) {
            self.find(name)?;
        }
        let id = random::new_id();
        let data = self.roots.container_data(&id);
        let containers = self.roots.data.join("containers");
        for folder in [&containers, &self.roots.run].into_iter().filter(|folder| !folder.is_dir()) {
            fs::create_dir_all(folder).map_err(EngineError::io(format!("create {}", folder.display())))?;
        }
        fs::DirBuilder::new()
            .mode(0o700)
            .create(&data)
            .map_err(EngineError::io(format!("create {}", data.display())))?;
        let name = self.create_in(&data, &id, config, image, starter)?;
        Ok(Created { id, name, warnings })
    }

    /// Returns a copy of the configuration in which every network is given by name instead of by
    /// id. Commands such as `network disconnect` search the configuration by network name.
    fn with_networks_named(&self, config: &ContainerConfig) -> Result<ContainerConfig, EngineError> {
        let mut config = config.clone();
        let Mode::Networks(names) = Mode::parse(&config.networks)? else { return Ok(config) };
        if config.networks.is_empty() || usernet::wanted(&config.networks)?.is_some() {
            return Ok(config);
        }
        let networks = self.networks();
        let endpoints = std::mem::take(&mut config.endpoints);
        for (given, name) in config.networks.iter_mut().zip(names) {
            let name = networks.find(&name)?.name;
            if let Some(endpoint) = endpoints.get(&given.to_string()) {
                config.endpoints.insert(name.clone(), endpoint.clone());
            }
            *given = name.into();
        }
        // Validate the network list again. Now that ids are replaced with names, this detects a
        // network that was given once by name and once by id.
        Mode::parse(&config.networks)?;
        Ok(config)
    }

    fn create_in(
        &self,
        data: &Path,
        id: &str,
        config: &ContainerConfig,
        image: (FoundImage, Option<StoredImage>),
        starter: Option<ProcessId>,
    ) -> Result<String, EngineError> {
        let swept =
            || EngineError::Invalid("the new container was removed by a concurrent cleanup: try again".to_owned());
        let lock = kernel::file::open_lock(&data.join("lock")).map_err(|_| swept())?;
        // Hold the container's lock until `record.json` is written. Other commands treat an
        // unlocked container without that file as the leftover of a killed `create`, and may delete
        // it or reuse its name.
        let lock = Flock::lock(lock, FlockArg::LockExclusive).map_err(|_| swept())?;
        if lock.metadata().map_or(0, |meta| meta.nlink()) == 0 {
            return Err(swept());
        }
        let made = self.record_in(data, id, config, image, starter);
        if made.is_err() {
            // Remove the half-created container's directory. No other command can be using it,
            // because we hold its lock.
            super::remove::remove_data(data).ok();
        }
        drop(lock);
        let record = made?;
        if Contexts::host().is_some()
            && let Ok(container) = self.load(id)
        {
            // Allocate the container's SELinux categories now so that `inspect` can show them.
            // Ignore errors, because `start` tries the allocation again.
            self.claim_categories(&container).ok();
        }
        self.event(&record, "create", &[]);
        Ok(record.name)
    }

    fn record_in(
        &self,
        data: &Path,
        id: &str,
        config: &ContainerConfig,
        (image, stored): (FoundImage, Option<StoredImage>),
        starter: Option<ProcessId>,
    ) -> Result<Record, EngineError> {
        let mut record = Record {
            version: RECORD_VERSION,
            id: id.to_owned(),
            created: now(),
            image: config.image.clone(),
            image_id: image.id,
            config: config.clone(),
            defaults: image.defaults,
            creation: config.remove.then(|| Creation { boot_id: self.boot_id.clone(), starter }),
            ..Record::default()
        };
        // Fail if neither the image nor the user specifies a command. Check this before claiming
        // the container's name, so that a failure leaves no name to release.
        record.argv()?;
        record.name = self.claim_name(&config.name, id)?;
        // A missing state means "created". A one-off container starts at once, so it needs none.
        let save_state = |record: &Record| match record.is_ephemeral() {
            true => Ok(()),
            false => file::save_unsynced(&data.join("state.json"), &State::created(), Unsynced::FolderFollows)
                .and_then(|()| self.names().sync(&record.name))
                .and_then(|()| file::sync(&self.roots.data.join("containers"))),
        };
        let save_record = |record: &Record| match record.is_ephemeral() {
            true => file::save_unsynced(&data.join("record.json"), &record.sparse(), Unsynced::ShortLived),
            false => file::save(&data.join("record.json"), &record.sparse()),
        };
        let saved = self
            .anonymous_volumes(&mut record)
            .and_then(|()| stored.map_or(Ok(()), |stored| self.claim_image(&record, stored)))
            .and_then(|()| Ok(save_state(&record)?))
            .and_then(|()| Ok(save_record(&record)?));
        if let Err(error) = saved {
            self.names().release(&record.name, id).ok();
            self.release_volumes(&record, true).ok();
            return Err(error);
        }
        Ok(record)
    }

    fn claim_name(&self, wanted: &str, id: &str) -> Result<String, EngineError> {
        if !wanted.is_empty() {
            name::check(wanted)?;
            return match self.names().claim(wanted, id)? {
                Claim::Ours => Ok(wanted.to_owned()),
                Claim::Taken(holder) if self.load(&holder).is_ok_and(|other| self.remove_leftover(&other)) => {
                    self.claim_name(wanted, id)
                }
                Claim::Taken(holder) => Err(EngineError::NameTaken { name: wanted.to_owned(), holder }),
            };
        }
        for attempt in 0..2 * NAMES_MAX {
            let name = name::generate(random::bytes());
            // With thousands of containers, all plain names may be taken.
            let name = if attempt < NAMES_MAX { name } else { format!("{name}_{}", &id[..6]) };
            if self.names().claim(&name, id)? == Claim::Ours {
                return Ok(name);
            }
        }
        Err(EngineError::Invalid("failed to generate an unused container name: choose one with --name".to_owned()))
    }
}

/// Validates the configuration against this host and returns warnings for the user.
fn check(config: &ContainerConfig) -> Result<Vec<String>, EngineError> {
    let mut warnings = check::config(config, processors, kernel::user::rootless().is_some())?;
    for mount in &config.mounts {
        if mount.kind == MountKind::Bind {
            super::labels::may_be_relabelled(mount, Path::new(&mount.source))?;
        }
        super::mounts::has_source(mount)?;
    }
    crate::host::cdi::check(&config.device_requests)?;
    warnings.extend(super::labels::root_warning(config));
    warnings.extend(reservation_warning(config.resources.limits.memory_reservation));
    Ok(warnings)
}

/// Returns a warning if the kernel accepts a memory reservation but discards it. Recent kernels do
/// that on cgroup v1, and only a write to a cgroup shows it.
pub(super) fn reservation_warning(bytes: Option<i64>) -> Option<String> {
    let bytes = bytes.filter(|bytes| *bytes > 0)?;
    let probe = crate::host::cgroup::hierarchy("memory")?.join(format!("soft-limit-probe-{}", random::new_id()));
    fs::create_dir(&probe).ok()?;
    let file = probe.join("memory.soft_limit_in_bytes");
    let kept = fs::write(&file, bytes.to_string()).ok().and_then(|()| crate::host::cgroup::number(&file));
    fs::remove_dir(&probe).ok();
    (kept? > bytes.unsigned_abs())
        .then(|| "--memory-reservation has no effect: this kernel supports it only on cgroup v2".to_owned())
}

pub(super) fn processors() -> Processors {
    Processors {
        count: std::thread::available_parallelism().map_or(1, usize::from),
        online: fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default(),
    }
}
