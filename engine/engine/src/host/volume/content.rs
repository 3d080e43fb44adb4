//! Exports and imports volume content as tar archives, and moves volumes between hosts. Input
//! streams are untrusted. A failed [`Volumes::install`] leaves no volume, and
//! [`Volumes::import`] changes no file before it has unpacked the whole archive.
//!
//! Two marker files in a volume's directory track a move. `leaving` exists on the source node
//! during the move and prevents containers from starting with the volume. `arrived` exists on the
//! destination node until a container first uses the volume.

use super::{Volumes, unpack};
use crate::volume::options::{self, Source};
use crate::volume::{Error, MOVED, MOVED_AT, RETIRED, Step, Volume, check_name, is_name};
use image::layer::diff;
use image::layer::extract::Filter;
use kernel::file::absent;
use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;
use text::time::{Nanos, rfc3339};

/// Name of the marker file that exists in a volume's directory while the volume is being moved to
/// another node. It contains the name of the destination node.
const LEAVING: &str = "leaving";
/// Name of the file in a volume's directory that is locked while the volume is being exported.
pub(super) const READING: &str = "reading";
/// Name of the marker file in a volume that was received from another node and has not been used
/// yet. The file contains the identifier that the sending node gave to the transferred data.
const ARRIVED: &str = "arrived";
/// Name of the marker file in a volume that stands in for a standby copy. It contains the volume's
/// name, so that a rename ends the protection.
const STAND_IN: &str = "stand-in";
/// Name of the marker file in a volume that holds nothing but the files of an unfinished import.
const PARTIAL: &str = "partial";
/// Maximum number of directory entries that [`Volumes::usage`] visits. For a larger volume, it
/// reports a partial size. Visiting this many entries takes about half a second.
const ENTRIES_MAX: usize = 100_000;
/// Upper limit for `N` in `NAME.moved-DATE-N`, the name given to the old local copy of a volume
/// after it has moved to another node.
const MOVES_MAX: usize = 1_000;
/// File in a volume's directory that is locked during an import.
const IMPORTING: &str = "importing";

/// Size and age of a volume's content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes on disk.
    pub bytes: u64,
    /// Time of the last change to a file or folder.
    pub changed: Nanos,
    /// True if every entry was counted. Otherwise `bytes` is a lower bound.
    pub whole: bool,
}

impl Volumes {
    /// Writes a volume's content as a tar: the folder itself, then everything below it, sorted by
    /// name. Unchanged content always gives identical bytes.
    pub fn export<W: Write>(&self, name: &str, out: W) -> Result<W, Error> {
        let volume = self.find(name)?;
        let step = || format!("export volume {name}");
        let memory = self.memory_share([&volume.labels])?;
        // The lock only protects against `volume rm`. Do without it if the disk cannot be written.
        let reading = File::create(self.data.join(name).join(READING)).ok();
        reading.as_ref().map_or(Ok(()), File::lock_shared).step(step)?;
        let path = self.prepare(&volume)?.canonicalize().step(step)?;
        let (Some(parent), Some(last)) = (path.parent(), path.file_name()) else {
            return Err(Error::Invalid {
                reason: format!("volume {name} is the host's root directory and cannot be exported"),
            });
        };
        let parent = OwnedFd::from(File::open(parent).step(step)?);
        let written = diff::write_within(&parent, last, memory, out).step(step);
        self.unmount_unused(&volume)?;
        written
    }

    /// Unpacks a tar archive, optionally compressed, into a volume. Files in the archive replace
    /// existing ones, and all other files are kept. Fails if the volume is being moved to another
    /// node, because the imported files would not be transferred.
    pub fn import(&self, name: &str, input: impl Read + Send) -> Result<(), Error> {
        self.import_filtered(name, input, Some)
    }

    /// Like [`Self::import`], but skips device nodes and privileged extended attributes.
    pub fn import_confined(&self, name: &str, input: impl Read + Send) -> Result<(), Error> {
        self.import_filtered(name, input, unpack::confined)
    }

    fn import_filtered(&self, name: &str, mut input: impl Read + Send, filter: Filter) -> Result<(), Error> {
        let volume = self.find(name)?;
        let memory = self.memory_share([&volume.labels])?;
        let path = self.data.join(name).join(IMPORTING);
        let mark = File::create(&path).step(|| format!("create {}", path.display()))?;
        if mark.try_lock().is_err() {
            return Err(importing(name));
        }
        self.begin_change(name)?;
        let path = self.prepare(&volume)?;
        let is_empty = |entries: fs::ReadDir| entries.flatten().all(|entry| entry.file_name() == "lost+found");
        if fs::read_dir(&path).is_ok_and(is_empty) {
            kernel::file::replace(&self.data.join(name).join(PARTIAL), b"")
                .step(|| format!("record the import into volume {name}"))?;
        }
        let unpacked = unpack::import(&path, &self.data.join(name), &mut input, filter, memory)
            .step(|| format!("unpack the archive into volume {name}"));
        self.unmount_unused(&volume)?;
        unpacked?;
        self.remove_marker(name, PARTIAL)?;
        self.renew_identity(name)
    }

    /// Removes the staging directory that a killed import left in a volume's `folder`.
    pub(super) fn sweep_import(folder: &Path) -> Result<(), Error> {
        let staging = folder.join(unpack::STAGING);
        if staging.exists()
            && let Ok(lock) = File::open(folder.join(IMPORTING))
            && lock.try_lock().is_ok()
        {
            image::store::remove_tree(&staging).step(|| format!("remove {}", staging.display()))?;
        }
        Ok(())
    }

    /// Returns true if an import into the empty volume has not succeeded, and no container has
    /// used the volume since.
    pub fn is_partial(&self, name: &str) -> bool {
        is_name(name) && self.data.join(name).join(PARTIAL).exists()
    }

    /// Returns true if an import was killed, or has failed, between its first and its last rename.
    pub(super) fn is_mixed(&self, name: &str) -> bool {
        is_name(name) && self.data.join(name).join(unpack::MIXED).exists() && !self.is_importing(name)
    }

    /// Like [`Self::import`], but creates the volume if it does not exist. A new volume appears
    /// only when it is complete, because a service may be waiting to start with it.
    pub fn import_or_create(&self, name: &str, input: impl Read + Send) -> Result<(), Error> {
        match self.find(name) {
            Err(Error::NotFound { .. }) => self.install(name, &BTreeMap::new(), "", input).map(drop),
            found => {
                let folder = self.data.join(found?.name).join("_data");
                fs::create_dir_all(&folder).step(|| format!("create {}", folder.display()))?;
                self.import(name, input)
            }
        }
    }

    /// Returns an error to report if the volume is being imported or exported.
    pub(super) fn in_transfer(&self, name: &str) -> Option<Error> {
        let mark = File::open(self.data.join(name).join(READING));
        if mark.is_ok_and(|mark| matches!(mark.try_lock(), Err(fs::TryLockError::WouldBlock))) {
            return Some(Error::Invalid {
                reason: format!("volume {name} is being exported, copied or backed up: wait until that ends"),
            });
        }
        self.is_importing(name).then(|| importing(name))
    }

    /// Returns true while content is unpacked into a volume.
    pub fn is_importing(&self, name: &str) -> bool {
        let mark = File::open(self.data.join(name).join(IMPORTING));
        mark.is_ok_and(|mark| matches!(mark.try_lock(), Err(fs::TryLockError::WouldBlock)))
    }

    pub(super) fn unmount_unused(&self, volume: &Volume) -> Result<(), Error> {
        if self.users(&volume.name)?.is_empty() { self.unmount(volume) } else { Ok(()) }
    }

    /// Atomically creates a volume from a tar stream. Reads from `input` must fail if the data is
    /// corrupt.
    ///
    /// `mark` is a string that identifies the transferred data. [`Self::arrived`] returns it until
    /// the volume is first used.
    pub fn install(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        mark: &str,
        mut input: impl Read + Send,
    ) -> Result<Volume, Error> {
        check_name(name)?;
        let volume = self.described(name, labels, &BTreeMap::new(), "");
        let memory = self.memory_share([labels])?;
        self.write_new(&volume, |draft| {
            unpack::unpack(File::open(draft.join("_data"))?.into(), &mut input, Some, memory.fresh())?;
            fs::write(draft.join(ARRIVED), mark)?;
            File::open(draft.join(ARRIVED))?.sync_all()?;
            // Flush the unpacked files to disk with one `syncfs`, because that is faster than an
            // `fsync` for each file.
            nix::unistd::syncfs(File::open(draft)?).map_err(io::Error::from)
        })?;
        self.renew_identity(name)?;
        Ok(volume)
    }

    /// Like [`Self::install`], but takes the content by renaming the durable directory `content`,
    /// which must be below [`Self::shadows`]. See also [`Self::is_stand_in`].
    pub fn install_folder(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        mark: &str,
        content: &Path,
        is_stand_in: bool,
    ) -> Result<(), Error> {
        check_name(name)?;
        self.write_new(&self.described(name, labels, &BTreeMap::new(), ""), |draft| {
            if is_stand_in {
                kernel::file::replace(&draft.join(STAND_IN), name.as_bytes())?;
            }
            fs::write(draft.join(ARRIVED), mark)?;
            fs::rename(content, draft.join("_data"))?;
            File::open(draft.join(ARRIVED))?.sync_all()
        })?;
        self.renew_identity(name)
    }

    /// Returns the directory for this host's copies of other hosts' volumes.
    pub fn shadows(&self) -> std::path::PathBuf {
        self.data.join(".mirrors")
    }

    /// For a volume received from another host, returns the identifier that [`Self::install`]
    /// stored with it. Returns `None` once the volume has been used.
    pub fn arrived(&self, name: &str) -> Result<Option<String>, Error> {
        if !is_name(name) {
            return Ok(None);
        }
        let path = self.data.join(name).join(ARRIVED);
        absent(fs::read_to_string(&path)).step(|| format!("read {}", path.display()))
    }

    /// Marks a volume as moving to the node `to`, so that no container starts with it. `None`
    /// removes the mark. Running containers are not affected.
    pub fn set_leaving(&self, name: &str, to: Option<&str>) -> Result<(), Error> {
        let _lock = self.lock(name)?;
        let path = self.data.join(name).join(LEAVING);
        let spare = self.markers.join(name);
        let done = match to {
            Some(to) if self.leaving(name).as_deref() == Some(to) => Ok(()),
            Some(to) => kernel::file::replace(&path, to.as_bytes())
                .or_else(|_| fs::create_dir_all(&self.markers).and_then(|()| fs::write(&spare, to))),
            None => [&spare, &path].into_iter().filter(|marker| marker.exists()).try_for_each(fs::remove_file),
        };
        done.step(|| format!("update the move marker {} of volume {name}", path.display()))
    }

    /// Returns the node that a volume's content is being moved to.
    pub fn leaving(&self, name: &str) -> Option<String> {
        self.read_leaving(name).ok().flatten()
    }

    fn read_leaving(&self, name: &str) -> io::Result<Option<String>> {
        match absent(fs::read_to_string(self.data.join(name).join(LEAVING))) {
            Ok(Some(to)) => Ok(Some(to)),
            other => absent(fs::read_to_string(self.markers.join(name)))?.map_or(other, |to| Ok(Some(to))),
        }
    }

    /// Returns the time since which a volume has been marked as moving without a break.
    pub fn leaving_since(&self, name: &str) -> Option<u128> {
        let marker =
            fs::metadata(self.data.join(name).join(LEAVING)).or_else(|_| fs::metadata(self.markers.join(name)));
        Some(marker.ok()?.modified().ok()?.duration_since(std::time::UNIX_EPOCH).ok()?.as_nanos())
    }

    /// Records that a container is about to use a volume. Fails if the volume is being moved.
    pub(super) fn begin_use(&self, name: &str) -> Result<(), Error> {
        self.begin_change(name)?;
        if self.is_importing(name) { Ok(()) } else { self.remove_marker(name, PARTIAL) }
    }

    /// Deletes the marker file that flags a volume as newly received from another node. Fails if
    /// the volume is being moved to another node.
    fn begin_change(&self, name: &str) -> Result<(), Error> {
        if let Some(to) = self.read_leaving(name).step(|| format!("read the move marker of volume {name}"))? {
            return Err(Error::Leaving { name: name.to_owned(), to });
        }
        self.refuse_stand_in(name)?;
        self.remove_marker(name, ARRIVED)
    }

    /// Ends the protection of a volume that stands in for a standby copy, if it has that.
    pub fn end_stand_in(&self, name: &str) -> Result<(), Error> {
        if self.is_stand_in(name) { self.remove_marker(name, STAND_IN) } else { Ok(()) }
    }

    /// Returns true if the volume stands in for a standby copy. It then refuses containers, imports
    /// and its removal.
    pub fn is_stand_in(&self, name: &str) -> bool {
        is_name(name) && fs::read_to_string(self.data.join(name).join(STAND_IN)).is_ok_and(|own| own == name)
    }

    /// Fails with [`Error::StandIn`] for a volume that stands in for a standby copy.
    pub fn refuse_stand_in(&self, name: &str) -> Result<(), Error> {
        let marker = || self.data.join(name).join(STAND_IN);
        if self.is_stand_in(name) { Err(Error::StandIn { name: name.to_owned(), marker: marker() }) } else { Ok(()) }
    }

    pub(super) fn remove_marker(&self, name: &str, marker: &str) -> Result<(), Error> {
        let folder = self.data.join(name);
        let removed = fs::remove_file(folder.join(marker)).and_then(|()| kernel::file::sync_folder(&folder));
        kernel::file::absent(removed).map(drop).step(|| format!("record that volume {name} is used"))
    }

    /// Renames the local copy of a volume after its data has moved to the node `to`, and returns
    /// the new name. For example, `data` becomes `data.moved-2026-12-20`. The rename is atomic, so
    /// an interrupted move can safely be run again.
    pub fn retire(&self, name: &str, to: &str) -> Result<String, Error> {
        if name.contains(RETIRED) {
            // The volume already has its `.moved-` name, because an earlier call was interrupted
            // after renaming it. Only the remaining steps are needed.
            return self.finish_retiring(name, to).map(|()| name.to_owned());
        }
        let lock = self.lock(name)?;
        let new = self.dated_name(name, RETIRED)?;
        fs::rename(self.data.join(name), self.data.join(&new))
            .and_then(|()| kernel::file::sync_folder(&self.data))
            .step(|| format!("rename volume {name} to {new}"))?;
        self.forget_identity(name)?;
        // This marker exists only if the data disk could not store it.
        let _ = fs::rename(self.markers.join(name), self.markers.join(&new));
        drop(lock);
        self.finish_retiring(&new, to)?;
        Ok(new)
    }

    /// Returns an unused name of the form `NAME` `INFIX` `DATE[-N]`.
    pub(super) fn dated_name(&self, name: &str, infix: &str) -> Result<String, Error> {
        let day = rfc3339(kernel::time::now());
        let first = format!("{name}{infix}{}", day.get(..10).unwrap_or("earlier"));
        let next = |number: usize| if number == 1 { first.clone() } else { format!("{first}-{number}") };
        let free = (1..=MOVES_MAX).map(next).find(|new| !self.data.join(new).exists());
        let new = free.ok_or_else(|| Error::Invalid { reason: format!("too many volumes are called {first}") })?;
        check_name(&new)?;
        Ok(new)
    }

    fn finish_retiring(&self, name: &str, to: &str) -> Result<(), Error> {
        // Clear the list of containers that use this volume. They refer to it by its old name, so
        // they no longer use the renamed copy.
        let _ = fs::remove_dir_all(self.data.join(name).join("users"));
        self.label(name, MOVED_AT, &kernel::time::now_ms().to_string())?;
        self.label(name, MOVED, to)?;
        self.set_leaving(name, None)
    }

    /// For a volume that was moved away from this host, returns the destination node and the time
    /// of the move in Unix milliseconds. Returns `None` if a volume called `name` exists here, or
    /// if no renamed copy (`NAME.moved-DATE`) remains to provide the answer.
    pub fn moved_to(&self, name: &str) -> Result<Option<(String, u64)>, Error> {
        if self.read(name)?.is_some() {
            return Ok(None);
        }
        let prefix = format!("{name}{RETIRED}");
        let old = self.list()?.into_iter().filter(|volume| volume.name.starts_with(&prefix));
        let moves = old.filter_map(|volume| {
            Some((volume.labels.get(MOVED)?.clone(), volume.labels.get(MOVED_AT)?.parse::<u64>().ok()?))
        });
        Ok(moves.max_by_key(|(_, at)| *at))
    }

    /// Returns the volumes that are moving away, each with its destination node.
    pub fn all_leaving(&self) -> Result<BTreeMap<String, String>, Error> {
        // Read the directory names instead of calling `list`, because `list` fails if any volume
        // has a corrupt `volume.json`.
        let Some(entries) = absent(fs::read_dir(&self.data)).step(|| format!("list {}", self.data.display()))? else {
            return Ok(BTreeMap::new());
        };
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let named = names.filter(|name| is_name(name));
        Ok(named.filter_map(|name| self.leaving(&name).map(|to| (name, to))).collect())
    }

    /// Returns true if no container uses the volume and its folder is empty. Returns false for
    /// every volume with driver options.
    pub fn is_unused(&self, volume: &Volume) -> Result<bool, Error> {
        if volume.options.is_empty() && self.users(&volume.name)?.is_empty() {
            let path = self.path(volume);
            return Ok(fs::read_dir(&path).step(|| format!("read {}", path.display()))?.next().is_none());
        }
        Ok(false)
    }

    /// Measures a volume's content. Stops at `deadline` and returns what was counted until then.
    pub fn usage(&self, volume: &Volume, deadline: Instant) -> Usage {
        let mut usage = Usage::default();
        if matches!(options::parse(&volume.options), Ok(Source::Mount { .. })) {
            return Usage::default();
        }
        let mut count = 0;
        let mut space = UsedSpace::default();
        usage.whole = kernel::file::walk(&self.path(volume), |found| {
            let changed = found.mtime().saturating_mul(1_000_000_000).saturating_add(found.mtime_nsec());
            usage.changed = usage.changed.max(Nanos::try_from(changed).unwrap_or(0));
            space.add(found);
            count += 1;
            count <= ENTRIES_MAX && Instant::now() <= deadline
        });
        Usage { bytes: space.bytes, ..usage }
    }
}

/// The disk space of files, in which a file with several hard links counts once.
#[derive(Default)]
pub(super) struct UsedSpace {
    pub(super) bytes: u64,
    /// The devices and inodes of up to [`ENTRIES_MAX`] such files.
    linked: HashSet<(u64, u64)>,
}

impl UsedSpace {
    pub(super) fn add(&mut self, file: &fs::Metadata) {
        let inode = (file.dev(), file.ino());
        if file.is_dir() || self.linked.contains(&inode) {
            return;
        }
        let is_noted = file.nlink() > 1 && self.linked.len() < ENTRIES_MAX && self.linked.insert(inode);
        // Each link of a further file counts for its fraction.
        self.bytes += file.blocks() * 512 / if is_noted { 1 } else { file.nlink().max(1) };
    }
}

pub(super) fn importing(name: &str) -> Error {
    Error::Invalid { reason: format!("content is being unpacked into volume {name}: wait until that has ended") }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{make, scratch};
    use super::unpack::TAR_BLOCK_BYTES;
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn tar_round_trip_preserves_modes_and_links() {
        let (root, volumes) = scratch("export");
        let from = volumes.path(&make(&volumes, "data"));
        fs::create_dir(from.join("sub")).expect("writable");
        fs::write(from.join("sub/a"), "hello").expect("writable");
        fs::set_permissions(from.join("sub/a"), fs::Permissions::from_mode(0o640)).expect("permitted");
        fs::hard_link(from.join("sub/a"), from.join("b")).expect("linkable");
        std::os::unix::fs::symlink("/etc/passwd", from.join("out")).expect("linkable");
        fs::set_permissions(&from, fs::Permissions::from_mode(0o700)).expect("permitted");
        let tar = volumes.export("data", Vec::new()).expect("readable");
        assert_eq!(volumes.export("data", Vec::new()).expect("readable"), tar, "the same content gives the same bytes");
        let copy = volumes.install("copy", &BTreeMap::new(), "mark", tar.as_slice()).expect("unpacked");
        let to = volumes.path(&copy);
        assert_eq!(fs::read_to_string(to.join("b")).expect("there"), "hello");
        assert_eq!(fs::metadata(to.join("b")).expect("there").nlink(), 2);
        assert_eq!(fs::metadata(to.join("sub/a")).expect("there").mode() & 0o7777, 0o640);
        assert_eq!(fs::metadata(&to).expect("there").mode() & 0o7777, 0o700);
        assert_eq!(fs::read_link(to.join("out")).expect("a link"), Path::new("/etc/passwd"));
        // An import overwrites the files that are in the archive and keeps all other files.
        fs::write(to.join("b"), "changed").expect("writable");
        fs::write(to.join("own"), "kept").expect("writable");
        volumes.import("copy", tar.as_slice()).expect("unpacked");
        assert_eq!(fs::read_to_string(to.join("b")).expect("there"), "hello");
        assert_eq!(fs::read_to_string(to.join("own")).expect("there"), "kept");
        assert!(volumes.import("copy", &b"no tar, and long enough to look like none at all"[..]).is_err());
        assert!(volumes.install("half", &BTreeMap::new(), "", &tar[..700]).is_err());
        assert!(volumes.find("half").is_err(), "a failed install leaves no volume");
        fs::remove_dir_all(root).expect("removable");
    }

    #[test]
    fn moving_volume_is_unusable_and_its_old_copy_is_renamed() {
        let (root, volumes) = scratch("leaving");
        let volume = make(&volumes, "data");
        fs::write(volumes.path(&volume).join("a"), "hello").expect("writable");
        volumes.set_leaving("data", Some("n2")).expect("writable");
        assert!(matches!(volumes.acquire(&volume, "c1"), Err(Error::Leaving { to, .. }) if to == "n2"));
        volumes.set_leaving("data", None).expect("writable");
        let unreadable = root.join("data/volumes/data").join(LEAVING);
        fs::create_dir(&unreadable).expect("writable");
        assert!(matches!(volumes.acquire(&volume, "c1"), Err(Error::Io { .. })));
        fs::remove_dir(unreadable).expect("removable");
        volumes.acquire(&volume, "c1").expect("it stays");
        let old = volumes.retire("data", "n2").expect("renamed");
        assert!(old.starts_with("data.moved-2"), "{old}");
        let kept = volumes.find(&old).expect("there");
        assert_eq!((kept.name.as_str(), kept.labels[MOVED].as_str()), (old.as_str(), "n2"));
        assert_eq!(fs::read_to_string(volumes.path(&kept).join("a")).expect("there"), "hello");
        let (to, first) = volumes.moved_to("data").expect("readable").expect("it moved");
        assert_eq!(to, "n2");
        let _ = make(&volumes, "data");
        assert_eq!(volumes.moved_to("data").expect("readable"), None, "it is here again");
        assert_eq!(volumes.retire("data", "n3").expect("renamed"), format!("{old}-2"));
        assert!(matches!(volumes.moved_to("data"), Ok(Some((to, at))) if to == "n3" && at >= first));
        fs::remove_dir_all(root).expect("removable");
    }

    /// A stream that checks on every read or write that the volume cannot be removed.
    struct Remover<'a, T>(&'a Volumes, T);

    impl<T: Read> Read for Remover<'_, T> {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            assert!(matches!(self.0.remove("data"), Err(Error::Invalid { .. })));
            self.1.read(out)
        }
    }

    impl<T: Write> Write for Remover<'_, T> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            assert!(matches!(self.0.remove("data"), Err(Error::Invalid { .. })));
            self.1.write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            self.1.flush()
        }
    }

    #[test]
    fn transfer_blocks_removal_and_truncated_tar_fails() {
        let (root, volumes) = scratch("passing");
        let volume = make(&volumes, "data");
        fs::write(volumes.path(&volume).join("a"), "hello").expect("writable");
        let tar = volumes.export("data", Remover(&volumes, Vec::new())).expect("readable").1;
        volumes.import("data", Remover(&volumes, tar.as_slice())).expect("unpacked");
        // Truncate after the last entry, so that only the final zero blocks are missing.
        let whole = tar.iter().rposition(|byte| *byte != 0).expect("a file") / TAR_BLOCK_BYTES + 1;
        for cut in [0, whole * TAR_BLOCK_BYTES] {
            let error = volumes.import("data", &tar[..cut]).expect_err("it was cut");
            assert!(std::error::Error::source(&error).is_some_and(|why| why.to_string().contains("cut")), "{error:?}");
        }
        let _ = volumes.remove("data").expect("no transfer is running");
        fs::remove_dir_all(root).expect("removable");
    }

    #[test]
    fn arrival_mark_is_cleared_on_first_use() {
        let (root, volumes) = scratch("arrived");
        let tar = volumes.export(&make(&volumes, "data").name, Vec::new()).expect("readable");
        let copy = volumes.install("copy", &BTreeMap::new(), "7 abc", tar.as_slice()).expect("unpacked");
        assert_eq!(volumes.arrived("copy").unwrap().as_deref(), Some("7 abc"));
        volumes.acquire(&copy, "c1").expect("writable");
        assert_eq!(volumes.arrived("copy").unwrap(), None);
        fs::remove_dir_all(root).expect("removable");
    }

    #[test]
    fn an_import_merges_the_whole_archive_or_nothing() {
        let (root, volumes) = scratch("staged");
        let fill = |name: &str, files: [&str; 4]| {
            let folder = volumes.path(&make(&volumes, name));
            for file in files.map(|file| folder.join(file)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, name).unwrap();
            }
            folder
        };
        let files = ["both/file", "link/file", "was-directory", "was-file/file"];
        fill("new", files);
        let content = fill("old", ["both/file", "both/own", "was-directory/file", "was-file"]);
        std::os::unix::fs::symlink(&root, content.join("link")).unwrap();
        let tar = volumes.export("new", Vec::new()).unwrap();
        let snapshot = || diff::write(&content, diff::Form::Whole, Vec::new()).unwrap();
        let before = snapshot();
        let end = tar.iter().rposition(|byte| *byte != 0).unwrap();
        assert!(volumes.import("old", &tar[..end]).is_err());
        assert!(snapshot() == before && !content.with_file_name(unpack::STAGING).exists());

        volumes.import("old", tar.as_slice()).unwrap();
        assert_eq!(files.map(|file| fs::read_to_string(content.join(file)).unwrap()), ["new"; 4]);
        assert_eq!(fs::read_to_string(content.join("both/own")).unwrap(), "old");
        assert!(!root.join("file").exists(), "the symlink is replaced, not followed");

        let killed = content.with_file_name(unpack::STAGING);
        fs::create_dir(&killed).unwrap();
        volumes.sweep().unwrap();
        assert!(!killed.exists());
        fs::remove_dir_all(root).unwrap();
    }
}
