//! The disks of the hosts: their faults, and the writes that a power cut can undo.
//!
//! The files are real. As on ext4, changes to folders become durable in their order, and any sync
//! commits all of them. The content of a file needs a sync of that file.
#![expect(non_upper_case_globals, reason = "the numbers of system calls have the names of the C library")]

use super::calls::{self, Call, error};
use super::threads::{self, Wait};
use super::{Kind, MS, State, folder, now, trap, with};
use crate::random::Random;
use libc::*;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::{IntoRawFd as _, RawFd};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// The time after which the kernel writes a change without a sync: `dirty_expire_centisecs`.
const WRITE_BACK: u64 = 30_000 * MS;
const SYNC_MAX: u64 = 4 * MS;
/// The interval at which a thread checks whether its disk still hangs.
const HUNG_AGAIN: u64 = 500 * MS;
/// The size of each disk, in blocks of 4 KiB.
const BLOCKS: u64 = 25 << 20;
/// The real files that a program may open. The others would differ between two runs.
const SHARED: [&str; 3] = ["/dev/null", "/proc/self/fd/", "/proc/thread-self/fd/"];

/// The address of a futex that no program has. It is woken when a host gets a volume.
pub(super) const NEW_VOLUME: i64 = -1;

/// A fault that lasts until it is repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    /// Each change waits, as on a frozen file system.
    Hung,
    /// Half a gigabyte is free.
    Low,
    Full,
    ReadOnly,
}

/// The way to take one change back.
enum Undo {
    Remove(PathBuf),
    Rename { from: PathBuf, to: PathBuf, flags: c_uint },
    Recreate(PathBuf, Removed),
    Write { file: File, inode: u64, offset: u64, bytes: Vec<u8>, length: u64 },
}

enum Removed {
    Folder,
    File(File),
    Link(PathBuf),
}

#[derive(Default)]
pub(super) struct Disk {
    pub(super) fault: Option<DiskFault>,
    /// The number of changes before the power fails.
    pub(super) fails_after: Option<u64>,
    finished_writes: u64,
    /// The changes that are not durable, each with its time.
    unsynced: Vec<(u64, Undo)>,
}

impl Disk {
    /// Makes the changes before `time` durable.
    pub(super) fn write_back(&mut self, time: u64) {
        let count = self.unsynced.partition_point(|(at, _)| *at < time);
        self.unsynced.drain(..count);
    }

    /// Undoes the last changes to folders, and the last writes to each file.
    pub(super) fn lose_unsynced(&mut self, random: &mut Random) {
        self.write_back(now() - WRITE_BACK);
        self.fails_after = None;
        let count = self.unsynced.len();
        let mut kept = BTreeMap::new();
        for (index, (_, undo)) in self.unsynced.drain(..).enumerate().rev() {
            let inode = if let Undo::Write { inode, .. } = undo { Some(inode) } else { None };
            if index >= *kept.entry(inode).or_insert_with(|| random.below(2 * count).saturating_sub(count)) {
                // A later change may have been kept, which makes this one impossible to undo.
                let _ = undo.apply();
            }
        }
    }
}

impl Undo {
    fn apply(self) -> std::io::Result<()> {
        match self {
            Self::Remove(path) => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
            Self::Rename { from, to, flags } => {
                let flags = rustix::fs::RenameFlags::from_bits_retain(flags);
                Ok(rustix::fs::renameat_with(rustix::fs::CWD, to, rustix::fs::CWD, from, flags)?)
            }
            Self::Recreate(path, Removed::Folder) => fs::create_dir(path),
            Self::Recreate(path, Removed::Link(target)) => std::os::unix::fs::symlink(target, path),
            Self::Recreate(path, Removed::File(mut file)) => {
                let mut copy = File::create(path)?;
                copy.set_permissions(file.metadata()?.permissions())?;
                std::io::copy(&mut file, &mut copy).map(drop)
            }
            Self::Write { file, offset, bytes, length, .. } => {
                file.set_len(length).and_then(|()| file.write_all_at(&bytes, offset))
            }
        }
    }

    fn of_removal(path: &Path) -> Option<Self> {
        let removed = match fs::symlink_metadata(path).ok()?.file_type() {
            kind if kind.is_dir() => Removed::Folder,
            kind if kind.is_symlink() => Removed::Link(fs::read_link(path).ok()?),
            _ => Removed::File(File::open(path).ok()?),
        };
        Some(Self::Recreate(path.to_owned(), removed))
    }

    fn of_write(path: &Path, offset: u64, count: u64) -> Option<Self> {
        let file = File::options().read(true).write(true).open(path).ok()?;
        let found = file.metadata().ok()?;
        let mut bytes = vec![0; usize::try_from(count.min(found.len().saturating_sub(offset))).ok()?];
        file.read_exact_at(&mut bytes, offset).ok()?;
        Some(Self::Write { inode: found.ino(), offset, bytes, length: found.len(), file })
    }
}

/// The real device and number of an inode. Pipes and the model's texts lie on other devices than
/// the hosts' files, and may have the same numbers.
pub(super) type Inode = (u64, u64);

/// For each inode, the virtual time at which a program first saw its last change.
#[derive(Default)]
pub(super) struct FileTimes(BTreeMap<Inode, u64>);

impl FileTimes {
    /// Returns the virtual time for a real one, as seconds and ns. A program may have set either.
    fn translate(&mut self, inode: Inode, seconds: i64, nanos: i64) -> (i64, i64) {
        let second = 1_000 * MS;
        if seconds.cast_unsigned() >= super::EPOCH / second - 86_400 || seconds < 1_000_000_000 {
            return (seconds, nanos);
        }
        let time = *self.0.entry(inode).or_insert_with(trap::system_time);
        ((time / second).cast_signed(), (time % second).cast_signed())
    }
}

impl State {
    /// Numbers the inodes in the order in which programs see them. Snapshots contain the numbers.
    fn virtual_inode(&mut self, real: Inode) -> u64 {
        let next = self.inodes.len() as u64 + 1;
        *self.inodes.entry(real).or_insert(next)
    }

    fn disk_of(&self, path: &Path) -> Option<usize> {
        (0..self.hosts.len()).find(|host| path.starts_with(folder(&self.top, *host).join("data")))
    }
}

/// Returns true for a file of the real machine.
fn is_hidden(path: &Path) -> bool {
    let is_simulated = with(|state| path.starts_with(&state.top) || state.top.starts_with(path));
    path.is_absolute() && !is_simulated && !SHARED.iter().any(|shared| path.starts_with(shared))
}

/// Notes that a file or folder has changed.
fn touch(path: &Path) {
    if let Ok(found) = fs::metadata(path) {
        with(|state| state.file_times.0.remove(&(found.dev(), found.ino())));
    }
}

fn path_of(fd: RawFd) -> PathBuf {
    format!("/proc/self/fd/{fd}").into()
}

/// Returns the path at `index`. With `has_folder`, the argument before it is its folder.
fn absolute(call: &Call, index: usize, has_folder: bool) -> PathBuf {
    let path = call.path(index);
    match path.is_relative() && has_folder && call.int(index - 1) != AT_FDCWD {
        true => fs::read_link(path_of(call.int(index - 1))).unwrap_or_default().join(path),
        false => path.to_owned(),
    }
}

/// Answers a call that may concern a file.
pub(super) fn answer(call: &Call) -> i64 {
    let at = |index| absolute(call, index, true);
    let plain = |index| absolute(call, index, false);
    let create = |path: PathBuf| change_folder(call, &path, true, || vec![Undo::Remove(path.clone())]);
    let remove = |path: PathBuf| change_folder(call, &path, false, || Vec::from_iter(Undo::of_removal(&path)));
    let disk = || if let Some(Kind::File(host)) = call.kind() { host } else { None };
    match call.number {
        SYS_open => open(call, plain(0), call.int(1)),
        SYS_openat => open(call, at(1), call.int(2)),
        SYS_openat2 => open(call, at(1), call.pointee::<c_int>(2).map_or(0, |flags| *flags)),
        SYS_mkdir => create(plain(0)),
        SYS_mkdirat => create(at(1)),
        SYS_link | SYS_symlink => create(plain(1)),
        SYS_linkat => create(at(3)),
        SYS_symlinkat => create(at(2)),
        SYS_unlink | SYS_rmdir => remove(plain(0)),
        SYS_unlinkat => remove(at(1)),
        SYS_rename => rename(call, plain(0), plain(1), 0),
        SYS_renameat => rename(call, at(1), at(3), 0),
        SYS_renameat2 => rename(call, at(1), at(3), call.int(4).cast_unsigned()),
        SYS_write | SYS_writev | SYS_pwrite64 | SYS_ftruncate | SYS_fallocate => {
            let result = disk().map_or_else(|| call.pass(), |host| change_file(call, host));
            touch(&path_of(call.int(0)));
            result
        }
        SYS_fsync | SYS_fdatasync | SYS_syncfs => disk().map_or(0, |host| sync(call, host)),
        SYS_statfs | SYS_fstatfs => space(call),
        SYS_stat | SYS_lstat | SYS_access | SYS_readlink if is_hidden(&plain(0)) => error(ENOENT),
        SYS_newfstatat | SYS_statx | SYS_faccessat | SYS_faccessat2 if is_hidden(call.path(1)) => error(ENOENT),
        SYS_fstat | SYS_stat | SYS_lstat => status(call, 1),
        SYS_newfstatat => status(call, 2),
        SYS_statx => extended_status(call),
        _ => call.pass(),
    }
}

fn fault(host: usize) -> Option<DiskFault> {
    with(|state| state.hosts[host].disk.fault)
}

/// Applies the faults of a disk to a change, and returns its error.
fn admit(host: usize, needs_space: impl FnOnce() -> bool) -> Option<i64> {
    let is_worker = || with(|state| state.processes[threads::PROCESS.get()].worker == Some(calls::thread_id()));
    if is_worker() {
        // After `block_in_place`, another thread takes the tasks over meanwhile.
        threads::sleep(SYNC_MAX);
    }
    if is_worker() {
        with(|state| state.hosts[host].blocking_write = Some(std::backtrace::Backtrace::capture()));
    }
    while fault(host) == Some(DiskFault::Hung) {
        threads::sleep(HUNG_AGAIN);
    }
    let has_failed = with(|state| {
        let disk = &mut state.hosts[host].disk;
        disk.write_back(now() - WRITE_BACK);
        disk.finished_writes += 1;
        disk.fails_after = disk.fails_after.map(|count| count.saturating_sub(1));
        (disk.fails_after == Some(0)).then(|| state.power_off(host)).is_some()
    });
    if has_failed {
        threads::park(Wait::Nothing, 0);
    }
    match fault(host) {
        Some(DiskFault::ReadOnly) => Some(error(EROFS)),
        Some(DiskFault::Full) if needs_space() => Some(error(ENOSPC)),
        _ => None,
    }
}

fn change(call: &Call, host: usize, needs_space: impl FnOnce() -> bool, undo: impl FnOnce() -> Vec<Undo>) -> i64 {
    admit(host, needs_space).unwrap_or_else(|| {
        let undo = undo();
        let result = call.pass();
        if result >= 0 {
            with(|state| state.hosts[host].disk.unsynced.extend(undo.into_iter().map(|undo| (now(), undo))));
        }
        result
    })
}

fn change_folder(call: &Call, path: &Path, creates: bool, undo: impl FnOnce() -> Vec<Undo>) -> i64 {
    if is_hidden(path) {
        return error(EACCES);
    }
    // Linux waits for a frozen file system, then looks the name up, and then asks the disk.
    let is_pointless = || path.symlink_metadata().is_ok() == creates;
    let result = match with(|state| state.disk_of(path)) {
        Some(host) if fault(host) == Some(DiskFault::Hung) || !is_pointless() => change(call, host, || creates, undo),
        _ => call.pass(),
    };
    path.parent().filter(|_| result >= 0).into_iter().for_each(touch);
    result
}

fn open(call: &Call, path: PathBuf, flags: c_int) -> i64 {
    if path == Path::new("/dev/urandom") {
        return Call::opened(call.pass(), Kind::Random);
    } else if path.starts_with("/sys/dev/block") && path.ends_with("stat") {
        // See `Documentation/block/stat.rst` in Linux.
        let writes = with(|state| state.own_host().map_or(0, |host| state.hosts[host].disk.finished_writes));
        return open_text(&format!("0 0 0 0 {writes}\n"));
    } else if path == Path::new("/proc/meminfo") {
        return open_text("MemTotal: 8388608 kB\nMemAvailable: 4194304 kB\n");
    } else if path == Path::new("/proc/sys/kernel/random/boot_id") {
        return open_text("00000000-0000-4000-8000-000000000000\n");
    } else if is_hidden(&path) {
        let text = with(|state| state.hosts[state.own_host()?].files.get(&path).cloned());
        return text.map_or_else(|| error(ENOENT), |text| open_text(&text));
    }
    let host = with(|state| state.disk_of(&path));
    let is_new = || flags & O_CREAT != 0 && path.symlink_metadata().is_err();
    let changed = if is_new() { path.parent() } else { Some(&*path).filter(|_| flags & O_TRUNC != 0) };
    let undo = || if is_new() { Some(Undo::Remove(path.clone())) } else { Undo::of_write(&path, 0, u64::MAX) };
    let result = match host {
        Some(host) if changed.is_some() => change(call, host, || false, || Vec::from_iter(undo())),
        Some(host) if flags & O_ACCMODE != O_RDONLY && fault(host) == Some(DiskFault::ReadOnly) => error(EROFS),
        _ => call.pass(),
    };
    changed.into_iter().for_each(touch);
    Call::opened(result, Kind::File(host))
}

/// Opens a file of the kernel that has this content.
fn open_text(text: &str) -> i64 {
    let file = rustix::fs::memfd_create("text", rustix::fs::MemfdFlags::CLOEXEC).expect("there are enough descriptors");
    let file = File::from(file);
    file.write_all_at(text.as_bytes(), 0).expect("the machine has memory");
    Call::opened(file.into_raw_fd().into(), Kind::File(None))
}

fn rename(call: &Call, from: PathBuf, to: PathBuf, flags: c_uint) -> i64 {
    let result = change_folder(call, &from, false, || {
        let replaced = Undo::of_removal(&to).filter(|_| flags & RENAME_EXCHANGE == 0);
        Vec::from_iter(replaced.into_iter().chain([Undo::Rename { from: from.clone(), to: to.clone(), flags }]))
    });
    to.parent().into_iter().for_each(touch);
    if to.parent().is_some_and(|folder| folder.ends_with("data/volumes")) {
        with(|state| state.scheduler.wake(NEW_VOLUME, 1));
    }
    result
}

fn change_file(call: &Call, host: usize) -> i64 {
    let path = path_of(call.int(0));
    let found = || fs::metadata(&path).expect("the descriptor is open");
    // SAFETY: these calls only read the state of a descriptor.
    let position = || match unsafe { (fcntl(call.int(0), F_GETFL) & O_APPEND, lseek(call.int(0), 0, SEEK_CUR)) } {
        (0, position) => position.cast_unsigned(),
        _ => found().len(),
    };
    let argument = |index: usize| call.arguments[index].cast_unsigned();
    let (offset, count) = match call.number {
        SYS_write => (position(), argument(2)),
        SYS_writev => (position(), call.slice::<iovec>(1).iter().map(|part| part.iov_len as u64).sum()),
        SYS_pwrite64 => (argument(3), argument(2)),
        SYS_fallocate => (argument(2), argument(3)),
        _ => (argument(1), found().len().saturating_sub(argument(1))),
    };
    let needs_space = || call.number != SYS_ftruncate && offset + count > found().len().next_multiple_of(4_096);
    change(call, host, needs_space, || Vec::from_iter(Undo::of_write(&path, offset, count)))
}

fn sync(call: &Call, host: usize) -> i64 {
    let synced = fs::metadata(path_of(call.int(0))).expect("the descriptor is open").ino();
    threads::sleep(with(|state| state.random.next()) % SYNC_MAX);
    let stays =
        |undo: &Undo| call.number != SYS_syncfs && matches!(undo, Undo::Write { inode, .. } if *inode != synced);
    let is_clean = || with(|state| state.hosts[host].disk.unsynced.iter().all(|(_, undo)| stays(undo)));
    if fault(host) == Some(DiskFault::Hung) && is_clean() {
        return 0;
    }
    admit(host, || false).unwrap_or_else(|| {
        with(|state| state.hosts[host].disk.unsynced.retain(|(_, undo)| stays(undo)));
        0
    })
}

fn space(call: &Call) -> i64 {
    let result = call.pass();
    let host = match call.number {
        SYS_statfs => with(|state| state.disk_of(call.path(0))),
        _ => with(|state| state.disk_of(&fs::read_link(path_of(call.int(0))).unwrap_or_default())),
    };
    let fault = host.and_then(fault);
    if let Some(space) = call.pointee::<statfs64>(1).filter(|_| result == 0) {
        let free = match fault {
            Some(DiskFault::Full) => 0,
            Some(DiskFault::Low) => BLOCKS / 200,
            _ => BLOCKS / 4 * 3,
        };
        (space.f_bsize, space.f_frsize, space.f_blocks, space.f_bfree, space.f_bavail) =
            (4_096, 4_096, BLOCKS, free, free);
        (space.f_files, space.f_ffree) = (BLOCKS, BLOCKS / 4 * 3);
        space.f_type = if host.is_some() { EXT4_SUPER_MAGIC } else { TMPFS_MAGIC };
        space.f_flags |= i64::from(fault == Some(DiskFault::ReadOnly)) * ST_RDONLY.cast_signed();
    }
    result
}

fn status(call: &Call, index: usize) -> i64 {
    let result = call.pass();
    if let Some(found) = call.pointee::<stat>(index).filter(|_| result == 0) {
        let inode = (found.st_dev, found.st_ino);
        (found.st_uid, found.st_gid, found.st_dev) = (0, 0, 1);
        with(|State { file_times, .. }| {
            (found.st_mtime, found.st_mtime_nsec) = file_times.translate(inode, found.st_mtime, found.st_mtime_nsec);
            (found.st_ctime, found.st_ctime_nsec) = file_times.translate(inode, found.st_ctime, found.st_ctime_nsec);
        });
        (found.st_atime, found.st_atime_nsec) = (found.st_mtime, found.st_mtime_nsec);
        found.st_ino = with(|state| state.virtual_inode(inode));
    }
    result
}

fn extended_status(call: &Call) -> i64 {
    let result = call.pass();
    if let Some(found) = call.pointee::<statx>(4).filter(|_| result == 0) {
        let inode = (makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino);
        (found.stx_uid, found.stx_gid, found.stx_dev_major, found.stx_dev_minor) = (0, 0, 0, 1);
        (found.stx_btime.tv_sec, found.stx_btime.tv_nsec) = (0, 0);
        for time in [&mut found.stx_mtime, &mut found.stx_ctime] {
            let (seconds, nanos) = with(|state| state.file_times.translate(inode, time.tv_sec, time.tv_nsec.into()));
            (time.tv_sec, time.tv_nsec) = (seconds, nanos.try_into().expect("it is below a second"));
        }
        found.stx_atime = found.stx_mtime;
        found.stx_ino = with(|state| state.virtual_inode(inode));
    }
    result
}
