//! The token stream: a gzip blob without its Huffman coding.
//!
//! The stream has a version byte, then each member of the blob, then the blob's trailing bytes. A
//! member has its gzip header, its blocks, one byte of padding and its trailer. A block starts with
//! its header bits, padded to whole bytes. A stored block continues with one byte of padding, two
//! bytes of length and its data. Any other block continues with these records:
//!
//! | First byte | Record | Following bytes |
//! |---|---|---|
//! | 0 | End of the block | |
//! | 1 to 125 | That many literals | The literals |
//! | 126 | Literals | Their number in two bytes, and the literals |
//! | 127 | Match of length 258, coded as symbol 284 | The distance - 1 in two bytes |
//! | 128 + the high bits of distance - 1 | Match | The low byte of distance - 1, and length - 3 |
//!
//! Numbers are little-endian. All matches have one size, so a changed distance does not move the
//! records after it.

use std::io::{self, Read, Write};

use crate::bits::{BitReader, BitWriter};
use crate::block::{ALIAS_LENGTH, Alphabets, Decoder, Header, MAX_DISTANCE, MIN_LENGTH, Stored, Token, low_byte};
use crate::error::Defect;
use crate::gzip;

const VERSION: usize = 1;

const END: usize = 0;
const LONG_RUN: usize = 126;
const ALIAS_MATCH: usize = 127;
const MATCH: usize = 128;
const MAX_RUN: usize = 0xffff;

/// Writes the token stream of a gzip blob, which may have several members and trailing bytes.
///
/// Checksums and the targets of matches are copied, not checked.
pub fn expand(gzip: &mut dyn Read, tokens: &mut dyn Write) -> io::Result<()> {
    let mut out = BitWriter::new(tokens);
    out.put(VERSION, 8)?;
    convert(BitReader::new(gzip), out, expand_member)
}

/// Writes the gzip blob from which [`expand`] made a token stream.
pub fn contract(tokens: &mut dyn Read, out: &mut dyn Write) -> io::Result<()> {
    let mut input = BitReader::new(tokens);
    match input.take(8)? {
        VERSION => convert(input, BitWriter::new(out), contract_member),
        version => Err(Defect::Version(version).into()),
    }
}

/// Converts each member, and copies the bytes after the last one.
fn convert(
    mut input: BitReader,
    mut out: BitWriter,
    member: fn(&mut BitReader, &mut BitWriter) -> io::Result<()>,
) -> io::Result<()> {
    member(&mut input, &mut out)?;
    while gzip::is_at_member(&mut input)? {
        member(&mut input, &mut out)?;
    }
    while !input.is_at_end()? {
        input.copy_bytes(1, &mut out)?;
    }
    out.finish()
}

fn expand_member(blob: &mut BitReader, out: &mut BitWriter) -> io::Result<()> {
    gzip::copy_header(blob, out)?;
    loop {
        let header = Header::export(blob, out)?;
        if let Some(alphabets) = &header.alphabets {
            expand_block(&alphabets.decoder(), blob, out)?;
        } else {
            let Stored(length) = Stored::export(blob, out)?;
            blob.copy_bytes(length, out)?;
        }
        if header.is_last {
            return gzip::export_trailer(blob, out);
        }
    }
}

fn expand_block(decoder: &Decoder, blob: &mut BitReader, out: &mut BitWriter) -> io::Result<()> {
    let mut run = Vec::new();
    loop {
        let token = decoder.read(blob)?;
        if run.len() == MAX_RUN || !run.is_empty() && !matches!(token, Token::Literal(_)) {
            match run.len() {
                count @ ..LONG_RUN => out.put(count, 8)?,
                count => out.put(LONG_RUN | count << 8, 24)?,
            }
            out.put_bytes(&run)?;
            run.clear();
        }
        match token {
            Token::Literal(byte) => run.push(byte),
            Token::Match { length: ALIAS_LENGTH, distance } => out.put(ALIAS_MATCH | (distance - 1) << 8, 24)?,
            Token::Match { length, distance } => {
                let offset = distance - 1;
                out.put(MATCH | offset >> 8 | (offset & 0xff) << 8 | (length - MIN_LENGTH) << 16, 24)?;
            }
            Token::End => return out.put(END, 8),
        }
    }
}

fn contract_member(input: &mut BitReader, blob: &mut BitWriter) -> io::Result<()> {
    gzip::copy_header(input, blob)?;
    loop {
        let header = Header::import(input, blob)?;
        if let Some(alphabets) = &header.alphabets {
            contract_block(alphabets, input, blob)?;
        } else {
            let Stored(length) = Stored::import(input, blob)?;
            input.copy_bytes(length, blob)?;
        }
        if header.is_last {
            return gzip::import_trailer(input, blob);
        }
    }
}

fn contract_block(alphabets: &Alphabets, input: &mut BitReader, blob: &mut BitWriter) -> io::Result<()> {
    loop {
        match input.take(8)? {
            END => return alphabets.write(Token::End, blob),
            first @ ..=LONG_RUN => {
                let count = if first == LONG_RUN { input.take(16)? } else { first };
                // Empty runs would take time without counting towards the limit on the output.
                if count == 0 {
                    return Err(Defect::Code.into());
                }
                for _ in 0..count {
                    alphabets.write(Token::Literal(low_byte(input.take(8)?)), blob)?;
                }
            }
            ALIAS_MATCH => match input.take(16)? + 1 {
                distance @ ..=MAX_DISTANCE => alphabets.write(Token::Match { length: ALIAS_LENGTH, distance }, blob)?,
                _ => return Err(Defect::Code.into()),
            },
            first => {
                let distance = ((first - MATCH) << 8) + input.take(8)? + 1;
                let length = input.take(8)? + MIN_LENGTH;
                alphabets.write(Token::Match { length, distance }, blob)?;
            }
        }
    }
}
