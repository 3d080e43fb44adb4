//! The sources of file content for an [`Extractor`]: a tar stream, or the files of a directory.

use super::{ExtractError, Extractor, failed};
use crate::layer::diff::{self, Sink};
use crate::layer::tar::{Entry, Reader};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The content of a regular file that is being unpacked.
pub(super) trait Data {
    /// Writes the content of `entry` to the empty file `to`. `buffer` is scratch space.
    fn fill(&mut self, to: &File, entry: &Entry, buffer: &mut [u8]) -> Result<(), ExtractError>;
}

impl<R: Read> Data for Reader<R> {
    fn fill(&mut self, to: &File, entry: &Entry, buffer: &mut [u8]) -> Result<(), ExtractError> {
        let mut copy = |offset: u64, length: u64| {
            let mut done = 0;
            while done < length {
                let want = usize::try_from(length - done).map_or(buffer.len(), |rest| rest.min(buffer.len()));
                let read = self.read_data(&mut buffer[..want])?;
                if read == 0 {
                    break;
                }
                to.write_all_at(&buffer[..read], offset + done).map_err(failed("write", &entry.path))?;
                done += read as u64;
            }
            Ok(())
        };
        let Some(extents) = &entry.sparse else { return copy(0, u64::MAX) };
        to.set_len(entry.size).map_err(failed("set the length of", &entry.path))?;
        extents.iter().try_for_each(|extent| copy(extent.offset, extent.length))
    }
}

impl Data for Option<File> {
    fn fill(&mut self, to: &File, entry: &Entry, _: &mut [u8]) -> Result<(), ExtractError> {
        let Some(from) = self else { return Ok(()) };
        copy_with_holes(from, to, entry.size).map_err(failed("copy", &entry.path))
    }
}

/// Copies the first `size` bytes of a file and keeps its holes. `io::copy` uses `copy_file_range`,
/// which shares the blocks on a file system with reflinks.
fn copy_with_holes(mut from: &File, mut to: &File, size: u64) -> io::Result<()> {
    let mut end = 0;
    while end < size {
        let start = match rustix::fs::seek(from, SeekFrom::Data(end)) {
            Ok(start) if start < size => start,
            Ok(_) | Err(Errno::NXIO) => break,
            Err(errno) => return Err(errno.into()),
        };
        // A running container may punch a hole meanwhile, so always advance.
        end = rustix::fs::seek(from, SeekFrom::Hole(start))?.clamp(start + 1, size);
        from.seek(io::SeekFrom::Start(start))?;
        to.seek(io::SeekFrom::Start(start))?;
        io::copy(&mut from.take(end - start), &mut to)?;
    }
    to.set_len(size)
}

impl Sink for Extractor {
    fn take(&mut self, entry: Entry, mut data: Option<File>) -> io::Result<()> {
        self.entry(&entry, &mut data).map_err(into_io)
    }
}

impl Extractor {
    /// Copies the overlayfs upper directory `upper`. The result equals its unpacked tar.
    pub fn copy_changes(mut self, upper: &Path, view: &diff::View) -> io::Result<()> {
        diff::visit_changes(upper, view, &mut self)?;
        self.finish_directories().map_err(into_io)
    }
}

fn into_io(error: ExtractError) -> io::Error {
    match error {
        ExtractError::Io { source, .. } => source,
        other => io::Error::other(other),
    }
}
