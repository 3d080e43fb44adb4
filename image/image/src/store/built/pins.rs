//! Pins: named lists of layers in `pins/` that garbage collection keeps, such as the build cache's.

use super::Layer;
use crate::store::record::{names, read_record};
use crate::store::{Store, StoreError};
use crate::sys;
use oci::Digest;
use std::collections::HashSet;
use std::path::PathBuf;

/// The format version of a pin.
const PIN_VERSION: u32 = 1;

/// The start of the names of the pins that keep the data of removed images.
const RETAINED: &str = "retained-";

#[derive(serde::Serialize, serde::Deserialize)]
struct Pin {
    version: u32,
    digests: Vec<Digest>,
}

impl Store {
    /// Protects `layers` from garbage collection until [`Store::unpin`], replacing an earlier pin
    /// of that name. A name consists of letters, digits, `.`, `_` and `-`. A crash may lose a pin.
    pub fn pin(&self, name: &str, layers: &[Layer]) -> Result<(), StoreError> {
        self.write_pin(name, layers.iter().flat_map(Layer::digests).collect())
    }

    /// Pins the content of the image `target` for [`Store::retain`].
    pub(crate) fn pin_retained(&self, target: &Digest, digests: HashSet<Digest>) -> Result<(), StoreError> {
        self.write_pin(&format!("{RETAINED}{}", target.hex()), digests.into_iter().collect())
    }

    /// Undoes every [`Store::retain`].
    pub(crate) fn release_retained(&self) -> Result<(), StoreError> {
        let all = names(&self.path().join("pins"))?;
        all.iter().filter(|(_, name)| name.starts_with(RETAINED)).try_for_each(|(_, name)| self.unpin(name))
    }

    fn write_pin(&self, name: &str, digests: Vec<Digest>) -> Result<(), StoreError> {
        let dir = self.path().join("pins");
        let path = self.pin_path(name)?;
        sys::create_dirs(&dir).map_err(StoreError::io("create", &dir))?;
        self.write_record(&path, &Pin { version: PIN_VERSION, digests })
    }

    /// Removes a pin, if it exists. The next [`crate::gc::run`] frees its layers.
    pub fn unpin(&self, name: &str) -> Result<(), StoreError> {
        let path = self.pin_path(name)?;
        kernel::file::remove(&path).map_err(StoreError::io("remove", &path))
    }

    /// Lists the names of the pins that [`Store::pin`] made.
    pub fn pins(&self) -> Result<Vec<String>, StoreError> {
        Ok(names(&self.path().join("pins"))?
            .into_iter()
            .map(|(_, name)| name)
            .filter(|name| !name.starts_with(RETAINED))
            .collect())
    }

    /// Returns the digests of all pinned layers. An unreadable pin protects nothing.
    pub(crate) fn pinned(&self, with_retained: bool) -> Result<HashSet<Digest>, StoreError> {
        let mut pinned = HashSet::new();
        let all = names(&self.path().join("pins"))?.into_iter();
        for (path, _) in all.filter(|(_, name)| with_retained || !name.starts_with(RETAINED)) {
            pinned.extend(read_record::<Pin>(&path)?.into_iter().flat_map(|pin| pin.digests));
        }
        Ok(pinned)
    }

    fn pin_path(&self, name: &str) -> Result<PathBuf, StoreError> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !is_plain || name.is_empty() || name.starts_with('.') {
            return Err(StoreError::io("use the pin", name)(std::io::ErrorKind::InvalidFilename.into()));
        }
        Ok(self.path().join("pins").join(name))
    }
}
