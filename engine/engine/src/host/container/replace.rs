//! Replaces the content of a volume while none of its containers runs.

use super::{Engine, Locked};
use crate::error::EngineError;
use crate::volume::{Error, SERVICE};
use std::io;
use std::path::Path;

impl Engine {
    /// Gives a volume the content that `fill` writes. Returns the name of a new volume that holds
    /// the former content. If the exchange itself fails, that volume holds the new content.
    pub fn replace_volume(
        &self,
        name: &str,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<String, EngineError> {
        let volumes = self.volumes();
        volumes.check_exchangeable(name)?;
        drop(self.lock_stopped_users(name)?);
        // The former data keeps its owner, and the label that protects it from `volume prune`.
        let mut labels = volumes.find(name)?.labels;
        labels.retain(|key, _| key == SERVICE || key == container::overlay::PROJECT_ID_LABEL);
        let other = volumes.create_filled(&volumes.replaced_name(name)?, &labels, fill)?.name;
        let locked = self.lock_stopped_users(name).inspect_err(|_| drop(volumes.remove(&other)))?;
        let stopped: Vec<_> = locked.iter().map(|locked| locked.container.id().to_owned()).collect();
        volumes.exchange(name, &other, &stopped)?;
        Ok(other)
    }

    /// Keeps the containers of a volume from starting. Fails if one runs.
    fn lock_stopped_users(&self, name: &str) -> Result<Vec<Locked>, EngineError> {
        let mut stopped = Vec::new();
        for id in self.volumes().users(name)? {
            match self.lock(&id) {
                Ok(locked) if locked.is_active() => {
                    return Err(Error::Running {
                        name: name.to_owned(),
                        container: locked.container.name().to_owned(),
                    }
                    .into());
                }
                Ok(locked) => stopped.push(locked),
                Err(EngineError::NoSuchContainer { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(stopped)
    }
}
