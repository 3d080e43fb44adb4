//! SHA-256 (FIPS 180-4) for x86-64 processors that have AVX2 and BMI2 but no SHA instructions.
//!
//! The message schedule of a block does not depend on earlier blocks. So the schedules of eight
//! consecutive blocks are computed at once, one in each lane of an AVX2 register, while the scalar
//! units run the rounds of the previous eight. The method is from Gueron and Krasnov,
//! "Parallelizing message schedules to accelerate the computations of hash functions" (2012).
//!
//! The module lives in this crate because calling code for optional instructions is `unsafe`.

#![expect(unsafe_code, reason = "instructions that not every processor has")]

use std::arch::asm;
use std::arch::x86_64::{
    __m256i, _mm256_add_epi32, _mm256_set_epi64x, _mm256_set1_epi32, _mm256_setzero_si256, _mm256_shuffle_epi8,
    _mm256_slli_epi32, _mm256_srli_epi32, _mm256_unpackhi_epi32, _mm256_unpackhi_epi64, _mm256_unpacklo_epi32,
    _mm256_unpacklo_epi64, _mm256_xor_si256,
};
use std::mem::transmute;
use std::ptr;

const BLOCK_BYTES: usize = 64;
/// Number of blocks in a batch: the 32-bit lanes of an AVX2 register.
const LANES: usize = 8;
const BATCH_BYTES: usize = LANES * BLOCK_BYTES;
const ROUNDS: usize = 64;
/// The initial hash value (section 5.3.3).
const INITIAL: [u32; 8] = root_fractions(2);
/// The round constants (section 4.2.2).
const CONSTANTS: [u32; ROUNDS] = root_fractions(3);

type Block = [u8; BLOCK_BYTES];

/// An incremental SHA-256 computation. A value exists only if the processor can run it.
#[derive(Debug, Clone)]
pub struct Sha256 {
    state: [u32; 8],
    /// Input that does not fill a batch yet.
    pending: Vec<u8>,
    length: u64,
}

impl Sha256 {
    /// Starts a hash. Returns `None` if the processor lacks AVX2 or BMI2, or if it has SHA
    /// instructions, which are three times as fast.
    #[must_use]
    pub fn if_fastest() -> Option<Self> {
        if has_sha_instructions() { None } else { Self::if_supported() }
    }

    /// Starts a hash. Returns `None` if the processor lacks AVX2 or BMI2.
    #[must_use]
    pub fn if_supported() -> Option<Self> {
        (is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi2")).then(|| Self {
            state: INITIAL,
            pending: Vec::new(),
            length: 0,
        })
    }

    /// Adds `bytes` to the hash.
    pub fn update(&mut self, mut bytes: &[u8]) {
        self.length = self.length.wrapping_add(bytes.len() as u64);
        if !self.pending.is_empty() {
            let (head, rest) = bytes.split_at(bytes.len().min(BATCH_BYTES - self.pending.len()));
            self.pending.extend_from_slice(head);
            if self.pending.len() < BATCH_BYTES {
                return;
            }
            self.absorb_pending();
            bytes = rest;
        }
        let (batches, rest) = bytes.split_at(bytes.len() - bytes.len() % BATCH_BYTES);
        self.absorb(batches);
        self.pending.extend_from_slice(rest);
    }

    /// Returns the hash of all bytes added.
    #[must_use]
    pub fn finish(mut self) -> [u8; 32] {
        let bits = self.length.wrapping_mul(8).to_be_bytes();
        self.pending.push(0x80);
        self.pending.resize((self.pending.len() + bits.len()).next_multiple_of(BLOCK_BYTES) - bits.len(), 0);
        self.pending.extend_from_slice(&bits);
        self.absorb_pending();
        std::array::from_fn(|at| self.state[at / 4].to_be_bytes()[at % 4])
    }

    fn absorb_pending(&mut self) {
        let mut pending = std::mem::take(&mut self.pending);
        self.absorb(&pending);
        pending.clear();
        self.pending = pending;
    }

    /// Hashes whole blocks.
    fn absorb(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            // SAFETY: only `if_supported` creates a value, after checking the processor's features.
            unsafe { compress(&mut self.state, bytes.as_chunks().0) }
        }
    }
}

/// Stays a function of its own, because `xtask bench image --without-sha` overwrites it.
#[inline(never)]
fn has_sha_instructions() -> bool {
    is_x86_feature_detected!("sha")
}

/// The message schedules of one batch with the round constants added, by round and then by block.
#[repr(align(32))]
struct Sums([[u32; LANES]; ROUNDS]);

/// The message schedules of the batch that is being prepared.
struct Schedule<'a> {
    words: [__m256i; ROUNDS],
    sums: &'a mut Sums,
}

/// Hashes `blocks` (section 6.2.2).
#[target_feature(enable = "avx2,bmi2")]
fn compress(state: &mut [u32; 8], blocks: &[Block]) {
    /// Number of words of the next batch that are computed during the rounds of one block.
    const WORDS: usize = (ROUNDS - 16) / LANES;
    let mut current = &mut Sums([[0; LANES]; ROUNDS]);
    let mut next = Schedule { words: [_mm256_setzero_si256(); ROUNDS], sums: &mut Sums([[0; LANES]; ROUNDS]) };
    let mut batches = blocks.chunks(LANES).peekable();
    let Some(first) = batches.peek() else { return };
    next.load(first);
    (16..ROUNDS).for_each(|round| next.extend(round));
    let mut working = *state;
    while let Some(batch) = batches.next() {
        std::mem::swap(&mut current, &mut next.sums);
        if let Some(following) = batches.peek() {
            next.load(following);
        }
        for lane in 0..batch.len().min(LANES) {
            let mut b_xor_c = working[1] ^ working[2];
            for (group, sums) in current.0.as_chunks::<8>().0.iter().enumerate() {
                // Mixing the two kinds of work keeps the scalar and the vector units busy.
                if group < WORDS {
                    next.extend(16 + lane * WORDS + group);
                }
                for sum in sums {
                    working = round(working, &mut b_xor_c, sum[lane]);
                }
            }
            for (word, added) in state.iter_mut().zip(&mut working) {
                // Volatile access stops the compiler from adding the words in a vector register.
                // Moving them there and back costs 3 %.
                // SAFETY: the pointer comes from a reference.
                *added = added.wrapping_add(unsafe { ptr::read_volatile(word) });
                // SAFETY: the pointer comes from a mutable reference.
                unsafe { ptr::write_volatile(word, *added) };
            }
        }
    }
}

/// Runs one round. `b_xor_c` is carried from round to round, which saves an instruction.
///
/// This is assembly because the compiler reorders the additions and so lengthens the critical path.
/// The same round in Rust took up to 25 % longer, depending on the code around it.
#[inline]
#[target_feature(enable = "bmi2")]
fn round([a, b, c, mut d, e, f, g, h]: [u32; 8], b_xor_c: &mut u32, sum: u32) -> [u32; 8] {
    let mut h = h.wrapping_add(sum);
    // SAFETY: the instructions change only the named registers and the flags, and the function's
    // target features include `rorx`.
    unsafe {
        asm!(
            "mov {y:e}, {f:e}",
            "xor {y:e}, {g:e}",
            "rorx {t:e}, {e:e}, 25",
            "rorx {u:e}, {e:e}, 11",
            "and {y:e}, {e:e}",
            "xor {t:e}, {u:e}",
            "rorx {u:e}, {e:e}, 6",
            "xor {y:e}, {g:e}", // Ch(e, f, g)
            "xor {t:e}, {u:e}", // Σ1(e)
            "add {h:e}, {y:e}",
            "mov {y:e}, {a:e}",
            "rorx {u:e}, {a:e}, 22",
            "add {h:e}, {t:e}", // T1
            "xor {y:e}, {b:e}", // The next round's `b_xor_c`
            "rorx {t:e}, {a:e}, 13",
            "xor {t:e}, {u:e}",
            "rorx {u:e}, {a:e}, 2",
            "add {d:e}, {h:e}",
            "and {x:e}, {y:e}",
            "xor {x:e}, {b:e}", // Maj(a, b, c)
            "xor {t:e}, {u:e}", // Σ0(a)
            "add {h:e}, {x:e}",
            "add {h:e}, {t:e}",
            a = in(reg) a,
            b = in(reg) b,
            d = inout(reg) d,
            e = in(reg) e,
            f = in(reg) f,
            g = in(reg) g,
            h = inout(reg) h,
            x = inout(reg) *b_xor_c => _,
            y = out(reg) *b_xor_c,
            t = out(reg) _,
            u = out(reg) _,
            options(nomem, nostack),
        );
    }
    [h, a, b, c, d, e, f, g]
}

impl Schedule<'_> {
    /// Sets the first 16 words from one to eight blocks. Spare lanes repeat the last block.
    #[target_feature(enable = "avx2")]
    fn load(&mut self, batch: &[Block]) {
        let (high, low) = (0x0c0d_0e0f_0809_0a0b, 0x0405_0607_0001_0203);
        let big_endian = _mm256_set_epi64x(high, low, high, low);
        for quarter in 0..4 {
            let part = |lane: usize| batch[lane.min(batch.len() - 1)].as_chunks::<16>().0[quarter];
            let row = |lane: usize| {
                // SAFETY: both types are 32 bytes for which every value is valid.
                let bytes = unsafe { transmute::<[[u8; 16]; 2], __m256i>([part(lane), part(lane + 4)]) };
                _mm256_shuffle_epi8(bytes, big_endian)
            };
            // Transpose four words of four blocks in each half of the registers.
            let (a, b, c, d) = (row(0), row(1), row(2), row(3));
            let (ab_low, ab_high) = (_mm256_unpacklo_epi32(a, b), _mm256_unpackhi_epi32(a, b));
            let (cd_low, cd_high) = (_mm256_unpacklo_epi32(c, d), _mm256_unpackhi_epi32(c, d));
            self.set(4 * quarter, _mm256_unpacklo_epi64(ab_low, cd_low));
            self.set(4 * quarter + 1, _mm256_unpackhi_epi64(ab_low, cd_low));
            self.set(4 * quarter + 2, _mm256_unpacklo_epi64(ab_high, cd_high));
            self.set(4 * quarter + 3, _mm256_unpackhi_epi64(ab_high, cd_high));
        }
    }

    /// Computes the word of `round` from earlier words.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn extend(&mut self, round: usize) {
        let (x, y) = (self.words[round - 15], self.words[round - 2]);
        let xor = |a, b, c| _mm256_xor_si256(_mm256_xor_si256(a, b), c);
        let sigma_x = xor(rotate::<7, 25>(x), rotate::<18, 14>(x), _mm256_srli_epi32::<3>(x));
        let sigma_y = xor(rotate::<17, 15>(y), rotate::<19, 13>(y), _mm256_srli_epi32::<10>(y));
        let plain = _mm256_add_epi32(self.words[round - 16], self.words[round - 7]);
        self.set(round, _mm256_add_epi32(plain, _mm256_add_epi32(sigma_x, sigma_y)));
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn set(&mut self, round: usize, word: __m256i) {
        self.words[round] = word;
        let sum = _mm256_add_epi32(word, _mm256_set1_epi32(CONSTANTS[round].cast_signed()));
        // SAFETY: both types are 32 bytes for which every value is valid.
        self.sums.0[round] = unsafe { transmute::<__m256i, [u32; LANES]>(sum) };
    }
}

/// Rotates each lane to the right. `LEFT` must be 32 - `RIGHT`.
#[inline]
#[target_feature(enable = "avx2")]
fn rotate<const RIGHT: i32, const LEFT: i32>(words: __m256i) -> __m256i {
    _mm256_xor_si256(_mm256_srli_epi32::<RIGHT>(words), _mm256_slli_epi32::<LEFT>(words))
}

/// Returns the first 32 fractional bits of the square or cube roots of the first `N` primes.
#[expect(clippy::cast_possible_truncation, reason = "the cast drops the integer part")]
const fn root_fractions<const N: usize>(degree: u32) -> [u32; N] {
    let (mut fractions, mut found, mut number) = ([0; N], 0, 2_u128);
    while found < N {
        let mut divisor = 2;
        while !number.is_multiple_of(divisor) {
            divisor += 1;
        }
        if divisor == number {
            let (mut root, mut bit) = (0_u128, 1 << 36);
            while bit > 0 {
                if (root | bit).pow(degree) <= number << (32 * degree) {
                    root |= bit;
                }
                bit >>= 1;
            }
            fractions[found] = root as u32;
            found += 1;
        }
        number += 1;
    }
    fractions
}
