//! Feeds entries and their content to the archiver of `rustic_core`.

use crate::job::Job;
use crate::node;
use crate::repository::{Indexed, failed, has_content, walk_within};
use crate::snapshots::{Snapshot, VOLUMES};
use backup::{Error, ErrorKind};
use kernel::sync::locked;
use rustic_core::repofile::SnapshotFile;
use rustic_core::{BackupOptions, ReadSource, ReadSourceEntry, RusticResult};
use snapshot::{Entry, Kind, Stamp};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Take};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The chunker reads 4 KiB at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// The snapshot whose unchanged files need not be read.
#[derive(Default)]
pub(crate) struct Parent {
    pub(crate) id: Option<String>,
    /// The stamp of each file, by its absolute path in the snapshot.
    stamps: HashMap<Vec<u8>, Stamp>,
}

impl Parent {
    /// Fails if a tree is missing, because `rustic_core` would not store that tree again.
    pub(crate) fn load(job: &Job, indexed: &Indexed, snapshot: &Snapshot) -> Result<Self, Error> {
        let mut stamps = HashMap::new();
        walk_within(job, indexed, snapshot.tree, |path, node| {
            if node.is_file() {
                job.keep_memory(path.len());
                let stamp = node::stamp(node);
                let is_settled = stamp.is_settled && has_content(indexed, node);
                stamps.insert([b"/", path].concat(), Stamp { is_settled, ..stamp });
            }
            Ok(true)
        })?;
        Ok(Self { id: Some(snapshot.info.id.clone()), stamps })
    }

    pub(crate) fn stamp(&self, root: &Path, entry: &Entry) -> Option<&Stamp> {
        self.stamps.get(&[root.as_os_str().as_bytes(), b"/", &entry.path].concat())
    }

    /// Returns true if `entry`, below the path `root` of the snapshot, is a file that must be read.
    pub(crate) fn lacks(&self, root: &Path, entry: &Entry) -> bool {
        entry.kind == Kind::File && !self.stamp(root, entry).is_some_and(|stamp| stamp.covers(entry))
    }
}

/// An entry below the root with this index, and its content if the parent lacks it.
pub(crate) type Item = (usize, Entry, Option<File>);

/// The content of a file. An error fails the job, because `rustic_core` would only skip the file.
struct Content {
    file: BufReader<Take<File>>,
    path: PathBuf,
    job: Arc<Job>,
}

impl Read for Content {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.job.check().map_err(io::Error::other)?;
        let count = self.file.read(out).inspect_err(|error| {
            if error.kind() != io::ErrorKind::Interrupted {
                self.job.fail(Error::failed(format!("read {}", self.path.display()), error));
            }
        })?;
        self.job.advance(count);
        Ok(count)
    }
}

type Entries = Box<dyn Iterator<Item = RusticResult<ReadSourceEntry<Content>>> + Send>;

struct Source(Mutex<Option<Entries>>);

impl ReadSource for Source {
    type Open = Content;
    type Iter = Entries;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Entries {
        locked(&self.0).take().unwrap_or_else(|| Box::new(std::iter::empty()))
    }
}

fn convert(
    job: &Arc<Job>,
    root: &Path,
    parent: &Parent,
    mut entry: Entry,
    file: Option<File>,
) -> ReadSourceEntry<Content> {
    let path = if entry.path.is_empty() { root.to_owned() } else { root.join(entry.relative_path()) };
    if file.is_some() {
        entry.stamp = node::stamp_for_reading(entry.stamp, parent.stamp(root, &entry));
    }
    let node = node::of(path.file_name().unwrap_or_default(), &entry);
    if node.meta.extended_attributes.len() < entry.xattrs.len() {
        job.warn(format!("left out an attribute of {}, because its name is not UTF-8", path.display()));
    }
    let capacity = usize::try_from(entry.stamp.size).map_or(BUFFER_BYTES, |size| size.min(BUFFER_BYTES));
    let open = file.map(|file| Content {
        file: BufReader::with_capacity(capacity, file.take(entry.stamp.size)),
        path: path.clone(),
        job: job.clone(),
    });
    ReadSourceEntry { path, node, open }
}

/// The result of [`archive`].
pub(crate) struct Archived {
    /// A snapshot that exists only in memory.
    pub(crate) file: SnapshotFile,
    /// False if a file was shorter than its entry said.
    pub(crate) is_complete: bool,
}

/// Stores `items`, which are in the order of the sorted `roots` and of their listings.
pub(crate) fn archive(
    indexed: &Indexed,
    job: &Arc<Job>,
    roots: &[PathBuf],
    parent: &Arc<Parent>,
    items: impl Iterator<Item = Result<Item, Error>> + Send + 'static,
) -> Result<Archived, Error> {
    let top = Path::new("/").join(VOLUMES);
    let has_top = roots.iter().any(|root| root.starts_with(&top));
    let top = has_top.then(|| ReadSourceEntry { path: top, node: node::folder(VOLUMES.as_ref()), open: None });
    let shared = job.clone();
    let paths = roots.to_vec();
    let known = parent.clone();
    let entries = items.map_while(move |item| {
        let (root, entry, file) = shared.check().and(item).map_err(|error| shared.fail(error)).ok()?;
        Some(convert(&shared, &paths[root], &known, entry, file))
    });
    // The count begins with the root of the snapshot.
    let sent = Arc::new(Mutex::new((1, 0)));
    let counter = sent.clone();
    let entries = top.into_iter().chain(entries).inspect(move |entry| {
        let (count, bytes) = &mut *locked(&counter);
        (*count, *bytes) = (*count + 1, entry.node.meta.size.saturating_add(*bytes));
    });
    let mut options = BackupOptions::default().no_scan(true);
    options.parent_opts.force = parent.id.is_none();
    options.parent_opts.parents.extend(parent.id.clone());
    let source = Source(Mutex::new(Some(Box::new(entries.map(Ok)))));
    let file = indexed.archive(&options, &source, SnapshotFile::default(), roots).map_err(failed)?;
    job.check()?;
    let summary = file.summary.clone().unwrap_or_default();
    let (count, bytes) = *locked(&sent);
    let stored = summary.total_files_processed + summary.total_dirs_processed;
    if stored != count {
        return Err(Error::new(ErrorKind::Other, format!("only {stored} of {count} files were stored")));
    }
    Ok(Archived { file, is_complete: summary.total_bytes_processed == bytes })
}
