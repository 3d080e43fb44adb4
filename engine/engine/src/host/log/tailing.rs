//! Opens the files of a rotated log and finds the offset at which to start reading.
//!
//! The writer may rotate concurrently. Files are opened from newest to oldest, so a renamed file
//! may be seen twice but is never missed.

use super::reader::Reader;
use super::rotate;
use crate::log::Decode;
use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use text::time::Nanos;

/// Block size for reading a file backwards.
const BLOCK_BYTES: u64 = 64 * 1024;

/// Opens the log files that are newer than the file with inode number `known`, and returns them
/// oldest first. The returned boolean is true if the file with that inode still exists.
pub(super) fn newer(path: &Path, max_file: u32, known: Option<u64>) -> io::Result<(Vec<fs::File>, bool)> {
    let mut found: Vec<(u64, fs::File)> = Vec::new();
    let mut met = false;
    for number in 0..max_file {
        let name = if number == 0 { path.to_owned() } else { rotate::numbered(path, number) };
        let file = match fs::File::open(&name) {
            Ok(file) => file,
            // This numbered log file is missing, which can happen briefly while a rotation renames
            // the files. Older files may still exist, so keep looking.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let inode = file.metadata()?.ino();
        if Some(inode) == known {
            met = true;
            break;
        }
        if !found.iter().any(|(other, _)| *other == inode) {
            found.push((inode, file));
        }
    }
    Ok((found.into_iter().rev().map(|(_, file)| file).collect(), met))
}

/// Opens the log file with this inode; returns `None` if the file was removed.
pub(super) fn with_inode(path: &Path, max_file: u32, inode: u64) -> io::Result<Option<fs::File>> {
    // Search from the newest file to the oldest. Rotation renames files in the same direction (`.1`
    // to `.2`), so a concurrent rotation cannot make the loop miss the file.
    for number in 0..max_file {
        let name = if number == 0 { path.to_owned() } else { rotate::numbered(path, number) };
        match fs::File::open(&name) {
            Ok(file) if file.metadata()?.ino() == inode => return Ok(Some(file)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

/// Positions `files` so that reading them yields only the last `count` log records. Removes files
/// that are too old from the list and seeks forward in the first remaining file. Returns true if
/// any records were skipped.
///
/// If `until` is given, the records are counted backwards from about that time instead of from the
/// end of the log.
pub(super) fn last_lines(
    files: &mut Vec<fs::File>,
    count: usize,
    decode: Decode,
    until: Option<Nanos>,
) -> io::Result<bool> {
    let mut missing = count;
    for at in (0..files.len()).rev() {
        let file = &mut files[at];
        let mut end = file.metadata()?.len();
        if let Some(until) = until {
            skip_before(file, decode, until)?;
            end = file.stream_position()?;
            file.rewind()?;
        }
        let (lines, offset) = lines_from_end(file, end, missing)?;
        missing -= lines;
        if missing == 0 {
            files[at].seek(SeekFrom::Start(offset))?;
            files.drain(..at);
            return Ok(offset > 0 || at > 0);
        }
    }
    Ok(false)
}

/// Counts up to `count` lines back from offset `end`. Returns the number found and the offset of
/// the earliest.
fn lines_from_end(file: &fs::File, mut end: u64, count: usize) -> io::Result<(usize, u64)> {
    let mut lines = 0;
    let mut first = true;
    while end > 0 {
        let start = end.saturating_sub(BLOCK_BYTES);
        let mut block = vec![0; usize::try_from(end - start).unwrap_or(0)];
        file.read_exact_at(&mut block, start)?;
        for (at, _) in block.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
            // We scan backwards, so the first newline found is the end of the last line. It does
            // not mark the start of a line, so do not count it.
            if first {
                first = false;
            } else {
                lines += 1;
            }
            if lines == count {
                return Ok((lines, start + at as u64 + 1));
            }
        }
        end = start;
    }
    // The start of the file was reached. Count its first line too; the loop missed it because no
    // newline precedes it.
    Ok((lines + usize::from(!first), 0))
}

/// Seeks to a line shortly before `since` by binary search. Assumes that timestamps are sorted.
pub fn skip_before(file: &mut fs::File, decode: Decode, since: Nanos) -> io::Result<()> {
    let mut low = 0;
    let mut high = file.metadata()?.len();
    while high - low > BLOCK_BYTES {
        let middle = low + (high - low) / 2;
        match line_after(file, middle, decode)? {
            Some(time) if time < since => low = middle,
            _ => high = middle,
        }
    }
    file.seek(SeekFrom::Start(low))?;
    if low > 0 {
        // The binary search ended in the middle of a line. That line is older than `since`, so skip
        // to the start of the next one.
        let mut byte = [0];
        let mut reader = io::BufReader::new(&*file);
        let mut passed = 0;
        while reader.read(&mut byte)? == 1 {
            passed += 1;
            if byte[0] == b'\n' {
                break;
            }
        }
        file.seek(SeekFrom::Start(low + passed))?;
    }
    Ok(())
}

/// Returns the timestamp of the first complete line after `offset`.
fn line_after(file: &fs::File, offset: u64, decode: Decode) -> io::Result<Option<Nanos>> {
    let mut file = file.try_clone()?;
    file.seek(SeekFrom::Start(offset))?;
    let mut reader = Reader::new(file, decode)?;
    reader.pass_line()?;
    Ok(reader.next(decode)?.map(|entry| entry.time))
}
