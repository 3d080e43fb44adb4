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
            (Some(b'"'), b'\\') => at += 1,
            (Some(open), byte) if byte == open => quote = None,
            (None, byte @ (b'"' | b'`')) => quote = Some(byte),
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
                let (text, next) = quoted(&letters, at + 1)?;
                tokens.push(Token::Literal(text.into()));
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
                let continues = |at: usize, letter: &char| {
                    matches!(letter, '0'..='9' | '.' | '_' | 'e' | 'E')
                        || (matches!(letter, '+' | '-') && matches!(letters[at - 1], 'e' | 'E'))
                };
                while letters.get(at).is_some_and(|letter| continues(at, letter)) {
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

/// Parses a decimal number. Go also allows `+1`, `1_000`, `.5` and `1.`, which JSON does not.
fn number(text: &str) -> Option<Value> {
    let text = text.strip_prefix('+').unwrap_or(text).replace('_', "");
    let float = || text.parse().ok().filter(|number: &f64| number.is_finite() && text.contains('.'));
    serde_json::from_str(&text).ok().or_else(|| float().map(Value::from))
}

fn quoted(letters: &[char], mut at: usize) -> Result<(String, usize), TemplateError> {
    let mut text = String::new();
    loop {
        match letters.get(at) {
            None => return error("unterminated string"),
            Some('"') => return Ok((text, at + 1)),
            Some('\\') => {
                at += 1;
                text.push(match letters.get(at) {
                    Some('n') => '\n',
                    Some('t') => '\t',
                    Some('r') => '\r',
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
