//! Reads the records of one log file.

use crate::log::{Decode, Entry, Position};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use text::time::Nanos;

/// Maximum size of one encoded record in a log file. A record holds up to 16 KiB of container
/// output, and JSON escaping can make that six times larger.
const RAW_LINE_BYTES_MAX: u64 = 128 * 1024;

/// A reader for the records of one log file. A partially written record at the end of the file is
/// not consumed until it is complete.
#[derive(Debug)]
pub(super) struct Reader {
    file: BufReader<fs::File>,
    pub(super) inode: u64,
    /// The timestamp of the log file's first record, or 0 if the file has no record yet.
    pub(super) first: Nanos,
    /// Byte offset of the next record.
    offset: u64,
}

impl Reader {
    /// Creates a reader that starts at the file's current position.
    pub(super) fn new(mut file: fs::File, decode: Decode) -> io::Result<Self> {
        let inode = file.metadata()?.ino();
        let offset = file.stream_position()?;
        let mut reader = Self { file: BufReader::with_capacity(64 * 1024, file), inode, first: 0, offset };
        reader.go_to(0)?;
        reader.first = reader.next(decode)?.map_or(0, |entry| entry.time);
        reader.go_to(offset)?;
        Ok(reader)
    }

    pub(super) fn go_to(&mut self, offset: u64) -> io::Result<()> {
        self.offset = self.file.seek(SeekFrom::Start(offset))?;
        Ok(())
    }

    pub(super) fn position(&self) -> Position {
        Position { inode: self.inode, first: self.first, offset: self.offset }
    }

    /// Returns the next record.
    pub(super) fn next(&mut self, decode: Decode) -> io::Result<Option<Entry>> {
        let mut entry = Entry::default();
        Ok(self.read_into(decode, &mut entry)?.then_some(entry))
    }

    /// Decodes the next record into `entry`. Returns `false` if no complete record is left.
    pub(super) fn read_into(&mut self, decode: Decode, entry: &mut Entry) -> io::Result<bool> {
        loop {
            let buffered = self.file.buffer();
            let (count, decoded) = if let Some(end) = memchr::memchr(b'\n', buffered) {
                let decoded = decode(&buffered[..=end], entry);
                self.file.consume(end + 1);
                (end + 1, decoded)
            } else {
                // The read buffer holds only the start of the next record, so collect the whole
                // record in a temporary buffer.
                let mut line = Vec::new();
                let count = (&mut self.file).take(RAW_LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
                if line.last() != Some(&b'\n') && (count as u64) < RAW_LINE_BYTES_MAX {
                    self.go_to(self.offset)?;
                    return Ok(false);
                }
                (count, decode(&line, entry))
            };
            let is_first = self.offset == 0;
            self.offset += count as u64;
            // Return the record only if it could be decoded. A full disk or a power failure can
            // leave damaged records, and those are skipped.
            if decoded.is_some() {
                // Remember the timestamp of the file's first record, because a `Position` uses it
                // to identify the log file. `Reader::new` normally reads that timestamp, but the
                // file may still have been empty at that time.
                self.first = if is_first { entry.time } else { self.first };
                return Ok(true);
            }
        }
    }

    /// Skips the rest of the current line.
    pub(super) fn pass_line(&mut self) -> io::Result<()> {
        self.offset += self.file.skip_until(b'\n')? as u64;
        Ok(())
    }
}
