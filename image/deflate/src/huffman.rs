//! Canonical Huffman codes (RFC 1951, section 3.2.2).

use std::io;

use crate::bits::{BitReader, BitWriter};
use crate::error::Defect;

const MAX_LENGTH: usize = 15;
/// Codes up to this length are decoded with a table. Longer codes are rare.
const TABLE_BITS: u8 = 12;

/// The code of one symbol. A length of zero means that the symbol has no code.
#[derive(Clone, Copy, Default)]
pub(crate) struct Code {
    /// The bits in the order of the stream.
    bits: u16,
    length: u8,
}

impl Code {
    pub(crate) fn field(self) -> (usize, usize) {
        (self.bits.into(), self.length.into())
    }
}

/// The codes of an alphabet, indexed by symbol. No code is a prefix of another.
pub(crate) struct Codes(Vec<Code>);

impl Codes {
    /// Assigns codes of the given lengths, which are at most 15. Some codes may remain unused.
    pub(crate) fn new(lengths: &[u8]) -> Result<Self, Defect> {
        let mut counts = [0_u32; MAX_LENGTH + 1];
        for &length in lengths {
            counts[usize::from(length)] += 1;
        }
        let mut next = [0_u32; MAX_LENGTH + 2];
        for length in 1..=MAX_LENGTH {
            let end = next[length] + counts[length];
            if end > 1 << length {
                return Err(Defect::BlockHeader);
            }
            next[length + 1] = end * 2;
        }
        let mut codes = vec![Code::default(); lengths.len()];
        for (code, &length) in codes.iter_mut().zip(lengths).filter(|(_, length)| **length > 0) {
            let number = &mut next[usize::from(length)];
            let reversed = (number.reverse_bits() >> 16) as u16;
            *code = Code { bits: reversed >> (16 - length), length };
            *number += 1;
        }
        Ok(Self(codes))
    }

    #[inline(always)]
    pub(crate) fn get(&self, symbol: usize) -> Result<Code, Defect> {
        self.0.get(symbol).copied().filter(|code| code.length > 0).ok_or(Defect::Code)
    }

    #[inline(always)]
    pub(crate) fn write(&self, symbol: usize, out: &mut BitWriter) -> io::Result<()> {
        let (bits, length) = self.get(symbol)?.field();
        out.put(bits, length)
    }
}

/// Decodes the symbols of one alphabet.
pub(crate) struct Table {
    /// The symbol and the length of the short code with which each index starts.
    short: Vec<(u16, u8)>,
    long: Vec<(u16, Code)>,
}

impl Table {
    pub(crate) fn new(codes: &Codes) -> Self {
        let width = codes.0.iter().map(|code| code.length).max().unwrap_or(0).min(TABLE_BITS);
        let mut table = Self { short: vec![(0, 0); 1 << width], long: Vec::new() };
        for (symbol, &code) in (0..).zip(&codes.0) {
            match code.length {
                0 => (),
                1..=TABLE_BITS => {
                    for entry in table.short[code.bits.into()..].iter_mut().step_by(1 << code.length) {
                        *entry = (symbol, code.length);
                    }
                }
                _ => table.long.push((symbol, code)),
            }
        }
        table
    }

    #[inline(always)]
    pub(crate) fn read(&self, input: &mut BitReader) -> io::Result<usize> {
        let bits = input.peek(MAX_LENGTH)?;
        let (symbol, length) = match self.short[bits & (self.short.len() - 1)] {
            (_, 0) => self.find_long(bits)?,
            entry => entry,
        };
        input.skip(length.into())?;
        Ok(symbol.into())
    }

    fn find_long(&self, bits: usize) -> Result<(u16, u8), Defect> {
        let found = self.long.iter().find(|(_, code)| bits & ((1 << code.length) - 1) == usize::from(code.bits));
        found.map(|(symbol, code)| (*symbol, code.length)).ok_or(Defect::Code)
    }
}
