//! Reads and writes the headers and tokens of deflate blocks (RFC 1951, section 3.2).

use std::io;
use std::iter::repeat_n;

use crate::bits::{BitReader, BitWriter};
use crate::error::Defect;
use crate::huffman::{Codes, Table};

pub(crate) const MIN_LENGTH: usize = 3;
pub(crate) const MAX_LENGTH: usize = 258;
pub(crate) const MAX_DISTANCE: usize = 32 << 10;
/// Stands for the second encoding of length 258: symbol 284 with all five extra bits set.
pub(crate) const ALIAS_LENGTH: usize = MAX_LENGTH + 1;

const END_SYMBOL: usize = 256;
const FIRST_LENGTH_SYMBOL: usize = 257;
const MAX_LENGTH_SYMBOL: usize = 285;
const DISTANCE_SYMBOLS: usize = 30;
/// The order in which a header lists the lengths of its own codes.
const HEADER_SYMBOLS: [usize; 19] = [16, 17, 18, 0, 8, 7, 9, 6, 10, 5, 11, 4, 12, 3, 13, 2, 14, 1, 15];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Token {
    Literal(u8),
    Match { length: usize, distance: usize },
    End,
}

/// A block's header. It keeps its bits, because encoders write equal codes in different ways.
pub(crate) struct Header {
    fields: Fields,
    pub(crate) is_last: bool,
    /// `None` for a stored block, which continues with a [`Stored`].
    pub(crate) alphabets: Option<Alphabets>,
}

impl Header {
    pub(crate) fn read(input: &mut BitReader) -> io::Result<Self> {
        let mut fields = Fields(Vec::new());
        let is_last = fields.take(input, 1)? == 1;
        let alphabets = match fields.take(input, 2)? {
            0 => None,
            1 => Some(Alphabets::fixed()?),
            2 => Some(Alphabets::read(input, &mut fields)?),
            _ => return Err(Defect::BlockHeader.into()),
        };
        Ok(Self { fields, is_last, alphabets })
    }

    /// Copies a header from a blob, and pads it to whole bytes.
    pub(crate) fn export(blob: &mut BitReader, out: &mut BitWriter) -> io::Result<Self> {
        let header = Self::read(blob)?;
        header.write(out)?;
        out.align(0)?;
        Ok(header)
    }

    /// Copies an exported header to a blob.
    pub(crate) fn import(input: &mut BitReader, blob: &mut BitWriter) -> io::Result<Self> {
        let header = Self::read(input)?;
        input.align()?;
        header.write(blob)?;
        Ok(header)
    }

    fn write(&self, out: &mut BitWriter) -> io::Result<()> {
        self.fields.0.iter().try_for_each(|&(value, count)| out.put(value, count))
    }
}

/// The value and the number of bits of each field that was read.
struct Fields(Vec<(usize, usize)>);

impl Fields {
    fn take(&mut self, input: &mut BitReader, count: usize) -> io::Result<usize> {
        let value = input.take(count)?;
        self.0.push((value, count));
        Ok(value)
    }
}

/// The number of bytes in a stored block.
pub(crate) struct Stored(pub(crate) usize);

impl Stored {
    /// Copies the padding and the length from a blob, as one byte and two bytes.
    pub(crate) fn export(blob: &mut BitReader, out: &mut BitWriter) -> io::Result<Self> {
        out.put(blob.align()?, 8)?;
        let length = blob.take(16)?;
        if blob.take(16)? != length ^ 0xffff {
            return Err(Defect::BlockHeader.into());
        }
        out.put(length, 16)?;
        Ok(Self(length))
    }

    /// Copies the exported padding and length to a blob.
    pub(crate) fn import(input: &mut BitReader, blob: &mut BitWriter) -> io::Result<Self> {
        blob.align(input.take(8)?)?;
        let length = input.take(16)?;
        blob.put(length, 16)?;
        blob.put(length ^ 0xffff, 16)?;
        Ok(Self(length))
    }
}

/// The codes of a compressed block.
pub(crate) struct Alphabets {
    /// The codes of literals, of lengths and of the block's end.
    literals: Codes,
    distances: Codes,
}

impl Alphabets {
    pub(crate) fn decoder(&self) -> Decoder {
        Decoder { literals: Table::new(&self.literals), distances: Table::new(&self.distances) }
    }

    /// Writes a token whose length and distance are in range. Fails if it has no code.
    #[inline(always)]
    pub(crate) fn write(&self, token: Token, out: &mut BitWriter) -> io::Result<()> {
        match token {
            Token::Literal(byte) => self.literals.write(byte.into(), out),
            Token::End => self.literals.write(END_SYMBOL, out),
            Token::Match { length: MAX_LENGTH, distance } => {
                self.literals.write(MAX_LENGTH_SYMBOL, out)?;
                DISTANCES.write(distance, &self.distances, out)
            }
            Token::Match { length, distance } => {
                LENGTHS.write(length.min(MAX_LENGTH), &self.literals, out)?;
                DISTANCES.write(distance, &self.distances, out)
            }
        }
    }

    fn fixed() -> Result<Self, Defect> {
        let lengths = [&[8; 144][..], &[9; 112], &[7; 24], &[8; 8]].concat();
        Ok(Self { literals: Codes::new(&lengths)?, distances: Codes::new(&[5; DISTANCE_SYMBOLS])? })
    }

    fn read(input: &mut BitReader, fields: &mut Fields) -> io::Result<Self> {
        let literal_count = fields.take(input, 5)? + FIRST_LENGTH_SYMBOL;
        let total = literal_count + fields.take(input, 5)? + 1;
        let mut header_lengths = [0; HEADER_SYMBOLS.len()];
        for &symbol in &HEADER_SYMBOLS[..fields.take(input, 4)? + 4] {
            header_lengths[symbol] = low_byte(fields.take(input, 3)?);
        }
        let codes = Codes::new(&header_lengths)?;
        let table = Table::new(&codes);
        let mut lengths = Vec::with_capacity(total);
        while lengths.len() < total {
            let symbol = table.read(input)?;
            fields.0.push(codes.get(symbol)?.field());
            let run = match symbol {
                16 => repeat_n(*lengths.last().ok_or(Defect::BlockHeader)?, fields.take(input, 2)? + 3),
                17 => repeat_n(0, fields.take(input, 3)? + 3),
                18 => repeat_n(0, fields.take(input, 7)? + 11),
                _ => repeat_n(low_byte(symbol), 1),
            };
            lengths.extend(run);
        }
        if lengths.len() > total {
            return Err(Defect::BlockHeader.into());
        }
        let (literals, distances) = lengths.split_at(literal_count);
        Ok(Self { literals: Codes::new(literals)?, distances: Codes::new(distances)? })
    }
}

/// Reads the tokens of a compressed block.
pub(crate) struct Decoder {
    literals: Table,
    distances: Table,
}

impl Decoder {
    #[inline(always)]
    pub(crate) fn read(&self, input: &mut BitReader) -> io::Result<Token> {
        let length = match self.literals.read(input)? {
            symbol @ ..END_SYMBOL => return Ok(Token::Literal(low_byte(symbol))),
            END_SYMBOL => return Ok(Token::End),
            symbol @ FIRST_LENGTH_SYMBOL..MAX_LENGTH_SYMBOL => match LENGTHS.read(symbol, input)? {
                MAX_LENGTH => ALIAS_LENGTH,
                length => length,
            },
            MAX_LENGTH_SYMBOL => MAX_LENGTH,
            _ => return Err(Defect::Code.into()),
        };
        match self.distances.read(input)? {
            symbol @ ..DISTANCE_SYMBOLS => Ok(Token::Match { length, distance: DISTANCES.read(symbol, input)? }),
            _ => Err(Defect::Code.into()),
        }
    }
}

/// Maps numbers to a symbol and extra bits. The symbol holds an exponent and a short mantissa,
/// which yields the tables in section 3.2.5 of the RFC.
struct Scale {
    first_symbol: usize,
    minimum: usize,
    mantissa_bits: usize,
}

const LENGTHS: Scale = Scale { first_symbol: FIRST_LENGTH_SYMBOL, minimum: MIN_LENGTH, mantissa_bits: 2 };
const DISTANCES: Scale = Scale { first_symbol: 0, minimum: 1, mantissa_bits: 1 };

impl Scale {
    #[inline(always)]
    fn read(&self, symbol: usize, input: &mut BitReader) -> io::Result<usize> {
        let index = symbol - self.first_symbol;
        let extra_bits = (index >> self.mantissa_bits).saturating_sub(1);
        let leading = index - (extra_bits << self.mantissa_bits);
        Ok(self.minimum + (leading << extra_bits) + input.take(extra_bits)?)
    }

    #[inline(always)]
    fn write(&self, number: usize, codes: &Codes, out: &mut BitWriter) -> io::Result<()> {
        let value = number - self.minimum;
        let extra_bits = ((value >> self.mantissa_bits) | 1).ilog2() as usize;
        let index = (extra_bits << self.mantissa_bits) + (value >> extra_bits);
        let (bits, length) = codes.get(self.first_symbol + index)?.field();
        out.put(bits | (value & ((1 << extra_bits) - 1)) << length, length + extra_bits)
    }
}

pub(crate) fn low_byte(value: usize) -> u8 {
    value.to_le_bytes()[0]
}
