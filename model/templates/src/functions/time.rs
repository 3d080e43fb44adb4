//! `timestamp`, which prints a time in UTC with one of Go's layouts.

use super::Arguments;
use serde_json::Value;
use text::template::TemplateError;

/// The parts of Go's reference time, with their formats for `strftime`. Longer ones come first.
const PARTS: [(&str, &str); 28] = [
    (".000000000", "%.9f"),
    (".000000", "%.6f"),
    (".000", "%.3f"),
    ("January", "%B"),
    ("Monday", "%A"),
    ("Z07:00", "Z"),
    ("-07:00", "+00:00"),
    ("Z0700", "Z"),
    ("-0700", "+0000"),
    ("_2006", "_%Y"),
    ("2006", "%Y"),
    ("Jan", "%b"),
    ("Mon", "%a"),
    ("MST", "UTC"),
    ("PM", "%p"),
    ("01", "%m"),
    ("02", "%d"),
    ("_2", "%e"),
    ("03", "%I"),
    ("04", "%M"),
    ("05", "%S"),
    ("06", "%y"),
    ("15", "%H"),
    ("1", "%-m"),
    ("2", "%-d"),
    ("3", "%-I"),
    ("4", "%-M"),
    ("5", "%-S"),
];

pub(crate) fn timestamp(arguments: &Arguments<'_>, now_ms: u64) -> Result<Value, TemplateError> {
    let mut layout = if arguments.values.is_empty() { "2006-01-02T15:04:05Z07:00" } else { arguments.texts::<1>()?[0] };
    if layout == "unix" {
        return Ok((now_ms / 1_000).to_string().into());
    }
    let time = text::time::timestamp(now_ms.saturating_mul(1_000_000));
    let mut out = String::new();
    while let Some(letter) = layout.chars().next() {
        match PARTS.iter().find(|(part, _)| layout.starts_with(part)) {
            Some((part, format)) => {
                out += &time.strftime(format).to_string();
                layout = &layout[part.len()..];
            }
            None => {
                out.push(letter);
                layout = &layout[letter.len_utf8()..];
            }
        }
    }
    Ok(out.into())
}
