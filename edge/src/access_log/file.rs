//! Appends to the log file and rotates it. During an upgrade, two processes do so at once.

use ingress::control::{ACCESS_LOG, OLD_ACCESS_LOG};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The size at which the file replaces the older one. The directory is usually in memory.
pub(super) const BYTES_MAX: u64 = 16 << 20;

/// Appends all of `lines` or none. The file is opened anew, so it may be moved or removed at any
/// time.
pub(super) fn append(dir: &Path, lines: &[u8], bytes_max: u64) -> io::Result<()> {
    let path = dir.join(ACCESS_LOG);
    let open = || File::options().append(true).create(true).mode(0o600).open(&path);
    // The lock is on a file of its own, because the log changes its name.
    let lock = File::options().append(true).create(true).mode(0o600).open(path.with_extension("lock"))?;
    lock.lock()?;
    let mut file = open()?;
    let mut length = file.metadata()?.len();
    if length > 0 && length + lines.len() as u64 > bytes_max {
        fs::rename(&path, dir.join(OLD_ACCESS_LOG))?;
        (file, length) = (open()?, 0);
    }
    // A full disk must not leave half a line, which would spoil the next one.
    file.write_all(lines).inspect_err(|_| drop(file.set_len(length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_writers_rotate_once_and_lose_no_line() {
        let dir = tempfile::tempdir().unwrap();
        let write = || (0..100).for_each(|_| append(dir.path(), b"123456789\n", 1_500).unwrap());
        std::thread::scope(|scope| drop([scope.spawn(write), scope.spawn(write)]));
        let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!([read(OLD_ACCESS_LOG), read(ACCESS_LOG)], [150, 50].map(|count| "123456789\n".repeat(count)));
    }
}
