//! Creates volumes with their content, and exchanges the content of two volumes.

use super::Volumes;
use crate::volume::options::{self, Source};
use crate::volume::{Error, Step, Volume, check_name};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

impl Volumes {
    /// Creates a volume that appears only after `fill` has written its content, durably.
    pub fn create_filled(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Volume, Error> {
        check_name(name)?;
        self.sweep()?;
        let volume = self.described(name, labels, &BTreeMap::new(), "");
        self.write_new(&volume, |draft| fill(&draft.join("_data")))?;
        self.renew_identity(name).map(|()| volume)
    }

    /// Fails if the content of a volume is not a folder of ours, or is being transferred.
    pub(crate) fn check_exchangeable(&self, name: &str) -> Result<(), Error> {
        if !matches!(options::parse(&self.find(name)?.options)?, Source::Folder) {
            let reason =
                format!("volume {name} keeps its files outside of shoal: restore under another name, and copy them");
            return Err(Error::Invalid { reason });
        }
        if let Some(to) = self.leaving(name) {
            return Err(Error::Leaving { name: name.to_owned(), to });
        }
        self.refuse_stand_in(name)?;
        self.in_transfer(name).map_or(Ok(()), Err)
    }

    /// Returns a free name for the former content of a volume.
    pub(crate) fn replaced_name(&self, name: &str) -> Result<String, Error> {
        self.dated_name(name, ".replaced-")
    }

    /// Exchanges the content of two volumes in one step. The caller holds the locks of `stopped`.
    pub(crate) fn exchange(&self, name: &str, other: &str, stopped: &[String]) -> Result<(), Error> {
        let _lock = self.lock(name)?;
        self.check_exchangeable(name)?;
        if let Some(user) = self.users(name)?.into_iter().find(|user| !stopped.contains(user)) {
            return Err(Error::InUse { name: name.to_owned(), containers: user });
        }
        self.begin_use(name)?;
        let [ours, theirs] = [name, other].map(|name| self.data.join(name));
        renameat2(AT_FDCWD, &ours.join("_data"), AT_FDCWD, &theirs.join("_data"), RenameFlags::RENAME_EXCHANGE)
            .map_err(io::Error::from)
            .and_then(|()| [&ours, &theirs].into_iter().try_for_each(|folder| kernel::file::sync_folder(folder)))
            .step(|| format!("exchange the content of the volumes {name} and {other}"))?;
        [name, other].into_iter().try_for_each(|name| self.renew_identity(name))
    }
}
