//! The recovery key of a host.

use super::{Host, SECRET_BYTES_MAX};
use crate::{Error, ErrorKind, Key};
use kernel::file;
use kernel::time::now_ms;
use std::path::PathBuf;

const KEY: &str = "recovery-key";
const SHOWN: &str = "recovery-key.shown";

impl Host {
    /// Returns the host's key, if it has one.
    pub fn own_key(&self) -> Result<Option<Key>, Error> {
        match file::read(&self.folder.join(KEY), SECRET_BYTES_MAX) {
            Ok(bytes) => Ok(Some(Key::new(&String::from_utf8_lossy(&bytes)))),
            Err(error) if error.is_missing() => Ok(None),
            Err(error) => Err(Error::failed("read the recovery key", &error)),
        }
    }

    pub(super) fn uses_own_key(&self) -> bool {
        self.key.is_none() || self.own_key().is_ok_and(|own| own == self.key)
    }

    /// Returns the host's key, and generates it at the first call.
    pub fn create_key(&self) -> Result<Key, Error> {
        let _lock = self.lock(KEY)?;
        if let Some(key) = self.own_key()? {
            return Ok(key);
        }
        let key = Key::generate();
        self.store_key(KEY, &key).map(|()| key)
    }

    /// Makes `key` the host's key. Returns the file that now holds the former key, if that differs.
    pub fn import_key(&self, key: &Key) -> Result<Option<PathBuf>, Error> {
        if !key.is_generated() {
            let message = "this is not a recovery key of shoal, which has 8 groups of 5 characters";
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let _lock = self.lock(KEY)?;
        let aside = format!("{KEY}.{}", now_ms());
        let former = self.own_key()?.filter(|former| former != key);
        former.iter().try_for_each(|former| self.store_key(&aside, former))?;
        self.store_key(KEY, key)?;
        self.mark_key_shown()?;
        Ok(former.map(|_| self.folder.join(aside)))
    }

    fn store_key(&self, name: &str, key: &Key) -> Result<(), Error> {
        let path = self.folder.join(name);
        // The user has not seen a key that replaces a lost one.
        let stored = file::remove(&self.folder.join(SHOWN))
            .and_then(|()| file::replace_private(&path, format!("{}\n", key.expose()).as_bytes()))
            .and_then(|()| file::sync_folder(&self.engine.roots().data));
        stored.map_err(|error| Error::failed(format!("write {}", path.display()), &error))
    }

    /// Records that the user has the key, which ends the reminders.
    pub fn mark_key_shown(&self) -> Result<(), Error> {
        let path = self.folder.join(SHOWN);
        std::fs::write(&path, "").map_err(|error| Error::failed(format!("write {}", path.display()), &error))
    }

    /// Returns true if the host has a key that the user has never seen.
    pub fn has_unseen_key(&self) -> bool {
        self.folder.join(KEY).exists() && !self.is_key_shown()
    }

    pub(super) fn is_key_shown(&self) -> bool {
        self.folder.join(SHOWN).exists()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn racing_commands_get_one_private_key_and_an_import_keeps_it() {
        let root = tempfile::tempdir().unwrap();
        let roots = engine::Roots::below(root.path());
        std::fs::create_dir(&roots.data).unwrap();
        let host = Host::new(&engine::Engine::open_existing(&roots));
        let keys = std::thread::scope(|scope| {
            [(); 8].map(|()| scope.spawn(|| host.create_key().unwrap())).map(|thread| thread.join().unwrap())
        });
        assert!(keys.iter().all(|key| *key == keys[0]) && host.has_unseen_key());
        assert_eq!(std::fs::metadata(host.folder.join(KEY)).unwrap().mode() & 0o777, 0o600);

        assert!(host.import_key(&Key::new("secret")).is_err());
        assert_eq!(host.import_key(&keys[0]), Ok(None));
        let other = Key::generate();
        let aside = host.import_key(&other).unwrap().unwrap();
        assert_eq!(Key::new(&std::fs::read_to_string(aside).unwrap()), keys[0]);
        assert_eq!((host.create_key().unwrap(), host.has_unseen_key()), (other, false));
    }
}
