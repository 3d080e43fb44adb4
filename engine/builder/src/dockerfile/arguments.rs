//! The ways in which instructions split their arguments.

use super::fault::{Fault, quoted};
use serde_json::Value;

const BLANKS: [char; 5] = [' ', '\t', '\u{b}', '\u{c}', '\r'];

/// Splits `text` at its first run of blanks.
pub(super) fn first_word(text: &str) -> (&str, &str) {
    text.split_once(BLANKS).map_or((text, ""), |(word, rest)| (word, rest.trim_start_matches(BLANKS)))
}

/// Splits at blanks, regardless of quotes.
pub(super) fn fields(text: &str) -> Vec<String> {
    text.split(BLANKS).filter(|field| !field.is_empty()).map(str::to_owned).collect()
}

/// Returns the leading words that start with `--`, and the rest. The word `--` ends the flags.
pub(super) fn flags(text: &str, escape: char) -> (Vec<String>, &str) {
    let mut flags = Vec::new();
    let mut rest = text.trim();
    while rest.starts_with("--") {
        let word = Word::read(&mut rest, escape, true);
        if word.plain == "--" {
            break;
        }
        flags.push(word.plain);
    }
    (flags, rest)
}

/// Splits at white space outside of quotes. The words keep their quotes and escape characters.
pub(super) fn words(text: &str, escape: char) -> Vec<String> {
    let mut rest = text.trim_start();
    let words = std::iter::from_fn(|| (!rest.is_empty()).then(|| Word::read(&mut rest, escape, false).raw));
    words.filter(|word| !word.is_empty()).collect()
}

/// Returns the names and values of ENV or LABEL in turn, and true for the old form `name value`.
pub(super) fn pairs(keyword: &str, text: &str, escape: char) -> Result<(Vec<String>, bool), Fault> {
    let words = words(text, escape);
    if words.first().is_some_and(|word| !word.contains('=')) {
        return match first_word(text) {
            (name, "") => Err(Fault::new(format!("{keyword} {} has no value", quoted(name)))
                .word(name)
                .hint(format!("write {keyword} NAME=VALUE"))),
            (name, value) => Ok((vec![name.to_owned(), value.to_owned()], true)),
        };
    }
    let mut pairs = Vec::new();
    for word in &words {
        let Some((name, value)) = word.split_once('=') else {
            let fault = Fault::new(format!("expected NAME=VALUE, found {}", quoted(word)));
            return Err(fault.word(word).hint("put a value with spaces in quotes"));
        };
        pairs.extend([name.to_owned(), value.to_owned()]);
    }
    Ok((pairs, false))
}

/// Parses a JSON list of strings. Text that is not a JSON list gives `None`.
pub(super) fn json(text: &str) -> Result<Option<Vec<String>>, Fault> {
    let mut lists = serde_json::Deserializer::from_str(text).into_iter::<Vec<Value>>();
    let Some(Ok(list)) = lists.next() else { return Ok(None) };
    // Only a comment may follow, so that `[ "$A" ] && b` is a command for the shell.
    if text[lists.byte_offset()..].trim_start().chars().next().is_some_and(|next| next != '#') {
        return Ok(None);
    }
    let string = |value| match value {
        Value::String(text) => Ok(text),
        other => Err(Fault::new("a JSON list may contain only strings")
            .word(&other.to_string())
            .hint("put each element in double quotes")),
    };
    list.into_iter().map(string).collect::<Result<_, _>>().map(Some)
}

/// A word with and without its quotes and escape characters.
#[derive(Default)]
struct Word {
    raw: String,
    plain: String,
}

impl Word {
    /// Takes one word and the white space after it from `rest`. An open quote runs to the end. In a
    /// flag, the escape character also works within single quotes.
    fn read(rest: &mut &str, escape: char, is_flag: bool) -> Self {
        let mut word = Self::default();
        let mut quote = None;
        let mut chars = rest.chars();
        while let Some(c) = chars.next() {
            match quote {
                None if c.is_whitespace() => break,
                None if c == '"' || c == '\'' => quote = Some(c),
                Some(open) if c == open => quote = None,
                _ if c == escape && (is_flag || quote != Some('\'')) => {
                    if let Some(next) = chars.next() {
                        word.raw.extend([c, next]);
                        word.plain.push(next);
                    }
                    continue;
                }
                _ => word.plain.push(c),
            }
            word.raw.push(c);
        }
        *rest = chars.as_str().trim_start();
        word
    }
}
