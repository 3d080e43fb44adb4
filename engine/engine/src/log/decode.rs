//! Decodes the records of `json-file` and `k8s-file` logs.

use super::{Entry, Stream};
use container::LogConfig;
use text::time::{RFC3339_BYTES, parse, parse_canonical};

/// Decodes one record into an entry, reusing its buffer. Returns `None` for a damaged record.
pub type Decode = fn(&[u8], &mut Entry) -> Option<()>;

/// Returns the decoder for the file format of a log driver.
pub(crate) fn decoder(config: &LogConfig) -> Decode {
    if config.driver() == "k8s-file" { from_k8s } else { from_json }
}

/// Decodes a record of either file format. Only a `json-file` record begins with `{`.
pub fn decode(record: &[u8], entry: &mut Entry) -> Option<()> {
    if record.starts_with(b"{") { from_json(record, entry) } else { from_k8s(record, entry) }
}

fn from_json(line: &[u8], entry: &mut Entry) -> Option<()> {
    from_plain_json(line, entry).or_else(|| from_any_json(line, entry))
}

/// Decodes a `json-file` log record without allocating, provided that it has exactly the layout
/// that shoal writes. Returns `None` for any other layout, such as a record with attributes.
fn from_plain_json(line: &[u8], entry: &mut Entry) -> Option<()> {
    let line = line.strip_prefix(br#"{"log":""#)?.strip_suffix(b"\"}\n")?;
    let (line, time) = line.split_last_chunk::<RFC3339_BYTES>()?;
    let (text, stream) = match line.strip_suffix(br#"","stream":"stdout","time":""#) {
        Some(text) => (text, Stream::Stdout),
        None => (line.strip_suffix(br#"","stream":"stderr","time":""#)?, Stream::Stderr),
    };
    (entry.stream, entry.time) = (stream, parse_canonical(time)?);
    entry.text.clear();
    match text.strip_suffix(br"\n").filter(|text| is_literal(text)) {
        Some(text) => {
            entry.text.extend_from_slice(text);
            entry.text.push(b'\n');
            Some(())
        }
        None => unescape(text, &mut entry.text),
    }
}

/// Returns `true` if `text` is ASCII that JSON does not escape.
fn is_literal(text: &[u8]) -> bool {
    // Use `fold` with `&` instead of a short-circuiting `all`, so that the compiler can vectorize
    // the check.
    let check = |bytes: &[u8]| {
        bytes.iter().fold(true, |all, &byte| all & (byte.cast_signed() >= 0x20) & (byte != b'"') & (byte != b'\\'))
    };
    match text.last_chunk::<16>() {
        Some(last) => check(last) && text.as_chunks::<16>().0.iter().all(|chunk| check(chunk)),
        None => check(text),
    }
}

/// Unescapes the contents of a JSON string (without its quotes) into `out`. Supports only the
/// escape sequences that shoal's log writer produces, and returns `None` for others.
fn unescape(text: &[u8], out: &mut Vec<u8>) -> Option<()> {
    std::str::from_utf8(text).ok()?;
    out.resize(text.len(), 0);
    let mut bytes = text.iter().copied();
    let mut length = 0;
    for slot in out.iter_mut() {
        *slot = match bytes.next() {
            None => break,
            Some(b'\\') => match bytes.next()? {
                byte @ (b'"' | b'\\') => byte,
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'u' => {
                    let code =
                        (0..4).try_fold(0, |code, _| Some(code * 16 + char::from(bytes.next()?).to_digit(16)?))?;
                    u8::try_from(code).ok().filter(u8::is_ascii)?
                }
                _ => return None,
            },
            Some(b'"' | 0..0x20) => return None,
            Some(byte) => byte,
        };
        length += 1;
    }
    out.truncate(length);
    Some(())
}

fn from_any_json(line: &[u8], entry: &mut Entry) -> Option<()> {
    #[derive(serde::Deserialize)]
    struct Line {
        log: String,
        stream: String,
        time: String,
    }
    let line: Line = serde_json::from_slice(line).ok()?;
    entry.stream = if line.stream == "stderr" { Stream::Stderr } else { Stream::Stdout };
    (entry.time, entry.text) = (parse(&line.time, 0)?, line.log.into_bytes());
    Some(())
}

fn from_k8s(line: &[u8], entry: &mut Entry) -> Option<()> {
    let mut parts = line.splitn(4, |&byte| byte == b' ');
    entry.time = parse(std::str::from_utf8(parts.next()?).ok()?, 0)?;
    entry.stream = if parts.next()? == b"stderr" { Stream::Stderr } else { Stream::Stdout };
    let partial = parts.next()? == b"P";
    parts.next()?.clone_into(&mut entry.text);
    if partial {
        entry.text.pop();
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(decode: Decode, line: &[u8]) -> Option<Entry> {
        let mut entry = Entry { text: b"left over".to_vec(), ..Entry::default() };
        decode(line, &mut entry).map(|()| entry)
    }

    #[test]
    fn the_fast_decoder_agrees_with_serde_after_any_change_of_one_byte() {
        for text in [r"a plain line of more than sixteen bytes\n", r#"\"é\"\t\u001b\r\\n"#, r"\n", ""] {
            let line =
                format!(r#"{{"log":"{text}","stream":"stderr","time":"2026-02-28T23:59:58.012345678Z"}}"#) + "\n";
            assert!(decoded(from_plain_json, line.as_bytes()).is_some(), "{line}");
            for (at, byte) in (0..line.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
                let mut line = line.clone().into_bytes();
                line[at] = byte;
                assert_eq!(decoded(from_json, &line), decoded(from_any_json, &line), "{}", line.escape_ascii());
            }
        }
    }
}
