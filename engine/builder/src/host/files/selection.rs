//! The files that one source selects, and their digest.

use super::entry::{Entry, below, encode};
use super::error::failed;
use super::view::View;
use super::{content, parallel};
use crate::error::BuildError;
use crate::progress::Cancel;
use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

/// The most files that one step reads. Each takes about 300 bytes of memory. Repeated sources, and
/// symlinks that a wildcard matches, can name the files of a small tree any number of times.
const ENTRIES_MAX: usize = 4_000_000;

/// Counts the files that one step reads.
#[derive(Debug, Default)]
pub(crate) struct Tally(usize);

impl Tally {
    /// Adds the files of a selection. Fails if the step has too many.
    pub(crate) fn add(&mut self, selection: &Selection) -> Result<(), BuildError> {
        selection.matches.iter().try_for_each(|found| self.add_entries(found.entries.len()))
    }

    pub(super) fn add_entries(&mut self, count: usize) -> Result<(), BuildError> {
        self.0 += count;
        if self.0 > ENTRIES_MAX {
            return Err(BuildError::invalid(format!("the sources of the step name more than {ENTRIES_MAX} files")));
        }
        Ok(())
    }
}

/// The files that one source selects.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(super) view: View,
    /// The name of the context's hash index, if it has one.
    pub(super) origin: String,
    pub(super) matches: Vec<Match>,
    /// The selection is for a bind mount, which shows the attributes of a directory too.
    pub(super) is_mount: bool,
    /// A file has changed, so no other step may reuse the selection.
    pub(super) is_stale: AtomicBool,
    pub(super) digest: OnceLock<String>,
}

/// A file or directory that a source names, with the selected entries below it.
#[derive(Debug)]
pub(super) struct Match {
    /// The last name of the path, before symlinks were followed.
    pub(super) name: Vec<u8>,
    /// The directories that `--parents` creates above the entries, in place of a followed symlink.
    pub(super) parents: String,
    /// Sorted by path. The first one is the file or directory itself.
    pub(super) entries: Vec<Entry>,
}

impl Selection {
    /// Returns a hexadecimal digest of names, types, modes, link targets, extended attributes and
    /// bytes, and of the owners in layers. It is ready for a context; for layers, the first call
    /// reads all selected files.
    pub(crate) fn digest(&self, cancel: &Cancel) -> Result<String, BuildError> {
        if let Some(digest) = self.digest.get() {
            return Ok(digest.clone());
        }
        let unhashed = self.entries().filter(|entry| entry.is_file() && entry.content.is_none());
        let mut unhashed: Vec<_> = unhashed.map(|entry| (entry, [0; 32])).collect();
        parallel::for_each(&mut unhashed, cancel, |(entry, hash)| {
            let hashed = self.view.open_file(entry).and_then(|file| content::hash(&file, entry.stamp.size, cancel));
            *hash = hashed.map_err(failed("read", &entry.path))?;
            Ok(())
        })?;
        let bytes = self.encode(unhashed.into_iter().map(|(_, hash)| hash));
        Ok(self.digest.get_or_init(|| blake3::hash(&bytes).to_hex().to_string()).clone())
    }

    /// `hashes` has an item for each regular file without content.
    fn encode(&self, mut hashes: impl Iterator<Item = [u8; 32]>) -> Vec<u8> {
        let mut out = b"shoal selection 1".to_vec();
        for Match { name, parents, entries } in &self.matches {
            let mut groups = HashMap::new();
            let top = &entries[0];
            encode(if top.is_directory() { parents.as_bytes() } else { name }, &mut out);
            // COPY takes the entries of a directory and not the directory itself.
            let entries = &entries[usize::from(top.is_directory() && !self.is_mount)..];
            out.extend((entries.len() as u64).to_le_bytes());
            for entry in entries {
                encode(below(&top.path, &entry.path), &mut out);
                out.extend(entry.kind.as_raw_mode().to_le_bytes());
                out.push(entry.is_implied.into());
                entry.metadata.encode(&mut out);
                if entry.is_file() {
                    out.extend(entry.content.map(|content| content.hash).or_else(|| hashes.next()).unwrap_or_default());
                    // A hard link is identified by the position of its file's first name. Links
                    // from outside the selection thus make no difference.
                    let position = out.len() as u64;
                    let first = entry.link_group().map_or(position, |group| *groups.entry(group).or_insert(position));
                    out.extend(first.to_le_bytes());
                } else {
                    encode(&entry.target, &mut out);
                    out.extend(entry.device.to_le_bytes());
                }
            }
        }
        out
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.matches.iter().flat_map(|found| &found.entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sources_of_a_step_share_one_limit() {
        let mut tally = Tally::default();
        assert!(tally.add_entries(ENTRIES_MAX).is_ok() && tally.add_entries(1).is_err());
    }
}
