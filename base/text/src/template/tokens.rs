//! Splits the text of a template into literal texts and the tokens of actions.

use super::{TemplateError, error};
use serde_json::Value;
use std::cell::Cell;

/// The characters that `{{-` and `-}}` remove.
const SPACE: [char; 4] = [' ', '\t', '\r', '\n'];

#[derive(Debug)]
pub(super) enum Part {
    Text(String),
    /// The line on which an action begins, and its tokens.
    Action(usize, Vec<Token>),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Token {
    /// A field path such as `.A.B`. Empty for `.`.
    Field(Vec<String>),
    /// A variable with an optional field path, such as `$name.A.B`.
    Variable(String, Vec<String>),
    Word(String),
    Literal(Value),
    Open,
    Close(Vec<String>),
    Pipe,
    Comma,
    Declare,
    Assign,
}

/// Splits `text`. After an error, `line` holds its line.
pub(super) fn parts(text: &str, line: &Cell<usize>) -> Result<Vec<Part>, TemplateError> {
    let mut parts = Vec::new();
    let mut rest = text;
    let mut trim_next = false;
    let pass = |passed: &str| line.set(line.get() + passed.matches('\n').count());
    while let Some(at) = rest.find("{{") {
        let (before, after) = rest.split_at(at);
        pass(before);
        let inner = &after[2..];
        let trims = inner.strip_prefix('-').is_some_and(|rest| rest.starts_with(char::is_whitespace));
        let mut literal = if trim_next { before.trim_start_matches(SPACE) } else { before };
        if trims {
            literal = literal.trim_end_matches(SPACE);
        }
        if !literal.is_empty() {
            parts.push(Part::Text(literal.to_owned()));
        }
        let Some(end) = closing(inner) else { return error("unclosed action: }} is missing") };
        let action = &inner[usize::from(trims)..end];
        let trimmed = action.strip_suffix('-').filter(|rest| rest.ends_with(char::is_whitespace));
        trim_next = trimmed.is_some();
        let action = trimmed.unwrap_or(action);
        if !action.trim_start().starts_with("/*") {
            parts.push(Part::Action(line.get(), tokens(action)?));
        }
        pass(&inner[..end]);
        rest = &inner[end + 2..];
    }
    let literal = if trim_next { rest.trim_start_matches(SPACE) } else { rest };
    if !literal.is_empty() {
        parts.push(Part::Text(literal.to_owned()));
    }
    Ok(parts)
}

/// Returns the offset of the first `}}` outside of quotes.
fn closing(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    // A comment may contain quotes and braces.
    let is_comment = text.strip_prefix('-').unwrap_or(text).trim_start().starts_with("/*");
    let mut at = if is_comment { text.find("*/")? } else { 0 };
    let mut quote = None;
    while at < bytes.len() {
        match (quote, bytes[at]) {
            (Some(b'"' | b'\''), b'\\') => at += 1,
            (Some(open), byte) if byte == open => quote = None,
            (None, byte @ (b'"' | b'\'' | b'`')) => quote = Some(byte),
            (None, b'}') if bytes.get(at + 1) == Some(&b'}') => return Some(at),
            _ => {}
        }
        at += 1;
    }
    None
}

fn tokens(text: &str) -> Result<Vec<Token>, TemplateError> {
    let letters: Vec<char> = text.chars().collect();
    let mut tokens = Vec::new();
    let mut at = 0;
    let is_name = |letter: char| letter.is_alphanumeric() || letter == '_';
    let fields = |at: &mut usize| -> Vec<String> {
        let mut names = Vec::new();
        while letters.get(*at) == Some(&'.') && letters.get(*at + 1).is_some_and(|letter| is_name(*letter)) {
            let start = *at + 1;
            *at = start;
            while letters.get(*at).is_some_and(|letter| is_name(*letter)) {
                *at += 1;
            }
            names.push(letters[start..*at].iter().collect());
        }
        names
    };
    while let Some(&letter) = letters.get(at) {
        match letter {
            ' ' | '\t' | '\n' | '\r' => at += 1,
            '(' => {
                tokens.push(Token::Open);
                at += 1;
            }
            ')' => {
                at += 1;
                tokens.push(Token::Close(fields(&mut at)));
            }
            '|' => {
                tokens.push(Token::Pipe);
                at += 1;
            }
            ',' => {
                tokens.push(Token::Comma);
                at += 1;
            }
            ':' if letters.get(at + 1) == Some(&'=') => {
                tokens.push(Token::Declare);
                at += 2;
            }
            '=' => {
                tokens.push(Token::Assign);
                at += 1;
            }
            '.' if !letters.get(at + 1).is_some_and(char::is_ascii_digit) => {
                let names = fields(&mut at);
                if names.is_empty() {
                    at += 1;
                }
                tokens.push(Token::Field(names));
            }
            '$' => {
                let start = at + 1;
                at = start;
                while letters.get(at).is_some_and(|letter| is_name(*letter)) {
                    at += 1;
                }
                let name = letters[start..at].iter().collect();
                tokens.push(Token::Variable(name, fields(&mut at)));
            }
            '"' => {
                let (text, next) = quoted(&letters, at + 1, letter)?;
                tokens.push(Token::Literal(text.into()));
                at = next;
            }
            '\'' => {
                let (text, next) = quoted(&letters, at + 1, letter)?;
                let Ok(character) = text.parse::<char>() else {
                    return error("single quotes hold one character; put a text in double quotes");
                };
                tokens.push(Token::Literal(u32::from(character).into()));
                at = next;
            }
            '`' => {
                let Some(end) = letters[at + 1..].iter().position(|letter| *letter == '`') else {
                    return error("unterminated raw string");
                };
                tokens.push(Token::Literal(letters[at + 1..at + 1 + end].iter().collect::<String>().into()));
                at += end + 2;
            }
            _ if matches!(letter, '0'..='9' | '-' | '+' | '.') => {
                let start = at;
                at += 1;
                let continues =
                    |letter: &char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '_' | '+' | '-');
                while letters.get(at).is_some_and(continues) {
                    at += 1;
                }
                let text: String = letters[start..at].iter().collect();
                let number = number(&text).ok_or_else(|| TemplateError(format!("bad number {text:?}")))?;
                tokens.push(Token::Literal(number));
            }
            _ if is_name(letter) => {
                let start = at;
                while letters.get(at).is_some_and(|letter| is_name(*letter)) {
                    at += 1;
                }
                let word: String = letters[start..at].iter().collect();
                let names = fields(&mut at);
                if !names.is_empty() {
                    // `scratch.Get` means `(scratch).Get`.
                    tokens.extend([Token::Open, Token::Word(word), Token::Close(names)]);
                    continue;
                }
                tokens.push(match word.as_str() {
                    "true" => Token::Literal(true.into()),
                    "false" => Token::Literal(false.into()),
                    "nil" => Token::Literal(Value::Null),
                    _ => Token::Word(word),
                });
            }
            other => return error(format!("unexpected {other:?}")),
        }
    }
    Ok(tokens)
}

/// Parses a number in any of Go's notations, such as `+1_000`, `.5`, `0x1F` and `017`.
fn number(text: &str) -> Option<Value> {
    let text = text.strip_prefix('+').unwrap_or(text).replace('_', "").to_ascii_lowercase();
    if let Some(parts) = text.strip_suffix('i') {
        return complex(parts);
    }
    let (sign, digits) = text.split_at(usize::from(text.starts_with('-')));
    let (radix, digits) = match digits.as_bytes() {
        [b'0', b'x', ..] => (16, &digits[2..]),
        [b'0', b'o', ..] => (8, &digits[2..]),
        [b'0', b'b', ..] => (2, &digits[2..]),
        _ if digits.contains(['.', 'e']) => return finite(text.parse().ok()?),
        [b'0', ..] => (8, digits),
        _ => return serde_json::from_str(&text).ok(),
    };
    let integer = |digits: &str| i128::from_str_radix(&format!("{sign}{digits}"), radix).ok();
    let Some((mantissa, exponent)) = digits.split_once('p').filter(|_| radix == 16) else {
        return serde_json::from_str(&integer(digits)?.to_string()).ok();
    };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let exponent = f64::from(exponent.parse::<i32>().ok()?) - 4.0 * fraction.len() as f64;
    finite(integer(&[whole, fraction].concat())? as f64 * exponent.exp2())
}

fn finite(number: f64) -> Option<Value> {
    number.is_finite().then(|| number.into())
}

/// Returns the printed form of a number such as `1+2i`. No function computes with one.
fn complex(parts: &str) -> Option<Value> {
    let mut signs = parts.rmatch_indices(['+', '-']).map(|(at, _)| at);
    let (real, imaginary) = parts.split_at(signs.find(|at| !parts[..*at].ends_with('e')).unwrap_or(0));
    let real: f64 = if real.is_empty() { 0.0 } else { real.parse().ok()? };
    Some(format!("({real}{:+}i)", imaginary.parse::<f64>().ok()?).into())
}

fn quoted(letters: &[char], mut at: usize, quote: char) -> Result<(String, usize), TemplateError> {
    let mut text = String::new();
    loop {
        match letters.get(at) {
            None => return error("unterminated string"),
            Some(letter) if *letter == quote => return Ok((text, at + 1)),
            Some('\\') => {
                at += 1;
                text.push(match letters.get(at) {
                    Some('n') => '\n',
                    Some('t') => '\t',
                    Some('r') => '\r',
                    Some('a') => '\x07',
                    Some('b') => '\x08',
                    Some('v') => '\x0b',
                    Some('f') => '\x0c',
                    Some('x') => escaped(letters, &mut at, 2, 16)?,
                    Some('u') => escaped(letters, &mut at, 4, 16)?,
                    Some('U') => escaped(letters, &mut at, 8, 16)?,
                    Some('0'..='3') => {
                        at -= 1;
                        escaped(letters, &mut at, 3, 8)?
                    }
                    Some(other) => *other,
                    None => return error("unterminated string"),
                });
            }
            Some(letter) => text.push(*letter),
        }
        at += 1;
    }
}

/// Parses the digits of an escape such as `\x41`, and leaves `at` on the last one.
fn escaped(letters: &[char], at: &mut usize, count: usize, radix: u32) -> Result<char, TemplateError> {
    let digits: String = letters.get(*at + 1..=*at + count).unwrap_or_default().iter().collect();
    *at += count;
    u32::from_str_radix(&digits, radix).ok().and_then(char::from_u32).map_or_else(|| error("bad escape"), Ok)
}
