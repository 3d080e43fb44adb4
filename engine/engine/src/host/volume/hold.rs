//! Keeps a volume from being removed while its files are read.

use super::content::{READING, importing};
use super::{Volumes, mount};
use crate::volume::{Error, Step, Volume};
use kernel::memory::MemoryShare;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

/// Protects a volume from `volume rm` until it is dropped.
#[derive(Debug)]
pub(crate) struct Hold {
    volumes: Volumes,
    volume: Volume,
    /// `None` on a disk that cannot be written, from which a volume must still be able to leave.
    reading: Option<File>,
}

impl Volumes {
    /// Mounts a volume if necessary, and opens it for reading.
    pub(crate) fn hold(&self, name: &str) -> Result<(Volume, snapshot::Tree, Hold), Error> {
        let step = || format!("read volume {name}");
        let volume = self.find(name)?;
        let lock = self.lock(name)?;
        let reading = File::create(self.data.join(name).join(READING)).ok();
        reading.as_ref().map_or(Ok(()), File::lock_shared).step(step)?;
        drop(lock);
        let hold = Hold { volumes: self.clone(), volume: volume.clone(), reading };
        if self.is_importing(name) {
            return Err(importing(name));
        }
        let path = self.prepare(&volume)?;
        let tree = snapshot::Tree::new(&path).map_err(std::io::Error::other).step(step)?;
        if self.is_elsewhere(&volume) && !mount::is_mounted(&path).step(step)? {
            return Err(Error::Invalid { reason: format!("volume {name} was unmounted just now: try again") });
        }
        Ok((volume, tree, hold))
    }

    /// Returns the memory for work on the volumes with these labels. Only a project's has a limit.
    pub fn memory_share<'a>(
        &self,
        labels: impl IntoIterator<Item = &'a BTreeMap<String, String>>,
    ) -> Result<MemoryShare, Error> {
        let project = labels.into_iter().find_map(|own| own.get(container::overlay::PROJECT_ID_LABEL));
        let share = project.map(|id| crate::host::process::memory_share(&self.roots.run, &format!("volumes of {id}")));
        share.unwrap_or_else(|| Ok(MemoryShare::default())).step(|| "find the project's share of memory".to_owned())
    }

    /// Returns the folder below which captures stage their files.
    pub(crate) fn staging(&self) -> &Path {
        &self.data
    }
}

impl Hold {
    /// Opens the volume's lock file for `purpose`. A disk that cannot be written has none.
    pub(crate) fn turn_file(&self, purpose: &str) -> Option<File> {
        let name = format!("turn-{:016x}", text::hash::fnv64(purpose.bytes()));
        kernel::file::open_lock(&self.volumes.data.join(&self.volume.name).join(name)).ok()
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.reading = None;
        let name = &self.volume.name;
        if self.volumes.is_elsewhere(&self.volume)
            && let Ok(_lock) = self.volumes.lock(name)
            && self.volumes.in_transfer(name).is_none()
        {
            // A mount that stays is removed with the volume.
            self.volumes.unmount_unused(&self.volume).ok();
        }
    }
}
