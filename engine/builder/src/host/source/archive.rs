//! Unpacks a context from a stream that holds a tar archive or a Dockerfile.

use crate::dockerfile::statement::DOCKERFILE_BYTES_MAX;
use crate::error::BuildError;
use crate::host::transfer::{CANCEL_INTERVAL, Meter, Task};
use crate::progress::Cancel;
use image::layer::extract::{Extractor, Options, Whiteouts};
use image::layer::{compression, tar};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::Path;

/// Unpacks an archive into `directory`, or returns the text of a Dockerfile.
/// `name` is for messages.
pub(super) fn unpack(
    stream: impl Read + Send,
    directory: &Path,
    name: &str,
    task: Task<'_>,
) -> Result<Option<String>, BuildError> {
    read(stream, directory, task).map_err(|source| match task.cancel.is_cancelled() {
        true => BuildError::Cancelled,
        false => BuildError::Failed { action: format!("read {name}"), source },
    })
}

fn read(
    stream: impl Read + Send,
    directory: &Path,
    task: Task<'_>,
) -> Result<Option<String>, Box<dyn std::error::Error + Send + Sync>> {
    let (mut stream, _) = compression::plain(stream)?;
    let mut head = Vec::new();
    stream.by_ref().take(tar::BLOCK).read_to_end(&mut head)?;
    if head.is_empty() {
        return Err("it is empty".into());
    }
    // Every tar header has a zero byte, and text has none.
    if !head.contains(&0) {
        stream.take(DOCKERFILE_BYTES_MAX).read_to_end(&mut head)?;
        if head.len() as u64 > DOCKERFILE_BYTES_MAX {
            return Err("it is no tar archive, and too large for a Dockerfile".into());
        }
        let text = String::from_utf8(head).map_err(|_| "it is neither a tar archive nor a Dockerfile")?;
        return Ok(Some(text));
    }
    let meter = Meter::new(task, "transferring context", directory, None);
    let mut reader = tar::Reader::new(Metered { stream: head.as_slice().chain(stream), meter });
    // COPY sets the owners itself. Without owners, the extractor also creates no devices.
    let options = Options { whiteouts: Whiteouts::Keep, owners: false };
    Extractor::new(File::open(directory)?.into(), options).layer(&mut reader)?;
    // The checksum of a compressed stream comes after the end of the archive.
    reader.drain()?;
    reader.into_inner().meter.finish();
    Ok(None)
}

struct Metered<'a, R> {
    stream: R,
    meter: Meter<'a>,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buffer)?;
        self.meter.add(read)?;
        Ok(read)
    }
}

/// Standard input, with reads that end when the build is cancelled.
pub(super) struct Stdin<'a>(pub(super) &'a Cancel);

impl Read for Stdin<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let stdin = io::stdin();
        let timeout = PollTimeout::try_from(CANCEL_INTERVAL).unwrap_or(PollTimeout::MAX);
        while !self.0.is_cancelled() {
            match poll(&mut [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)], timeout) {
                Ok(0) | Err(Errno::EINTR) => {}
                Ok(_) => return Ok(rustix::io::read(&stdin, buffer)?),
                Err(errno) => return Err(errno.into()),
            }
        }
        Err(io::Error::other("the build was cancelled"))
    }
}
