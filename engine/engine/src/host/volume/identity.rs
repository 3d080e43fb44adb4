//! Remembers the identities of volumes and host folders, and so notices when one loses its data.
//!
//! The files in `data/volume-identities` lie outside of the volumes and of the replicated table, so
//! they survive the loss of either. A volume has one from its first [check](Volumes::check) on. An
//! absolute path in place of a volume's name stands for a host folder.

use super::{Volumes, unpack};
use crate::host::roots::{DataUnmounted, check_mounted, mount_point, recorded_mount};
use crate::volume::identity::{self, Content, DataLoss, Identity, Integrity, VERSION};
use crate::volume::{Error, MAY_BE_EMPTY, Step, Volume, is_name};
use kernel::file::{self, FileError, absent};
use std::fs::{self, DirEntry};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// The file beside the identities that holds the mount point of the volumes' disk.
const DISK_MOUNT: &str = ".mount";

impl Volumes {
    /// Fails if the volumes or the data directory had their own disk at the last call, which is not
    /// mounted. Ask this before storing new data, which the disk would hide once it is back.
    pub fn check_disk(&self) -> Result<(), DataUnmounted> {
        self.roots.check_data_disk()?;
        check_mounted(&self.data, self.identities.join(DISK_MOUNT))
    }

    /// Like [`Self::check_disk`], but records nothing. Ask this before saying that a volume does
    /// not exist.
    pub(crate) fn require_disk(&self) -> Result<(), Error> {
        recorded_mount(&self.roots.data, &self.roots.data_mount_record())
            .and_then(|_| recorded_mount(&self.data, &self.identities.join(DISK_MOUNT)))
            .map(drop)
            .map_err(io::Error::other)
            .step(|| "open the volumes".to_owned())
    }

    /// Returns whether a volume still has the data that it had at the last check. Ask this before
    /// a copy of the volume replaces an older one.
    pub fn check(&self, name: &str) -> Integrity {
        self.check_allowing(name, false)
    }

    /// Like [`Self::check`]. With `may_be_empty`, the volume counts as if it had the label
    /// [`MAY_BE_EMPTY`].
    pub fn check_allowing(&self, name: &str, may_be_empty: bool) -> Integrity {
        if self.is_mixed(name) {
            return Integrity::Lost(DataLoss::Mixed);
        }
        let known = match file::load::<Identity>(&self.identity_file(name)) {
            Ok(known) => Some(known).filter(|known| known.version == VERSION),
            Err(error) if error.is_missing() || matches!(error, FileError::Malformed { .. }) => None,
            // A new identity would hide a loss.
            Err(_) => return Integrity::Lost(DataLoss::Unreadable),
        };
        let volume = is_name(name).then(|| self.read_on_any_disk(name).ok()?).flatten();
        let may_be_empty = may_be_empty || volume.as_ref().is_some_and(Volume::may_be_empty);
        let (integrity, next) = identity::compare(known.as_ref(), self.identify(name, volume.as_ref()), may_be_empty);
        // The backup of a host folder comes back as new files in it, which must end the loss.
        let next = next.map(|next| Identity { emptied: next.emptied.filter(|_| volume.is_some()), ..next });
        // The hooks of a backup may write a dump into an empty volume, and remove it again.
        let was_empty = known.as_ref().is_some_and(|known| known.content == Content::Empty);
        let is_dump = || was_empty && volume.is_some() && self.in_transfer(name).is_some();
        if let Some(next) = next.filter(|next| Some(next) != known.as_ref() && !is_dump()) {
            // A full disk must not hide the answer. The next check repeats the write.
            self.store_identity(name, &next).ok();
        }
        integrity
    }

    /// Records that a volume has no data yet, so that its absence is no loss. Returns false, and
    /// changes nothing, if it has lost its data before.
    pub fn announce(&self, name: &str) -> Result<bool, Error> {
        if self.check(name).known_loss().is_some() {
            return Ok(false);
        }
        self.store_identity(name, &Identity { version: VERSION, ..Identity::default() }).map(|()| true)
    }

    /// Takes the present content of a volume for its data. With `may_be_empty`, also sets the label
    /// [`MAY_BE_EMPTY`]. Returns false if that changes nothing.
    pub fn adopt(&self, name: &str, may_be_empty: bool) -> Result<bool, Error> {
        if may_be_empty && name.starts_with('/') {
            let reason = format!("{name} is a host folder, which has no labels: leave out --may-be-empty");
            return Err(Error::Invalid { reason });
        }
        if is_name(name) {
            self.require_disk()?;
        }
        let is_lost = matches!(self.check(name), Integrity::Lost(_));
        let needs_label = may_be_empty && !self.find(name)?.may_be_empty();
        if needs_label {
            self.label(name, MAY_BE_EMPTY, "true")?;
        }
        if is_lost {
            self.renew_identity(name)?;
        }
        Ok(is_lost || needs_label)
    }

    /// Forgets the identity of a volume that was removed or renamed on purpose.
    pub fn forget_identity(&self, name: &str) -> Result<(), Error> {
        let path = self.identity_file(name);
        if !path.exists() {
            return Ok(());
        }
        let removed = file::remove(&path).and_then(|()| file::sync_folder(&self.identities));
        removed.step(|| format!("forget the identity of volume {name}"))
    }

    /// Remembers the content that was just put into a volume on purpose.
    pub(super) fn renew_identity(&self, name: &str) -> Result<(), Error> {
        if is_name(name) {
            self.remove_marker(name, unpack::MIXED)?;
        }
        self.forget_identity(name)?;
        self.check(name);
        Ok(())
    }

    /// Checks a volume that has an identity, before a container can fill it again.
    pub(super) fn check_before_use(&self, volume: &Volume) {
        if !volume.is_anonymous() && self.identity_file(&volume.name).exists() {
            self.check(&volume.name);
        }
    }

    /// Reads the top folder of a volume.
    pub fn content(&self, name: &str) -> Result<Content, Error> {
        let volume = match self.find(name) {
            Err(Error::NotFound { .. }) => None,
            found => Some(found?),
        };
        if volume.as_ref().is_some_and(|volume| self.is_elsewhere(volume)) {
            return Ok(Content::Empty);
        }
        let Some(path) = self.folder(name, volume.as_ref()) else { return Ok(Content::Absent) };
        read_top(&path, |_| true).step(|| format!("read {}", path.display()))
    }

    fn folder(&self, name: &str, volume: Option<&Volume>) -> Option<PathBuf> {
        volume.map(|volume| self.path(volume)).or_else(|| name.starts_with('/').then(|| name.into()))
    }

    fn identify(&self, name: &str, volume: Option<&Volume>) -> Identity {
        let nothing = Identity { version: VERSION, ..Identity::default() };
        // Such a volume is mounted only while it is used, and the mount fails without its disk.
        if volume.is_some_and(|volume| self.is_elsewhere(volume)) {
            return Identity { content: Content::Empty, ..nothing };
        }
        let Some(path) = self.folder(name, volume) else { return nothing };
        // Data that cannot be read must not replace a copy either.
        let content = read_top(&path, is_data).unwrap_or(Content::Absent);
        let folder = fs::metadata(&path).ok().map(|found| {
            let age = found.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            (found.ino(), age.and_then(|age| age.as_nanos().try_into().ok()))
        });
        let mount = mount_point(&path);
        Identity {
            content: if self.is_partial(name) { content.min(Content::Empty) } else { content },
            created: volume.filter(|volume| volume.options.is_empty()).map(|volume| volume.created),
            is_on_data_disk: mount == mount_point(&self.identities),
            mount,
            folder,
            ..nothing
        }
    }

    fn identity_file(&self, name: &str) -> PathBuf {
        match is_name(name) {
            true => self.identities.join(name),
            false => self.identities.join(format!("@{:016x}", text::hash::fnv64(name.bytes()))),
        }
    }

    fn store_identity(&self, name: &str, identity: &Identity) -> Result<(), Error> {
        let write = || -> io::Result<()> {
            if absent(fs::metadata(&self.identities))?.is_none() {
                fs::create_dir_all(&self.identities)?;
                self.identities.parent().map_or(Ok(()), file::sync_folder)?;
            }
            file::replace(&self.identity_file(name), &serde_json::to_vec(identity)?)
        };
        write().step(|| format!("store the identity of volume {name}"))
    }
}

/// Returns the content of a folder in which only the entries for which `counts` holds matter.
fn read_top(path: &Path, counts: fn(&DirEntry) -> bool) -> io::Result<Content> {
    let has_entry = |entries: fs::ReadDir| -> io::Result<bool> {
        for entry in entries {
            let entry = entry?;
            if entry.file_name() != "lost+found" && counts(&entry) {
                return Ok(true);
            }
        }
        Ok(false)
    };
    match fs::read_dir(path).and_then(has_entry) {
        Ok(true) => Ok(Content::Filled),
        Ok(false) => Ok(Content::Empty),
        Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotADirectory) => {
            Ok(Content::Filled)
        }
        Err(error) if file::is_missing(&error) => Ok(Content::Absent),
        Err(error) => Err(error),
    }
}

/// Returns false for the files that a program removes when it stops.
fn is_data(entry: &DirEntry) -> bool {
    let is_channel = entry.file_type().is_ok_and(|kind| kind.is_socket() || kind.is_fifo());
    !is_channel && entry.path().extension().is_none_or(|ending| ending != "pid" && ending != "lock")
}

#[cfg(test)]
mod tests {
    use super::super::tests::{make, scratch};
    use super::*;

    #[test]
    fn an_emptied_volume_stays_lost_until_its_content_is_adopted() {
        let (root, volumes) = scratch("emptied");
        assert_eq!(volumes.check("data"), Integrity::Unknown);
        assert!(volumes.announce("data").unwrap());
        assert_eq!(volumes.check("data"), Integrity::Pending);
        let volume = make(&volumes, "data");
        let put = |name: &str| fs::write(volumes.path(&volume).join(name), "one").unwrap();
        let take = |name: &str| fs::remove_file(volumes.path(&volume).join(name)).unwrap();
        for (name, is_loss) in [("server.pid", false), ("rows", true)] {
            put(name);
            assert_eq!(volumes.check("data"), Integrity::Intact);
            take(name);
            // A container starts, and fills the volume again.
            volumes.prepare(&volume).unwrap();
            put(name);
            assert_eq!(volumes.check("data").loss(), is_loss.then_some(DataLoss::Emptied));
            take(name);
        }
        assert_eq!([(); 2].map(|()| volumes.adopt("data", true).unwrap()), [true, false]);
        put("rows");
        assert_eq!(volumes.check("data"), Integrity::Intact);
        take("rows");
        assert_eq!(volumes.check("data"), Integrity::Intact, "it has the label");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn an_emptied_host_folder_is_intact_once_its_files_are_back() {
        let (root, volumes) = scratch("host-folder");
        let folder = root.join("site");
        let name = folder.to_str().unwrap();
        fs::create_dir(&folder).unwrap();
        for _ in 0..2 {
            fs::write(folder.join("index"), "one").unwrap();
            assert_eq!(volumes.check(name), Integrity::Intact);
            fs::remove_file(folder.join("index")).unwrap();
            assert_eq!(volumes.check(name).loss(), Some(DataLoss::Emptied));
        }
        assert!(volumes.adopt(name, false).unwrap());
        assert_eq!(volumes.check(name), Integrity::Intact);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_dump_that_exists_only_during_a_backup_is_no_loss() {
        let (root, volumes) = scratch("dump");
        let dump = volumes.path(&make(&volumes, "data")).join("dump");
        assert_eq!(volumes.check("data"), Integrity::Intact);
        let held = volumes.hold("data").unwrap();
        fs::write(&dump, "rows").unwrap();
        assert_eq!(volumes.check("data"), Integrity::Intact);
        fs::remove_file(&dump).unwrap();
        drop(held);
        assert_eq!(volumes.check("data"), Integrity::Intact);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_half_merged_volume_is_unusable_until_it_is_imported_again_or_adopted() {
        let (root, volumes) = scratch("mixed");
        let volume = make(&volumes, "data");
        let good = volumes.export("data", Vec::new()).unwrap();
        assert!(volumes.import("data", &good[..0]).is_err());
        assert_eq!(volumes.check("data"), Integrity::Intact, "no file was renamed");
        for is_adopted in [false, true] {
            // The step that removes the marker is left out, as after a kill.
            unpack::import(
                &volumes.path(&volume),
                &volumes.data.join("data"),
                &mut good.as_slice(),
                Some,
                Default::default(),
            )
            .unwrap();
            assert_eq!(volumes.check("data").loss(), Some(DataLoss::Mixed));
            assert!(matches!(volumes.acquire(&volume, "c1"), Err(Error::Mixed { .. })));
            match is_adopted {
                true => assert!(volumes.adopt("data", false).unwrap()),
                false => volumes.import("data", good.as_slice()).unwrap(),
            }
            assert_eq!(volumes.check("data"), Integrity::Intact);
        }
        volumes.acquire(&volume, "c1").unwrap();
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn only_a_disk_of_their_own_is_remembered_for_the_volumes() {
        let (root, volumes) = scratch("own-disk");
        make(&volumes, "data");
        let record = volumes.identities.join(DISK_MOUNT);
        fs::create_dir_all(&volumes.identities).unwrap();
        let remember = |mount: PathBuf| fs::write(&record, mount.as_os_str().as_encoded_bytes()).unwrap();
        remember(volumes.data.canonicalize().unwrap());
        assert!(volumes.check_disk().is_err());
        remember(mount_point(&volumes.data).unwrap());
        assert!(volumes.check_disk().is_ok() && !record.exists(), "the data folder may move elsewhere");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn no_volume_is_created_while_the_disk_of_the_data_directory_is_absent() {
        let (root, volumes) = scratch("data-disk");
        let create = |name| volumes.create(name, &[].into(), &[].into());
        let record = root.join("data-mount");
        fs::write(&record, root.join("data").canonicalize().unwrap().as_os_str().as_encoded_bytes()).unwrap();
        assert!(create("data").is_err() && !volumes.data.exists());
        fs::remove_file(&record).unwrap();
        create("data").unwrap();
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn an_old_copy_below_the_mount_point_of_an_absent_disk_is_not_used() {
        let (root, volumes) = scratch("old-copy");
        make(&volumes, "data");
        fs::create_dir_all(&volumes.identities).unwrap();
        let disks =
            [(root.join("data-mount"), root.join("data")), (volumes.identities.join(DISK_MOUNT), volumes.data.clone())];
        for (record, mount) in disks {
            volumes.obtain("", &[].into(), "killed").unwrap();
            fs::write(&record, mount.canonicalize().unwrap().as_os_str().as_encoded_bytes()).unwrap();
            for refused in [
                volumes.find("data").map(drop),
                volumes.require("only-on-the-disk").map(drop),
                volumes.list().map(drop),
                volumes.create("data", &[].into(), &[].into()).map(drop),
                volumes.adopt("data", false).map(drop),
                volumes.remove("data").map(drop),
                volumes.remove("only-on-the-disk").map(drop),
            ] {
                assert!(refused.unwrap_err().to_string().contains("is not mounted"));
            }
            assert!(volumes.list_mounted().unwrap().is_empty());
            volumes.release("data", "c1").and_then(|()| volumes.forget("killed")).expect("containers can be removed");
            fs::remove_file(&record).unwrap();
            volumes.find("data").unwrap();
        }
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_new_volume_does_not_pass_for_a_vanished_one() {
        let (root, volumes) = scratch("vanished");
        let create = || fs::write(volumes.path(&make(&volumes, "data")).join("rows"), "one").unwrap();
        create();
        assert_eq!(volumes.check("data"), Integrity::Intact);
        let tar = volumes.export("data", Vec::new()).unwrap();
        fs::rename(root.join("data/volumes"), root.join("unmounted")).unwrap();
        assert_eq!(volumes.check("data").loss(), Some(DataLoss::Absent));
        assert!(!volumes.announce("data").unwrap(), "a first replica must not hide the loss");
        create();
        assert_eq!(volumes.check("data").loss(), Some(DataLoss::Replaced));
        volumes.import("data", tar.as_slice()).unwrap();
        assert_eq!(volumes.check("data"), Integrity::Intact);
        volumes.remove("data").unwrap();
        assert_eq!(volumes.check("data"), Integrity::Unknown);
        fs::remove_dir_all(root).unwrap();
    }
}
