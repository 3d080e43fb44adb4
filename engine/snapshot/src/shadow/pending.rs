//! The content of a shadow's regular files, and the changes that wait for a commit.
//!
//! `files/ID` holds a file of the listing, and `files/ID.sums` its checksums if it is large. A new
//! version arrives as `pending/ID`, or as `pending/ID.patch`, which has only the changed blocks.
//! `pending/ID.sums` describes that version.

use super::blocks::{self, BLOCK_BYTES, Reader, Sum, Sums, is_large};
use super::listing::FileId;
use super::{At, Error, exists};
use kernel::file::{absent, remove};
use std::collections::HashSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const PATCH: &str = "patch";
const SUMS: &str = "sums";
/// A transfer is refused if it would leave less than `1 / FREE_SHARE` of the disk free.
const FREE_SHARE: u64 = 20;
/// On a large disk, it must leave only this much, which is half of what projects must leave.
const RESERVE_BYTES_MAX: u64 = 4 << 30;
const RESERVE_INODES_MAX: u64 = 1 << 18;
/// The free space is checked for each file, and each time that this many blocks have arrived.
const CHECK_EVERY_BLOCKS: u64 = 16;
/// The space that a directory or a long symbolic link takes.
const OTHER_BYTES: u64 = 4096;
/// Up to this many files are synced one by one. Syncing the file system is faster for more, but
/// also waits for the data of other programs.
const SYNCS_MAX: usize = 256;

/// Returns the number of bytes that a disk can receive without using its reserve.
pub fn receivable_bytes(space: &rustix::fs::StatVfs) -> u64 {
    if space.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        return 0;
    }
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    bytes(space.f_bavail).saturating_sub(bytes(space.f_blocks / FREE_SHARE).min(RESERVE_BYTES_MAX))
}

/// Returns true if a disk has this space beside its reserve. btrfs reports no inodes at all.
pub(super) fn has_space(space: &rustix::fs::StatVfs, bytes: u64, inodes: u64) -> bool {
    let free_inodes = space.f_ffree.saturating_sub((space.f_files / FREE_SHARE).min(RESERVE_INODES_MAX));
    receivable_bytes(space) > bytes && (space.f_files == 0 || free_inodes >= inodes)
}

/// Makes regular files and directories of one file system durable.
pub(super) fn sync(paths: &[PathBuf]) -> Result<(), Error> {
    match paths {
        [first, ..] if paths.len() > SYNCS_MAX => {
            File::open(first).and_then(|file| Ok(rustix::fs::syncfs(file)?)).at("sync", first)
        }
        _ => paths.iter().try_for_each(|path| File::open(path).and_then(|file| file.sync_all()).at("sync", path)),
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Returns the files in a folder of the shadow, each with its id.
fn names(folder: &Path) -> Result<Vec<(FileId, PathBuf)>, Error> {
    let found = fs::read_dir(folder).and_then(Iterator::collect::<io::Result<Vec<_>>>).at("list", folder)?;
    Ok(found.iter().filter_map(|found| Some((FileId::parse(found.file_name().to_str()?)?, found.path()))).collect())
}

fn read_sums(path: &Path) -> Result<Option<Sums>, Error> {
    Ok(absent(fs::read(path)).at("read", path)?.map(|bytes| blocks::decode(&bytes)))
}

fn is(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

#[derive(Debug)]
pub(super) struct Files {
    files: PathBuf,
    pending: PathBuf,
}

impl Files {
    /// Returns true if the shadow has any content, committed or not.
    pub(super) fn has_any(shadow: &Path) -> Result<bool, Error> {
        let has_entry = |name| -> Result<bool, Error> {
            Ok(absent(fs::read_dir(shadow.join(name))).at("list", shadow)?.is_some_and(|mut all| all.next().is_some()))
        };
        // A commit moves the files in this direction.
        Ok(has_entry("pending")? || has_entry("files")?)
    }

    /// Returns the committed files that exist.
    pub(super) fn present(&self) -> Result<HashSet<FileId>, Error> {
        Ok(names(&self.files)?.into_iter().filter(|(_, path)| !is(path, SUMS)).map(|(id, _)| id).collect())
    }

    pub(super) fn new(shadow: &Path) -> Result<Self, Error> {
        let files = shadow.join("files");
        let pending = shadow.join("pending");
        [&files, &pending].into_iter().try_for_each(|folder| fs::create_dir_all(folder).at("create", folder))?;
        Ok(Self { files, pending })
    }

    pub(super) fn committed(&self, id: FileId) -> PathBuf {
        self.files.join(id.name())
    }

    /// Returns the inode that holds the file after the next commit.
    pub(super) fn upcoming(&self, id: FileId) -> PathBuf {
        // In doubt, a link to the pending file fails. One to the committed file has old content.
        Some(self.pending(id, "")).filter(|path| exists(path).unwrap_or(true)).unwrap_or_else(|| self.committed(id))
    }

    fn pending(&self, id: FileId, extension: &str) -> PathBuf {
        self.pending.join(id.name()).with_extension(extension)
    }

    /// Removes the checksums of a damaged file, so that its next version is a whole new file.
    pub(super) fn distrust(&self, id: FileId) -> Result<(), Error> {
        let path = self.committed(id).with_extension(SUMS);
        remove(&path).at("remove", &path)
    }

    pub(super) fn committed_sums(&self, id: FileId) -> Result<Option<Sums>, Error> {
        let path = self.committed(id);
        if self.can_patch(id)? { read_sums(&path.with_extension(SUMS)) } else { Ok(None) }
    }

    fn can_patch(&self, id: FileId) -> Result<bool, Error> {
        let path = self.committed(id);
        let found = absent(fs::metadata(&path)).at("read", &path)?;
        Ok(found.is_some_and(|found| is_large(found.len())) && exists(&path.with_extension(SUMS))?)
    }

    /// Returns the checksums of the newest version of a large file.
    pub(super) fn sums(&self, id: FileId) -> Result<Sums, Error> {
        match read_sums(&self.pending(id, SUMS))? {
            Some(sums) => Ok(sums),
            None => Ok(self.committed_sums(id)?.unwrap_or_default()),
        }
    }

    /// Computes the checksums of the blocks that an interrupted transfer left, so that they need
    /// not be sent again. Stored checksums could describe blocks that a power failure lost.
    pub(super) fn resume(&self) -> Result<(), Error> {
        let (sums, data): (Vec<_>, Vec<_>) = names(&self.pending)?.into_iter().partition(|(_, path)| is(path, SUMS));
        sums.iter().try_for_each(|(_, path)| remove(path).at("remove", path))?;
        for (id, path) in data {
            let file = File::open(&path).at("open", &path)?;
            let size = file.metadata().at("read", &path)?.len();
            let base = self.committed_sums(id)?;
            if !is_large(size) || base.is_some() != is(&path, PATCH) {
                remove(&path).at("remove", &path)?;
                continue;
            }
            let mut sums = base.unwrap_or_default();
            sums.split_off(&blocks::count(size));
            let mut reader = Reader::new(&file, size);
            while let Some((index, data)) = reader.next().at("read", &path)? {
                sums.insert(index, blocks::sum(data));
            }
            fs::write(self.pending(id, SUMS), blocks::encode(&sums)).at("write the checksums of", &path)?;
        }
        Ok(())
    }

    /// Starts to receive a new version of a file.
    pub(super) fn begin(&self, id: FileId, size: u64) -> Result<Draft<'_>, Error> {
        self.expect_space(0, 1)?;
        let is_patch = is_large(size) && self.can_patch(id)?;
        let (kind, other) = if is_patch { (PATCH, "") } else { ("", PATCH) };
        let path = self.pending(id, kind);
        let sums_path = self.pending(id, SUMS);
        let mut sums = if is_large(size) { self.sums(id)? } else { Sums::new() };
        sums.split_off(&blocks::count(size));
        let create = || {
            remove(&self.pending(id, other))?;
            if !is_large(size) || !sums_path.try_exists()? {
                remove(&sums_path).and_then(|()| remove(&path))?;
            }
            let file = open(&path)?;
            file.set_len(size).map(|()| file)
        };
        Ok(Draft { files: self, file: create().at("create", &path)?, path, size, sums, written: 0 })
    }

    fn expect_space(&self, bytes: u64, inodes: u64) -> Result<(), Error> {
        let space = rustix::fs::statvfs(&self.pending).at("measure", &self.pending)?;
        if has_space(&space, bytes, inodes) { Ok(()) } else { Err(Error::Full) }
    }

    /// Makes the pending versions of `changed` durable and removes the rest. `others` is the
    /// number of entries that the trees gain apart from regular files.
    pub(super) fn prepare(&self, changed: &HashSet<FileId>, others: u64) -> Result<(), Error> {
        let mut paths = vec![self.pending.clone()];
        let mut growth = 0;
        for (id, path) in names(&self.pending)? {
            if !changed.contains(&id) {
                remove(&path).at("remove", &path)?;
                continue;
            }
            if is(&path, PATCH) {
                // On a file system that copies on write, a replaced block needs space too.
                let old = self.committed_sums(id)?.unwrap_or_default();
                growth += self.sums(id)?.iter().filter(|(index, sum)| old.get(index) != Some(sum)).count() as u64;
            }
            paths.push(path);
        }
        self.expect_space(growth * BLOCK_BYTES + others * OTHER_BYTES, others)?;
        sync(&paths)
    }

    /// Puts all pending versions in place, and removes the files that are not `wanted`. It can be
    /// repeated after a crash.
    pub(super) fn apply(&self, wanted: &HashSet<FileId>) -> Result<(), Error> {
        let (patches, rest): (Vec<_>, Vec<_>) =
            names(&self.pending)?.into_iter().partition(|(_, path)| is(path, PATCH));
        let mut patched = Vec::new();
        for (id, path) in patches {
            // The checksums move only after the blocks are durable.
            if let (Some(new), Some(old)) =
                (read_sums(&self.pending(id, SUMS))?, read_sums(&self.committed(id).with_extension(SUMS))?)
            {
                patch(&path, &self.committed(id), &old, &new).at("update", &self.committed(id))?;
                patched.push(self.committed(id));
            }
        }
        sync(&patched)?;
        for (_, path) in rest {
            fs::rename(&path, self.files.join(path.file_name().unwrap_or_default())).at("rename", &path)?;
        }
        let unwanted = names(&self.files)?.into_iter().filter(|(id, _)| !wanted.contains(id));
        unwanted.into_iter().try_for_each(|(_, path)| remove(&path).at("remove", &path))?;
        sync(&[self.files.clone(), self.pending.clone()])
    }

    /// Removes the patches that [`Self::apply`] has used.
    pub(super) fn clear(&self) -> Result<(), Error> {
        names(&self.pending)?.into_iter().try_for_each(|(_, path)| remove(&path).at("remove", &path))
    }
}

fn patch(from: &Path, to: &Path, old: &Sums, new: &Sums) -> io::Result<()> {
    let from = File::open(from)?;
    let to = OpenOptions::new().write(true).open(to)?;
    let size = from.metadata()?.len();
    to.set_len(size)?;
    for (index, _) in old.range(..blocks::count(size)).filter(|(index, _)| !new.contains_key(index)) {
        blocks::clear(&to, *index, size)?;
    }
    let mut buffer = Vec::new();
    for (index, _) in new.iter().filter(|(index, sum)| old.get(index) != Some(sum)) {
        buffer.resize(blocks::length(*index, size), 0);
        from.read_exact_at(&mut buffer, index * BLOCK_BYTES)?;
        to.write_all_at(&buffer, index * BLOCK_BYTES)?;
    }
    Ok(())
}

/// A version of a file that is being received.
pub(super) struct Draft<'a> {
    files: &'a Files,
    path: PathBuf,
    file: File,
    size: u64,
    sums: Sums,
    written: u64,
}

impl Draft<'_> {
    pub(super) fn write(&mut self, index: u64, sum: Sum, data: &[u8]) -> Result<(), Error> {
        if data.is_empty() || data.len() != blocks::length(index, self.size) || blocks::sum(data) != sum {
            return Err(Error::Protocol("a received block is not what was sent"));
        }
        self.written += 1;
        if self.written.is_multiple_of(CHECK_EVERY_BLOCKS) {
            self.files.expect_space(0, 0)?;
        }
        self.sums.insert(index, sum);
        self.file.write_all_at(data, index * BLOCK_BYTES).at("write", &self.path)
    }

    pub(super) fn clear(&mut self, index: u64) -> Result<(), Error> {
        match self.sums.remove(&index) {
            Some(_) => blocks::clear(&self.file, index, self.size).at("write", &self.path),
            None => Ok(()),
        }
    }

    /// Stores the checksums of a large file, or returns that of a small one.
    pub(super) fn finish(self) -> Result<Option<Sum>, Error> {
        if !is_large(self.size) {
            return Ok(self.sums.get(&0).copied());
        }
        let written = fs::write(self.path.with_extension(SUMS), blocks::encode(&self.sums));
        written.map(|()| None).at("write the checksums of", &self.path)
    }
}
