//! Remembers the hashes of a context's files from one build to the next.
//!
//! A hash is reused only for the same device, inode, size, mtime and ctime. The path merely picks
//! the record, so that a file's new version replaces its old one.

use super::entry::{Content, Entry, Hash, Stamp};
use super::error::failed;
use super::view::{self, View};
use super::{content, parallel, stored};
use crate::error::BuildError;
use crate::host::now;
use crate::progress::Cancel;
use kernel::sync::locked;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

/// A file must be older than this many seconds for its hash to be kept. File systems round times to
/// as much as two seconds, so a younger file can change again without getting a new ctime.
pub(super) const SETTLE_SECONDS: i64 = 2;
/// A record is dropped when no build has used it for this many days.
const UNUSED_DAYS_MAX: i64 = 14;
/// The most records of one context. They take about 80 MB.
const RECORDS_MAX: usize = 1 << 20;
const DAY_SECONDS: i64 = 86_400;

/// The hashes of one context.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// `None` keeps the index in memory.
    file: Option<PathBuf>,
    /// `None` until the first use.
    state: Mutex<Option<State>>,
}

#[derive(Debug)]
struct State {
    records: HashMap<u64, Record>,
    is_modified: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Record {
    stamp: Stamp,
    hash: Hash,
    has_xattrs: bool,
    /// The day of the last use, counted from 1970.
    used: i64,
}

impl Index {
    pub(super) fn new(file: PathBuf) -> Self {
        Self { file: Some(file), state: Mutex::default() }
    }

    /// Reads the index unless that was done before.
    pub(super) fn load(&self) {
        self.with_state(|_| ());
    }

    /// Sets the content and the extended attributes of regular files. `time` is in seconds since
    /// 1970, and must have been taken before this call.
    pub(super) fn describe<'a>(
        &self,
        view: &View,
        files: impl Iterator<Item = &'a mut Entry>,
        time: i64,
        cancel: &Cancel,
    ) -> Result<(), BuildError> {
        let today = time / DAY_SECONDS;
        let mut unknown: Vec<_> =
            self.with_state(|state| files.filter_map(|file| (!state.recall(file, today)).then_some(file)).collect());
        parallel::for_each(&mut unknown, cancel, |file| {
            read(view, file, time, cancel).map_err(failed("read", &file.path))
        })?;
        self.with_state(|state| unknown.iter().for_each(|file| state.record(file, today)));
        Ok(())
    }

    /// Writes the index if it has changed.
    pub(super) fn save(&self) {
        if let (Some(file), Some(state)) = (&self.file, &mut *locked(&self.state))
            && std::mem::take(&mut state.is_modified)
        {
            let oldest = now() / DAY_SECONDS - UNUSED_DAYS_MAX;
            state.records.retain(|_, record| record.used >= oldest);
            stored::write(file, &state.records);
        }
    }

    fn with_state<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let load =
            || State { records: self.file.as_deref().and_then(stored::read).unwrap_or_default(), is_modified: false };
        work(locked(&self.state).get_or_insert_with(load))
    }
}

impl State {
    /// Sets the content of a known file. Returns true if the file need not be opened.
    fn recall(&mut self, file: &mut Entry, today: i64) -> bool {
        let record = self.records.get_mut(&slot(file)).filter(|record| record.stamp == file.stamp);
        let Some(record) = record else { return false };
        self.is_modified |= record.used < today;
        record.used = today;
        file.content = Some(Content { hash: record.hash, is_settled: true });
        !record.has_xattrs
    }

    fn record(&mut self, file: &Entry, today: i64) {
        if let Some(Content { hash, is_settled: true }) = file.content
            && self.records.len() < RECORDS_MAX
        {
            let record = Record { stamp: file.stamp, hash, has_xattrs: !file.metadata.xattrs.is_empty(), used: today };
            self.is_modified |= self.records.insert(slot(file), record).is_none_or(|old| old.stamp != file.stamp);
        }
    }
}

/// Picks the record of a path. A collision, or another hash function, only causes a miss.
fn slot(file: &Entry) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(&file.path)
}

fn read(view: &View, entry: &mut Entry, time: i64, cancel: &Cancel) -> io::Result<()> {
    let file = view.open_file(entry)?;
    entry.metadata.xattrs = view::xattrs(&file)?;
    if entry.content.is_none() {
        let is_old = entry.stamp.ctime.0 < time - SETTLE_SECONDS;
        let is_tracked = is_old && snapshot::track_writes(&file).unwrap_or(false);
        let hash = content::hash(&file, entry.stamp.size, cancel)?;
        entry.content =
            Some(Content { hash, is_settled: is_tracked && Stamp::of(&rustix::fs::fstat(&file)?) == entry.stamp });
    }
    Ok(())
}
