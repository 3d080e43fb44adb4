//! Lists containers repeatedly in a long-lived process, without parsing their files each time.
//!
//! Every use of a cached row checks it against the disk first, so other processes may change
//! containers freely. The check rests on two facts:
//!
//! - `record.json`, `state.json` and `network.json` are replaced by a rename or removed. Both
//!   update the change time of the container's data directory.
//! - The monitor of a running container holds `monitor.lock` until it exits or is killed.

use super::{Container, Engine};
use crate::container::Filter;
use crate::error::EngineError;
use crate::host::monitor::lock;
use kernel::sync::locked;
use kernel::time::now;
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use text::time::Nanos;

/// Maximum number of cached rows. Further containers are read from the disk each time.
const ROWS_MAX: usize = 4096;
/// Maximum size of the `record.json` of a cached container. A typical one has 2 KB.
const RECORD_BYTES_MAX: u64 = 64 << 10;
/// Minimum age of a directory's change time before its container is cached. Two changes in quick
/// succession can get the same time, because some file systems store only whole seconds.
const AGE_MIN: Nanos = 2_000_000_000;

/// A container together with a value that the caller derived from it.
#[derive(Debug)]
pub struct Row<T> {
    pub container: Container,
    pub value: T,
}

/// The rows of earlier calls of [`Engine::list_cached`], by container id.
#[derive(Debug)]
pub struct ListCache<T> {
    entries: Mutex<HashMap<String, Entry<T>>>,
}

impl<T> Default for ListCache<T> {
    fn default() -> Self {
        Self { entries: Mutex::default() }
    }
}

#[derive(Debug)]
struct Entry<T> {
    /// The change time of the data directory before the container was read.
    changed: Nanos,
    row: Arc<Row<T>>,
}

impl Engine {
    /// Lists containers like [`Engine::list`], leaving out unreadable ones. Calls `derive` only for
    /// containers that have changed, so its result must depend on nothing but the container's
    /// record, state and network attachments.
    pub fn list_cached<T>(
        &self,
        cache: &ListCache<T>,
        all: bool,
        last: Option<usize>,
        filter: &Filter,
        derive: impl Fn(&Container) -> T,
    ) -> Result<Vec<Arc<Row<T>>>, EngineError> {
        let all = filter.includes_stopped(all, last);
        let mut entries = locked(&cache.entries);
        let ids = self.ids()?;
        let begun = self.with_run_folder();
        // Move the valid entries to a new map, which drops those of removed containers.
        let mut former = std::mem::replace(&mut *entries, HashMap::with_capacity(ids.len().min(ROWS_MAX)));
        let mut rows = Vec::new();
        for id in ids {
            let has_run = begun.contains(&id);
            let mut entry = former.remove(&id);
            if all || has_run {
                entry = entry.filter(|entry| entry.is_current(has_run));
                let row = match &entry {
                    Some(entry) => Arc::clone(&entry.row),
                    None => {
                        let changed = settled_change_time(&self.roots.container_data(&id));
                        let Ok(container) = self.load_as(&id, has_run) else { continue };
                        let changed = changed.filter(|_| can_be_cached(&container));
                        let row = Arc::new(Row { value: derive(&container), container });
                        entry = changed.map(|changed| Entry { changed, row: Arc::clone(&row) });
                        row
                    }
                };
                rows.push(row);
            }
            if let Some(entry) = entry.filter(|_| entries.len() < ROWS_MAX) {
                entries.insert(id, entry);
            }
        }
        drop(entries);
        rows.retain(|row| !self.remove_leftover(&row.container));
        rows.sort_by_cached_key(|row| std::cmp::Reverse(row.container.record.created));
        let is_wanted = self.selector(all, filter)?;
        let wanted =
            rows.into_iter().filter_map(|row| is_wanted(&row.container).map(|is| is.then_some(row)).transpose());
        let mut rows = wanted.collect::<Result<Vec<_>, _>>()?;
        rows.truncate(last.unwrap_or(usize::MAX));
        Ok(rows)
    }
}

impl<T> Entry<T> {
    /// Returns true if reading the container again would give the same result.
    fn is_current(&self, has_run: bool) -> bool {
        let container = &self.row.container;
        let is_same_run = if container.monitored { lock::is_held(&container.run) } else { !has_run };
        is_same_run && change_time(&container.data) == Some(self.changed)
    }
}

/// Returns false for a large container, and for one whose state can change without a trace in its
/// files: a container that is starting or exiting, or whose monitor was killed.
fn can_be_cached(container: &Container) -> bool {
    let is_small = || fs::metadata(container.data.join("record.json")).is_ok_and(|file| file.len() <= RECORD_BYTES_MAX);
    container.monitored == container.state.status.is_active() && !container.abandoned && is_small()
}

/// Returns the change time of `folder` if every later change is certain to get another time.
fn settled_change_time(folder: &Path) -> Option<Nanos> {
    let now = now();
    change_time(folder).filter(|changed| changed.saturating_add(AGE_MIN) <= now)
}

fn change_time(folder: &Path) -> Option<Nanos> {
    let found = fs::metadata(folder).ok()?;
    let seconds = u64::try_from(found.ctime()).ok()?;
    let nanos = u64::try_from(found.ctime_nsec()).ok()?;
    seconds.checked_mul(1_000_000_000)?.checked_add(nanos)
}
