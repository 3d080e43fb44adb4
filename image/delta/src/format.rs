//! The format of a patch, and its bounds.
//!
//! A patch starts with `MAGIC`, the version and the size of the base. Windows follow, and each
//! describes the next `WINDOW` bytes of the target. The first shorter window, which may be empty,
//! is the last one. The number of windows ends the patch, so that a missing window or a tail of
//! zeros is an error. Numbers are unsigned LEB128.
//!
//! A window holds its length in the target, and then four streams. Each stream is a zstd frame with
//! a checksum, preceded by the frame's length. An empty stream has no frame.
//!
//! 1. *Commands* are three numbers each: a count of literals, a count of bytes to copy after them,
//!    and the change of the origin in zigzag encoding. The *origin* is a copy's offset in the base
//!    minus its position in the window, modulo 2^64. It starts at zero in each window.
//! 2. *Runs* are two numbers each: a count of copied bytes that are right, and a count of copied
//!    bytes that need a correction. The runs of a command cover its copy exactly.
//! 3. *Differences* are the corrections, which are added to the copied bytes modulo 256.
//! 4. *Literals* are new bytes.

use std::io::{self, Read};

pub(crate) const MAGIC: [u8; 4] = *b"shdf";
pub(crate) const VERSION: u64 = 1;
/// The bytes of the target in one window. The memory of both sides grows with it.
pub(crate) const WINDOW: usize = 8 << 20;
/// A window has on average at least this many bytes for each command, apart from the first and the
/// last one. This bounds the reads of the base that a hostile patch can cause.
const BYTES_PER_COMMAND: usize = 16;

/// The plain streams of one window.
#[derive(Default)]
pub(crate) struct Streams {
    pub(crate) commands: Vec<u8>,
    pub(crate) runs: Vec<u8>,
    pub(crate) differences: Vec<u8>,
    pub(crate) literals: Vec<u8>,
}

impl Streams {
    /// Returns the streams in their order in a patch.
    pub(crate) fn each(&mut self) -> [&mut Vec<u8>; 4] {
        let Self { commands, runs, differences, literals } = self;
        [commands, runs, differences, literals]
    }
}

/// Returns the largest number of commands in a window of this length.
pub(crate) fn commands_max(length: usize) -> usize {
    length / BYTES_PER_COMMAND + 2
}

/// Returns the largest plain size of a stream in a window of this length. A command takes at most
/// 18 bytes. Runs take at most one byte for each copied byte, and two more for each command.
pub(crate) fn stream_max(length: usize) -> usize {
    18 * commands_max(length)
}

pub(crate) fn write_number(output: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        output.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    output.push(number.to_le_bytes()[0]);
}

pub(crate) fn read_number(input: &mut (impl Read + ?Sized)) -> io::Result<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let mut byte = [0];
        input.read_exact(&mut byte)?;
        let bits = u64::from(byte[0] & 0x7f);
        if bits.leading_zeros() < shift {
            break;
        }
        number |= bits << shift;
        if byte[0] < 0x80 {
            return Ok(number);
        }
    }
    Err(invalid("a number has more than 64 bits"))
}

/// Reads a number that must not exceed `limit`.
pub(crate) fn read_length(input: &mut (impl Read + ?Sized), limit: usize) -> io::Result<usize> {
    let length = usize::try_from(read_number(input)?).ok();
    length.filter(|length| *length <= limit).ok_or_else(|| invalid("a length exceeds its limit"))
}

/// Maps small differences of either sign to small numbers.
pub(crate) fn zigzag(difference: u64) -> u64 {
    difference << 1 ^ (difference >> 63).wrapping_neg()
}

pub(crate) fn unzigzag(number: u64) -> u64 {
    number >> 1 ^ (number & 1).wrapping_neg()
}

/// Returns the error for a patch that breaks the format.
pub(crate) fn invalid(cause: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("failed to apply the patch: {cause}"))
}
