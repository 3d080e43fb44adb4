//! Cuts large TCP frames from the TAP device into segments, and joins received segments again.
//!
//! The device puts a `virtio_net_hdr` in front of each frame (virtio 1.2, section 5.1.6). This
//! module does no I/O, and never panics on a malformed frame.

use kernel::checksum;
use kernel::tap::HEADER_BYTES;
use std::ops::Range;

/// The length of an Ethernet header, and so the offset of the IP header.
const IP: usize = 14;
const TCP: u8 = 6;
/// Offsets in the TCP header.
const SEQUENCE: usize = 4;
const FLAGS: usize = 13;
const CHECKSUM: usize = 16;
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;
const CWR: u8 = 0x80;
/// `VIRTIO_NET_HDR_F_NEEDS_CSUM`: the checksum field holds only the sum of the pseudo header.
const NEEDS_CHECKSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCP4: u8 = 1;
const GSO_TCP6: u8 = 4;
/// The largest IP packet.
const PACKET_BYTES_MAX: usize = 65_535;

/// The positions of the headers in a TCP frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Layout {
    is_ipv4: bool,
    tcp: usize,
    payload: usize,
}

impl Layout {
    fn new(frame: &[u8], is_ipv4: bool, tcp: usize) -> Option<Self> {
        let payload = tcp + usize::from(frame.get(tcp + 12)? >> 4) * 4;
        let is_sound = tcp >= IP + if is_ipv4 { 20 } else { 40 } && (tcp + 20..=frame.len()).contains(&payload);
        is_sound.then_some(Self { is_ipv4, tcp, payload })
    }

    /// Returns the layout of a segment that can be joined with others: it carries only data, has
    /// no IP options, is no fragment, and has correct lengths and checksums.
    fn of_plain_segment(frame: &[u8]) -> Option<Self> {
        let head = frame.get(..IP + 40)?;
        let layout = match (word(head, 12), head[IP]) {
            (0x0800, 0x45) if head[IP + 9] == TCP && word(head, IP + 6) & 0x3fff == 0 => {
                let is_whole = usize::from(word(head, IP + 2)) == frame.len() - IP;
                Self::new(frame, true, IP + 20).filter(|_| is_whole && checksum::of(&[&head[IP..IP + 20]]) == [0, 0])?
            }
            (0x86dd, _) if head[IP + 6] == TCP && usize::from(word(head, IP + 4)) == frame.len() - IP - 40 => {
                Self::new(frame, false, IP + 40)?
            }
            _ => return None,
        };
        let is_data = frame[layout.tcp + FLAGS] & !PSH == ACK && layout.payload < frame.len();
        (is_data && checksum::of(&[&layout.pseudo_sum(frame), &frame[layout.tcp..]]) == [0, 0]).then_some(layout)
    }

    fn pseudo_sum(self, frame: &[u8]) -> [u8; 2] {
        let addresses = if self.is_ipv4 { IP + 12..IP + 20 } else { IP + 8..IP + 40 };
        checksum::sum(&[&frame[addresses], &[0, TCP], &length(frame.len() - self.tcp).to_be_bytes()])
    }

    /// Writes the frame's length into the IP header, and the sum of the pseudo header into TCP's.
    fn seal(self, frame: &mut [u8]) {
        if self.is_ipv4 {
            put(frame, IP + 2, length(frame.len() - IP).to_be_bytes());
            put(frame, IP + 10, [0, 0]);
            put(frame, IP + 10, checksum::of(&[&frame[IP..self.tcp]]));
        } else {
            put(frame, IP + 4, length(frame.len() - IP - 40).to_be_bytes());
        }
        put(frame, self.tcp + CHECKSUM, self.pseudo_sum(frame));
    }

    fn sequence(self, frame: &[u8]) -> u32 {
        u32::from(word(frame, self.tcp + SEQUENCE)) << 16 | u32::from(word(frame, self.tcp + SEQUENCE + 2))
    }

    /// Returns the parts of the headers that all segments of one large frame have in common.
    fn shared(self) -> [Range<usize>; 6] {
        let Self { tcp, payload, .. } = self;
        let (first, second, third) = match self.is_ipv4 {
            true => (0..IP + 2, IP + 6..IP + 10, IP + 12..tcp + SEQUENCE),
            false => (0..IP + 4, 0..0, IP + 6..tcp + SEQUENCE),
        };
        [first, second, third, tcp + 8..tcp + FLAGS, tcp + 14..tcp + CHECKSUM, tcp + 18..payload]
    }
}

fn word(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

fn put(bytes: &mut [u8], at: usize, word: [u8; 2]) {
    bytes[at..at + 2].copy_from_slice(&word);
}

fn length(bytes: usize) -> u16 {
    u16::try_from(bytes).unwrap_or(u16::MAX)
}

/// Completes the checksum at `start + offset`, which covers the frame from `start`.
fn complete(frame: &mut [u8], start: usize, offset: usize) {
    if start + offset + 2 <= frame.len() {
        // In UDP, zero means that there is no checksum.
        let sum = Some(checksum::of(&[&frame[start..]])).filter(|sum| *sum != [0, 0]);
        put(frame, start + offset, sum.unwrap_or([0xff, 0xff]));
    }
}

/// Passes the Ethernet frames in one read from the device to `emit`, with complete checksums.
/// `segment` is scratch space.
pub(super) fn split(read: &mut [u8], segment: &mut Vec<u8>, mut emit: impl FnMut(&[u8])) {
    let Some((header, frame)) = read.split_at_mut_checked(HEADER_BYTES) else { return };
    let field = |at: usize| usize::from(u16::from_ne_bytes([header[at], header[at + 1]]));
    let kind = header[1];
    let size = field(4);
    let start = field(6);
    let offset = field(8);
    if kind == GSO_NONE {
        if header[0] & NEEDS_CHECKSUM != 0 {
            complete(frame, start, offset);
        }
        return emit(frame);
    }
    let layout = Layout::new(frame, kind == GSO_TCP4, start);
    let Some(layout) = layout.filter(|_| size > 0 && matches!(kind, GSO_TCP4 | GSO_TCP6)) else { return };
    let (headers, payload) = frame.split_at(layout.payload);
    let mut sequence = layout.sequence(headers);
    let mut chunks = (0_u16..).zip(payload.chunks(size)).peekable();
    while let Some((index, chunk)) = chunks.next() {
        segment.clear();
        segment.extend_from_slice(headers);
        segment.extend_from_slice(chunk);
        if layout.is_ipv4 {
            put(segment, IP + 4, word(headers, IP + 4).wrapping_add(index).to_be_bytes());
        }
        segment[layout.tcp + SEQUENCE..][..4].copy_from_slice(&sequence.to_be_bytes());
        sequence = sequence.wrapping_add(length(chunk.len()).into());
        let only_first = if index > 0 { CWR } else { 0 };
        let only_last = if chunks.peek().is_some() { FIN | PSH } else { 0 };
        segment[layout.tcp + FLAGS] &= !(only_first | only_last);
        layout.seal(segment);
        complete(segment, layout.tcp, CHECKSUM);
        emit(segment);
    }
}

/// Joins consecutive segments of one TCP connection into one write to the device.
#[derive(Debug, Default)]
pub(super) struct Coalescer {
    /// The header and the frame of the next write, or nothing.
    pending: Vec<u8>,
    /// The layout of the pending frame and the payload size of its segments, if it can be joined.
    run: Option<(Layout, usize)>,
}

impl Coalescer {
    /// Adds a frame. Calls `write` with the earlier frames if it does not continue them.
    pub(super) fn push(&mut self, frame: &[u8], write: impl FnOnce(&[u8])) {
        let layout = Layout::of_plain_segment(frame);
        if let Some(layout) = layout.filter(|layout| self.is_continued_by(frame, *layout)) {
            self.pending[HEADER_BYTES + layout.tcp + FLAGS] = frame[layout.tcp + FLAGS];
            return self.pending.extend_from_slice(&frame[layout.payload..]);
        }
        self.flush(write);
        self.pending.extend_from_slice(&[0; HEADER_BYTES]);
        self.pending.extend_from_slice(frame);
        self.run = layout.map(|layout| (layout, frame.len() - layout.payload));
    }

    fn is_continued_by(&self, frame: &[u8], layout: Layout) -> bool {
        let Some((_, size)) = self.run.filter(|(own, _)| *own == layout) else { return false };
        let first = &self.pending[HEADER_BYTES..];
        let held = first.len() - layout.payload;
        let added = frame.len() - layout.payload;
        let is_open = held.is_multiple_of(size) && first[layout.tcp + FLAGS] == ACK;
        is_open
            && added <= size
            && first.len() + added <= PACKET_BYTES_MAX
            && layout.sequence(frame) == layout.sequence(first).wrapping_add(length(held).into())
            && layout.shared().into_iter().all(|part| first[part.clone()] == frame[part])
    }

    /// Calls `write` with the pending frames, if there are any.
    pub(super) fn flush(&mut self, write: impl FnOnce(&[u8])) {
        let Some((header, frame)) = self.pending.split_at_mut_checked(HEADER_BYTES) else { return };
        if let Some((layout, size)) = self.run.take().filter(|(layout, size)| frame.len() > layout.payload + size) {
            layout.seal(frame);
            put(header, 0, [NEEDS_CHECKSUM, if layout.is_ipv4 { GSO_TCP4 } else { GSO_TCP6 }]);
            for (at, value) in [(2, layout.payload), (4, size), (6, layout.tcp), (8, CHECKSUM)] {
                put(header, at, length(value).to_ne_bytes());
            }
        }
        write(&self.pending);
        self.pending.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a read from the device with 2,500 bytes of TCP, to be cut into segments of 1,000.
    fn large(is_ipv4: bool) -> Vec<u8> {
        let ip = match is_ipv4 {
            true => [&[8, 0, 0x45, 0, 0, 0, 0xff, 0xff, 0x40, 0, 64, TCP, 0, 0][..], &[7; 8]].concat(),
            false => [&[0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, TCP, 64][..], &[7; 32]].concat(),
        };
        let tcp = [0, 1, 0, 2, 0xff, 0xff, 0xfe, 0, 0, 0, 0, 9, 0x50, ACK | PSH, 1, 0, 0, 0, 0, 0];
        let payload: Vec<u8> = (0..=250).cycle().take(2_500).collect();
        let mut frame = [&[2; 12][..], &ip, &tcp, &payload].concat();
        let layout = Layout::new(&frame, is_ipv4, 12 + ip.len()).unwrap();
        layout.seal(&mut frame);
        let fields = [layout.payload, 1_000, layout.tcp, CHECKSUM].map(|value| length(value).to_ne_bytes());
        [&[NEEDS_CHECKSUM, if is_ipv4 { GSO_TCP4 } else { GSO_TCP6 }][..], fields.as_flattened(), &frame].concat()
    }

    fn segments(mut read: Vec<u8>) -> Vec<Vec<u8>> {
        let mut all = Vec::new();
        split(&mut read, &mut Vec::new(), |frame| all.push(frame.to_vec()));
        all
    }

    fn writes(frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut all = Vec::new();
        let mut coalescer = Coalescer::default();
        frames.iter().for_each(|frame| coalescer.push(frame, |bytes| all.push(bytes.to_vec())));
        coalescer.flush(|bytes| all.push(bytes.to_vec()));
        all
    }

    #[test]
    fn joining_reverses_splitting() {
        for is_ipv4 in [true, false] {
            let segments = segments(large(is_ipv4));
            assert_eq!(segments.len(), 3);
            assert_eq!(writes(&segments), [large(is_ipv4)]);
        }
    }

    #[test]
    fn damaged_and_reordered_segments_pass_unchanged() {
        let mut damaged = segments(large(true));
        damaged[1][100] ^= 1;
        let mut reordered = segments(large(false));
        reordered.swap(0, 1);
        for frames in [damaged, reordered] {
            let unchanged: Vec<Vec<u8>> = frames.iter().map(|frame| [&[0; HEADER_BYTES][..], frame].concat()).collect();
            assert_eq!(writes(&frames), unchanged);
        }
    }

    #[test]
    fn malformed_frames_cause_no_panic() {
        for is_ipv4 in [true, false] {
            for (at, value) in (0..90).flat_map(|at| [0, 0x4f, 0xff].map(|value| (at, value))) {
                let mut read = large(is_ipv4);
                writes(&[read[HEADER_BYTES..HEADER_BYTES + at].to_vec()]);
                segments(read[..at].to_vec());
                read[at] = value;
                writes(&segments(read));
            }
        }
    }
}
