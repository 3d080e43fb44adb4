//! Tests of round trips, of the sizes of patches, and of hostile patches.

use crate::format::{MAGIC, VERSION, WINDOW, write_number, zigzag};
use crate::{Base, Patched, diff};
use proptest::collection::vec;
use proptest::prelude::*;
use std::cell::Cell;
use std::io::{self, ErrorKind, Read, Write};

/// Returns bytes that do not compress.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::new();
    while bytes.len() < length {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

fn apply(base: &dyn Base, mut patch: &[u8]) -> io::Result<Vec<u8>> {
    let mut target = Vec::new();
    Patched::new(base, &mut patch).read_to_end(&mut target)?;
    Ok(target)
}

/// Returns the patch, after checking that it gives the target.
fn round_trip(base: &dyn Base, target: &[u8]) -> Vec<u8> {
    let mut patch = Vec::new();
    diff(base, &mut &*target, &mut patch).unwrap();
    assert!(apply(base, &patch).unwrap() == target);
    patch
}

fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
}

/// Returns a base and a target whose patch uses all four streams.
fn small_pair() -> (Vec<u8>, Vec<u8>) {
    let base = noise(1, 2000);
    let mut target = [&base[1000..], b"new bytes", &base[..900]].concat();
    target[500] ^= 1;
    (base, target)
}

fn numbers(values: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::new();
    values.iter().for_each(|value| write_number(&mut bytes, *value));
    bytes
}

/// Returns a patch of one window with these frames, for a base of 100 bytes.
fn framed(length: u64, frames: [Vec<u8>; 4]) -> Vec<u8> {
    let mut patch = [&MAGIC[..], &numbers(&[VERSION, 100, length])].concat();
    for frame in frames {
        write_number(&mut patch, frame.len() as u64);
        patch.extend(frame);
    }
    write_number(&mut patch, 1);
    patch
}

fn forged(length: u64, commands: &[u64], runs: &[u64], differences: &[u8], literals: &[u8]) -> Vec<u8> {
    let streams = [&numbers(commands), &numbers(runs), differences, literals];
    framed(length, streams.map(|stream| zstd::bulk::compress(stream, 1).unwrap()))
}

/// Fails every operation with an error that the crate never makes itself.
struct Broken;

impl Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(ErrorKind::TimedOut.into())
    }
}

impl Write for Broken {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(ErrorKind::TimedOut.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A base that fails after a number of reads.
struct Limited {
    bytes: Vec<u8>,
    reads: Cell<usize>,
}

impl Base for Limited {
    fn size(&self) -> io::Result<u64> {
        self.bytes.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.reads.set(self.reads.get().checked_sub(1).ok_or(ErrorKind::TimedOut)?);
        self.bytes.read_exact_at(buffer, offset)
    }
}

#[test]
fn empty_and_short_inputs_round_trip() {
    for base in [0, 1, 15, 16, 17, 5000] {
        for target in [0, 1, 15, 16, 17, 5000] {
            round_trip(&noise(1, base), &noise(1, target));
        }
    }
}

#[test]
fn moved_content_is_found_in_a_file() {
    let base = noise(1, 200_000);
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&base).unwrap();
    let target: Vec<u8> = base.chunks(9973).rev().flatten().copied().collect();
    assert!(round_trip(&file, &target).len() < 200);
}

#[test]
fn a_match_after_much_new_content_is_found_whole() {
    let base = noise(1, 10_000);
    let target = [&noise(2, 100_000), &base[3001..4001], &noise(3, 1000)].concat();
    assert!(round_trip(&base, &target).len() < 101_100);
}

#[test]
fn shifted_addresses_cost_little() {
    let base = noise(1, 100_000);
    let mut target = base[5..].to_vec();
    target.iter_mut().skip(100).step_by(6).for_each(|byte| *byte = byte.wrapping_add(4));
    assert!(round_trip(&base, &target).len() < 200);
}

#[test]
fn repetitive_content_costs_little() {
    for period in [1, 3, 8, 1000] {
        let base = noise(1, period).repeat(50_000 / period);
        let target = [&base[1..], b"x", &base, &base].concat();
        assert!(round_trip(&base, &target).len() < 200, "period {period}");
    }
}

#[test]
fn targets_end_at_and_after_the_border_of_a_window() {
    let base = noise(1, 100_003);
    let target = base.repeat(WINDOW / base.len() + 2);
    for length in [WINDOW, target.len()] {
        let mut patch = round_trip(&base, &target[..length]);
        assert!(patch.len() < 500);
        let tail = patch.len() - 6;
        patch[tail..].fill(0);
        assert!(is_damage(&apply(&base, &patch).unwrap_err()));
    }
}

#[test]
fn a_failing_writer_stops_an_endless_target() {
    let error = diff(&Vec::new(), &mut io::repeat(0), &mut Broken).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
}

#[test]
fn errors_of_readers_pass_through() {
    let (base, target) = small_pair();
    let patch = round_trip(&base, &target);
    assert_eq!(diff(&base, &mut Broken, &mut io::sink()).unwrap_err().kind(), ErrorKind::TimedOut);
    for length in 0..patch.len() {
        let result = io::copy(&mut Patched::new(&base, &mut patch[..length].chain(Broken)), &mut io::sink());
        assert_eq!(result.unwrap_err().kind(), ErrorKind::TimedOut);
    }
    for reads in 0..2 {
        let limited = || Limited { bytes: base.clone(), reads: Cell::new(reads) };
        assert_eq!(diff(&limited(), &mut &*target, &mut io::sink()).unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!(apply(&limited(), &patch).unwrap_err().kind(), ErrorKind::TimedOut);
    }
}

#[test]
fn reads_after_an_error_fail() {
    let base = noise(1, 100);
    let patch = forged(3, &[2, 1, zigzag(200)], &[1, 0], b"", b"ab");
    let mut input = patch.as_slice();
    let mut patched = Patched::new(&base, &mut input);
    for _ in 0..3 {
        assert!(is_damage(&patched.read(&mut [0]).unwrap_err()));
    }
}

#[test]
fn bytes_after_the_patch_stay_unread() {
    let (base, target) = small_pair();
    let input = [&round_trip(&base, &target)[..], b"rest"].concat();
    let mut rest = input.as_slice();
    io::copy(&mut Patched::new(&base, &mut rest), &mut io::sink()).unwrap();
    assert_eq!(rest, b"rest");
}

#[test]
fn truncation_and_flipped_bits_never_give_another_target() {
    let (base, target) = small_pair();
    let patch = round_trip(&base, &target);
    for at in 0..patch.len() {
        assert!(is_damage(&apply(&base, &patch[..at]).unwrap_err()));
        for bit in 0..8 {
            let mut damaged = patch.clone();
            damaged[at] ^= 1 << bit;
            // zstd ignores a few bits of a frame.
            assert!(apply(&base, &damaged).map_or_else(|error| is_damage(&error), |output| output == target));
        }
    }
}

#[test]
fn the_format_is_stable() {
    let base: Vec<u8> = (0..100).collect();
    let patch = forged(7, &[2, 3, 16, 0, 2, 27], &[1, 1, 1, 0, 2, 0], &[255], b"ab");
    assert_eq!(patch[..5], *b"shdf\x01");
    assert!(is_damage(&apply(&base, &patch).unwrap_err()), "the second copy starts before the base");
    let patch = forged(7, &[2, 3, 16, 0, 2, 25], &[1, 1, 1, 0, 2, 0], &[255], b"ab");
    assert_eq!(apply(&base, &patch).unwrap(), [b'a', b'b', 10, 10, 12, 0, 1]);
}

#[test]
fn each_rule_of_the_format_is_checked() {
    let bomb = zstd::bulk::compress(&vec![0; 100_000], 1).unwrap();
    let cases = [
        (b"gzip".to_vec(), "not a patch"),
        ([&MAGIC[..], &[2]].concat(), "version is 2"),
        ([&MAGIC[..], &[1, 99]].concat(), "100 bytes instead of 99"),
        ([&MAGIC[..], &[0xff; 11]].concat(), "more than 64 bits"),
        (forged(WINDOW as u64 + 1, &[], &[], b"", b""), "exceeds its limit"),
        (forged(1, &[2, 0, 0], &[], b"", b"ab"), "exceeds its limit"),
        (forged(1, &[0, 0, 0], &[], b"", b""), "command is empty"),
        (forged(1, &[0, 1, 0], &[0, 0], b"", b""), "run is empty"),
        (forged(1, &[0, 1, 0], &[0, 1], b"", b""), "differences are missing"),
        (forged(2, &[0, 2, zigzag(99)], &[2, 0], b"", b""), "outside the base"),
        (forged(3, &[1, 0, 0].repeat(3), &[], b"", b"abc"), "too many commands"),
        (forged(1, &[1, 0, 0], &[], b"", b"ab"), "unused bytes"),
        (framed(1, [bomb.clone(), vec![], vec![], vec![]]), "too small"),
        (framed(1, [bomb.repeat(2), vec![], vec![], vec![]]), "not one zstd frame"),
    ];
    for (patch, cause) in cases {
        let error = apply(&noise(1, 100), &patch).unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidData && error.to_string().contains(cause), "{cause}: {error}");
    }
}

fn hostile_number() -> impl Strategy<Value = u64> {
    prop_oneof![20 => 0..4u64, 1 => any::<u64>(), 1 => Just(u64::MAX)]
}

proptest! {
    #[test]
    fn edited_copies_round_trip(
        seed in any::<u64>(),
        mask in prop_oneof![Just(1u8), Just(3), Just(255)],
        size in 1..10_000usize,
        pieces in vec((0..10_000usize, 0..600usize, 1..200usize, vec(any::<u8>(), 0..20)), 0..12),
    ) {
        let base: Vec<u8> = noise(seed, size).iter().map(|byte| byte & mask).collect();
        let mut target = Vec::new();
        for (start, length, distance, literals) in pieces {
            let copy = base[start % size..].iter().take(length).zip(1..);
            target.extend(copy.map(|(byte, count)| byte ^ u8::from(count % distance == 0)));
            target.extend(literals);
        }
        round_trip(&base, &target);
    }

    #[test]
    fn forged_streams_fail_or_fill_their_window(
        length in 0..6u64,
        commands in vec(hostile_number(), 0..7),
        runs in vec(hostile_number(), 0..5),
        differences in vec(any::<u8>(), 0..3),
        literals in vec(any::<u8>(), 0..4),
    ) {
        match apply(&noise(1, 100), &forged(length, &commands, &runs, &differences, &literals)) {
            Ok(target) => prop_assert_eq!(target.len() as u64, length),
            Err(error) => prop_assert!(is_damage(&error)),
        }
    }
}
