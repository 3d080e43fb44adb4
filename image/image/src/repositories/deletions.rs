//! Remembers deleted tags, so that a mirror can tell a deletion from lost or outdated data.
//!
//! `deleted/FIRST/XX` has the lines `HASH PUSHED DELETED`, oldest first. `FIRST` is the first
//! component of the repository's name, so one project cannot displace the lines of another.

use super::{Kind, Storage, remove};
use kernel::file::{self, Unsynced, absent};
use oci::Digest;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;
use std::{fs, io};
use text::time::Nanos;

/// Maximum number of lines in each of 256 files. A project's 65,536 lines take less than 5 MiB.
const LINES_MAX: usize = 256;
/// The nanoseconds by which a change follows a push that a faster clock has dated. The copies of
/// that push in other registries are less far ahead of it.
pub const CHANGE_GAP: Nanos = 1_000;

impl Storage {
    /// Returns the time of a tag's last push, or `None` if there is no such tag.
    pub fn pushed_at(&self, name: &str, tag: &str) -> io::Result<Option<Nanos>> {
        let Some(found) = absent(self.repository(name).join("_tags").join(tag).metadata())? else { return Ok(None) };
        let since = found.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Some(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the times of a tag's last push and of its deletion, if this host remembers one.
    pub fn deletion(&self, name: &str, tag: &str) -> Option<(Nanos, Nanos)> {
        let (path, key) = self.deletions_file(name, tag);
        let lines = fs::read_to_string(path).ok()?;
        let (pushed, deleted) = lines.lines().find_map(|line| line.strip_prefix(&key))?.split_once(' ')?;
        pushed.parse().ok().zip(deleted.parse().ok())
    }

    /// Removes a tag and remembers that. The caller holds the tag's lock.
    pub(super) fn unlink_tag(&self, name: &str, tag: &str) -> io::Result<bool> {
        let Some(pushed) = self.pushed_at(name, tag)? else { return Ok(false) };
        let noted = self.note_deletion(name, tag, pushed);
        let is_removed = remove(&self.repository(name).join("_tags").join(tag))?;
        // A full disk must allow deletions, and the tag has just freed a block.
        if let Err(error) = noted.or_else(|_| self.note_deletion(name, tag, pushed)) {
            tracing::warn!(%error, "failed to record the deletion of {name}:{tag}, so mirrors keep their copies");
        }
        Ok(is_removed)
    }

    fn note_deletion(&self, name: &str, tag: &str, pushed: Nanos) -> io::Result<()> {
        let (path, key) = self.deletions_file(name, tag);
        let _turn = self.lock(Kind::Deletions, [Self::offset(first(name), &key[..2])], false)?;
        let raw = absent(fs::read(&path))?.unwrap_or_default();
        let old = String::from_utf8_lossy(&raw);
        let new = format!("{key}{pushed} {}", kernel::time::now().max(pushed.saturating_add(CHANGE_GAP)));
        let lines: Vec<&str> = old.lines().filter(|line| !line.starts_with(&key)).chain([new.as_str()]).collect();
        let kept = lines[lines.len().saturating_sub(LINES_MAX)..].join("\n");
        fs::create_dir_all(path.parent().unwrap_or(&self.root))?;
        file::replace_unsynced(&path, kept.as_bytes(), Unsynced::OldSuffices)
    }

    /// Returns the file for a tag, and the start of its line.
    fn deletions_file(&self, name: &str, tag: &str) -> (PathBuf, String) {
        let hash = Digest::sha256(format!("{name}:{tag}").as_bytes()).hex();
        (self.root.join("deleted").join(first(name)).join(&hash[..2]), format!("{} ", &hash[..32]))
    }
}

fn first(name: &str) -> &str {
    name.split('/').next().unwrap_or(name)
}
