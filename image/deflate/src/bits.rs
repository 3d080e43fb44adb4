//! Buffered streams of bits in deflate's order: the lowest bit of each byte comes first.

use std::io::{self, Read, Write};

use crate::error::Defect;

const BUFFER_SIZE: usize = 64 << 10;

/// Reads fields of at most 32 bits.
pub(crate) struct BitReader<'a> {
    source: &'a mut dyn Read,
    buffer: Vec<u8>,
    /// The first byte of `buffer` that has not moved to `bits`.
    next: usize,
    is_drained: bool,
    /// The next `count` bits of the stream. All higher bits are zero.
    bits: u64,
    count: usize,
}

impl<'a> BitReader<'a> {
    pub(crate) fn new(source: &'a mut dyn Read) -> Self {
        Self { source, buffer: Vec::with_capacity(BUFFER_SIZE), next: 0, is_drained: false, bits: 0, count: 0 }
    }

    #[inline]
    pub(crate) fn take(&mut self, count: usize) -> io::Result<usize> {
        let value = self.peek(count)?;
        self.skip(count)?;
        Ok(value)
    }

    /// Returns the next bits without consuming them. Bits after the end of the stream are zero.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "a field has at most 32 bits")]
    pub(crate) fn peek(&mut self, count: usize) -> io::Result<usize> {
        if self.count < count {
            match self.buffer[self.next..].first_chunk() {
                Some(word) => {
                    self.bits |= u64::from(u32::from_le_bytes(*word)) << self.count;
                    self.count += 32;
                    self.next += 4;
                }
                None => self.refill()?,
            }
        }
        Ok((self.bits & ((1 << count) - 1)) as usize)
    }

    /// Consumes bits that `peek` has returned.
    #[inline]
    pub(crate) fn skip(&mut self, count: usize) -> io::Result<()> {
        self.count = self.count.checked_sub(count).ok_or(Defect::Truncated)?;
        self.bits >>= count;
        Ok(())
    }

    /// Consumes the bits before the next byte boundary, and returns them.
    pub(crate) fn align(&mut self) -> io::Result<usize> {
        self.take(self.count % 8)
    }

    pub(crate) fn is_at_end(&mut self) -> io::Result<bool> {
        self.peek(1)?;
        Ok(self.count == 0)
    }

    pub(crate) fn copy_bytes(&mut self, count: usize, out: &mut BitWriter) -> io::Result<()> {
        for _ in 0..count / 4 {
            out.put(self.take(32)?, 32)?;
        }
        let rest = count % 4 * 8;
        out.put(self.take(rest)?, rest)
    }

    /// Loads 32 bits across the end of the buffer, or as many as the stream has.
    #[cold]
    fn refill(&mut self) -> io::Result<()> {
        while self.count < 32 {
            if self.next == self.buffer.len() && !self.is_drained {
                self.buffer.clear();
                self.next = 0;
                self.is_drained = self.source.take(BUFFER_SIZE as u64).read_to_end(&mut self.buffer)? < BUFFER_SIZE;
            }
            let Some(&byte) = self.buffer.get(self.next) else { break };
            self.bits |= u64::from(byte) << self.count;
            self.count += 8;
            self.next += 1;
        }
        Ok(())
    }
}

/// Writes fields of at most 32 bits. The output is complete only after `finish`.
pub(crate) struct BitWriter<'a> {
    sink: &'a mut dyn Write,
    buffer: Vec<u8>,
    /// The last `count` bits of the stream, which are fewer than 32.
    bits: u64,
    count: usize,
}

impl<'a> BitWriter<'a> {
    pub(crate) fn new(sink: &'a mut dyn Write) -> Self {
        Self { sink, buffer: Vec::with_capacity(BUFFER_SIZE), bits: 0, count: 0 }
    }

    /// Writes a value that fits in `count` bits.
    #[inline]
    pub(crate) fn put(&mut self, value: usize, count: usize) -> io::Result<()> {
        self.bits |= (value as u64) << self.count;
        self.count += count;
        if self.count >= 32 {
            self.buffer.extend_from_slice(&self.bits.to_le_bytes()[..4]);
            self.bits >>= 32;
            self.count -= 32;
            if self.buffer.len() >= BUFFER_SIZE {
                self.sink.write_all(&self.buffer)?;
                self.buffer.clear();
            }
        }
        Ok(())
    }

    pub(crate) fn put_bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        bytes.iter().try_for_each(|&byte| self.put(byte.into(), 8))
    }

    /// Fills the bits before the next byte boundary with `padding`.
    pub(crate) fn align(&mut self, padding: usize) -> io::Result<()> {
        let count = self.count.wrapping_neg() % 8;
        if padding >> count != 0 {
            return Err(Defect::Padding.into());
        }
        self.put(padding, count)
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.buffer.extend_from_slice(&self.bits.to_le_bytes()[..self.count.div_ceil(8)]);
        self.sink.write_all(&self.buffer)
    }
}
