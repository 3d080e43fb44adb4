//! Partial downloads that can be resumed after a broken connection or a crash.
//!
//! Ranges may arrive in any order and from several threads. They are written to `partial/ALG-HEX`,
//! which the downloading process locks, and then recorded with a CRC-32 in
//! `partial/ALG-HEX.journal`. On resume, only ranges with a matching CRC are kept. The complete
//! blob is verified against its digest.

use crate::store::ingest::publish;
use crate::store::{Store, StoreError};
use kernel::sync::locked;
use oci::digest::Hasher;
use oci::{Digest, Reference};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};

/// A received range is recorded in the resume journal once it reaches this many bytes. After a
/// crash, at most this much has to be downloaded again per connection.
const RECORD_BYTES: u64 = 1024 * 1024;
/// The distance of the offsets at which the kernel is asked to flush, to shorten the last fsync.
const WRITEBACK_BYTES: u64 = 4 << 20;
/// Buffer size for verifying and hashing ranges.
const READ_BYTES: usize = 256 * 1024;
/// Maximum number of journal records read, enough for a 64 GiB layer.
const RECORDS_MAX: usize = 65_536;
/// The extension of the file that names the origin of a running download.
const ORIGIN: &str = "origin";

/// The result of [`Store::claim`].
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "callers destructure it immediately")]
pub enum Claim {
    /// The blob is already stored and has this size in bytes.
    Present(u64),
    /// The caller must fetch the blob. Some ranges may already be present.
    Mine(Partial),
    /// Another process or task is fetching the blob. Try again later.
    Busy,
}

/// A blob being fetched in ranges. Dropping it keeps the received data for the next attempt.
#[derive(Debug)]
pub struct Partial {
    store: Store,
    digest: Digest,
    size: u64,
    file: File,
    path: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    journal: File,
    /// Received ranges as start → end. Adjacent ranges are merged.
    ranges: BTreeMap<u64, u64>,
    /// Received ranges that are not yet recorded in the resume journal. Maps each start offset to
    /// the end offset and the running CRC-32.
    open: BTreeMap<u64, (u64, flate2::Crc)>,
    /// The digest over the first `hashed` bytes.
    hasher: Hasher,
    hashed: u64,
}

impl Store {
    /// Returns a handle that shares its partial files only with the untrusted downloads from the
    /// repository of `reference`. It can then neither block nor corrupt any other download.
    pub(crate) fn downloading_apart(&self, reference: &Reference) -> Self {
        Self { apart: reference.name().into(), ..self.clone() }
    }

    /// Tries to become the only downloader of a blob, and protects the blob from garbage
    /// collection. Returns [`Claim::Busy`] instead of waiting if another process is downloading it.
    pub fn claim(&self, digest: &Digest, size: u64) -> Result<Claim, StoreError> {
        self.claim_file(digest, size, self.partial_path(digest, ""))
    }

    /// Like [`Self::claim`], but does not wait for a download from another origin, which may be
    /// slow on purpose. The callers with this `origin` then share a file of their own.
    pub(crate) fn claim_beside(&self, digest: &Digest, size: u64, origin: &str) -> Result<Claim, StoreError> {
        let holder = std::fs::read_to_string(self.partial_path(digest, "").with_extension(ORIGIN));
        match self.claim(digest, size)? {
            Claim::Busy if holder.is_ok_and(|holder| !holder.is_empty() && holder != origin) => {
                self.claim_file(digest, size, self.partial_path(digest, origin))
            }
            claim => Ok(claim),
        }
    }

    fn partial_path(&self, digest: &Digest, origin: &str) -> PathBuf {
        let suffix = match (&*self.apart, origin) {
            ("", "") => String::new(),
            (repository, _) => format!("-{}", Digest::sha256(format!("{repository} {origin}").as_bytes()).hex()),
        };
        self.path().join("partial").join(format!("{}-{}{suffix}", digest.algorithm().name(), digest.hex()))
    }

    fn claim_file(&self, digest: &Digest, size: u64, path: PathBuf) -> Result<Claim, StoreError> {
        self.hold(digest)?;
        if let Some(found) = self.present(digest, size)? {
            return Ok(found);
        }
        self.check_reserve(0)?;
        let file = loop {
            let file = crate::store::layout::open_lock(&path)?;
            match file.try_lock() {
                Ok(()) => {}
                Err(std::fs::TryLockError::WouldBlock) => return Ok(Claim::Busy),
                Err(std::fs::TryLockError::Error(error)) => return Err(StoreError::io("lock", &path)(error)),
            }
            // Retry unless the path still refers to the file that we locked. The previous lock
            // holder may have deleted it after we opened it.
            if crate::store::layout::same_file(&file, &path) {
                break file;
            }
        };
        if let Some(found) = self.present(digest, size)? {
            let _ = std::fs::remove_file(&path);
            return Ok(found);
        }
        Partial::open(self.clone(), *digest, size, file, path).map(Claim::Mine)
    }

    fn present(&self, digest: &Digest, size: u64) -> Result<Option<Claim>, StoreError> {
        match self.blob_size(digest)? {
            Some(actual) if actual == size => Ok(Some(Claim::Present(actual))),
            Some(actual) => Err(StoreError::Size { name: digest.to_string(), expected: size, actual, at_least: false }),
            None => Ok(None),
        }
    }
}

impl Partial {
    /// Names the origin of the bytes for [`Store::claim_beside`], until this value is dropped.
    pub(crate) fn announce(&self, origin: &str) -> Result<(), StoreError> {
        let path = self.path.with_extension(ORIGIN);
        std::fs::write(&path, origin).map_err(StoreError::io("write", &path))
    }

    fn open(store: Store, digest: Digest, size: u64, file: File, path: PathBuf) -> Result<Self, StoreError> {
        let journal_path = path.with_extension("journal");
        let header = format!("shoal-partial 1 {size}\n");
        let text = match std::fs::read_to_string(&journal_path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            // The download's resume journal is not valid UTF-8 and therefore corrupt. Treat it as
            // empty, which restarts the download.
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => String::new(),
            Err(error) => return Err(StoreError::io("read the journal", &journal_path)(error)),
        };
        let mut ranges = BTreeMap::new();
        let mut kept = header.clone();
        if let Some(records) = text.strip_prefix(&header) {
            for record in records.split_inclusive('\n').take(RECORDS_MAX) {
                if let Some((range, crc)) = parse_record(record)
                    && range.end <= size
                    && crc_of(&file, &range).is_some_and(|actual| actual == crc)
                {
                    kept.push_str(record);
                    insert(&mut ranges, range);
                }
            }
        }
        // Rewrite the resume journal so that it lists only the byte ranges whose checksum still
        // matches the data on disk.
        std::fs::write(&journal_path, &kept).map_err(StoreError::io("write the journal", &journal_path))?;
        let journal = File::options()
            .append(true)
            .open(&journal_path)
            .map_err(StoreError::io("open the journal", &journal_path))?;
        if ranges.is_empty() {
            // No previously downloaded byte range could be verified, so discard whatever the file
            // contains.
            file.set_len(0).map_err(StoreError::io("truncate", &path))?;
        }
        let hasher = Hasher::new(digest.algorithm());
        let state = Mutex::new(State { journal, ranges, open: BTreeMap::new(), hasher, hashed: 0 });
        Ok(Self { store, digest, size, file, path, state })
    }

    /// Returns the blob's expected digest.
    #[must_use]
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns the blob's full size in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the number of bytes received, including those from earlier runs.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.lock().ranges.iter().map(|(start, end)| end - start).sum()
    }

    /// Returns the ranges that are still missing, in order.
    #[must_use]
    pub fn missing(&self) -> Vec<Range<u64>> {
        let state = self.lock();
        gaps(&state.ranges, &(0..self.size))
    }

    /// Writes `bytes` at `offset`, skipping parts already received. Fails beyond the blob's size.
    pub fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), StoreError> {
        let end = offset.saturating_add(bytes.len() as u64);
        if end > self.size {
            let name = self.digest.to_string();
            return Err(StoreError::Size { name, expected: self.size, actual: end, at_least: true });
        }
        self.store.check_reserve(bytes.len() as u64)?;
        self.store.check_free(self.size, bytes.len() as u64).map_err(StoreError::io("write", &self.path))?;
        let mut state = self.lock();
        for gap in gaps(&state.ranges, &(offset..end)) {
            let from = usize::try_from(gap.start - offset).expect("a gap lies within the bytes given");
            let to = usize::try_from(gap.end - offset).expect("a gap lies within the bytes given");
            let part = &bytes[from..to];
            self.file.write_all_at(part, gap.start).map_err(StoreError::io("write", &self.path))?;
            insert(&mut state.ranges, gap.clone());
            if state.hashed == gap.start {
                state.hasher.update(part);
                state.hashed = gap.end;
            }
            self.note(&mut state, &gap, part)?;
        }
        drop(state);
        if end / WRITEBACK_BYTES > offset / WRITEBACK_BYTES {
            kernel::descriptor::start_writeback(self.file.as_fd());
        }
        Ok(())
    }

    /// Records all received ranges in the journal, so that they outlast a kill of the process.
    pub(crate) fn checkpoint(&self) -> Result<(), StoreError> {
        let mut state = self.lock();
        Vec::from_iter(state.open.keys().copied()).into_iter().try_for_each(|start| self.record(&mut state, start))
    }

    /// Opens the data for reading. The file stays readable after the download has ended.
    pub(crate) fn reader(&self) -> Result<File, StoreError> {
        // A duplicate of the descriptor would keep the lock.
        File::open(&self.path).map_err(StoreError::io("open", &self.path))
    }

    /// Tracks a newly written byte range for the resume journal. Consecutive writes are combined
    /// into one record, and the record is written once it covers `RECORD_BYTES`.
    fn note(&self, state: &mut State, range: &Range<u64>, bytes: &[u8]) -> Result<(), StoreError> {
        let run = state.open.iter().find(|(_, (end, _))| *end == range.start).map(|(start, _)| *start);
        let start = run.unwrap_or(range.start);
        let entry = state.open.entry(start).or_insert_with(|| (range.start, flate2::Crc::new()));
        entry.0 = range.end;
        entry.1.update(bytes);
        if entry.0 - start >= RECORD_BYTES {
            self.record(state, start)?;
        }
        Ok(())
    }

    fn record(&self, state: &mut State, start: u64) -> Result<(), StoreError> {
        if let Some((end, crc)) = state.open.remove(&start) {
            let line = format!("{start} {} {:08x}\n", end - start, crc.sum());
            state.journal.write_all(line.as_bytes()).map_err(StoreError::io("write the journal of", &self.path))?;
        }
        Ok(())
    }

    /// Verifies size and digest and moves the blob into the store. A digest mismatch discards all
    /// data, because the corrupt range cannot be identified.
    pub fn commit(self) -> Result<(), StoreError> {
        self.verify()?;
        publish(&self.store, &self.file, &self.path, &self.digest)?;
        // If another process stored the blob first, our file was not moved.
        self.discard();
        Ok(())
    }

    /// Like [`Self::commit`], but returns the blob as a file without a name and stores nothing.
    pub(crate) fn into_file(self) -> Result<File, StoreError> {
        self.verify()?;
        self.discard();
        self.file.try_clone().map_err(StoreError::io("open", &self.path))
    }

    /// Removes the files of this download.
    pub(crate) fn discard(&self) {
        self.lock().open.clear();
        // Another download may have the path once the data has left it.
        if crate::store::layout::same_file(&self.file, &self.path) {
            let _ = std::fs::remove_file(self.path.with_extension(ORIGIN));
        }
        let _ = std::fs::remove_file(self.path.with_extension("journal"));
        let _ = std::fs::remove_file(&self.path);
    }

    fn verify(&self) -> Result<(), StoreError> {
        let missing = self.missing();
        if !missing.is_empty() {
            let name = self.digest.to_string();
            return Err(StoreError::Size { name, expected: self.size, actual: self.received(), at_least: false });
        }
        self.file.set_len(self.size).map_err(StoreError::io("set the length of", &self.path))?;
        let digest = self.finish_hash()?;
        let _ = std::fs::remove_file(self.path.with_extension(ORIGIN));
        if digest != self.digest {
            self.discard();
            return Err(StoreError::Mismatch { expected: self.digest.to_string(), actual: digest.to_string() });
        }
        Ok(())
    }

    /// Hashes the part of the file that was not hashed on arrival and returns the final digest.
    fn finish_hash(&self) -> Result<Digest, StoreError> {
        let mut state = self.lock();
        let mut buffer = vec![0; READ_BYTES];
        while state.hashed < self.size {
            let want = usize::try_from((self.size - state.hashed).min(READ_BYTES as u64)).unwrap_or(READ_BYTES);
            let read =
                self.file.read_at(&mut buffer[..want], state.hashed).map_err(StoreError::io("read", &self.path))?;
            if read == 0 {
                break;
            }
            state.hasher.update(&buffer[..read]);
            state.hashed += read as u64;
        }
        Ok(state.hasher.clone().finish())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // After a commit, the path and its origin may belong to the next download.
        if crate::store::layout::same_file(&self.file, &self.path) {
            let _ = std::fs::remove_file(self.path.with_extension(ORIGIN));
        }
        // Write the remaining received ranges to the resume journal. Ignore errors, because an
        // unrecorded range is simply downloaded again.
        let _ = self.checkpoint();
    }
}

/// Parses a `START LENGTH CRC32` journal line. A line without a newline is incomplete and ignored.
fn parse_record(record: &str) -> Option<(Range<u64>, u32)> {
    let mut words = record.strip_suffix('\n')?.split(' ');
    let start: u64 = words.next()?.parse().ok()?;
    let length: u64 = words.next()?.parse().ok()?;
    let crc = u32::from_str_radix(words.next()?, 16).ok()?;
    (words.next().is_none() && length > 0).then_some((start..start.checked_add(length)?, crc))
}

fn crc_of(file: &File, range: &Range<u64>) -> Option<u32> {
    let mut crc = flate2::Crc::new();
    let mut buffer = vec![0; READ_BYTES];
    let mut at = range.start;
    while at < range.end {
        let want = usize::try_from((range.end - at).min(READ_BYTES as u64)).ok()?;
        let read = file.read_at(&mut buffer[..want], at).ok()?;
        if read == 0 {
            return None;
        }
        crc.update(&buffer[..read]);
        at += read as u64;
    }
    Some(crc.sum())
}

/// Adds a range, merging it with those it touches.
fn insert(ranges: &mut BTreeMap<u64, u64>, range: Range<u64>) {
    let mut start = range.start;
    let mut end = range.end;
    while let Some((&other_start, &other_end)) = ranges.range(..=end).next_back() {
        if other_end < start {
            break;
        }
        ranges.remove(&other_start);
        start = start.min(other_start);
        end = end.max(other_end);
    }
    if start < end {
        ranges.insert(start, end);
    }
}

/// Returns the parts of `within` that `ranges` does not cover, in order.
fn gaps(ranges: &BTreeMap<u64, u64>, within: &Range<u64>) -> Vec<Range<u64>> {
    let mut gaps = Vec::new();
    let mut at = within.start;
    let first = ranges.range(..=at).next_back().map_or(at, |(start, _)| *start);
    for (&start, &end) in ranges.range(first..within.end) {
        if start > at {
            gaps.push(at..start);
        }
        at = at.max(end);
    }
    if at < within.end {
        gaps.push(at..within.end);
    }
    gaps
}

#[cfg(test)]
#[expect(clippy::cast_possible_truncation, clippy::single_range_in_vec_init, reason = "small numbers; gaps are ranges")]
mod tests {
    use super::*;
    use crate::store::testing::scratch;
    use proptest::prelude::*;

    fn mine(store: &Store, digest: &Digest, size: u64) -> Partial {
        match store.claim(digest, size).unwrap() {
            Claim::Mine(partial) => partial,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_download_holds_up_only_those_from_its_own_origin() {
        let (_dir, store) = scratch();
        let digest = Digest::sha256(b"hello");
        let slow = mine(&store, &digest, 5);
        slow.announce("slow.example").unwrap();
        let claim = |origin: &str| store.claim_beside(&digest, 5, origin).unwrap();
        let Claim::Mine(fast) = claim("fast.example") else { panic!("it waits for another registry") };
        assert!(matches!(["slow.example", "fast.example"].map(claim), [Claim::Busy, Claim::Busy]));
        fast.write_at(0, b"hello").unwrap();
        fast.commit().unwrap();
        assert!(matches!(claim("slow.example"), Claim::Present(5)));
    }

    #[test]
    fn a_discarded_download_leaves_the_origin_of_its_successor() {
        let (_dir, store) = scratch();
        let digest = Digest::sha256(b"hello");
        let discarded = mine(&store, &digest, 5);
        std::fs::remove_file(&discarded.path).unwrap();
        let slow = mine(&store, &digest, 5);
        slow.announce("slow.example").unwrap();
        drop(discarded);
        assert!(matches!(store.claim_beside(&digest, 5, "fast.example").unwrap(), Claim::Mine(_)));
    }

    #[test]
    fn ranges_in_any_order_form_the_blob_without_leftovers() {
        let (dir, store) = scratch();
        let digest = Digest::sha256(b"hello world");
        let partial = mine(&store, &digest, 11);
        assert!(matches!(store.leased().claim(&digest, 11).unwrap(), Claim::Busy));
        partial.write_at(6, b"world").unwrap();
        assert_eq!(partial.missing(), [0..6]);
        partial.write_at(0, b"hello ").unwrap();
        partial.commit().unwrap();
        assert!(matches!(store.claim(&digest, 11).unwrap(), Claim::Present(11)));
        assert_eq!(std::fs::read_dir(dir.path().join("partial")).unwrap().count(), 0);
    }

    #[test]
    fn received_ranges_are_not_fetched_again() {
        let (_dir, store) = scratch();
        let data: Vec<u8> = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
        let digest = Digest::sha256(&data);
        let partial = mine(&store, &digest, data.len() as u64);
        partial.write_at(0, &data[..1_500_000]).unwrap();
        partial.write_at(2_000_000, &data[2_000_000..2_000_100]).unwrap();
        drop(partial);
        let partial = mine(&store, &digest, data.len() as u64);
        assert_eq!(partial.missing(), [1_500_000..2_000_000, 2_000_100..3_000_000]);
        for gap in partial.missing() {
            partial.write_at(gap.start, &data[gap.start as usize..gap.end as usize]).unwrap();
        }
        partial.commit().unwrap();
        assert!(store.verify_blob(&digest).unwrap());
    }

    #[test]
    fn a_range_that_was_torn_on_disk_is_fetched_again() {
        let (dir, store) = scratch();
        let data = vec![7u8; 2_500_000];
        let digest = Digest::sha256(&data);
        let partial = mine(&store, &digest, data.len() as u64);
        partial.write_at(0, &data[..1_200_000]).unwrap();
        partial.write_at(1_200_000, &data[1_200_000..2_500_000]).unwrap();
        drop(partial);
        let path = dir.path().join(format!("partial/sha256-{}", digest.hex()));
        File::options().write(true).open(&path).unwrap().write_all_at(b"x", 10).unwrap();
        let journal = path.with_extension("journal");
        let mut text = std::fs::read_to_string(&journal).unwrap();
        text.push_str("0 99"); // Simulate a half-written journal line.
        std::fs::write(&journal, text).unwrap();
        let partial = mine(&store, &digest, data.len() as u64);
        assert_eq!(partial.missing(), [0..1_200_000]);
        partial.write_at(0, &data[..1_200_000]).unwrap();
        partial.commit().unwrap();
    }

    #[test]
    fn a_wrong_digest_throws_everything_away() {
        let (dir, store) = scratch();
        let digest = Digest::sha256(b"right");
        let partial = mine(&store, &digest, 5);
        partial.write_at(0, b"wrong").unwrap();
        assert!(matches!(partial.commit(), Err(StoreError::Mismatch { .. })));
        assert_eq!(std::fs::read_dir(dir.path().join("partial")).unwrap().count(), 0);
        let partial = mine(&store, &digest, 5);
        assert!(partial.write_at(3, b"toolong").is_err());
        assert_eq!(partial.missing(), [0..5]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn ranges_and_gaps_cover_the_whole_blob(parts in proptest::collection::vec((0u64..200, 1u64..60), 0..12)) {
            let mut ranges = BTreeMap::new();
            let mut model = [false; 300];
            for (start, length) in parts {
                insert(&mut ranges, start..start + length);
                model[start as usize..(start + length) as usize].fill(true);
            }
            let mut seen = [true; 300];
            for gap in gaps(&ranges, &(0..300)) {
                seen[gap.start as usize..gap.end as usize].fill(false);
            }
            prop_assert_eq!(seen, model);
            let inner = gaps(&ranges, &(50..120));
            prop_assert!(inner.iter().all(|gap| gap.start >= 50 && gap.end <= 120));
            prop_assert_eq!(inner.iter().map(|gap| gap.end - gap.start).sum::<u64>(), model[50..120].iter().filter(|x| !**x).count() as u64);
        }
    }
}
