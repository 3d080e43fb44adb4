//! Writes a layout into the directory of a new layer.

use super::entry::{Entry, Metadata};
use super::error::{failed, proceed};
use super::layout::{File, Layout, Source};
use super::manifest::{self, Fingerprint, Manifest};
use super::{content, parallel};
use crate::error::BuildError;
use crate::progress::Cancel;
use rustix::fs::{Advice, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The largest layer that the store unpacks. Holes count, because the layer's tar has them as
/// zeros.
const LAYER_BYTES_MAX: u64 = 1 << 40;
/// The largest file that is read ahead. The kernel does that by itself within a larger one.
const READ_AHEAD_FILE_BYTES_MAX: u64 = 1 << 20;
/// The most bytes that are read ahead. More might leave the page cache before they are hashed.
const READ_AHEAD_BYTES_MAX: u64 = 512 << 20;

/// Writes `layout` into `directory`. Files that are equal in `previous` become hard links to it.
/// Returns the files to which the next version may link.
pub(super) fn write(
    layout: &Layout<'_>,
    directory: &Path,
    previous: Option<(&Manifest, &Path)>,
    cancel: &Cancel,
) -> Result<HashSet<Fingerprint>, BuildError> {
    let sizes = layout.files.values().filter_map(|file| file.source.entry()).map(|entry| entry.stamp.size);
    if sizes.fold(0, u64::saturating_add) > LAYER_BYTES_MAX {
        return Err(BuildError::invalid("the files have more than 1 TiB, counting the holes of sparse files"));
    }
    let writer = Writer {
        root: fs::File::open(directory).map_err(failed("open", directory.as_os_str().as_bytes()))?,
        previous: previous.and_then(|(manifest, layer)| Some((manifest, fs::File::open(layer).ok()?))),
        read_ahead_bytes: AtomicU64::new(0),
        cancel,
    };
    let directories = || layout.directories.iter().filter(|(path, directory)| directory.is_written && !path.is_empty());
    for (path, _) in directories() {
        writer.create_directory(path).map_err(failed("create", path))?;
    }
    let mut jobs = jobs(layout);
    parallel::for_each(&mut jobs, cancel, |job| writer.run(job).map_err(failed("copy", job.shown_path())))?;
    // Adding an entry changes a directory's time, and its mode may forbid that.
    for (path, directory) in directories().rev() {
        let opened = proceed(cancel).and_then(|()| writer.open(path, OFlags::RDONLY | OFlags::DIRECTORY));
        opened.and_then(|opened| apply(&opened, &directory.metadata)).map_err(failed("set the attributes of", path))?;
    }
    Ok(jobs.into_iter().filter_map(|job| job.fingerprint).collect())
}

/// One inode to create.
struct Job<'a> {
    path: &'a [u8],
    further_paths: Vec<&'a [u8]>,
    file: &'a File<'a>,
    fingerprint: Option<Fingerprint>,
}

impl<'a> Job<'a> {
    fn shown_path(&self) -> &'a [u8] {
        match self.file.source {
            Source::Copied { entry, .. } => &entry.path,
            Source::Moved(_) | Source::Text(_) => self.path,
        }
    }
}

fn jobs<'a>(layout: &'a Layout<'a>) -> Vec<Job<'a>> {
    let mut jobs: Vec<Job<'a>> = Vec::with_capacity(layout.files.len());
    let mut groups = HashMap::new();
    for (path, file) in &layout.files {
        let group = match &file.source {
            Source::Copied { number, entry, .. } => entry.link_group().map(|group| (Some(*number), group)),
            Source::Moved(entry) => entry.link_group().map(|group| (None, group)),
            Source::Text(_) => None,
        };
        let first = group.map_or(jobs.len(), |group| *groups.entry(group).or_insert(jobs.len()));
        match jobs.get_mut(first) {
            Some(job) => job.further_paths.push(path),
            None => jobs.push(Job { path, further_paths: Vec::new(), file, fingerprint: None }),
        }
    }
    jobs
}

struct Writer<'a> {
    root: fs::File,
    previous: Option<(&'a Manifest, fs::File)>,
    read_ahead_bytes: AtomicU64,
    cancel: &'a Cancel,
}

impl Writer<'_> {
    fn create_directory(&self, path: &[u8]) -> io::Result<()> {
        proceed(self.cancel)?;
        Ok(rustix::fs::mkdirat(&self.root, path, Mode::RWXU)?)
    }

    fn run(&self, job: &mut Job<'_>) -> io::Result<()> {
        let content = job.file.source.entry().and_then(|entry| entry.content).filter(|_| job.further_paths.is_empty());
        job.fingerprint = content.map(|content| manifest::fingerprint(job.path, &content.hash, &job.file.metadata));
        if self.link_previous(job) {
            self.read_ahead(job);
        } else {
            self.create(job.path, job.file)?;
        }
        let link = |path: &&[u8]| rustix::fs::linkat(&self.root, job.path, &self.root, *path, AtFlags::empty());
        Ok(job.further_paths.iter().try_for_each(link)?)
    }

    /// Returns false if the file must be copied, for example because it has too many links already.
    fn link_previous(&self, job: &Job<'_>) -> bool {
        self.previous.as_ref().zip(job.fingerprint).is_some_and(|((manifest, layer), fingerprint)| {
            manifest.files.contains(&fingerprint)
                && rustix::fs::linkat(layer, job.path, &self.root, job.path, AtFlags::empty()).is_ok()
        })
    }

    /// Asks the kernel to read a small file that was linked. The layer is hashed next, one file
    /// after the other, which takes three times as long if each must come from the disk first.
    fn read_ahead(&self, job: &Job<'_>) {
        let size = job.file.source.entry().map_or(0, |entry| entry.stamp.size);
        if (1..=READ_AHEAD_FILE_BYTES_MAX).contains(&size)
            && self.read_ahead_bytes.fetch_add(size, Ordering::Relaxed) < READ_AHEAD_BYTES_MAX
            && let Ok(file) = self.open(job.path, OFlags::RDONLY)
        {
            let _ = rustix::fs::fadvise(&file, 0, None, Advice::WillNeed);
        }
    }

    fn create(&self, path: &[u8], File { metadata, source }: &File<'_>) -> io::Result<()> {
        if let Some(entry) = source.entry().filter(|entry| !entry.is_file()) {
            return self.create_special(path, entry, metadata);
        }
        let create = || self.open(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL);
        let file = match source {
            Source::Copied { view, entry, .. } => {
                let file = create()?;
                content::copy(view, entry, &file, self.cancel)?;
                file
            }
            Source::Text(text) => {
                let mut file = create()?;
                file.write_all(text.as_bytes())?;
                file
            }
            Source::Moved(entry) => {
                rustix::fs::renameat(&self.root, &entry.path[..], &self.root, path)?;
                if entry.metadata == *metadata {
                    return Ok(());
                }
                let file = self.open(path, OFlags::RDONLY)?;
                std::os::unix::fs::fchown(&file, Some(metadata.owner.0), Some(metadata.owner.1))?;
                file
            }
        };
        apply(&file, metadata)
    }

    /// Creates a symlink, FIFO or device. A socket becomes an empty file, as it does in docker.
    fn create_special(&self, path: &[u8], entry: &Entry, metadata: &Metadata) -> io::Result<()> {
        if entry.kind == FileType::Symlink {
            rustix::fs::symlinkat(&entry.target[..], &self.root, path)?;
        } else {
            let kind = if entry.kind == FileType::Socket { FileType::RegularFile } else { entry.kind };
            rustix::fs::mknodat(&self.root, path, kind, Mode::empty(), entry.device)?;
        }
        change_owner(metadata, |uid, gid| rustix::fs::chownat(&self.root, path, uid, gid, AtFlags::SYMLINK_NOFOLLOW))?;
        if entry.kind != FileType::Symlink {
            rustix::fs::chmodat(&self.root, path, Mode::from_raw_mode(metadata.mode), AtFlags::empty())?;
        }
        Ok(rustix::fs::utimensat(&self.root, path, &times(metadata), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn open(&self, path: &[u8], flags: OFlags) -> io::Result<fs::File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.root, path, flags, Mode::RUSR | Mode::WUSR)?.into())
    }
}

/// Sets all attributes. The owner comes first, because chown clears set-uid bits and capabilities.
fn apply(file: &fs::File, metadata: &Metadata) -> io::Result<()> {
    change_owner(metadata, |uid, gid| rustix::fs::fchown(file, uid, gid))?;
    for (name, value) in &metadata.xattrs {
        match rustix::fs::fsetxattr(file, &name[..], value, XattrFlags::empty()) {
            // As when a layer is unpacked, skip attributes that this user or file system cannot
            // set.
            Err(Errno::NOTSUP | Errno::PERM | Errno::INVAL) if name != b"security.capability" => {}
            set => set?,
        }
    }
    rustix::fs::fchmod(file, Mode::from_raw_mode(metadata.mode))?;
    Ok(rustix::fs::futimens(file, &times(metadata))?)
}

/// Calls `chown` unless the owner is root, as whom the builder creates files.
fn change_owner(
    metadata: &Metadata,
    chown: impl FnOnce(Option<Uid>, Option<Gid>) -> Result<(), Errno>,
) -> io::Result<()> {
    let (uid, gid) = metadata.owner;
    if (uid, gid) == (0, 0) {
        return Ok(());
    }
    chown(Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid))).map_err(|error| match error {
        Errno::INVAL => io::Error::other(format!(
            "the owner {uid}:{gid} does not exist in this user namespace (see /etc/subuid and /etc/subgid)"
        )),
        other => other.into(),
    })
}

fn times(metadata: &Metadata) -> Timestamps {
    let time = Timespec { tv_sec: metadata.mtime.0, tv_nsec: metadata.mtime.1.into() };
    Timestamps { last_access: time, last_modification: time }
}
