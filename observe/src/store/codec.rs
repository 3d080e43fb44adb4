//! Encodes columns of numbers without loss, in a form that zstd compresses well.
//!
//! Values become integers: decimal numbers are scaled by a power of ten, and other floats are taken
//! bit by bit. The differences between the integers are divided by their common divisor, such as
//! the page size, and a prediction is subtracted. Each remainder becomes a one-byte token for its
//! magnitude, and its low bits go to a second stream. zstd's Huffman coder then sees the tokens
//! without the noise of the low bits.

use crate::series::Millis;

/// The most values in a column: two hours at an interval of 10 ms.
pub(super) const MAX_VALUES: usize = 720_000;
/// The largest decompressed frame. A damaged size cannot make a reader allocate more.
pub(super) const MAX_FRAME_BYTES: usize = 16 << 20;
/// The factors that turn decimal numbers into integers. The next index stands for raw bits.
const SCALES: [f64; 10] = [1.0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
/// Remainders below this number are their own token.
const DIRECT_TOKENS: u8 = 16;

/// The two byte streams to which columns are appended.
#[derive(Debug, Default)]
pub(super) struct Encoder {
    pub(super) tokens: Vec<u8>,
    pub(super) low_bits: Vec<u8>,
}

/// The unread rest of the streams of an [`Encoder`]. Its methods return `None` for damaged data.
#[derive(Debug)]
pub(super) struct Decoder<'a> {
    pub(super) tokens: Bytes<'a>,
    pub(super) low_bits: Bytes<'a>,
}

impl Encoder {
    pub(super) fn floats(&mut self, values: &[f64]) {
        let scaled = |scale: f64| values.iter().map(|&value| to_decimal(value, scale)).collect::<Option<Vec<_>>>();
        let decimal = SCALES.iter().enumerate().find_map(|(index, &scale)| Some((index, scaled(scale)?)));
        let bits = || (SCALES.len(), values.iter().map(|value| value.to_bits().cast_signed()).collect());
        let (scale, integers) = decimal.unwrap_or_else(bits);
        put_size(&mut self.tokens, scale);
        self.integers(&integers);
    }

    pub(super) fn integers(&mut self, values: &[i64]) {
        let Some(&first) = values.first() else { return };
        put_signed(&mut self.tokens, first);
        let mut deltas: Vec<i64> = values.windows(2).map(|pair| pair[1].wrapping_sub(pair[0])).collect();
        let divisor = deltas.iter().fold(0, |divisor, delta| gcd(divisor, delta.unsigned_abs()));
        let divisor = i64::try_from(divisor).unwrap_or(1);
        put_signed(&mut self.tokens, divisor);
        if divisor == 0 {
            return;
        }
        deltas.iter_mut().for_each(|delta| *delta /= divisor);
        let typical = typical(&deltas);
        let cost = |follows| remainders(&deltas, typical, follows).map(|rest| u64::from(bit_length(rest))).sum::<u64>();
        let follows = cost(true) < cost(false);
        put_signed(&mut self.tokens, typical);
        self.tokens.push(u8::from(follows));
        let mut pending = 0u128;
        let mut count = 0;
        for remainder in remainders(&deltas, typical, follows) {
            let (token, width) = token(remainder);
            self.tokens.push(token);
            pending |= u128::from(remainder & ((1 << width) - 1)) << count;
            count += width;
            while count >= 8 {
                self.low_bits.push(pending.to_le_bytes()[0]);
                (pending, count) = (pending >> 8, count - 8);
            }
        }
        if count > 0 {
            self.low_bits.push(pending.to_le_bytes()[0]);
        }
    }
}

impl Decoder<'_> {
    pub(super) fn floats(&mut self, count: usize) -> Option<Vec<f64>> {
        let scale = SCALES.get(self.tokens.size()?);
        let integers = self.integers(count)?.into_iter();
        Some(match scale {
            Some(scale) => integers.map(|integer| integer as f64 / scale).collect(),
            None => integers.map(|bits| f64::from_bits(bits.cast_unsigned())).collect(),
        })
    }

    /// Moves past a column of `count` floats, which is much faster than decoding it.
    pub(super) fn skip_floats(&mut self, count: usize) -> Option<()> {
        self.tokens.size()?;
        let Some(deltas) = count.checked_sub(1) else { return Some(()) };
        self.tokens.signed()?;
        if self.tokens.signed()? != 0 {
            self.tokens.signed()?;
            self.tokens.byte()?;
            let width = |token: &u8| token.checked_sub(DIRECT_TOKENS).map_or(0, |class| usize::from(class / 2 + 3));
            let bits: usize = self.tokens.take(deltas)?.iter().map(width).sum();
            self.low_bits.take(bits.div_ceil(8))?;
        }
        Some(())
    }

    pub(super) fn integers(&mut self, count: usize) -> Option<Vec<Millis>> {
        if count == 0 || count > MAX_VALUES {
            return (count == 0).then(Vec::new);
        }
        let mut value = self.tokens.signed()?;
        let divisor = self.tokens.signed()?;
        let mut values = vec![value; count];
        if divisor == 0 {
            return Some(values);
        }
        let mut predicted = self.tokens.signed()?;
        let follows = self.tokens.byte()? == 1;
        let mut pending = 0u128;
        let mut available = 0;
        for (slot, &token) in values[1..].iter_mut().zip(self.tokens.take(count - 1)?) {
            let mut remainder = u64::from(token);
            if let Some(class) = token.checked_sub(DIRECT_TOKENS) {
                let width = Some(class / 2 + 3).filter(|&width| width <= 62)?;
                while available < width {
                    pending |= u128::from(self.low_bits.byte()?) << available;
                    available += 8;
                }
                remainder = (u64::from(2 + class % 2) << width) | u64::try_from(pending & ((1 << width) - 1)).ok()?;
                (pending, available) = (pending >> width, available - width);
            }
            let delta = predicted.wrapping_add(unzigzag(remainder));
            if follows {
                predicted = delta;
            }
            value = value.wrapping_add(delta.wrapping_mul(divisor));
            *slot = value;
        }
        Some(values)
    }
}

/// Returns `value × scale` if that is an integer from which division restores every bit of `value`.
#[expect(clippy::cast_possible_truncation, reason = "the result is checked by converting it back")]
fn to_decimal(value: f64, scale: f64) -> Option<i64> {
    let integer = (value * scale + 0.5f64.copysign(value)) as i64;
    ((integer as f64 / scale).to_bits() == value.to_bits()).then_some(integer)
}

fn gcd(mut a: u64, mut b: u64) -> u64 {
    while a > 1 && b != 0 {
        (a, b) = (b, a % b);
    }
    if a == 0 { b } else { a }
}

/// Estimates the median from at most 64 of the `deltas`.
fn typical(deltas: &[i64]) -> i64 {
    let mut some: Vec<i64> = deltas.iter().copied().step_by((deltas.len() / 64) | 1).collect();
    some.sort_unstable();
    some[some.len() / 2]
}

/// Subtracts the prediction from each delta: `typical`, or with `follows` the previous delta.
fn remainders(deltas: &[i64], typical: i64, follows: bool) -> impl Iterator<Item = u64> {
    let mut predicted = typical;
    deltas.iter().map(move |&delta| {
        let remainder = zigzag(delta.wrapping_sub(predicted));
        if follows {
            predicted = delta;
        }
        remainder
    })
}

/// Returns the token that holds the length and the two highest bits, and the number of other bits.
fn token(remainder: u64) -> (u8, u8) {
    if remainder < u64::from(DIRECT_TOKENS) {
        return (remainder.to_le_bytes()[0], 0);
    }
    let width = bit_length(remainder) - 2;
    (DIRECT_TOKENS + (width - 3) * 2 + u8::from((remainder >> width) & 1 == 1), width)
}

fn bit_length(number: u64) -> u8 {
    (u64::BITS - number.leading_zeros()).to_le_bytes()[0]
}

fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

fn unzigzag(number: u64) -> i64 {
    (number >> 1).cast_signed() ^ -(number & 1).cast_signed()
}

fn put_unsigned(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

pub(super) fn put_size(out: &mut Vec<u8>, size: usize) {
    put_unsigned(out, size as u64);
}

pub(super) fn put_signed(out: &mut Vec<u8>, number: i64) {
    put_unsigned(out, zigzag(number));
}

/// Appends `bytes` after their length.
pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_size(out, bytes.len());
    out.extend_from_slice(bytes);
}

/// Unread bytes. Its methods return `None` if the bytes end too early.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bytes<'a>(pub(super) &'a [u8]);

impl<'a> Bytes<'a> {
    pub(super) fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    pub(super) fn size(&mut self) -> Option<usize> {
        usize::try_from(self.unsigned()?).ok()
    }

    pub(super) fn signed(&mut self) -> Option<i64> {
        self.unsigned().map(unzigzag)
    }

    /// Reads bytes that [`put_bytes`] wrote.
    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        let count = self.size()?;
        self.take(count)
    }

    fn unsigned(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }
}

/// Returns `bytes` as a zstd frame with a checksum.
pub(super) fn compress(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    if bytes.len() > MAX_FRAME_BYTES {
        return Err(std::io::Error::other("the labels or samples are too large"));
    }
    let mut compressor = zstd::bulk::Compressor::new(1)?;
    compressor.include_checksum(true)?;
    compressor.compress(bytes)
}

/// Reverses [`compress`]. Returns `None` if the frame is damaged.
pub(super) fn decompress(frame: &[u8]) -> Option<Vec<u8>> {
    let size = usize::try_from(zstd::zstd_safe::get_frame_content_size(frame).ok()??).ok()?;
    zstd::bulk::decompress(frame, Some(size).filter(|&size| size <= MAX_FRAME_BYTES)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn column() -> impl Strategy<Value = Vec<f64>> {
        let special = [0.0, -0.0, f64::NAN, f64::INFINITY, f64::MIN, f64::MAX, 9.3e18, -9.3e18, 5e-324];
        prop_oneof![
            vec(any::<u64>().prop_map(f64::from_bits), 0..20),
            vec(proptest::sample::select(special.to_vec()), 0..6),
            vec(any::<i32>().prop_map(|number| f64::from(number) / 1000.0), 0..20),
            vec((0..40u8).prop_map(|pages| f64::from(pages) * 4096.0), 0..90),
        ]
    }

    proptest! {
        #[test]
        fn floats_keep_every_bit(columns in vec(column(), 1..4)) {
            let mut encoder = Encoder::default();
            columns.iter().for_each(|column| encoder.floats(column));
            let mut decoder = Decoder { tokens: Bytes(&encoder.tokens), low_bits: Bytes(&encoder.low_bits) };
            let bits = |column: &[f64]| column.iter().map(|value| value.to_bits()).collect::<Vec<_>>();
            for column in &columns {
                prop_assert_eq!(bits(&decoder.floats(column.len()).unwrap()), bits(column));
            }
            prop_assert!(decoder.tokens.0.is_empty() && decoder.low_bits.0.is_empty());
            let mut decoder = Decoder { tokens: Bytes(&encoder.tokens), low_bits: Bytes(&encoder.low_bits) };
            columns.iter().for_each(|column| decoder.skip_floats(column.len()).unwrap());
            prop_assert!(decoder.tokens.0.is_empty() && decoder.low_bits.0.is_empty());
        }

        #[test]
        fn extreme_integers_survive(column in vec(prop_oneof![Just(i64::MIN), Just(i64::MAX), -1..2i64], 0..6)) {
            let mut encoder = Encoder::default();
            encoder.integers(&column);
            let mut decoder = Decoder { tokens: Bytes(&encoder.tokens), low_bits: Bytes(&encoder.low_bits) };
            prop_assert_eq!(decoder.integers(column.len()), Some(column));
        }

        #[test]
        fn no_bytes_panic(tokens in vec(any::<u8>(), 0..40), low_bits in vec(any::<u8>(), 0..90), count in 0..12usize) {
            let _ = Decoder { tokens: Bytes(&tokens), low_bits: Bytes(&low_bits) }.floats(count);
        }
    }
}
