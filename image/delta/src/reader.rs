//! Applies a patch, which is hostile input.

use crate::base::Base;
use crate::format::{self, MAGIC, Streams, VERSION, WINDOW, invalid, read_length, read_number};
use std::fmt;
use std::io::{self, Read};
use std::mem;
use zstd::zstd_safe;

/// Reads the target that a patch describes.
///
/// A damaged or truncated patch fails with `InvalidData` or `UnexpectedEof`. Errors of the base and
/// of the patch's reader pass through. After an error, every further read fails.
///
/// The buffers take under 70 MiB, and the work is linear in the output. The caller must bound the
/// size of the output and check its digest: a patch knows only the size of its base. Bytes after
/// the end of the patch stay unread.
pub struct Patched<'a> {
    base: &'a dyn Base,
    patch: &'a mut dyn Read,
    state: State,
    /// The number of windows read so far.
    count: u64,
    window: Vec<u8>,
    /// The bytes of `window` that the caller has read.
    position: usize,
}

#[derive(Debug)]
enum State {
    Start,
    Windows { base_size: u64 },
    Ended,
    Failed,
}

impl<'a> Patched<'a> {
    /// Returns a reader of the target. The first read checks the header of the patch.
    pub fn new(base: &'a dyn Base, patch: &'a mut dyn Read) -> Self {
        Self { base, patch, state: State::Start, count: 0, window: Vec::new(), position: 0 }
    }

    /// Replaces the window with the next one, unless the patch has ended.
    fn advance(&mut self) -> io::Result<()> {
        let base_size = match mem::replace(&mut self.state, State::Failed) {
            State::Start => self.read_header()?,
            State::Windows { base_size } => base_size,
            State::Ended => {
                self.state = State::Ended;
                return Ok(());
            }
            State::Failed => return Err(invalid("an earlier read failed")),
        };
        let length = read_length(self.patch, WINDOW)?;
        let mut streams = Streams::default();
        for stream in streams.each() {
            *stream = read_stream(self.patch, format::stream_max(length))?;
        }
        self.count += 1;
        if length < WINDOW && read_number(self.patch)? != self.count {
            return Err(invalid("the number of windows is wrong"));
        }
        // A failure must leave no unfinished bytes for a later read.
        self.position = 0;
        let mut window = mem::take(&mut self.window);
        window.resize(length, 0);
        rebuild(self.base, base_size, &streams, &mut window)?;
        self.window = window;
        self.state = if length < WINDOW { State::Ended } else { State::Windows { base_size } };
        Ok(())
    }

    /// Returns the size of the base.
    fn read_header(&mut self) -> io::Result<u64> {
        let mut magic = [0; MAGIC.len()];
        self.patch.read_exact(&mut magic)?;
        if magic != MAGIC {
            return Err(invalid("the data is not a patch"));
        }
        let version = read_number(self.patch)?;
        if version != VERSION {
            return Err(invalid(format_args!("its version is {version}, but only {VERSION} is supported")));
        }
        let expected = read_number(self.patch)?;
        let size = self.base.size()?;
        if size != expected {
            return Err(invalid(format_args!("the base has {size} bytes instead of {expected}")));
        }
        Ok(size)
    }
}

impl Read for Patched<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position == self.window.len() {
            self.advance()?;
        }
        let count = (&self.window[self.position..]).read(buffer)?;
        self.position += count;
        Ok(count)
    }
}

impl fmt::Debug for Patched<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Patched").field("state", &self.state).finish_non_exhaustive()
    }
}

/// Returns the next stream of the patch, which has at most `limit` plain bytes.
fn read_stream(patch: &mut dyn Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; read_length(patch, zstd_safe::compress_bound(limit))?];
    patch.read_exact(&mut frame)?;
    if frame.is_empty() {
        return Ok(frame);
    }
    // This check keeps hostile input away from zstd's decoders for its obsolete formats.
    let is_current = frame.starts_with(&zstd_safe::MAGICNUMBER.to_le_bytes());
    if !is_current || zstd_safe::find_frame_compressed_size(&frame) != Ok(frame.len()) {
        return Err(invalid("a stream is not one zstd frame"));
    }
    // In a single call, zstd uses the output as its window, whatever size the frame asks for.
    let mut stream = Vec::with_capacity(limit);
    zstd::bulk::Decompressor::new()?.decompress_to_buffer(&frame, &mut stream).map_err(invalid)?;
    Ok(stream)
}

/// Fills `window` by running the commands.
fn rebuild(base: &dyn Base, base_size: u64, streams: &Streams, window: &mut [u8]) -> io::Result<()> {
    let mut commands = streams.commands.as_slice();
    let mut runs = streams.runs.as_slice();
    let mut differences = streams.differences.as_slice();
    let mut literals = streams.literals.as_slice();
    let mut origin = 0u64;
    let mut position = 0;
    for _ in 0..format::commands_max(window.len()) {
        if position == window.len() {
            break;
        }
        let new = read_length(&mut commands, window.len() - position)?;
        literals.read_exact(&mut window[position..][..new])?;
        position += new;
        let copied = read_length(&mut commands, window.len() - position)?;
        origin = origin.wrapping_add(format::unzigzag(read_number(&mut commands)?));
        if copied > 0 {
            let offset = origin.wrapping_add(position as u64);
            if copied as u64 > base_size.saturating_sub(offset) {
                return Err(invalid("a copy ends outside the base"));
            }
            let copy = &mut window[position..][..copied];
            base.read_exact_at(copy, offset)?;
            correct(copy, &mut runs, &mut differences)?;
            position += copied;
        } else if new == 0 {
            return Err(invalid("a command is empty"));
        }
    }
    if position < window.len() {
        return Err(invalid("a window has too many commands"));
    }
    if [commands, runs, differences, literals].iter().any(|rest| !rest.is_empty()) {
        return Err(invalid("a stream has unused bytes"));
    }
    Ok(())
}

/// Adds the differences to the bytes of one copy.
fn correct(mut copy: &mut [u8], runs: &mut &[u8], differences: &mut &[u8]) -> io::Result<()> {
    while !copy.is_empty() {
        let equal = read_length(runs, copy.len())?;
        let unequal = read_length(runs, copy.len() - equal)?;
        if equal + unequal == 0 {
            return Err(invalid("a run is empty"));
        }
        let amounts = differences.split_off(..unequal).ok_or_else(|| invalid("differences are missing"))?;
        for (byte, amount) in copy[equal..].iter_mut().zip(amounts) {
            *byte = byte.wrapping_add(*amount);
        }
        copy = &mut copy[equal + unequal..];
    }
    Ok(())
}
