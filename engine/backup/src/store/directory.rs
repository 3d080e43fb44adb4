//! A repository in a local directory.

use super::{FILE_BYTES_MAX, FILES_MAX, Id, Kind, Name, Pulse, Range, Store, foreign};
use crate::{Error, ErrorKind};
use kernel::file::{absent, sync_folder};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

/// The folder for files that are being written. restic ignores it.
const DRAFTS: &str = "tmp";
/// Age from which an unlocked draft is a leftover. A new draft is not locked yet, and some network
/// file systems keep locks to one host.
const DRAFT_KEPT: Duration = Duration::from_secs(600);
/// Packs leave a twentieth of the file system free, but at most this much. A full target can then
/// still be locked and pruned.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// The folder of a node's own store. Projects write to it, so packs leave the node's whole reserve.
const NODE_STORE: &str = "backup-store";
/// A node's reserve is a tenth of the disk, but at most this much.
const NODE_RESERVE_BYTES_MAX: u64 = 8 << 30;
/// Files move in pieces of this size, each of which proves that a slow disk is alive.
const PIECE_BYTES: usize = 2 << 20;

/// A store in a local directory.
pub struct Directory {
    root: PathBuf,
    swept: Once,
    pulse: Pulse,
}

impl std::fmt::Debug for Directory {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Directory").field(&self.root).finish()
    }
}

impl Directory {
    /// Makes a store that reports no progress.
    pub fn new(root: &Path) -> Self {
        Self::with_pulse(root, std::sync::Arc::new(|| ()))
    }

    /// Makes a store that calls `pulse` for each piece of a file.
    pub fn with_pulse(root: &Path, pulse: Pulse) -> Self {
        Self { root: root.to_owned(), swept: Once::new(), pulse }
    }

    fn path(&self, name: Name) -> PathBuf {
        self.root.join(name.to_string())
    }

    fn sweep(&self) {
        for entry in fs::read_dir(self.root.join(DRAFTS)).into_iter().flatten().flatten() {
            let age = entry.metadata().and_then(|found| found.modified()).map(|time| time.elapsed());
            if matches!(age, Ok(Ok(age)) if age > DRAFT_KEPT)
                && open(&entry.path()).is_ok_and(|it| it.try_lock().is_ok())
            {
                // The next writer tries again.
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    fn check_space(&self, bytes: usize) -> io::Result<()> {
        let space = rustix::fs::statvfs(&self.root)?;
        let (share, max) =
            if self.root.ends_with(NODE_STORE) { (10, NODE_RESERVE_BYTES_MAX) } else { (20, RESERVE_BYTES_MAX) };
        let reserve = (space.f_blocks.saturating_mul(space.f_frsize) / share).min(max);
        // Some FUSE file systems report no size.
        if space.f_blocks > 0 && space.f_bavail.saturating_mul(space.f_frsize) < reserve + bytes as u64 {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        Ok(())
    }

    fn place(&self, name: Name, bytes: &[u8], draft: &Path) -> io::Result<()> {
        if name.0 == Kind::Pack {
            self.check_space(bytes.len())?;
        }
        let path = self.path(name);
        let folder = path.parent().unwrap_or(&self.root);
        // A target that vanished, such as an unmounted disk, must not be made again.
        for folder in [&self.root.join(DRAFTS), &self.root.join(name.0.entry()), folder] {
            if *folder != path {
                make_folder(folder)?;
            }
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(draft)?;
        let _ = file.try_lock();
        for (number, piece) in bytes.chunks(PIECE_BYTES).enumerate() {
            if number > 0 {
                kernel::descriptor::write_back(file.as_fd())?;
            }
            (self.pulse)();
            file.write_all(piece)?;
        }
        file.sync_all()?;
        if name.0 == Kind::Config {
            match renameat_with(CWD, draft, CWD, &path, RenameFlags::NOREPLACE) {
                // NFS lacks the flag.
                Err(rustix::io::Errno::INVAL) => fs::hard_link(draft, &path)?,
                renamed => renamed?,
            }
        } else {
            fs::rename(draft, &path)?;
        }
        sync_folder(folder)
    }
}

fn make_folder(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.and_then(|()| path.parent().map_or(Ok(()), sync_folder)),
    }
}

/// Opens a file without following a symbolic link or waiting for a FIFO.
fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

fn list_into(folder: &Path, has_folders: bool, files: &mut Vec<(Id, u32)>) -> io::Result<()> {
    for entry in absent(fs::read_dir(folder))?.into_iter().flatten() {
        let entry = entry?;
        let Some(found) = absent(entry.metadata())? else { continue };
        if has_folders && found.is_dir() {
            list_into(&entry.path(), false, files)?;
        } else if let Some(id) = entry.file_name().to_str().and_then(Id::parse).filter(|_| found.is_file()) {
            files.push((id, found.len().try_into().unwrap_or(u32::MAX)));
        }
        if files.len() > FILES_MAX {
            return Err(io::Error::other(format!("there are more than {FILES_MAX} files")));
        }
    }
    Ok(())
}

impl Store for Directory {
    fn create(&self) -> Result<(), Error> {
        let failed = |error| Error::of_store("create the directory", &error);
        let missing: Vec<_> = self.root.ancestors().take_while(|folder| !folder.exists()).collect();
        missing.into_iter().rev().try_for_each(make_folder).map_err(failed)?;
        for entry in fs::read_dir(&self.root).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            let is_known = Kind::ALL.map(Kind::entry).iter().chain(&[DRAFTS, "lost+found"]).any(|known| name == *known);
            if !is_known && !name.to_string_lossy().starts_with(super::FORMER_STORE) {
                return Err(foreign(&name.to_string_lossy()));
            }
        }
        Kind::ALL[1..].iter().try_for_each(|kind| make_folder(&self.root.join(kind.entry()))).map_err(failed)
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u32)>, Error> {
        let path = self.root.join(kind.entry());
        let mut files = Vec::new();
        let listed = match kind {
            Kind::Config => absent(fs::metadata(path)).map(|found| {
                let size = found.filter(fs::Metadata::is_file).map(|it| it.len().try_into().unwrap_or(u32::MAX));
                files.extend(size.map(|size| (Id::default(), size)));
            }),
            _ => list_into(&path, kind == Kind::Pack, &mut files),
        };
        listed.map(|()| files).map_err(|error| Error::of_store(format!("list {}", kind.entry()), &error))
    }

    fn read(&self, name: Name, range: Option<Range>) -> Result<Vec<u8>, Error> {
        let failed = |error| Error::of_store(format!("read {name}"), &error);
        let mut file = open(&self.path(name)).map_err(failed)?;
        let size = file.metadata().map_err(failed)?.len();
        if size > FILE_BYTES_MAX {
            return Err(Error::new(ErrorKind::Damaged, format!("{name} is larger than {FILE_BYTES_MAX} bytes")));
        }
        let (offset, length) = range.map_or((0, size), |range| (range.offset.into(), size.min(range.length.into())));
        let mut bytes = Vec::with_capacity(length.try_into().unwrap_or(0));
        file.seek(SeekFrom::Start(offset)).map_err(failed)?;
        let mut rest = file.take(length);
        while rest.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut bytes).map_err(failed)? > 0 {
            (self.pulse)();
        }
        Ok(bytes)
    }

    fn write(&self, name: Name, bytes: &[u8]) -> Result<(), Error> {
        self.swept.call_once(|| self.sweep());
        let draft = self.root.join(DRAFTS).join(kernel::random::new_id());
        let placed = self.place(name, bytes, &draft);
        let _ = fs::remove_file(draft);
        placed.map_err(|error| Error::of_store(format!("write {name}"), &error))
    }

    fn remove(&self, name: Name) -> Result<(), Error> {
        let path = self.path(name);
        // A snapshot or an index that returned after a power cut would refer to removed packs.
        let is_durable = matches!(name.0, Kind::Snapshot | Kind::Index);
        let sync = |()| path.parent().filter(|_| is_durable).map_or(Ok(()), sync_folder);
        let removed = absent(fs::remove_file(&path).and_then(sync));
        removed.map(drop).map_err(|error| Error::of_store(format!("remove {name}"), &error))
    }
}
