//! `logs`: reads a container's log files oldest first, with time filters, `--tail` and `--follow`.

use super::reader::Reader;
use super::{rotate, tailing};
use crate::log::{Decode, Entry, Follow, Joiner, Kept, Part, Position, Query, QueryError, decoder, file};
use container::LogConfig;
use kernel::time::now;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use text::time::Nanos;

/// Number of extra log records to read for `--tail`. A long line is stored as several records, so N
/// lines can take more than N records. This margin usually avoids a second pass over the file.
const PIECES_SPARE: usize = 64;
/// How long to wait for the rest of a partially logged line. Long lines are stored as several
/// records, and the container may not have written the last one yet.
const PIECE_WAIT_NANOS: Nanos = 1_000_000_000;
/// Polling interval and maximum number of polls while waiting for the rest of a partially logged
/// line. The limit on polls ensures that the wait ends even if the system clock jumps backwards.
const PIECE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const PIECE_POLLS_MAX: usize = 50;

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
        let mut notice = None;
        self.follow(config, data, out, state, &mut || match &notice {
            // Create the inotify watch lazily, because closing one takes milliseconds and a plain
            // `logs` never needs it. Do not wait on the new watch yet: read the log once more,
            // since lines written before the watch existed trigger no event.
            None => {
                let changes = libc::IN_MODIFY | libc::IN_MOVED_TO | libc::IN_CREATE | libc::IN_DELETE;
                notice = Some(kernel::descriptor::watch(data, changes));
            }
            Some(notice) => wait(notice.as_ref().ok()),
        })
    }

    /// Like [`Self::read_and_follow`], but calls `pause` whenever it reaches the end of the log.
    /// `pause` should block until a file in `data` changes, but for at most a second.
    pub fn follow(
        &self,
        config: &LogConfig,
        data: &Path,
        out: &mut dyn FnMut(&Entry) -> io::Result<()>,
        state: &mut dyn FnMut() -> Follow,
        pause: &mut dyn FnMut(),
    ) -> Result<(), QueryError> {
        let path = file(config, data).ok_or_else(|| QueryError::NotKept { driver: config.driver().to_owned() })?;
        self.run(&path, decoder(config), config.max_file(), out, state, pause)
            .map_err(|source| QueryError::Io { path, source })
    }

    /// Reads one batch of log lines, limited to about `bytes_max` bytes of text. If `after` is
    /// given, the batch starts at that position. Otherwise it holds the most recent lines.
    pub fn part(
        &self,
        config: &LogConfig,
        data: &Path,
        after: Option<Position>,
        bytes_max: usize,
    ) -> Result<Part, QueryError> {
        let path = file(config, data).ok_or_else(|| QueryError::NotKept { driver: config.driver().to_owned() })?;
        let decode = decoder(config);
        let max_file = config.max_file();
        let part = match after {
            Some(after) => behind(&path, decode, max_file, after, bytes_max),
            None => self.newest(&path, decode, max_file, bytes_max),
        };
        part.map_err(|source| QueryError::Io { path, source })
    }

    /// Reads the most recent lines of the log. Also returns the position from which a later call
    /// can continue.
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
        let mut records =
            if tail > 0 && rotate::is_interleaved(path) { usize::MAX } else { tail.saturating_add(PIECES_SPARE) };
        loop {
            let (mut files, _) = tailing::newer(path, max_file, None)?;
            let more = tailing::last_lines(&mut files, records, decode, until)?;
            let mut last = Last::new(tail, bytes_max, until);
            let mut count = 0_usize;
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
            // We may have started reading in the middle of a long line, so the first stdout line
            // and the first stderr line may be incomplete. Accept the result if we read so many
            // lines that those two are not among the last `tail`. Otherwise start again from an
            // earlier position.
            if !more || tail == 0 || count >= tail.saturating_add(2 + rotate::INTERLEAVED_LINES_MAX) {
                return Ok(last);
            }
            records = records.saturating_mul(4);
        }
    }

    fn run(
        &self,
        path: &Path,
        decode: Decode,
        max_file: u32,
        out: &mut dyn FnMut(&Entry) -> io::Result<()>,
        state: &mut dyn FnMut() -> Follow,
        pause: &mut dyn FnMut(),
    ) -> io::Result<()> {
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
            // Check whether the container is still running before reading the log, not after.
            // Otherwise output written just before it exits could be missed.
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
                // If the file that we were reading has been deleted by rotation, report that lines
                // may be missing. Do not report this with `max-file=1`, where every rotation
                // deletes that file.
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
            pause();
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

/// The last lines of a log, and the state needed to continue reading after them.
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

/// Reads the log lines that follow the position `after`, oldest first, up to about `bytes_max`
/// bytes.
fn behind(path: &Path, decode: Decode, max_file: u32, after: Position, bytes_max: usize) -> io::Result<Part> {
    let (mut files, met) = tailing::newer(path, max_file, Some(after.inode))?;
    let mut part = Part { next: after, ..Part::default() };
    let mut readers = Vec::new();
    // Find the log file that the position `after` refers to. Inode numbers can be reused, so also
    // compare the timestamp of the file's first record.
    let known = tailing::with_inode(path, max_file, after.inode)?;
    let known = known.map(|file| Reader::new(file, decode)).transpose()?;
    match known.filter(|reader| reader.first == after.first || after.first == 0) {
        Some(mut reader) => {
            reader.go_to(after.offset)?;
            readers.push(reader);
        }
        None => {
            // Rotation has deleted the file that `after` refers to. All remaining files are newer,
            // so read all of them and report a gap.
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
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut take = |line: &mut Entry| -> io::Result<bool> {
        bytes += line.memory_bytes();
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

/// Waits up to a second for the rest of any line that is only partly in the log. Then passes the
/// line to `take`, even if it is still incomplete.
fn finish(
    reader: &mut Reader,
    joiner: &mut Joiner,
    decode: Decode,
    take: &mut dyn FnMut(&mut Entry) -> io::Result<bool>,
) -> io::Result<()> {
    for _ in 0..PIECE_POLLS_MAX {
        if !joiner.waits_since(now().saturating_sub(PIECE_WAIT_NANOS)) {
            break;
        }
        std::thread::sleep(PIECE_POLL_INTERVAL);
        // The last line read is incomplete. Read more log records until it is complete, but no
        // further. One read may not be enough: a stderr record can lie between two pieces of a
        // stdout line, and vice versa.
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

/// Waits up to a second for a change in the log directory. The timeout lets the caller notice that
/// the process writing the log was killed, since that causes no inotify event.
fn wait(notice: Option<&std::os::fd::OwnedFd>) {
    let Some(notice) = notice else {
        std::thread::sleep(std::time::Duration::from_millis(100));
        return;
    };
    kernel::poll::readable(notice.as_fd(), Some(Duration::from_secs(1)));
    let mut events = [0u8; 4096];
    while nix::unistd::read(notice, &mut events).is_ok_and(|count| count > 0) {}
}

/// Passes each complete line that `reader` can currently read to `take`. Returns `true` at the end
/// of the file. Returns `false` if `take` returned `false` or the `--until` time was passed.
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
