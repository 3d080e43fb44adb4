//! The recipe: all parts of a gzip blob that do not follow from its plain text and its search.
//!
//! A recipe has a version byte, the number of the search, the gzip header, the blocks, one byte of
//! padding and the gzip trailer. A block starts with its header bits, padded to whole bytes. A
//! stored block continues with one byte of padding and two bytes of length. Any other block
//! continues with four bytes of plain length, and one byte that is 1 if the block has matches.
//! Numbers are little-endian.

use std::cell::RefCell;
use std::io::{self, Read, Seek, SeekFrom, Write};

use flate2::read::GzDecoder;

use crate::bits::{BitReader, BitWriter};
use crate::block::{Alphabets, Decoder, Header, Stored, Token};
use crate::error::Defect;
use crate::gzip;
use crate::search::{Piece, Replay, SEARCHES};

const VERSION: usize = 1;
/// Maximum size of a recipe, which is held in memory. It suffices for a usual blob of 10 GB.
pub const RECIPE_BYTES_MAX: usize = 64 << 20;

/// Returns the recipe of a gzip blob. The recipe is not compressed.
///
/// The blob is the whole content of the reader, whatever its position. The result is `None` if the
/// blob is not exactly one valid gzip member, if no known search finds its matches, or if the
/// recipe would exceed [`RECIPE_BYTES_MAX`]. A wrong search ends at its first wrong match. Only
/// errors of the reader are returned as errors.
pub fn recipe(gzip: &mut (impl Read + Seek)) -> io::Result<Option<Vec<u8>>> {
    let source = RefCell::new(Source { reader: gzip, error: None });
    for search in 0..SEARCHES.len() {
        let mut blob = Cursor { source: &source, position: 0 };
        let mut plain = GzDecoder::new(Cursor { source: &source, position: 0 });
        let result = record(search, &mut blob, &mut plain);
        if let Some(error) = source.borrow_mut().error.take() {
            return Err(error);
        }
        if let Ok(recipe) = result {
            return Ok(Some(recipe));
        }
    }
    Ok(None)
}

/// Writes the gzip blob that a recipe describes, and reads `plain` to its end.
///
/// A wrong plain text can yield a wrong blob without an error, so check the blob's digest.
pub fn rebuild(mut recipe: &[u8], plain: &mut dyn Read, out: &mut dyn Write) -> io::Result<()> {
    let mut input = BitReader::new(&mut recipe);
    let mut blob = BitWriter::new(out);
    let mut replay = match input.take(8)? {
        VERSION => Replay::new(input.take(8)?, plain)?,
        version => return Err(Defect::Version(version).into()),
    };
    gzip::copy_header(&mut input, &mut blob)?;
    loop {
        let header = Header::import(&mut input, &mut blob)?;
        if let Some(alphabets) = &header.alphabets {
            let length = input.take(32)?;
            let has_matches = input.take(8)? != 0;
            rebuild_block(alphabets, length, has_matches, &mut replay, &mut blob)?;
        } else {
            let Stored(length) = Stored::import(&mut input, &mut blob)?;
            replay.literals(length, false, |bytes| blob.put_bytes(bytes))?;
        }
        if header.is_last {
            break;
        }
    }
    gzip::import_trailer(&mut input, &mut blob)?;
    expect_end(&mut input, &mut replay)?;
    blob.finish()
}

fn rebuild_block(
    alphabets: &Alphabets,
    mut remaining: usize,
    has_matches: bool,
    replay: &mut Replay,
    blob: &mut BitWriter,
) -> io::Result<()> {
    while remaining > 0 {
        match replay.next(remaining, has_matches)? {
            Piece::Literals(bytes) => {
                bytes.iter().try_for_each(|&byte| alphabets.write(Token::Literal(byte), blob))?;
                remaining -= bytes.len();
            }
            Piece::Match { length, distance } => {
                alphabets.write(Token::Match { length, distance }, blob)?;
                remaining = remaining.checked_sub(length).ok_or(Defect::Mismatch)?;
            }
        }
    }
    alphabets.write(Token::End, blob)
}

/// Returns the recipe for one search, or fails at the first difference from the blob.
fn record(search: usize, blob: &mut dyn Read, plain: &mut dyn Read) -> io::Result<Vec<u8>> {
    // The untouched pages take no memory, and a write past the end fails.
    let mut recipe = vec![0; RECIPE_BYTES_MAX];
    let mut free = recipe.as_mut_slice();
    let mut out = BitWriter::new(&mut free);
    let mut blob = BitReader::new(blob);
    let mut replay = Replay::new(search, plain)?;
    out.put(VERSION, 8)?;
    out.put(search, 8)?;
    gzip::copy_header(&mut blob, &mut out)?;
    loop {
        let header = Header::export(&mut blob, &mut out)?;
        if let Some(alphabets) = &header.alphabets {
            record_block(&alphabets.decoder(), &mut blob, &mut replay, &mut out)?;
        } else {
            let Stored(length) = Stored::export(&mut blob, &mut out)?;
            replay.literals(length, false, |bytes| bytes.iter().try_for_each(|_| blob.take(8).map(drop)))?;
        }
        if header.is_last {
            break;
        }
    }
    gzip::export_trailer(&mut blob, &mut out)?;
    expect_end(&mut blob, &mut replay)?;
    out.finish()?;
    let length = RECIPE_BYTES_MAX - free.len();
    Ok(recipe[..length].to_vec())
}

/// Compares the matches of a block with those of the search. Literals are only counted, because
/// the plain text comes from the same blob.
fn record_block(decoder: &Decoder, blob: &mut BitReader, replay: &mut Replay, out: &mut BitWriter) -> io::Result<()> {
    let mut total = 0_u64;
    let mut literals = 0;
    let mut has_matches = false;
    while total <= u32::MAX.into() {
        match decoder.read(blob)? {
            Token::Literal(_) => {
                literals += 1;
                total += 1;
            }
            Token::Match { length, distance } => {
                replay.literals(literals, true, |_| Ok(()))?;
                if replay.next(length, true)? != (Piece::Match { length, distance }) {
                    return Err(Defect::Mismatch.into());
                }
                has_matches = true;
                literals = 0;
                total += length as u64;
            }
            Token::End => {
                replay.literals(literals, has_matches, |_| Ok(()))?;
                out.put_bytes(&total.to_le_bytes()[..4])?;
                return out.put(has_matches.into(), 8);
            }
        }
    }
    Err(Defect::BlockLength.into())
}

fn expect_end(input: &mut BitReader, replay: &mut Replay) -> io::Result<()> {
    if input.is_at_end()? && replay.is_at_end()? { Ok(()) } else { Err(Defect::Excess.into()) }
}

/// The reader of a blob. It keeps its error, which could else be mistaken for a damaged blob.
struct Source<R> {
    reader: R,
    error: Option<io::Error>,
}

/// Reads a [`Source`] at a position of its own.
struct Cursor<'a, R> {
    source: &'a RefCell<Source<R>>,
    position: u64,
}

impl<R: Read + Seek> Read for Cursor<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Source { reader, error } = &mut *self.source.borrow_mut();
        loop {
            match reader.seek(SeekFrom::Start(self.position)).and_then(|_| reader.read(buffer)) {
                Ok(count) => {
                    self.position += count as u64;
                    return Ok(count);
                }
                Err(cause) if cause.kind() == io::ErrorKind::Interrupted => (),
                Err(cause) => {
                    error.get_or_insert(cause);
                    return Err(io::ErrorKind::Other.into());
                }
            }
        }
    }
}
