//! Appends to the log file and rotates it. During an upgrade, two processes do so at once.

use routes::control::{ACCESS_LOG, OLD_ACCESS_LOG};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread::yield_now;
use std::time::{Duration, Instant};

/// The size at which the file replaces the older one. The directory is usually in memory.
pub(super) const BYTES_MAX: u64 = 16 << 20;
/// The size of one write. It takes about as long as three requests.
const PIECE_BYTES: usize = 64 << 10;
/// After this time, the rest of a batch is one write. A worker that never sleeps would otherwise
/// leave too little time for the log.
const PATIENCE: Duration = Duration::from_millis(5);

/// Appends all of `lines` or none. The file is opened anew, so it may be moved or removed at any
/// time.
pub(super) fn append(dir: &Path, lines: &[u8], bytes_max: u64) -> io::Result<()> {
    let began = Instant::now();
    // The scheduler does not interrupt this thread for a worker on the same CPU.
    yield_now();
    let path = dir.join(ACCESS_LOG);
    let open = || File::options().append(true).create(true).mode(0o600).open(&path);
    // The lock is on a file of its own, because the log changes its name.
    let lock = File::options().append(true).create(true).mode(0o600).open(path.with_extension("lock"))?;
    lock.lock()?;
    let mut file = open()?;
    let mut length = file.metadata()?.len();
    if length > 0 && length + lines.len() as u64 > bytes_max {
        // ext4 writes a file to the disk at once if it is renamed over another.
        let _ = fs::remove_file(dir.join(OLD_ACCESS_LOG));
        fs::rename(&path, dir.join(OLD_ACCESS_LOG))?;
        (file, length) = (open()?, 0);
    }
    let mut rest = lines;
    while !rest.is_empty() {
        yield_now();
        let (piece, later) = rest.split_at(if began.elapsed() < PATIENCE { piece_length(rest) } else { rest.len() });
        // A full disk must not leave half a line, which would spoil the next one.
        file.write_all(piece).inspect_err(|_| drop(file.set_len(length)))?;
        rest = later;
    }
    Ok(())
}

/// A piece ends with a line, so that a process that is killed leaves whole lines.
fn piece_length(lines: &[u8]) -> usize {
    let feed = lines.get(PIECE_BYTES..).and_then(|rest| memchr::memchr(b'\n', rest));
    feed.map_or(lines.len(), |feed| PIECE_BYTES + feed + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_written_in_pieces_of_whole_lines() {
        let lines = b"123456789\n".repeat(8_000);
        assert_eq!([piece_length(&lines), piece_length(&lines[..20])], [65_540, 20]);
    }

    #[test]
    fn two_writers_rotate_once_and_lose_no_line() {
        let dir = tempfile::tempdir().unwrap();
        let write = || (0..100).for_each(|_| append(dir.path(), b"123456789\n", 1_500).unwrap());
        std::thread::scope(|scope| drop([scope.spawn(write), scope.spawn(write)]));
        let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!([read(OLD_ACCESS_LOG), read(ACCESS_LOG)], [150, 50].map(|count| "123456789\n".repeat(count)));
    }
}
