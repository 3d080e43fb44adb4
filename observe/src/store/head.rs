//! Head files: the newest samples of scraped programs and of other nodes' summaries.
//!
//! A head file is a sequence of records, one for each append. A record has a header of three 32-bit
//! numbers (version, length and weight) and a zstd frame. The frame holds the labels of its series,
//! unless they equal those of the previous record, and then the samples. Writers and compaction
//! lock the file. Readers take no lock and ignore an incomplete last record.

mod content;

pub(super) use content::Content;

use super::codec::{self, put_bytes, put_signed, put_size};
use super::filter::Filter;
use super::folder::{Folder, HEAD, StoreError, failed};
use super::plan::{MAX_PROJECT_BLOCKS, Source, State, Tier};
use crate::metrics::END_OF_TIME;
use crate::metrics::track::{Key, Sample, Track, Windows};
use crate::series::{Millis, Series};
use kernel::file::absent;
use std::fs::{File, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The most series in one call of [`HeadWriter::append`], and so of one container's program.
pub const MAX_HEAD_SERIES: usize = 10_000;
/// The most memory, in bytes, that the content of a head file takes in a reader. A writer turns the
/// file into a block before it would exceed this weight.
const MAX_WEIGHT: usize = 10 << 20;
/// The memory of a series without its labels and samples.
const SERIES_WEIGHT: usize = size_of::<Track>();
/// The least weight of a record, which limits a file to about a thousand records.
const RECORD_WEIGHT: usize = 10 << 10;
/// The most attempts to lock a file that compaction deletes at the same time.
const LOCK_ATTEMPTS: usize = 3;
const VERSION: u32 = 1;
const HEADER_BYTES: u64 = 12;

/// Appends samples to a head file, where queries see them at once. Compaction moves them to blocks.
#[derive(Debug)]
pub struct HeadWriter {
    folder: Folder,
    name: String,
    /// The path of the file if it is in the run directory.
    volatile: Option<PathBuf>,
    resolution: Millis,
    hasher: RandomState,
    written: Option<Written>,
}

/// The file as this writer left it.
#[derive(Debug)]
struct Written {
    /// Tells whether the file was deleted since.
    file: File,
    length: u64,
    /// The hash of the labels in the last record.
    labels: u64,
}

/// The place of a complete record.
struct Record {
    frame_at: u64,
    length: u32,
    weight: usize,
}

impl HeadWriter {
    pub(super) fn new(folder: Folder, name: &str, resolution: Millis) -> Self {
        Self { folder, name: name.to_owned(), volatile: None, resolution, hasher: RandomState::new(), written: None }
    }

    /// Puts the file at `path` in the run directory. Like a ring, it then takes new samples while
    /// the disk is full, and loses the old ones.
    pub(super) fn volatile(self, path: PathBuf) -> Self {
        Self { volatile: Some(path), ..self }
    }

    /// Stores the samples of `series`: usually one each, all with the time of the scrape.
    ///
    /// # Errors
    /// [`StoreError`] if a limit is exceeded or the disk is full. Later calls may succeed.
    pub fn append(&mut self, series: &[Series]) -> Result<(), StoreError> {
        let path = self.volatile.clone().map_or_else(|| self.path(), Ok)?;
        if series.len() > MAX_HEAD_SERIES {
            return Err(self.refused(format!("{} series exceed the limit of {MAX_HEAD_SERIES}", series.len())));
        }
        let (labels, samples) = encode(series, self.resolution);
        let labels_weight = labels.len() + series.len() * SERIES_WEIGHT;
        let samples_weight = series.iter().map(|series| series.samples.len() * size_of::<Sample>()).sum::<usize>();
        let samples_weight = samples_weight.max(RECORD_WEIGHT);
        if labels_weight + samples_weight > MAX_WEIGHT {
            return Err(self.refused(format!("the labels and samples take more than {} MiB", MAX_WEIGHT >> 20)));
        }

        if self.volatile.is_none() {
            self.folder.create()?;
        }
        let hash = self.hasher.hash_one(&labels);
        for _ in 0..LOCK_ATTEMPTS {
            let Some(file) = lock(&path).map_err(failed("lock", &path))? else { continue };
            let records = records(&file, 0).map_err(failed("read", &path))?;
            let end = records.last().map_or(0, |record| record.frame_at + u64::from(record.length));
            let has_labels = self.written.take().is_some_and(|written| {
                (written.length, written.labels) == (end, hash) && is_linked(&written.file).unwrap_or(false)
            });
            let (labels, weight) =
                if has_labels { (&[][..], samples_weight) } else { (&labels[..], labels_weight + samples_weight) };
            if records.iter().map(|record| record.weight).sum::<usize>() + weight > MAX_WEIGHT {
                self.check_backlog(&Source::of(&path))?;
                match seal_locked(&self.folder, &path, &file) {
                    Err(_) if self.volatile.is_some() => super::folder::delete(&path)?,
                    sealed => sealed?,
                }
                continue;
            }
            let length = write_record(&file, end, labels, &samples, weight).map_err(failed("write", &path))?;
            file.unlock().map_err(failed("unlock", &path))?;
            self.written = Some(Written { file, length, labels: hash });
            return Ok(());
        }
        Err(self.refused("other processes keep replacing the head file".to_owned()))
    }

    /// Fails if new blocks take half of the blocks that a project may have.
    fn check_backlog(&self, source: &Source) -> Result<(), StoreError> {
        if source.project().is_none() {
            return Ok(());
        }
        let blocks = self.folder.blocks_without_sizes().map_err(failed("list", &self.folder.0))?;
        let new = blocks.iter().filter(|block| block.source == *source && block.state == State::New);
        if new.count() >= MAX_PROJECT_BLOCKS / 2 {
            return Err(StoreError::Backlog { name: self.name.clone() });
        }
        Ok(())
    }

    fn path(&self) -> Result<PathBuf, StoreError> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !(1..=200).contains(&self.name.len()) || !self.name.bytes().all(is_plain) {
            return Err(self.refused("the name must consist of letters, digits, `-`, `_` and `.`".to_owned()));
        }
        Ok(self.folder.0.join(format!("{}.{HEAD}", self.name)))
    }

    fn refused(&self, reason: String) -> StoreError {
        StoreError::Refused { name: self.name.clone(), reason }
    }
}

/// Turns the head file at `path` into blocks, unless a writer is using it.
pub(super) fn seal(folder: &Folder, path: &Path) -> Result<(), StoreError> {
    let Some(file) = absent(File::open(path)).map_err(failed("open", path))? else { return Ok(()) };
    match file.try_lock() {
        Ok(()) if is_linked(&file).map_err(failed("read", path))? => seal_locked(folder, path, &file),
        Ok(()) | Err(TryLockError::WouldBlock) => Ok(()),
        Err(TryLockError::Error(error)) => Err(failed("lock", path)(error)),
    }
}

fn seal_locked(folder: &Folder, path: &Path, file: &File) -> Result<(), StoreError> {
    let mut windows = Windows::new(Tier::Raw.window());
    let mut content = Content::default();
    match content.update(file) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!("dropped the end of {}: {error}", path.display());
        }
        other => other.map_err(failed("read", path))?,
    }
    content.select(Filter::ALL, (0, END_OF_TIME), &mut windows);
    folder.store(&Source::of(path), &mut windows)?;
    std::fs::remove_file(path).map_err(failed("delete", path))
}

/// Returns the two parts of a record: the labels and the samples.
fn encode(series: &[Series], resolution: Millis) -> (Vec<u8>, Vec<u8>) {
    let mut labels = Vec::new();
    let mut samples = Vec::new();
    let mut previous = 0;
    put_signed(&mut labels, resolution);
    for series in series {
        put_bytes(&mut labels, Key::new(&series.labels).text().as_bytes());
        put_size(&mut samples, series.samples.len());
        for &(time, value) in &series.samples {
            put_signed(&mut samples, time.wrapping_sub(std::mem::replace(&mut previous, time)));
            samples.extend(value.to_le_bytes());
        }
    }
    (labels, samples)
}

/// Writes a record at `end`, over the remains of an incomplete one. Returns the new length.
fn write_record(file: &File, end: u64, labels: &[u8], samples: &[u8], weight: usize) -> io::Result<u64> {
    let mut content = Vec::new();
    put_bytes(&mut content, labels);
    content.extend_from_slice(samples);
    let frame = codec::compress(&content)?;
    let mut record = VERSION.to_le_bytes().to_vec();
    for number in [frame.len(), weight] {
        record.extend(u32::try_from(number).map_err(io::Error::other)?.to_le_bytes());
    }
    record.extend(frame);
    file.set_len(end)?;
    file.write_all_at(&record, end)?;
    Ok(end + record.len() as u64)
}

/// Lists the records from the offset `at` to the first that is incomplete or has another version.
fn records(file: &File, mut at: u64) -> io::Result<Vec<Record>> {
    let size = file.metadata()?.len();
    let mut records = Vec::new();
    while at + HEADER_BYTES <= size && records.len() <= MAX_WEIGHT / RECORD_WEIGHT {
        let mut header = [[0; 4]; 3];
        if file.read_at(header.as_flattened_mut(), at)? < size_of_val(&header) {
            break;
        }
        let [version, length, weight] = header.map(u32::from_le_bytes);
        let frame_at = at + HEADER_BYTES;
        at = frame_at + u64::from(length);
        if version != VERSION || at > size {
            break;
        }
        records.push(Record { frame_at, length, weight: weight as usize });
    }
    Ok(records)
}

/// Opens or creates the file and waits for its lock. Returns `None` if it was deleted meanwhile.
fn lock(path: &Path) -> io::Result<Option<File>> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    file.lock()?;
    Ok(is_linked(&file)?.then_some(file))
}

fn is_linked(file: &File) -> io::Result<bool> {
    Ok(file.metadata()?.nlink() > 0)
}
