//! Writes a tree of a snapshot into an empty directory.
//!
//! The tree is hostile. Every entry is created anew by its name in an open directory, so no link
//! leads elsewhere. The directory stays private until all entries have their owners and modes.

use crate::backend::TRANSFERS;
use crate::cipher::OVERHEAD_BYTES;
use crate::job::Job;
use crate::node;
use crate::repository::{Indexed, blob, damage, nodes, walk};
use backup::{Error, ErrorKind};
use engine::host::volume::check_reserve;
use kernel::sync::locked;
use rustic_core::DataId;
use rustic_core::repofile::{BlobType, Node, NodeType};
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, mpsc};

/// A block of zeros of this size becomes a hole.
const BLOCK: [u8; 4096] = [0; 4096];
/// The number of blobs that wait for a writer. Each may hold a file and its directory open.
const QUEUED_MAX: usize = 32;
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The part of a tree to write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    Whole,
    /// The directories at the top stay empty.
    Shallow,
    /// A damaged file or directory stays empty, except for the files at the top.
    Sound,
}

impl Extent {
    /// Returns true if the content of a directory is written.
    pub(crate) fn enters(self, indexed: &Indexed, node: &Node) -> bool {
        match self {
            Self::Whole => true,
            Self::Shallow => false,
            Self::Sound => node.subtree.is_none_or(|tree| nodes(indexed, tree).is_ok()),
        }
    }
}

/// A file whose content is being written. The last writer sets its metadata.
struct Pending {
    file: File,
    folder: Arc<OwnedFd>,
    node: Node,
    may_stay_empty: bool,
    is_damaged: AtomicBool,
}

impl Pending {
    /// Returns `error`, unless it is damage that this file may have.
    fn tolerate(&self, error: Error) -> Result<(), Error> {
        if !self.may_stay_empty || error.kind != ErrorKind::Damaged {
            return Err(error);
        }
        self.is_damaged.store(true, Relaxed);
        Ok(())
    }
}

struct Piece {
    to: Arc<Pending>,
    offset: u64,
    length: u32,
    id: DataId,
}

fn failed<E: Into<io::Error>>(node: &Node) -> impl FnOnce(E) -> Error {
    move |error| Error::failed(format!("restore {:?}", node.name), &error.into())
}

/// Gives the directory `path` the content and the metadata of the directory `root`.
pub(crate) fn unpack(indexed: &Indexed, job: &Job, root: &Node, path: &Path, extent: Extent) -> Result<(), Error> {
    let tree =
        root.subtree.filter(|_| root.is_dir()).ok_or_else(|| damage(format!("{:?} is no directory", root.name)))?;
    // Each level holds a descriptor, and a volume may be deeper than the usual limit of 1,024.
    kernel::descriptor::raise_limit(u64::MAX);
    let top = Arc::new(fs::open(path, DIRECTORY, Mode::empty()).map_err(failed(root))?);
    fs::fchmod(&top, Mode::RWXU).map_err(failed(root))?;
    let (pieces, queue) = mpsc::sync_channel(QUEUED_MAX);
    let queue = Mutex::new(queue);
    std::thread::scope(|scope| {
        for _ in 0..TRANSFERS {
            scope.spawn(|| {
                // After a failure, keep emptying the queue.
                for piece in std::iter::from_fn(|| locked(&queue).recv().ok()) {
                    let _ = job.check().and_then(|()| write(indexed, job, piece)).map_err(|error| job.fail(error));
                }
            });
        }
        let mut walker =
            Walker { indexed, job, extent, top: top.clone(), open: Vec::new(), links: HashMap::new(), pieces };
        let walked = walk(indexed, tree, |depth, path, node| {
            walker.visit(depth, path, node).map(|()| extent.enters(indexed, node))
        });
        let _ = walked.and_then(|()| walker.leave(0)).map_err(|error| job.fail(error));
    });
    job.check()?;
    set_metadata(job, &top, ".".as_ref(), root)?;
    fs::syncfs(&top).map_err(failed(root))
}

struct Walker<'a> {
    indexed: &'a Indexed,
    job: &'a Job,
    extent: Extent,
    top: Arc<OwnedFd>,
    /// The directories between `top` and the current entry.
    open: Vec<(Arc<OwnedFd>, Node)>,
    /// The first path of each file with several names, by its device and inode.
    links: HashMap<(u64, u64), Vec<u8>>,
    pieces: mpsc::SyncSender<Piece>,
}

impl Walker<'_> {
    /// Finishes the directories deeper than `depth`.
    fn leave(&mut self, depth: usize) -> Result<(), Error> {
        let mut finished = self.open.drain(depth..).rev();
        finished.try_for_each(|(folder, node)| set_metadata(self.job, &folder, ".".as_ref(), &node))
    }

    fn visit(&mut self, depth: usize, path: &[u8], node: &Node) -> Result<(), Error> {
        self.job.check()?;
        self.leave(depth)?;
        self.job.check_space(0)?;
        check_reserve(&self.top, 0).map_err(failed(node))?;
        let folder = self.open.last().map_or(&self.top, |(folder, _)| folder).clone();
        let name = node.name();
        if node.meta.links > 1 && !node.is_dir() {
            let identity = (node.meta.device_id, node.meta.inode);
            if let Some(first) = self.links.get(&identity) {
                return fs::linkat(&self.top, &first[..], &folder, &*name, AtFlags::empty()).map_err(failed(node));
            }
            self.links.insert(identity, path.to_vec());
        }
        let special = |kind, device| fs::mknodat(&folder, &*name, kind, Mode::empty(), device);
        let made = match &node.node_type {
            NodeType::File => return self.file(folder, node),
            NodeType::Dir => {
                fs::mkdirat(&folder, &*name, Mode::RWXU).map_err(failed(node))?;
                let made = fs::openat(&folder, &*name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty());
                self.open.push((Arc::new(made.map_err(failed(node))?), node.clone()));
                return Ok(());
            }
            NodeType::Symlink { .. } => fs::symlinkat(node.node_type.to_link(), &folder, &*name),
            NodeType::Dev { device } => special(FileType::BlockDevice, *device),
            NodeType::Chardev { device } => special(FileType::CharacterDevice, *device),
            NodeType::Fifo => special(FileType::Fifo, 0),
            NodeType::Socket => special(FileType::Socket, 0),
        };
        if made == Err(Errno::PERM) && matches!(node.node_type, NodeType::Dev { .. } | NodeType::Chardev { .. }) {
            self.links.remove(&(node.meta.device_id, node.meta.inode));
            self.job.warn(format!("left out the device {:?}, which only root can create", node.name));
            return Ok(());
        }
        made.map_err(failed(node))?;
        set_metadata(self.job, &folder, &name, node)
    }

    fn file(&self, folder: Arc<OwnedFd>, node: &Node) -> Result<(), Error> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = fs::openat(&folder, &*node.name(), flags, Mode::RUSR | Mode::WUSR).map_err(failed(node))?.into();
        let may_stay_empty = self.extent == Extent::Sound && !self.open.is_empty();
        let is_damaged = AtomicBool::new(false);
        let pending = Arc::new(Pending { file, folder, node: node.clone(), may_stay_empty, is_damaged });
        let mut offset = 0;
        for id in node.content.iter().flatten() {
            let Ok(entry) = self.indexed.get_index_entry(id) else {
                pending.tolerate(damage(format!("a part of {:?} is missing", node.name)))?;
                break;
            };
            let place = entry.location;
            let length =
                place.uncompressed_length.map_or_else(|| place.length.saturating_sub(OVERHEAD_BYTES), u32::from);
            // The receiver outlives the walk.
            let _ = self.pieces.send(Piece { to: pending.clone(), offset, length, id: *id });
            offset += u64::from(length);
        }
        pending.file.set_len(offset).map_err(failed(node))?;
        finish(self.job, pending)
    }
}

fn write(indexed: &Indexed, job: &Job, piece: Piece) -> Result<(), Error> {
    match blob(indexed, BlobType::Data, &piece.id) {
        Ok(bytes) if bytes.len() == piece.length as usize => {
            job.check_space(bytes.len() as u64)?;
            check_reserve(&piece.to.file, bytes.len() as u64).map_err(failed(&piece.to.node))?;
            write_sparse(&piece.to.file, piece.offset, &bytes).map_err(failed(&piece.to.node))?;
            job.advance(bytes.len());
        }
        Ok(_) => piece.to.tolerate(damage(format!("blob {} has the wrong length", piece.id)))?,
        Err(error) => piece.to.tolerate(error)?,
    }
    finish(job, piece.to)
}

/// Writes `bytes` into a new file, except for the blocks that hold only zeros.
fn write_sparse(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let mut start = 0;
    let mut position = 0;
    while position < bytes.len() {
        let into_block = usize::try_from((offset + position as u64) % BLOCK.len() as u64).unwrap_or(0);
        let end = bytes.len().min(position + BLOCK.len() - into_block);
        if bytes[position..end] == BLOCK[..end - position] {
            file.write_all_at(&bytes[start..position], offset + start as u64)?;
            start = end;
        }
        position = end;
    }
    file.write_all_at(&bytes[start..], offset + start as u64)
}

fn finish(job: &Job, pending: Arc<Pending>) -> Result<(), Error> {
    let Some(Pending { file, folder, node, is_damaged, .. }) = Arc::into_inner(pending) else { return Ok(()) };
    if is_damaged.into_inner() {
        job.warn(format!("{:?} is damaged, and stays empty", node.name));
        file.set_len(0).map_err(failed(&node))?;
    }
    set_metadata(job, &folder, &node.name(), &node)
}

/// Sets the owner first, because that clears setuid and the file's capabilities.
fn set_metadata(job: &Job, folder: &OwnedFd, name: &OsStr, node: &Node) -> Result<(), Error> {
    let valid = |id: Option<u32>| id.filter(|id| *id != u32::MAX);
    let owner = valid(node.meta.uid).map(Uid::from_raw);
    let group = valid(node.meta.gid).map(Gid::from_raw);
    match fs::chownat(folder, name, owner, group, AtFlags::SYMLINK_NOFOLLOW) {
        // A rootless engine has only some of the ids.
        Err(errno @ (Errno::PERM | Errno::INVAL)) => {
            job.warn(format!("failed to set the owner of {:?}: {errno}", node.name))
        }
        changed => changed.map_err(failed(node))?,
    }
    let path = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(name);
    for attribute in &node.meta.extended_attributes {
        match fs::lsetxattr(&path, &attribute.name, attribute.value.as_deref().unwrap_or_default(), XattrFlags::empty())
        {
            // ext4 has no space for attributes that XFS can hold.
            Err(
                errno @ (Errno::PERM | Errno::ACCESS | Errno::INVAL | Errno::NOTSUP | Errno::NOSPC | Errno::TOOBIG),
            ) => {
                job.warn(format!("failed to set the attribute {:?} of {:?}: {errno}", attribute.name, node.name));
            }
            set => set.map_err(failed(node))?,
        }
    }
    if !node.is_symlink() {
        fs::chmodat(folder, name, Mode::from_raw_mode(node::permissions(node)), AtFlags::empty())
            .map_err(failed(node))?;
    }
    let [last_access, last_modification] = [node.meta.atime, node.meta.mtime]
        .map(node::time)
        .map(|time| Timespec { tv_sec: time.seconds, tv_nsec: time.nanos.into() });
    let times = Timestamps { last_access, last_modification };
    fs::utimensat(folder, name, &times, AtFlags::SYMLINK_NOFOLLOW).map_err(failed(node))
}
