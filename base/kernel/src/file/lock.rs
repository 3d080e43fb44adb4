//! File locks: flock(2), and the open file description locks of fcntl(2).

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, Flock, FlockArg, fcntl};
use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

/// Opens or creates a file in order to lock it. Keeps its contents.
pub fn open_lock(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

/// Locks a file with flock(2) until the result is dropped.
pub fn flock(file: File, how: FlockArg) -> io::Result<Flock<File>> {
    Flock::lock(file, how).map_err(|(_, errno)| errno.into())
}

/// Locks a file until its last descriptor is closed. Returns false if it is already locked.
pub fn try_lock(file: &File) -> io::Result<bool> {
    try_to_set(file, &whole())
}

/// Like [`try_lock`], for the byte at `offset`, which the file need not have.
pub fn try_lock_byte(file: &File, offset: i64) -> io::Result<bool> {
    try_to_set(file, &libc::flock { l_start: offset, l_len: 1, ..whole() })
}

fn try_to_set(file: &File, lock: &libc::flock) -> io::Result<bool> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(lock)) {
        Ok(_) => Ok(true),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Waits for a lock on the byte at `offset`, which the file need not have. The lock ends when the
/// file's last descriptor is closed.
pub fn lock_byte(file: &File, offset: i64, is_shared: bool) -> io::Result<()> {
    let l_type = short(if is_shared { libc::F_RDLCK } else { libc::F_WRLCK });
    let lock = libc::flock { l_type, l_start: offset, l_len: 1, ..whole() };
    loop {
        match fcntl(file, FcntlArg::F_OFD_SETLKW(&lock)) {
            Err(Errno::EINTR) => {}
            result => return result.map(drop).map_err(io::Error::from),
        }
    }
}

/// Returns whether another open file holds the lock of [`try_lock`], without taking it.
pub fn is_locked(file: &File) -> io::Result<bool> {
    let mut lock = whole();
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock))?;
    Ok(i32::from(lock.l_type) != libc::F_UNLCK)
}

/// Returns the `flock` struct that describes a write lock on a whole file.
fn whole() -> libc::flock {
    libc::flock { l_type: short(libc::F_WRLCK), l_whence: short(libc::SEEK_SET), l_start: 0, l_len: 0, l_pid: 0 }
}

fn short(number: i32) -> i16 {
    i16::try_from(number).expect("the kernel's constants are small")
}
