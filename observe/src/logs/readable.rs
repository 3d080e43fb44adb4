//! Converts a stored line to the text that people read: without the control sequences of terminals,
//! and with the characters that JSON escapes stand for.

use memchr::{memchr, memchr2};
use std::borrow::Cow;

/// The first byte of every control sequence.
pub(super) const ESC: u8 = 0x1b;
const BELL: u8 = 7;

/// Removes the control sequences of terminals, such as colours and the targets of links.
pub fn without_sequences(text: &str) -> Cow<'_, str> {
    match visible(text.as_bytes()) {
        Cow::Borrowed(_) => text.into(),
        Cow::Owned(bytes) => String::from_utf8_lossy(&bytes).into_owned().into(),
    }
}

/// Like [`without_sequences`], for any bytes.
pub(super) fn visible(text: &[u8]) -> Cow<'_, [u8]> {
    if memchr(ESC, text).is_none() { text.into() } else { replace(text, ESC, sequence, |_| {}).into() }
}

/// Decodes the JSON escapes of a visible line. Returns `None` if it has none.
pub(super) fn unescaped(text: &[u8]) -> Option<Vec<u8>> {
    memchr(b'\\', text)?;
    Some(replace(&replace(text, b'\\', escape, |_| {}), ESC, sequence, |_| {}))
}

/// Returns the offset in `text` of each byte of [`unescaped`], and of its end.
pub(super) fn unescaped_offsets(text: &[u8]) -> Vec<usize> {
    let mut decoded = Vec::new();
    let mut offsets = Vec::new();
    let bytes = replace(text, b'\\', escape, |at| decoded.push(at));
    replace(&bytes, ESC, sequence, |at| offsets.push(decoded[at]));
    offsets.push(text.len());
    offsets
}

/// The length of a part of a text, and the character that takes its place.
type Replacement = (usize, Option<char>);

/// Replaces the parts that begin with `first` and that `parse` accepts. Calls `origin` for each
/// byte of the result, with its offset in `text`.
fn replace(
    text: &[u8],
    first: u8,
    parse: impl Fn(&[u8]) -> Option<Replacement>,
    mut origin: impl FnMut(usize),
) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut at = 0;
    loop {
        let start = memchr(first, &text[at..]).map_or(text.len(), |length| at + length);
        out.extend_from_slice(&text[at..start]);
        (at..start).for_each(&mut origin);
        if start == text.len() {
            return out;
        }
        let (length, character) = parse(&text[start..]).unwrap_or_else(|| (1, Some(char::from(first))));
        if let Some(character) = character {
            out.extend(character.encode_utf8(&mut [0; 4]).bytes().inspect(|_| origin(start)));
        }
        at = start + length;
    }
}

/// Parses a control sequence of ECMA-48. `api/web/page/parts/log.js` removes the same ones.
fn sequence(text: &[u8]) -> Option<Replacement> {
    let rest = text.get(2..)?;
    let until_final = |lowest: u8| {
        let at = rest.iter().position(|byte| !(b' '..lowest).contains(byte))?;
        (lowest..=b'~').contains(&rest[at]).then_some(at + 1)
    };
    let length = match text[1] {
        b'[' => until_final(b'@')?,
        b'(' | b')' => until_final(b'0')?,
        b']' => {
            let at = memchr2(BELL, ESC, rest)?;
            match rest[at..] {
                [BELL, ..] => at + 1,
                [ESC, b'\\', ..] => at + 2,
                _ => return None,
            }
        }
        _ => return None,
    };
    Some((2 + length, None))
}

/// Parses an escape of a JSON string.
fn escape(text: &[u8]) -> Option<Replacement> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(br"\u")?;
        u16::try_from(digits.iter().try_fold(0, |sum, digit| Some(sum * 16 + char::from(*digit).to_digit(16)?))?).ok()
    };
    let character = match *text.get(1)? {
        byte @ (b'"' | b'\\' | b'/') => char::from(byte),
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => {
            let character = char::decode_utf16([unit(0)?, unit(6).unwrap_or(0)]).next()?.ok()?;
            return Some((6 * character.len_utf16(), Some(character)));
        }
    };
    Some((2, Some(character)))
}
