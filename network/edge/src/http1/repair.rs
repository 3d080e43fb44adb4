//! Rewrites unusual heads that other proxies accept. It runs only after the parser has refused a
//! head, and the same parser then judges the result.

use bytes::Bytes;

/// A query as the client sent it. The request's `Uri` can hold only an escaped form.
#[derive(Debug, Clone)]
pub(super) struct RawQuery(pub(super) Bytes);

/// Escapes the bytes of the target that a `Uri` cannot hold, and joins folded lines.
#[cold]
pub(super) fn request(head: &Bytes) -> Option<(Bytes, Option<RawQuery>)> {
    let (start, fields) = head.split_at(memchr::memchr(b'\n', head)? + 1);
    let mut words = start.splitn(3, |byte| *byte == b' ');
    let method = words.next()?;
    let target = words.next()?;
    let version = words.next()?;
    let mut repaired = [method, b" "].concat();
    for &byte in target {
        match byte {
            b'"' | b'<' | b'>' | b'`' | 0x80.. => repaired.extend(percent_encoding::percent_encode_byte(byte).bytes()),
            _ => repaired.push(byte),
        }
    }
    repaired.push(b' ');
    repaired.extend_from_slice(version);
    repaired.extend(unfold(fields)?);
    let query = memchr::memchr(b'?', target).map(|at| RawQuery(head.slice_ref(&target[at + 1..])));
    Some((repaired.into(), query))
}

/// Joins the folded lines of a response's head.
#[cold]
pub(super) fn response(head: &[u8]) -> Option<Bytes> {
    let (start, fields) = head.split_at(memchr::memchr(b'\n', head)? + 1);
    Some([start, unfold(fields)?.as_slice()].concat().into())
}

/// Replaces each line fold with a space (RFC 9112, section 5.2). Returns `None` if a program that
/// knows no folds could find another end of the head or of the body.
pub(super) fn unfold(fields: &[u8]) -> Option<Vec<u8>> {
    let mut joined = Vec::with_capacity(fields.len());
    let mut may_continue = false;
    for line in fields.split_inclusive(|byte| *byte == b'\n') {
        let (indent, text) = line.split_at(line.iter().take_while(|byte| matches!(byte, b' ' | b'\t')).count());
        let name = text.split(|byte| *byte == b':').next().unwrap_or_default().trim_ascii();
        let is_framing =
            name.eq_ignore_ascii_case(b"content-length") || name.eq_ignore_ascii_case(b"transfer-encoding");
        if indent.is_empty() {
            may_continue = !is_framing && text.contains(&b':');
        } else if may_continue && !is_framing && !text.trim_ascii().is_empty() {
            joined.truncate(joined.len() - if joined.ends_with(b"\r\n") { 2 } else { 1 });
            joined.push(b' ');
        } else {
            return None;
        }
        joined.extend_from_slice(text);
    }
    Some(joined)
}
