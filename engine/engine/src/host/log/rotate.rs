//! Size-based log rotation: full files are renamed to `.1`, `.2`, … and the oldest is handed
//! over for archiving, or deleted.

use crate::host::observe::kept::RotatedLogs;
use crate::log::Stream;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use text::time::Nanos;

/// Maximum number of lines of the other stream between the pieces of a long line that `--tail`
/// allows for. A log with more gets a marker file.
pub(super) const INTERLEAVED_LINES_MAX: usize = 32;
const INTERLEAVED: &str = ".interleaved";

/// The current log file and its rotation limits.
#[derive(Debug)]
pub struct File {
    path: PathBuf,
    file: fs::File,
    size: u64,
    max_size: u64,
    max_file: u32,
    /// The timestamp of the last record.
    latest: Nanos,
    /// For each stream with an unfinished line, the lines that the other one has written since.
    unfinished: [Option<usize>; 2],
    rotated: Option<Box<RotatedLogs>>,
}

impl File {
    /// Opens a log file for appending. A `max_size` of 0 disables rotation. `max_file` is the
    /// number of files to keep, including the current one.
    pub(super) fn open(path: &Path, max_size: u64, max_file: u32, rotated: Option<RotatedLogs>) -> io::Result<Self> {
        let file = append(path)?;
        let meta = file.metadata()?;
        let size = meta.len();
        let written =
            if size == 0 { 0 } else { meta.mtime().saturating_mul(1_000_000_000).saturating_add(meta.mtime_nsec()) };
        let latest = Nanos::try_from(written).unwrap_or(0);
        Ok(Self {
            path: path.to_owned(),
            file,
            size,
            max_size,
            max_file: max_file.max(1),
            latest,
            unfinished: [None; 2],
            rotated: rotated.map(Box::new),
        })
    }

    /// Notes the timestamp of the records about to be written. If the clock went backwards, creates
    /// a marker file that tells `logs` that the records are not in time order.
    pub(super) fn at(&mut self, time: Nanos) {
        if time < self.latest {
            // Create the marker file that flags this log as out of time order. Ignore a failure so
            // that logging continues; at worst, `logs --since` misses some lines.
            fs::File::create(note(&self.path)).ok();
        }
        self.latest = time;
    }

    /// Notes the text about to be written, for [`is_interleaved`].
    pub(super) fn track(&mut self, stream: Stream, text: &[u8]) {
        let own = usize::from(stream == Stream::Stderr);
        if let Some(lines) = self.unfinished[1 - own].as_mut().filter(|lines| **lines <= INTERLEAVED_LINES_MAX) {
            *lines += crate::log::pieces(text).count();
            if *lines > INTERLEAVED_LINES_MAX {
                // Logging must continue after a failure. At worst, `--tail` cuts the long line.
                fs::File::create(beside(&self.path, INTERLEAVED)).ok();
            }
        }
        self.unfinished[own] = (!text.ends_with(b"\n")).then_some(self.unfinished[own].unwrap_or(0));
    }

    /// Appends newline-terminated records, rotating before any record that would exceed the size
    /// limit. A file exceeds the limit only if a single record does.
    pub(super) fn append(&mut self, mut records: &[u8]) -> io::Result<()> {
        while !records.is_empty() {
            let space = self.max_size.saturating_sub(self.size);
            let fits = if self.max_size == 0 { records.len() } else { whole_records(records, space) };
            let part = match (fits, self.size) {
                (0, 0) => first_record(records),
                (0, _) => {
                    self.rotate()?;
                    continue;
                }
                (fits, _) => fits,
            };
            self.file.write_all(&records[..part])?;
            self.size += part as u64;
            records = &records[part..];
        }
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let oldest = if self.max_file == 1 { self.path.clone() } else { numbered(&self.path, self.max_file - 1) };
        let is_taken = self.rotated.as_mut().is_some_and(|rotated| rotated.take(&oldest));
        if self.max_file == 1 {
            // `max-file` is 1, so no rotated copy is kept. Delete the full log file; a new one is
            // created below.
            if !is_taken {
                fs::remove_file(&self.path)?;
            }
        } else {
            for number in (1..self.max_file - 1).rev() {
                kernel::file::absent(fs::rename(numbered(&self.path, number), numbered(&self.path, number + 1)))?;
            }
            fs::rename(&self.path, numbered(&self.path, 1))?;
        }
        self.file = append(&self.path)?;
        self.size = 0;
        Ok(())
    }
}

/// Returns the length of the leading complete records that fit in `space` bytes.
fn whole_records(records: &[u8], space: u64) -> usize {
    let space = usize::try_from(space).map_or(records.len(), |space| space.min(records.len()));
    records[..space].iter().rposition(|&byte| byte == b'\n').map_or(0, |end| end + 1)
}

/// Returns the length of the first record.
fn first_record(records: &[u8]) -> usize {
    records.iter().position(|&byte| byte == b'\n').map_or(records.len(), |end| end + 1)
}

fn append(path: &Path) -> io::Result<fs::File> {
    use std::os::unix::fs::OpenOptionsExt;
    fs::OpenOptions::new().create(true).append(true).mode(0o640).open(path)
}

/// Returns the path of a rotated file, `PATH.NUMBER`.
pub fn numbered(path: &Path, number: u32) -> PathBuf {
    beside(path, &format!(".{number}"))
}

/// Returns true if the clock went backwards while this log was written.
pub fn was_set_back(path: &Path) -> bool {
    note(path).exists()
}

/// Returns true if the pieces of a line may lie more than [`INTERLEAVED_LINES_MAX`] lines apart.
pub(super) fn is_interleaved(path: &Path) -> bool {
    beside(path, INTERLEAVED).exists()
}

fn note(path: &Path) -> PathBuf {
    beside(path, ".set-back")
}

fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    name.into()
}
