//! Parses `.env` and the files of `env_file` and `label_file`.
//!
//! Source: the Compose specification, section "Env_file format".

use crate::variable::{self, Lookup};
use crate::{Environment, Report};
use yaml::Place;

/// The memory that a variable takes beside its text.
const VARIABLE_BYTES: usize = 128;

/// Adds the variables of `text` to `variables`. `file` is the name that messages show.
///
/// `${NAME}` in a value takes its value from `lookup` if it is set there, and otherwise from
/// `variables`. A line with only a name copies that variable from `lookup`. Messages never quote a
/// value, because it may be a password.
pub(crate) fn parse(file: &str, text: &str, lookup: Lookup<'_>, variables: &mut Environment, report: &mut Report) {
    let mut rest = text.trim_start_matches('\u{feff}');
    let mut place = Place { file: file.into(), line: 1, column: 1 };
    let mut counted = rest;
    loop {
        rest = rest.trim_start();
        advance(&mut place, &counted[..counted.len() - rest.len()]);
        counted = rest;
        if rest.is_empty() || !report.allow_copy(&place, if rest.starts_with('#') { 0 } else { VARIABLE_BYTES }) {
            return;
        }
        rest = match statement(rest) {
            Ok((Statement::Comment, rest)) => rest,
            Ok((Statement::Inherit(name), rest)) => {
                let value = lookup(name).filter(|value| report.allow_copy(&place, value.len()));
                variables.extend(value.map(|value| (name.to_owned(), value)));
                rest
            }
            Ok((Statement::Set(name, template), rest)) => {
                let both = |name: &str| lookup(name).or_else(|| variables.get(name).cloned());
                let value = variable::expand(&template, &place, &both, report);
                variables.insert(name.to_owned(), value);
                rest
            }
            Err(message) => {
                report.error(&place, message);
                split_line(rest).1
            }
        };
    }
}

/// Adds the variables of a file with `format: raw`, in which quotes and `$` have no meaning.
pub(crate) fn parse_raw(text: &str, lookup: Lookup<'_>, variables: &mut Environment, report: &mut Report) {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim_start);
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let variable = match line.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => lookup(line).map(|value| (line.to_owned(), value)),
        };
        let bytes = VARIABLE_BYTES + variable.as_ref().map_or(0, |(_, value)| value.len());
        if !report.allow_copy(&Place::default(), bytes) {
            return;
        }
        variables.extend(variable);
    }
}

/// Moves `place` to the end of `text`.
fn advance(place: &mut Place, text: &str) {
    for letter in text.chars() {
        (place.line, place.column) = if letter == '\n' { (place.line + 1, 1) } else { (place.line, place.column + 1) };
    }
}

enum Statement<'a> {
    Comment,
    Inherit(&'a str),
    /// A name, and a value whose variables are not expanded yet.
    Set(&'a str, String),
}

fn statement(text: &str) -> Result<(Statement<'_>, &str), String> {
    if text.starts_with('#') {
        return Ok((Statement::Comment, split_line(text).1));
    }
    let exported = text.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t']));
    let text = exported.map_or(text, str::trim_start);
    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim_end();
    if let Some(letter) = name.chars().find(|letter| !letter.is_alphanumeric() && !"_.-[]".contains(*letter)) {
        return Err(format!("unexpected character {letter:?} in a variable name; expected NAME=VALUE"));
    }
    let Some(rest) = rest.strip_prefix(['=', ':']) else { return Ok((Statement::Inherit(name), rest)) };
    let rest = rest.trim_start_matches(|letter: char| letter != '\n' && letter.is_whitespace());
    let (value, rest) = match rest.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            quoted(&rest[1..], quote).ok_or_else(|| format!("the value of {name} has no closing {quote}"))?
        }
        _ => {
            let (line, rest) = split_line(rest);
            (line.split(" #").next().unwrap_or_default().trim_end().to_owned(), rest)
        }
    };
    if value.contains(char::REPLACEMENT_CHARACTER) {
        return Err(format!("the value of {name} is not UTF-8"));
    }
    Ok((Statement::Set(name, value), rest))
}

/// Reads a value up to its closing `quote`, and returns it with the text after the quote. Each `$`
/// that must not start a variable is returned as `$$`.
fn quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut letters = text.chars();
    loop {
        match letters.next()? {
            letter if letter == quote => break,
            '\\' => match (letters.next()?, quote) {
                (letter, _) if letter == quote => value.push(quote),
                ('$', '"') => value.push_str("$$"),
                (letter, '"') => value.push_str(&escaped(letter, &mut letters)),
                (letter, _) => value.extend(['\\', letter]),
            },
            letter => value.push(letter),
        }
    }
    Some((if quote == '\'' { value.replace('$', "$$") } else { value }, letters.as_str()))
}

/// Returns the meaning of `\` followed by `letter` in double quotes. `\0` takes three octal digits
/// from `rest`.
fn escaped(letter: char, rest: &mut std::str::Chars<'_>) -> String {
    let octal = rest.as_str().get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok());
    match (letter, octal) {
        ('a', _) => '\x07',
        ('b', _) => '\x08',
        ('f', _) => '\x0c',
        ('n', _) => '\n',
        ('r', _) => '\r',
        ('t', _) => '\t',
        ('v', _) => '\x0b',
        ('\\', _) => '\\',
        ('0', Some(byte)) => {
            rest.nth(2);
            char::from(byte)
        }
        _ => return format!("\\{letter}"),
    }
    .to_string()
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_at(text.find('\n').unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> (Vec<String>, Vec<String>) {
        let mut variables = Environment::new();
        let mut report = Report::default();
        parse("f", text, &|name| (name == "OS").then(|| "os".to_owned()), &mut variables, &mut report);
        let variables = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
        (variables, report.errors.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn quotes_escapes_comments_and_variables_are_read() {
        let text = "\u{feff}# c\r\nexport A = two words # c\r\nB=\"x\n\\ty\\\"\\$A $A\" # c\nC='$A\\n\\''\nD: a#b\nE=\nOS\nUNSET\nF=${OS}";
        let expected = ["A=two words", "B=x\n\ty\"$A two words", "C=$A\\n'", "D=a#b", "E=", "F=os", "OS=os"];
        assert_eq!(parsed(text), (expected.map(String::from).to_vec(), vec![]));
    }

    #[test]
    fn every_invalid_line_is_reported_without_its_value() {
        let (variables, errors) = parsed("A B=hunter2\nC=1\n  D=\"hunter2\n");
        assert_eq!(variables, ["C=1"]);
        assert!(errors[0].starts_with("f:1:1: unexpected") && errors[1].starts_with("f:3:3: the value of D"));
        assert!(!errors.concat().contains("hunter2"));
    }
}
