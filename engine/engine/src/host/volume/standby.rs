//! Marks volumes that have a standby copy on another node, and renames those whose copy took over.

use super::Volumes;
use crate::volume::{Error, SUPERSEDED, Step, is_name};
use kernel::file::{self, absent};
use std::fs;

/// File in a volume's directory with the place of its data in the history of its standby copies.
const MARK: &str = "standby";
/// The infix in the new name of a superseded volume, as in `data.superseded-2026-12-20`.
const INFIX: &str = ".superseded-";

impl Volumes {
    /// Returns the text that [`Self::set_standby_mark`] stored with a volume.
    pub fn standby_mark(&self, name: &str) -> Result<Option<String>, Error> {
        if !is_name(name) {
            return Ok(None);
        }
        absent(fs::read_to_string(self.data.join(name).join(MARK))).step(|| format!("read the mark of volume {name}"))
    }

    /// Stores a text with a volume, durably. The text is no part of the volume's content.
    pub fn set_standby_mark(&self, name: &str, mark: &str) -> Result<(), Error> {
        let path = self.data.join(self.find(name)?.name).join(MARK);
        file::replace(&path, mark.as_bytes()).step(|| format!("mark volume {name}"))
    }

    /// Renames a volume whose standby copy was promoted on the node `by`, and returns the new name.
    /// The label comes first, so that an interrupted call can be repeated.
    pub fn supersede(&self, name: &str, by: &str) -> Result<String, Error> {
        self.label(name, SUPERSEDED, by)?;
        let lock = self.lock(name)?;
        let new = self.dated_name(name, INFIX)?;
        // The stopped containers that used the volume know it by its old name.
        let _ = fs::remove_dir_all(self.data.join(name).join("users"));
        fs::rename(self.data.join(name), self.data.join(&new))
            .and_then(|()| file::sync_folder(&self.data))
            .step(|| format!("rename volume {name} to {new}"))?;
        self.forget_identity(name)?;
        drop(lock);
        self.set_leaving(&new, None)?;
        Ok(new)
    }
}
