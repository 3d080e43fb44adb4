//! Reads several sources of tracks side by side, so that each series comes out once.

use super::cache::{Cache, Stamp};
use super::filter::Filter;
use super::reader::{Index, Reader};
use crate::metrics::track::Track;
use kernel::sync::locked;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

/// The union of blocks and of tracks in memory, in the order of the keys.
pub(super) struct Merge<'a> {
    wanted: Filter<'a>,
    /// The sources that have tracks left, each with its next track.
    inputs: Vec<(Track, Source)>,
    /// The blocks that could not be read to their end. The merge continues without them.
    pub(super) failures: Vec<(PathBuf, io::Error)>,
    /// The number of bytes read and values decoded.
    pub(super) work: usize,
}

enum Source {
    Block(PathBuf, Box<Reader>),
    Memory(std::vec::IntoIter<Track>),
}

impl<'a> Merge<'a> {
    pub(super) fn new(wanted: Filter<'a>) -> Self {
        Self { wanted, inputs: Vec::new(), failures: Vec::new(), work: 0 }
    }

    pub(super) fn add_block(&mut self, path: PathBuf, cache: Option<&Cache>) {
        match open(&path, cache) {
            Ok(reader) => self.advance(Source::Block(path, Box::new(reader))),
            Err(error) => self.failures.push((path, error)),
        }
    }

    /// Adds wanted tracks that are ordered by key.
    pub(super) fn add_tracks(&mut self, tracks: Vec<Track>) {
        self.advance(Source::Memory(tracks.into_iter()));
    }

    /// Returns the memory that the readers of blocks hold.
    pub(super) fn memory(&self) -> usize {
        let memory = |(track, source): &(Track, Source)| match source {
            Source::Block(_, reader) => reader.memory() + size_of_val(track.samples.as_slice()),
            Source::Memory(_) => 0,
        };
        self.inputs.iter().map(memory).sum()
    }

    fn advance(&mut self, mut source: Source) {
        let next = match &mut source {
            Source::Memory(tracks) => tracks.next(),
            Source::Block(path, reader) => {
                let next = reader.next(self.wanted);
                self.work += reader.take_work();
                next.unwrap_or_else(|error| {
                    self.failures.push((path.clone(), error));
                    None
                })
            }
        };
        self.inputs.extend(next.map(|track| (track, source)));
    }
}

impl Iterator for Merge<'_> {
    type Item = Track;

    fn next(&mut self) -> Option<Track> {
        let (first, (least, _)) = self.inputs.iter().enumerate().min_by_key(|(_, (track, _))| &track.key)?;
        if self.inputs[first + 1..].iter().all(|(track, _)| track.key != least.key) {
            let (track, source) = self.inputs.remove(first);
            self.advance(source);
            return Some(track);
        }
        let key = least.key.clone();
        let (mut tracks, sources): (Vec<_>, Vec<_>) = self.inputs.extract_if(.., |(track, _)| track.key == key).unzip();
        sources.into_iter().for_each(|source| self.advance(source));
        tracks.sort_by_key(|track| (track.samples.first().map(|sample| sample.time), track.resolution));
        tracks.into_iter().reduce(|mut joined, track| {
            joined.join(track);
            joined
        })
    }
}

fn open(path: &Path, cache: Option<&Cache>) -> io::Result<Reader> {
    let file = File::open(path)?;
    let stamp = Stamp::of(&file.metadata()?);
    let now = Instant::now();
    if let Some(index) = cache.and_then(|cache| locked(&cache.indexes).get(path, stamp, now).cloned()) {
        return Ok(Reader::new(file, index));
    }
    let index = Arc::new(Index::read(&file)?);
    if let Some(cache) = cache {
        locked(&cache.indexes).put(path, stamp, Arc::clone(&index), index.memory, now);
    }
    Ok(Reader::new(file, index))
}
