//! Loop-mounted disks that a test can fill, freeze, or cut off from power.

use crate::{Cmd, Scratch};
use nix::fcntl::{FallocateFlags, fallocate};
use nix::libc;
use nix::mount::{MntFlags, umount2};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The request `EXT4_IOC_SHUTDOWN`, which makes a file system fail all further I/O.
const SHUTDOWN: libc::Ioctl = 0x8004_587d;
/// The flag of [`SHUTDOWN`] that flushes neither data nor the journal.
const NO_LOG_FLUSH: u32 = 2;
/// The block size of the file system, in bytes.
const BLOCK_LEN: i64 = 4096;

/// A file system on a loop device. Its image is in memory, so flushes are fast.
#[derive(Debug)]
pub struct Disk {
    mount_point: PathBuf,
    images: Scratch,
    options: &'static str,
}

impl Disk {
    /// Creates the folder `mount_point` and mounts a new ext4 disk of `mebibytes` MiB on it.
    pub fn new(mount_point: &Path, mebibytes: u64) -> Self {
        let format = Cmd::new("mkfs.ext4").args(["-q", "-F", "-m", "0", "-b", &BLOCK_LEN.to_string()]);
        // With a long commit interval, a missing flush loses data every time.
        Self::formatted(mount_point, mebibytes, format, "loop,commit=600")
    }

    /// Like [`Self::new`], but with XFS, which has reflinks and needs at least 300 MiB.
    pub fn xfs(mount_point: &Path, mebibytes: u64) -> Self {
        Self::formatted(mount_point, mebibytes, Cmd::new("mkfs.xfs").args(["-q", "-m", "reflink=1"]), "loop")
    }

    fn formatted(mount_point: &Path, mebibytes: u64, format: Cmd, options: &'static str) -> Self {
        let disk = Self { mount_point: mount_point.to_owned(), images: Scratch::new("disk"), options };
        let _ = Cmd::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(disk.images.path()).ok();
        File::create(disk.image()).and_then(|file| file.set_len(mebibytes << 20)).expect("the tmpfs is writable");
        let _ = format.arg(disk.image()).ok();
        fs::create_dir(mount_point).expect("the mount point is new");
        disk.mount();
        disk
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Allocates every free block. Call it again to take blocks that were freed since.
    pub fn fill(&self) {
        let file = File::options().create(true).append(true).open(self.filler()).expect("the disk has a free inode");
        // Flushing returns the blocks that ext4 holds for delayed writes and deleted files.
        self.flush();
        let mut chunk = 1 << 30;
        while chunk >= BLOCK_LEN {
            let end = file.metadata().expect("the file is open").len().cast_signed();
            if fallocate(&file, FallocateFlags::empty(), end, chunk).is_err() {
                chunk /= 2;
            }
        }
        self.flush();
    }

    /// Releases the blocks that [`Self::fill`] took.
    pub fn free(&self) {
        fs::remove_file(self.filler()).expect("the disk was filled");
        self.flush();
    }

    /// Writes all cached changes to the disk, so that they survive a power cut.
    pub fn flush(&self) {
        let _ = Cmd::new("sync").arg("--file-system").arg(self.path()).ok();
    }

    /// Blocks all writes until [`Self::thaw`]. A blocked process cannot be killed, so a [`Cmd`]
    /// that writes to this disk outlasts its deadline.
    pub fn freeze(&self) {
        let _ = Cmd::new("fsfreeze").arg("--freeze").arg(self.path()).ok();
    }

    /// Lets writes continue. Does nothing if the disk is not frozen.
    pub fn thaw(&self) {
        let _ = Cmd::new("fsfreeze").arg("--unfreeze").arg(self.path()).attempt();
    }

    /// Makes ext4 find an error, after which it takes no more writes. That cannot be undone.
    pub fn make_read_only(&self) {
        let _ = Cmd::new("mount").args(["-o", "remount,errors=remount-ro"]).arg(self.path()).ok();
        let device = Cmd::new("findmnt").args(["-no", "SOURCE"]).arg(self.path()).ok();
        let trigger = format!("/sys/fs/ext4/{}/trigger_fs_error", device.trim().trim_start_matches("/dev/"));
        fs::write(trigger, "a test").expect("root may write the file");
    }

    /// Keeps an image of the disk for [`Host::return_to_saved_disk`](crate::Host).
    pub fn save(&self) {
        self.freeze();
        let copy = Cmd::new("cp").arg("--sparse=always").arg(self.image()).arg(self.images.join("saved")).run();
        self.thaw();
        let _ = copy.expect_success();
    }

    /// Discards all changes that were not flushed. I/O fails until [`Self::remount`].
    #[expect(unsafe_code, reason = "no library wraps this request")]
    pub(crate) fn shut_down(&self) {
        let folder = File::open(self.path()).expect("the disk is mounted");
        // SAFETY: The descriptor is open, and the request only reads one `u32` from the pointer.
        let result = unsafe { libc::ioctl(folder.as_raw_fd(), SHUTDOWN, std::ptr::from_ref(&NO_LOG_FLUSH)) };
        assert_eq!(result, 0, "failed to shut down {}: {}", self.path().display(), std::io::Error::last_os_error());
        self.thaw();
    }

    /// Mounts the disk again, which replays its journal.
    pub(crate) fn remount(&self) {
        self.mount_copy_of("old");
    }

    /// Mounts the image of [`Self::save`] in place of the disk.
    pub(crate) fn revert(&self) {
        self.mount_copy_of("saved");
    }

    fn mount_copy_of(&self, name: &str) {
        // Any mount namespace on this machine may keep the old file system alive. So mount a copy
        // of the image, and truncate the original to release its memory.
        let old = self.images.join("old");
        fs::rename(self.image(), &old).expect("the image exists");
        let _ = Cmd::new("cp").arg("--sparse=always").arg(self.images.join(name)).arg(self.image()).ok();
        umount2(self.path(), MntFlags::MNT_DETACH).expect("the disk is mounted");
        File::create(&old).and_then(|_| fs::remove_file(&old)).expect("the tmpfs is writable");
        self.mount();
    }

    fn mount(&self) {
        let _ = Cmd::new("mount").args(["-o", self.options]).arg(self.image()).arg(self.path()).ok();
    }

    fn image(&self) -> PathBuf {
        self.images.join("image")
    }

    fn filler(&self) -> PathBuf {
        self.mount_point.join("filler")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.thaw();
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}
