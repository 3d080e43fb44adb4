//! Compares the proxy's incremental HTTP/2 and HTTP/3 frame layers with readers that see the whole
//! input at once.

use futures::executor::block_on;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// This many bytes hold too few field blocks for the proxy to evict a count.
const HTTP2_BYTES_MAX: usize = 4096;

/// Follows HTTP/2 frames in both roles. The proxy must count as many fields in each block as an
/// HPACK decoder finds.
pub(crate) fn http2(bytes: &[u8]) -> String {
    let frames = &bytes[..bytes.len().min(HTTP2_BYTES_MAX)];
    let mut blocks = Vec::new();
    read_blocks(frames, &mut blocks);
    let as_client = check_counts(frames, false, &blocks);
    let counts: Vec<usize> = blocks.iter().take(3).map(|(_, fields)| fields.next_power_of_two()).collect();
    // A server does not count the block that opens a stream.
    let mut highest = 0;
    blocks.retain(|(stream, _)| {
        let is_open = *stream <= highest;
        highest = highest.max(*stream);
        is_open
    });
    let as_server = check_counts(&[PREFACE, frames].concat(), true, &blocks);
    format!("{as_client:?} {as_server:?} {counts:?} {}", blocks.len().min(3))
}

/// Returns whether the input ends within a field block, or `None` if it is refused.
fn check_counts(bytes: &[u8], is_server: bool, blocks: &[(u32, usize)]) -> Option<bool> {
    let whole = block_on(edge::fuzz::follow(bytes, bytes.len() + 1, is_server));
    let split = block_on(edge::fuzz::follow(bytes, crate::piece(bytes), is_server));
    assert_eq!(whole.as_ref().map(|read| read.0), split.as_ref().map(|read| read.0), "the size of reads matters");
    let (is_incomplete, confirm_whole) = whole?;
    let (_, confirm_split) = split?;
    for &(stream, fields) in blocks {
        assert!(confirm_whole(stream, fields), "counted more than {fields} fields");
        assert!(!confirm_split(stream, fields.saturating_sub(1)) || fields == 0, "counted fewer than {fields} fields");
    }
    Some(is_incomplete)
}

/// Lists the stream and the number of fields of each block, up to the first connection error.
fn read_blocks(mut input: &[u8], blocks: &mut Vec<(u32, usize)>) -> Option<()> {
    const HEADERS: u8 = 0x1;
    const CONTINUATION: u8 = 0x9;
    const END_HEADERS: u8 = 0x4;
    const PADDED: u8 = 0x8;
    const PRIORITY: u8 = 0x20;
    let mut decoder = loona_hpack::Decoder::new();
    let mut open: Option<(u32, Vec<u8>)> = None;
    loop {
        let [high, middle, low, kind, flags, stream @ ..] = *input.split_off(..9)?.first_chunk::<9>()?;
        let stream = u32::from_be_bytes(stream) & 0x7fff_ffff;
        let mut payload = input.split_off(..u32::from_be_bytes([0, high, middle, low]) as usize)?;
        match (kind, &mut open) {
            (HEADERS, None) => {
                let padding = if flags & PADDED == 0 { 0 } else { *payload.split_off_first()? };
                payload.split_off(..if flags & PRIORITY == 0 { 0 } else { 5 })?;
                open = Some((stream, payload[..payload.len().checked_sub(padding.into())?].to_vec()));
            }
            (CONTINUATION, Some((owner, block))) if *owner == stream => block.extend(payload),
            (CONTINUATION, _) | (_, Some(_)) => return None,
            _ => {}
        }
        if let Some((_, block)) = open.take_if(|_| flags & END_HEADERS != 0) {
            blocks.push((stream, decoder.decode(&block).ok()?.len()));
        }
    }
}

/// Splits an HTTP/3 request stream into its field sections and its data.
pub(crate) fn http3(bytes: &[u8]) -> String {
    const DATA: u64 = 0;
    const HEADERS: u64 = 1;
    let ours = block_on(edge::fuzz::request_stream(bytes, crate::piece(bytes)));
    let expected = http3_frames(bytes);
    assert_eq!(ours.is_some(), expected.is_some(), "only one reader refuses the stream");
    let Some(((headers, data), mut frames)) = ours.zip(expected) else { return "refused".to_owned() };
    let kinds: Vec<u64> = frames.iter().take(5).map(|(kind, _)| (*kind).min(2)).collect();
    assert!(frames.iter().filter(|(kind, _)| *kind == DATA).flat_map(|(_, payload)| *payload).eq(&data));
    frames.retain(|(kind, _)| *kind == HEADERS);
    assert_eq!(http3_frames(&headers.concat()), Some(frames));
    format!("{kinds:?} {:b}", data.len().next_power_of_two())
}

/// Returns the type and payload of each frame, if a request stream may have all of them (RFC 9114,
/// section 7).
fn http3_frames(mut input: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let mut frames = Vec::new();
    while !input.is_empty() {
        let kind = integer(&mut input).filter(|kind| !matches!(kind, 0x2..=0x9 | 0xd))?;
        let length = usize::try_from(integer(&mut input)?).ok()?;
        frames.push((kind, input.split_off(..length)?));
    }
    Some(frames)
}

/// Removes a variable-length integer (RFC 9000, section 16).
fn integer(input: &mut &[u8]) -> Option<u64> {
    let first = *input.split_off_first()?;
    let rest = input.split_off(..(1_usize << (first >> 6)) - 1)?;
    Some(rest.iter().fold(u64::from(first & 0x3f), |value, byte| value << 8 | u64::from(*byte)))
}
