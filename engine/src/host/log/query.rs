//! `logs`: reads a container's log files oldest first, with time filters, `--tail` and `--follow`.

use super::{rotate, tailing};
use crate::host::clock::now;
use crate::log::{Decode, Entry, Follow, Joiner, Kept, Part, Position, Query, QueryError, decoder, file};
use crate::time::Nanos;
use container::LogConfig;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// The largest record accepted from a log file: a piece of 16 KiB grows at most six-fold when
/// escaped.
const RAW_LINE_BYTES_MAX: u64 = 128 * 1024;
/// Number of extra records to read at the end of a log, so that a long line in many pieces needs no
/// second read.
const PIECES_SPARE: usize = 64;
/// Maximum time to wait for the rest of a long line, whose pieces are written as the container
/// produces them.
const PIECE_WAIT_NANOS: Nanos = 1_000_000_000;
/// Pause between two attempts to read the rest of a line, and their maximum number. That number
/// ends the wait even if the clock is set back.
const PIECE_LOOK: Duration = Duration::from_millis(20);
const PIECE_LOOKS_MAX: usize = 50;

impl Query {
    /// Passes every existing entry that matches the query to `out`, oldest first.
    pub fn read(
        &self,
        config: &LogConfig,
        data: &Path,
        out: &mut dyn FnMut(&Entry) -> io::Result<()>,
    ) -> Result<(), QueryError> {
        self.read_and_follow(config, data, out, &mut || Follow::Stop)
    }

    /// Reads existing entries, then follows new ones until `state` returns [`Follow::Stop`] or
    /// `out` fails.
    pub fn read_and_follow(
        &self,
        config: &LogConfig,
        data: &Path,
        out: &mut dyn FnMut(&Entry) -> io::Result<()>,
        state: &mut dyn FnMut() -> Follow,
    ) -> Result<(), QueryError> {
        let path = file(config, data).ok_or_else(|| QueryError::NotKept { driver: config.driver().to_owned() })?;
        self.run(&path, data, decoder(config), config.max_file(), out, state)
            .map_err(|source| QueryError::Io { path, source })
    }

    /// Reads the lines after the position `after`, or the last lines if `after` is `None`. Returns
    /// at most about `bytes_max` bytes of text: the oldest lines after a position, else the newest
    /// lines.
    pub fn part(
        &self,
        config: &LogConfig,
        data: &Path,
        after: Option<Position>,
        bytes_max: usize,
    ) -> Result<Part, QueryError> {
        let path = file(config, data).ok_or_else(|| QueryError::NotKept { driver: config.driver().to_owned() })?;
        let (decode, max_file) = (decoder(config), config.max_file());
        let part = match after {
            Some(after) => behind(&path, decode, max_file, after, bytes_max),
            None => self.newest(&path, decode, max_file, bytes_max),
        };
        part.map_err(|source| QueryError::Io { path, source })
    }

    /// Reads the last lines, and returns them with the position of the next record.
    fn newest(&self, path: &Path, decode: Decode, max_file: u32, bytes_max: usize) -> io::Result<Part> {
        let Last { mut lines, mut joiner, mut reader } =
            self.last(path, decode, max_file, self.tail.unwrap_or(usize::MAX), bytes_max)?;
        if let Some(reader) = &mut reader {
            finish(reader, &mut joiner, decode, &mut |line| {
                if self.wants(line) {
                    lines.push(std::mem::take(line));
                }
                Ok(true)
            })?;
        }
        let next = reader.map_or_else(Position::default, |reader| reader.position());
        Ok(Part { entries: lines.entries.into(), next, gap: lines.too_large })
    }

    /// Reads the last `tail` lines and keeps those that match the query, at most `bytes_max` bytes
    /// of them.
    fn last(&self, path: &Path, decode: Decode, max_file: u32, tail: usize, bytes_max: usize) -> io::Result<Last> {
        let until = self.until.filter(|_| !rotate::was_set_back(path));
        let mut records = tail.saturating_add(PIECES_SPARE);
        loop {
            let (mut files, _) = tailing::newer(path, max_file, None)?;
            let more = tailing::last_lines(&mut files, records, decode, until)?;
            let (mut last, mut count) = (Last::new(tail, bytes_max, until), 0_usize);
            for file in files {
                let reader = last.reader.insert(Reader::new(file, decode)?);
                drain(reader, &mut last.joiner, decode, &mut |entry| {
                    count += usize::from(self.until.is_none_or(|until| entry.time <= until));
                    if self.wants(entry) {
                        last.lines.push(std::mem::take(entry));
                    }
                    Ok(true)
                })?;
            }
            // The first line of each stream may lack its beginning. Read more records unless that
            // line is older than the last `tail` lines.
            if !more || tail == 0 || count >= tail.saturating_add(2) {
                return Ok(last);
            }
            records = records.saturating_mul(4);
        }
    }

    fn run(
        &self,
        path: &Path,
        data: &Path,
        decode: Decode,
        max_file: u32,
        out: &mut dyn FnMut(&Entry) -> io::Result<()>,
        state: &mut dyn FnMut() -> Follow,
    ) -> io::Result<()> {
        let mut notice = None;
        let Last { lines, mut joiner, mut reader } = match self.tail {
            Some(tail) => self.last(path, decode, max_file, tail, usize::MAX)?,
            None => self.all(path, decode, max_file, out)?,
        };
        lines.entries.iter().try_for_each(&mut *out)?;
        let mut gap = false;
        let mut emit = |entry: &mut Entry, gap: &mut bool| -> io::Result<bool> {
            entry.after_gap = std::mem::take(gap);
            if self.wants(entry) {
                out(entry)?;
                return Ok(true);
            }
            Ok(self.until.is_none_or(|until| entry.time <= until))
        };
        loop {
            // Check the state before reading, so that output written just before the exit is not
            // missed.
            let next = state();
            if let Some(reader) = &mut reader
                && !drain(reader, &mut joiner, decode, &mut |entry| emit(entry, &mut gap))?
            {
                return Ok(());
            }
            let here = fs::metadata(path).ok().map(|meta| meta.ino());
            let known = reader.as_ref().map(|reader| reader.inode);
            if here.is_some() && here != known {
                // The log was rotated. Drain the lines written to the old file since our last read.
                if let Some(reader) = &mut reader
                    && !drain(reader, &mut joiner, decode, &mut |entry| emit(entry, &mut gap))?
                {
                    return Ok(());
                }
                let (files, met) = tailing::newer(path, max_file, known)?;
                // With a single log file, we cannot detect whether a rotation was missed.
                gap |= known.is_some() && !met && max_file > 1;
                for file in files {
                    let reader = reader.insert(Reader::new(file, decode)?);
                    if !drain(reader, &mut joiner, decode, &mut |entry| emit(entry, &mut gap))? {
                        return Ok(());
                    }
                }
                continue;
            }
            let latest = if next == Follow::Stop { Nanos::MAX } else { now().saturating_sub(PIECE_WAIT_NANOS) };
            for mut entry in joiner.overdue(latest) {
                emit(&mut entry, &mut gap)?;
            }
            if next == Follow::Stop {
                return Ok(());
            }
            match &notice {
                // Only a follower creates the watch, because closing one takes milliseconds. The
                // next iteration reads the lines written before the watch existed.
                None => {
                    let changes = libc::IN_MODIFY | libc::IN_MOVED_TO | libc::IN_CREATE | libc::IN_DELETE;
                    notice = Some(kernel::descriptor::watch(data, changes));
                }
                Some(notice) => wait(notice.as_ref().ok()),
            }
        }
    }

    /// Passes every existing line that matches the query to `out`.
    fn all(
        &self,
        path: &Path,
        decode: Decode,
        max_file: u32,
        out: &mut dyn FnMut(&Entry) -> io::Result<()>,
    ) -> io::Result<Last> {
        let (mut files, _) = tailing::newer(path, max_file, None)?;
        let is_sorted = !rotate::was_set_back(path);
        if let Some(since) = self.since.filter(|_| is_sorted) {
            files.iter_mut().try_for_each(|file| tailing::skip_before(file, decode, since))?;
        }
        let mut last = Last::new(0, usize::MAX, self.until.filter(|_| is_sorted));
        for file in files {
            let reader = last.reader.insert(Reader::new(file, decode)?);
            drain(reader, &mut last.joiner, decode, &mut |entry| {
                if self.wants(entry) {
                    out(entry)?;
                }
                Ok(true)
            })?;
        }
        Ok(last)
    }
}

/// The last lines of a log, with the joiner and the reader that continue after them.
#[derive(Debug)]
struct Last {
    lines: Kept,
    joiner: Joiner,
    reader: Option<Reader>,
}

impl Last {
    fn new(tail: usize, bytes_max: usize, until: Option<Nanos>) -> Self {
        Self { lines: Kept::new(tail, bytes_max), joiner: Joiner::until(until), reader: None }
    }
}

/// Reads the lines after a position, oldest first, until they hold `bytes_max` bytes.
fn behind(path: &Path, decode: Decode, max_file: u32, after: Position, bytes_max: usize) -> io::Result<Part> {
    let (mut files, met) = tailing::newer(path, max_file, Some(after.inode))?;
    let mut part = Part { next: after, ..Part::default() };
    let mut readers = Vec::new();
    // The file that `after` points into, unless a new file has taken its inode.
    let known = tailing::with_inode(path, max_file, after.inode)?;
    let known = known.map(|file| Reader::new(file, decode)).transpose()?;
    match known.filter(|reader| reader.first == after.first || after.first == 0) {
        Some(mut reader) => {
            reader.go_to(after.offset)?;
            readers.push(reader);
        }
        None => {
            // That file was rotated away, so all existing lines are new.
            part.gap = after != Position::default();
            if met {
                files = tailing::newer(path, max_file, None)?.0;
            }
        }
    }
    for file in files {
        readers.push(Reader::new(file, decode)?);
    }
    let mut joiner = Joiner::default();
    let (mut entries, mut bytes) = (Vec::new(), 0);
    let mut take = |line: &mut Entry| -> io::Result<bool> {
        bytes += line.text.len();
        entries.push(std::mem::take(line));
        Ok(bytes < bytes_max)
    };
    let count = readers.len();
    for (at, reader) in readers.iter_mut().enumerate() {
        let more = drain(reader, &mut joiner, decode, &mut take)?;
        if !more || at + 1 == count {
            finish(reader, &mut joiner, decode, &mut take)?;
        }
        part.next = reader.position();
        if !more {
            break;
        }
    }
    part.entries = entries;
    Ok(part)
}

/// Waits up to a second for the rest of a line whose pieces are still being written, then passes on
/// the pieces that arrived.
fn finish(
    reader: &mut Reader,
    joiner: &mut Joiner,
    decode: Decode,
    take: &mut dyn FnMut(&mut Entry) -> io::Result<bool>,
) -> io::Result<()> {
    for _ in 0..PIECE_LOOKS_MAX {
        if !joiner.waits_since(now().saturating_sub(PIECE_WAIT_NANOS)) {
            break;
        }
        std::thread::sleep(PIECE_LOOK);
        // Stop at the end of the line, since later records belong to the next part. The other
        // output may have written many records meanwhile.
        for _ in 0..PIECES_SPARE {
            let Some(mut entry) = joiner.waits_since(0).then(|| reader.next(decode)).transpose()?.flatten() else {
                break;
            };
            if joiner.push(&mut entry) {
                take(&mut entry)?;
            }
        }
    }
    joiner.overdue(Nanos::MAX).iter_mut().try_for_each(|line| take(line).map(drop))
}

/// Waits for the log directory to change. Times out after a second, because a killed monitor
/// triggers no change.
fn wait(notice: Option<&std::os::fd::OwnedFd>) {
    let Some(notice) = notice else {
        std::thread::sleep(std::time::Duration::from_millis(100));
        return;
    };
    poll(&mut [PollFd::new(notice.as_fd(), PollFlags::POLLIN)], PollTimeout::from(1000u16)).ok();
    let mut events = [0u8; 4096];
    while nix::unistd::read(notice, &mut events).is_ok_and(|count| count > 0) {}
}

/// Passes the lines that a file holds so far to `take`. Returns `false` if reading should stop,
/// because `take` returned `false` or the joiner is finished.
fn drain(
    reader: &mut Reader,
    joiner: &mut Joiner,
    decode: Decode,
    take: &mut dyn FnMut(&mut Entry) -> io::Result<bool>,
) -> io::Result<bool> {
    let mut entry = Entry::default();
    while !joiner.is_finished() {
        if !reader.read_into(decode, &mut entry)? {
            return Ok(true);
        }
        if joiner.push(&mut entry) && !take(&mut entry)? {
            break;
        }
    }
    Ok(false)
}

/// Reads complete records of one file. Leaves an incomplete record for a later call.
#[derive(Debug)]
pub(super) struct Reader {
    file: BufReader<fs::File>,
    inode: u64,
    /// The time of the file's first record, 0 while it has none.
    first: Nanos,
    /// Byte offset of the next record.
    offset: u64,
}

impl Reader {
    /// Creates a reader that starts at the file's current position.
    pub(super) fn new(mut file: fs::File, decode: Decode) -> io::Result<Self> {
        let (inode, offset) = (file.metadata()?.ino(), file.stream_position()?);
        let mut reader = Self { file: BufReader::with_capacity(64 * 1024, file), inode, first: 0, offset };
        reader.go_to(0)?;
        reader.first = reader.next(decode)?.map_or(0, |entry| entry.time);
        reader.go_to(offset)?;
        Ok(reader)
    }

    fn go_to(&mut self, offset: u64) -> io::Result<()> {
        self.offset = self.file.seek(SeekFrom::Start(offset))?;
        Ok(())
    }

    fn position(&self) -> Position {
        Position { inode: self.inode, first: self.first, offset: self.offset }
    }

    /// Returns the next record.
    pub(super) fn next(&mut self, decode: Decode) -> io::Result<Option<Entry>> {
        let mut entry = Entry::default();
        Ok(self.read_into(decode, &mut entry)?.then_some(entry))
    }

    /// Decodes the next record into `entry`. Returns `false` if no complete record is left.
    fn read_into(&mut self, decode: Decode, entry: &mut Entry) -> io::Result<bool> {
        loop {
            let buffered = self.file.buffer();
            let (count, decoded) = if let Some(end) = memchr::memchr(b'\n', buffered) {
                let decoded = decode(&buffered[..=end], entry);
                self.file.consume(end + 1);
                (end + 1, decoded)
            } else {
                // The record continues beyond the buffer.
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
            // Skip damaged records, which a full disk or a power failure can leave.
            if decoded.is_some() {
                // The file may have been empty when it was opened. Its first record identifies it.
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
