//! Appends samples to a ring file and reads them back. The format is in `observe/ring.rs`.

use crate::observe::ring::{self, RING_BYTES_MAX, SLOT_BYTES_MAX};
use crate::observe::{Field, Point};
use kernel::file;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The only writer of one ring file.
#[derive(Debug)]
pub(crate) struct Writer {
    file: File,
    /// The sequence number of the next sample.
    next: u32,
}

impl Writer {
    /// Opens the ring at `path` and continues after its last sample. A missing ring starts as a
    /// copy of the one at `earlier`. A ring of another format starts empty. Also returns that
    /// last sample.
    pub(crate) fn open<F: Field>(path: &Path, earlier: Option<&Path>) -> io::Result<(Self, Option<Point<F>>)> {
        let header = ring::header::<F>();
        let usable = |path: &Path| file::read(path, RING_BYTES_MAX).ok().filter(|bytes| bytes.starts_with(&header));
        let bytes = match usable(path) {
            Some(bytes) => bytes,
            None => {
                let bytes = earlier.and_then(usable).unwrap_or_else(|| header.to_vec());
                kernel::file::replace_unsynced(path, &bytes, file::Unsynced::UntilReboot)?;
                bytes
            }
        };
        let newest = ring::newest(&bytes);
        let next = newest.map_or(0, |(sequence, _)| sequence.wrapping_add(1));
        Ok((Self { file: OpenOptions::new().write(true).open(path)?, next }, newest.map(|(_, point)| point)))
    }

    /// Writes a sample over the oldest one. The sample is lost if the file system is full.
    pub(crate) fn append<F: Field>(&mut self, point: &Point<F>) {
        let mut buffer = [0; SLOT_BYTES_MAX];
        let (offset, slot) = ring::encode(self.next, point, &mut buffer);
        if self.file.write_all_at(slot, offset).is_ok() {
            self.next = self.next.wrapping_add(1);
        }
    }
}

/// Returns the samples of a ring file, oldest first, or `None` if the file cannot be read.
pub(crate) fn read<F: Field>(path: &Path) -> Option<Vec<Point<F>>> {
    file::read(path, RING_BYTES_MAX).ok().map(|bytes| ring::decode(&bytes))
}
