//! Reads the stored files of a kept shadow again, to find damage on its disk.
//!
//! Each part of a file has a fixed time of the week. A transfer first reads the parts whose time
//! has come since the one in the file `checked`. The sender then sends the damaged files whole.

use super::blocks::{self, BLOCK_BYTES, is_large};
use super::listing::{FileId, Node};
use super::store::{INCOMPLETE, STALE};
use super::{At, Error, Shadow};
use std::collections::HashSet;
use std::fs::{self, File};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;
use std::os::unix::fs::FileExt;

const CHECKED: &str = "checked";
/// The time in which all files are read once.
pub(super) const PERIOD_MS: u64 = 7 * STEP_MS_MAX;
/// One transfer catches up by this much at most, because the reading delays its new moment.
const STEP_MS_MAX: u64 = 24 * 3_600_000;
/// The number of blocks in a part.
const PART_BLOCKS: u64 = 1024;

fn is_due(id: FileId, part: u64, times: &Range<u64>) -> bool {
    let time = BuildHasherDefault::<DefaultHasher>::default().hash_one((id, part)) % PERIOD_MS;
    (time + PERIOD_MS - times.start % PERIOD_MS) % PERIOD_MS < times.end - times.start
}

impl Shadow {
    /// Returns the number of damaged files that this transfer has found in the tree `root`.
    pub fn damaged_in(&self, root: usize) -> usize {
        self.damaged.iter().filter(|id| id.0 == root).count()
    }

    /// Reads the parts that are due, and prepares the replacement of damaged and missing files.
    pub(super) fn check(&mut self) -> Result<(), Error> {
        let path = self.path.join(CHECKED);
        let now = kernel::time::now_ms();
        let checked = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse::<u64>().ok());
        let start = checked.unwrap_or(now).clamp(now.saturating_sub(PERIOD_MS), now);
        let end = now.min(start + STEP_MS_MAX);
        self.damaged = self.find_damage(&(start..end));
        let present = self.files.present()?;
        let missing = Vec::from_iter(self.nodes.iter().filter_map(Node::file).filter(|id| !present.contains(id)));
        if !missing.is_empty() {
            self.mark(INCOMPLETE)?;
            // The trees have probably lost these files too.
            self.mark(STALE)?;
            self.damaged.extend(missing);
        }
        // After damage, the time stays, so that a transfer that fails does not forget it.
        if self.damaged.is_empty() {
            // If the disk is full, the transfer says so.
            let _ = fs::write(&path, end.to_string());
        }
        self.damaged.iter().try_for_each(|id| self.files.distrust(*id))
    }

    /// Returns the files in which a part with one of these `times` is changed or unreadable.
    pub(super) fn find_damage(&self, times: &Range<u64>) -> HashSet<FileId> {
        let files = self.nodes.iter().filter(|node| node.file().is_some());
        files.filter(|node| !self.is_intact(node, times).unwrap_or(false)).map(Node::id).collect()
    }

    fn is_intact(&self, node: &Node, times: &Range<u64>) -> Result<bool, Error> {
        let id = node.id();
        let size = node.entry.stamp.size;
        let parts = 0..blocks::count(size).div_ceil(PART_BLOCKS);
        let mut due = parts.filter(|part| is_due(id, *part, times)).peekable();
        if due.peek().is_none() {
            return Ok(true);
        }
        let sums: Option<blocks::Sums> = match is_large(size) {
            true => self.files.committed_sums(id)?,
            false => Some(node.sum.iter().map(|sum| (0, *sum)).collect()),
        };
        let path = self.files.committed(id);
        let file = File::open(&path).at("open", &path)?;
        let stored_size = file.metadata().at("read", &path)?.len();
        let Some(sums) = sums.filter(|_| stored_size == size) else { return Ok(false) };
        // The page cache would hide the disk.
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        let mut data = Vec::new();
        for (index, sum) in due.flat_map(|part| sums.range(part * PART_BLOCKS..(part + 1) * PART_BLOCKS)) {
            data.resize(blocks::length(*index, size), 0);
            file.read_exact_at(&mut data, index * BLOCK_BYTES).at("read", &path)?;
            if blocks::sum(&data) != *sum {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
