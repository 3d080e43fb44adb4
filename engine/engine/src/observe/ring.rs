//! The format of a ring file: a header and [`RING_SLOTS`] slots that are overwritten in turn.
//!
//! The header is `shoalrng`, the version, the kind of fields, their number and five zero bytes. A
//! slot holds a checksum (4 bytes), a sequence number (4), the time (8) and the values (8 each),
//! all little-endian. Readers take no lock: they skip a slot whose checksum is wrong.

use super::point::{FIELDS_MAX, Field, Point};

/// Number of samples in a ring: 48 minutes at the default interval, in 63 KiB for a container.
pub const RING_SLOTS: u32 = 288;
/// A larger file is not a ring of any version.
pub(crate) const RING_BYTES_MAX: u64 = 1 << 20;
/// Size of a buffer that holds any slot.
pub(crate) const SLOT_BYTES_MAX: usize = slot_bytes(FIELDS_MAX);

const MAGIC: &[u8; 8] = b"shoalrng";
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 16;

/// Returns the first bytes of a ring file.
pub(crate) fn header<F: Field>() -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(MAGIC);
    header[8..11].copy_from_slice(&[VERSION, F::KIND, u8::try_from(F::ALL.len()).unwrap_or(0)]);
    header
}

/// Encodes the sample with this sequence number. Returns its offset in the file and its bytes.
pub(crate) fn encode<'a, F: Field>(
    sequence: u32,
    point: &Point<F>,
    buffer: &'a mut [u8; SLOT_BYTES_MAX],
) -> (u64, &'a [u8]) {
    let slot = &mut buffer[..slot_bytes(F::ALL.len())];
    slot[4..8].copy_from_slice(&sequence.to_le_bytes());
    slot[8..16].copy_from_slice(&point.time_ms.to_le_bytes());
    for (bytes, value) in slot[16..].as_chunks_mut().0.iter_mut().zip(&point.values) {
        *bytes = value.to_le_bytes();
    }
    let sum = checksum(&slot[4..]);
    slot[..4].copy_from_slice(&sum.to_le_bytes());
    (HEADER_BYTES as u64 + u64::from(sequence % RING_SLOTS) * slot.len() as u64, slot)
}

/// Returns the samples of a ring file with strictly increasing times. If the clock was set back,
/// later samples replace the earlier ones whose times they repeat.
pub(crate) fn decode<F: Field>(file: &[u8]) -> Vec<Point<F>> {
    let mut slots: Vec<_> = slots(file).collect();
    slots.sort_unstable_by_key(|(sequence, _)| *sequence);
    let mut points: Vec<Point<F>> = Vec::with_capacity(slots.len());
    for (_, point) in slots {
        points.truncate(points.partition_point(|earlier| earlier.time_ms < point.time_ms));
        points.push(point);
    }
    points
}

/// Returns the sample that was written last, with its sequence number.
pub(crate) fn newest<F: Field>(file: &[u8]) -> Option<(u32, Point<F>)> {
    slots(file).max_by_key(|(sequence, _)| *sequence)
}

/// Returns the intact slots. The file may have more or fewer fields than this build knows.
fn slots<F: Field>(file: &[u8]) -> impl Iterator<Item = (u32, Point<F>)> {
    let (fields, body) = match file.split_first_chunk::<HEADER_BYTES>() {
        Some((found, body)) if found[..10] == header::<F>()[..10] => (usize::from(found[10]), body),
        _ => (0, &[][..]),
    };
    body.chunks_exact(slot_bytes(fields)).filter_map(|slot| {
        let (sum, rest) = slot.split_first_chunk()?;
        let (sequence, words) = rest.split_first_chunk().filter(|_| u32::from_le_bytes(*sum) == checksum(rest))?;
        let mut words = words.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
        let mut point = Point::new(words.next()?);
        point.values[..F::ALL.len()].iter_mut().zip(words).for_each(|(value, word)| *value = word);
        Some((u32::from_le_bytes(*sequence), point))
    })
}

const fn slot_bytes(fields: usize) -> usize {
    16 + 8 * fields
}

/// Hashes words of four bytes. The result is never zero, so a slot of zeros is invalid.
fn checksum(bytes: &[u8]) -> u32 {
    let mix = |sum: u32, word: &[u8; 4]| (sum ^ u32::from_le_bytes(*word)).wrapping_mul(0x9e37_79b1).rotate_left(15);
    bytes.as_chunks().0.iter().fold(1, mix).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::{ContainerField, ContainerPoint, HostField};

    fn ring(times: impl IntoIterator<Item = u64>) -> Vec<u8> {
        let mut file = header::<ContainerField>().to_vec();
        for (sequence, time) in (0..).zip(times) {
            let mut point = ContainerPoint::new(time);
            point.set(ContainerField::SentDropped, Some(u64::from(sequence)));
            let mut buffer = [0; SLOT_BYTES_MAX];
            let (at, slot) = encode(sequence, &point, &mut buffer);
            let at = usize::try_from(at).unwrap();
            file.resize(file.len().max(at + slot.len()), 0);
            file[at..at + slot.len()].copy_from_slice(slot);
        }
        file
    }

    fn times(file: &[u8]) -> Vec<u64> {
        decode::<ContainerField>(file).iter().map(|point| point.time_ms).collect()
    }

    #[test]
    fn a_full_ring_keeps_the_newest_samples_within_64_kib() {
        let file = ring(0..1000);
        assert!(file.len() <= 64 << 10);
        assert_eq!(times(&file), (1000 - u64::from(RING_SLOTS)..1000).collect::<Vec<_>>());
        let (sequence, last) = newest(&file).unwrap();
        assert_eq!((sequence, last.get(ContainerField::SentDropped)), (999, Some(999)));
        assert_eq!(last.get(ContainerField::CpuNs), None);
    }

    #[test]
    fn a_partly_overwritten_slot_is_skipped() {
        let old = ring(0..288);
        let new = ring(0..289);
        for written in 1..slot_bytes(ContainerField::ALL.len()) - 7 {
            let torn = [&new[..HEADER_BYTES + written], &old[HEADER_BYTES + written..]].concat();
            assert_eq!(times(&torn)[0], 1, "{written}");
            assert_eq!(times(&torn).len(), 287, "{written}");
        }
    }

    #[test]
    fn samples_after_a_clock_jump_replace_those_from_the_future() {
        assert_eq!(times(&ring([10, 20, 9000, 9010, 30, 40, 40])), [10, 20, 30, 40]);
    }

    #[test]
    fn other_versions_kinds_and_cut_files_are_read_safely() {
        let mut file = ring([1, 2]);
        assert!(decode::<HostField>(&file).is_empty());
        assert!((0..file.len()).all(|length| times(&file[..length]).len() < 2));
        file[8] += 1;
        assert!(times(&file).is_empty());
    }
}
