//! Copies the header and the trailer of a gzip member (RFC 1952) without interpreting them.

use std::io;

use crate::bits::{BitReader, BitWriter};
use crate::error::Defect;

/// The two identifying bytes, and the number of the deflate method.
const MAGIC: usize = 0x08_8b_1f;
/// The modification time, the extra flags and the operating system.
const METADATA_SIZE: usize = 6;
/// The checksum and the size of the plain text.
const TRAILER_SIZE: usize = 8;

const HAS_CHECKSUM: usize = 1 << 1;
const HAS_EXTRA: usize = 1 << 2;
const HAS_NAME: usize = 1 << 3;
const HAS_COMMENT: usize = 1 << 4;

pub(crate) fn is_at_member(input: &mut BitReader) -> io::Result<bool> {
    Ok(input.peek(24)? == MAGIC)
}

pub(crate) fn copy_header(input: &mut BitReader, out: &mut BitWriter) -> io::Result<()> {
    if copy_field(input, out, 24)? != MAGIC {
        return Err(Defect::GzipHeader.into());
    }
    let flags = copy_field(input, out, 8)?;
    input.copy_bytes(METADATA_SIZE, out)?;
    if flags & HAS_EXTRA != 0 {
        let size = copy_field(input, out, 16)?;
        input.copy_bytes(size, out)?;
    }
    for text in [HAS_NAME, HAS_COMMENT] {
        while flags & text != 0 && copy_field(input, out, 8)? != 0 {}
    }
    if flags & HAS_CHECKSUM != 0 {
        input.copy_bytes(2, out)?;
    }
    Ok(())
}

/// Copies the padding after the last block, as one byte, and the trailer from a blob.
pub(crate) fn export_trailer(blob: &mut BitReader, out: &mut BitWriter) -> io::Result<()> {
    out.put(blob.align()?, 8)?;
    blob.copy_bytes(TRAILER_SIZE, out)
}

/// Copies the exported padding and trailer to a blob.
pub(crate) fn import_trailer(input: &mut BitReader, blob: &mut BitWriter) -> io::Result<()> {
    blob.align(input.take(8)?)?;
    input.copy_bytes(TRAILER_SIZE, blob)
}

fn copy_field(input: &mut BitReader, out: &mut BitWriter, count: usize) -> io::Result<usize> {
    let value = input.take(count)?;
    out.put(value, count)?;
    Ok(value)
}
