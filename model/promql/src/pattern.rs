//! Regular expressions in the syntax of RE2, as Prometheus reads them.
//!
//! The crate `regex` differs from RE2: its `\w`, `\d`, `\s` and `\b` cover all of Unicode, it gives
//! a meaning to `\<`, and to `&&`, `--`, `~~` and `[` inside a class, and it refuses `\Q`, `[\w-.]`
//! and a `{` that starts no count. So each pattern is translated first.

use regex::{Regex, RegexBuilder};
use std::fmt::Write;
use std::str::Chars;
use text::regex::{Budget, Cost};

/// The largest compiled regular expression. The budget bounds the sum for a query.
const MAX_REGEX_BYTES: usize = 4 << 20;
/// The largest cache of one regular expression.
const MAX_CACHE_BYTES: usize = 512 << 10;
/// The most steps of one search, which no deadline can interrupt. They take under a second.
pub(crate) const MAX_SEARCH_STEPS: usize = 1 << 25;
/// The budget for all regular expressions of a query. A plain list such as `a|b` costs nothing.
pub const REGEX_BUDGET: Budget = Budget::new(Cost { states: 32_768, tables: 4_096 });

/// A regular expression that must match a whole value.
#[derive(Debug, Clone)]
pub(crate) enum Pattern {
    /// `.*`
    Anything,
    /// `.+`
    NotEmpty,
    /// Sorted alternatives without operators. Grafana sends them for a variable with many values.
    OneOf(Vec<String>),
    Regex(Regex, Cost),
}

impl Pattern {
    /// Reads a pattern that follows others of the cost `spent`.
    pub(crate) fn new(pattern: &str, spent: Cost) -> Result<Self, String> {
        match pattern {
            ".*" => Ok(Self::Anything),
            ".+" => Ok(Self::NotEmpty),
            _ => match alternatives(pattern) {
                Some(list) => Ok(Self::OneOf(list)),
                None => compile(pattern, spent).map(|(regex, cost)| Self::Regex(regex, cost)),
            },
        }
    }

    pub(crate) fn matches(&self, value: &str) -> bool {
        match self {
            Self::Anything => true,
            Self::NotEmpty => !value.is_empty(),
            Self::OneOf(list) => list.binary_search_by(|one| one.as_str().cmp(value)).is_ok(),
            Self::Regex(regex, _) => regex.is_match(value),
        }
    }
}

/// Compiles `pattern` so that it matches only whole values, and `.` matches a newline.
/// Fails before that if its cost and `spent` exceed the budget.
pub(crate) fn compile(pattern: &str, spent: Cost) -> Result<(Regex, Cost), String> {
    let pattern = format!("^(?:{})$", translate(pattern)?);
    let cost = Cost::of(&pattern);
    check_cost(spent.plus(cost))?;
    let mut builder = RegexBuilder::new(&pattern);
    builder.dot_matches_new_line(true).size_limit(MAX_REGEX_BYTES).dfa_size_limit(MAX_CACHE_BYTES);
    // The lines before the last one quote the translation, which the user has never seen.
    builder.build().map(|regex| (regex, cost)).map_err(|error| {
        let message = error.to_string();
        message.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned()
    })
}

/// Fails if the `total` of a query's regular expressions exceeds the budget.
pub(crate) fn check_cost(total: Cost) -> Result<(), String> {
    let mut budget = REGEX_BUDGET;
    budget.spend(total).map_err(|error| error.to_string())
}

fn alternatives(pattern: &str) -> Option<Vec<String>> {
    let pattern = pattern.strip_prefix('^').and_then(|rest| rest.strip_suffix('$')).unwrap_or(pattern);
    let inner = pattern.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    let mut characters = inner.unwrap_or(pattern).chars();
    let mut list = vec![String::new()];
    while let Some(character) = characters.next() {
        match character {
            '|' => list.push(String::new()),
            '\\' => list.last_mut()?.push(characters.next().filter(char::is_ascii_punctuation)?),
            '.' | '+' | '*' | '?' | '(' | ')' | '[' | '{' | '^' | '$' => return None,
            plain => list.last_mut()?.push(plain),
        }
    }
    list.sort_unstable();
    Some(list)
}

/// The meaning of a character or an escape sequence.
enum Item {
    Literal(char),
    /// A set of characters in the syntax of `regex`.
    Class(String),
}

fn translate(pattern: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = pattern.chars();
    let mut open = 0usize;
    while let Some(character) = rest.next() {
        match character {
            '\\' if take(&mut rest, "Q") => {
                let (quoted, after) = rest.as_str().split_once("\\E").unwrap_or((rest.as_str(), ""));
                quoted.chars().for_each(|literal| push(&mut out, Item::Literal(literal)));
                rest = after.chars();
            }
            '\\' if take(&mut rest, "b") => out.push_str(r"(?-u:\b)"),
            '\\' if take(&mut rest, "B") => out.push_str(r"(?-u:\B)"),
            '\\' if take(&mut rest, "A") => out.push_str(r"\A"),
            '\\' if take(&mut rest, "z") => out.push_str(r"\z"),
            '\\' => push(&mut out, escape(&mut rest)?),
            '[' => class(&mut rest, &mut out)?,
            '{' if !starts_count(rest.as_str()) => out.push_str(r"\{"),
            '(' => {
                open += 1;
                out.push('(');
            }
            ')' => {
                // It would close the group that anchors the pattern.
                open = open.checked_sub(1).ok_or("unopened group")?;
                out.push(')');
            }
            other => out.push(other),
        }
    }
    Ok(out)
}

/// Translates a class after its `[`.
fn class(rest: &mut Chars<'_>, out: &mut String) -> Result<(), String> {
    out.push_str(if take(rest, "^") { "[^" } else { "[" });
    let mut is_first = true;
    while std::mem::take(&mut is_first) || !take(rest, "]") {
        let item = class_item(rest)?;
        let is_range = matches!(item, Item::Literal(_)) && !rest.as_str().starts_with("-]") && take(rest, "-");
        push(out, item);
        if is_range {
            out.push('-');
            push(out, class_item(rest)?);
        }
    }
    out.push(']');
    Ok(())
}

fn class_item(rest: &mut Chars<'_>) -> Result<Item, String> {
    if let Some(text) = rest.as_str().strip_prefix("[:") {
        let after = text.trim_start_matches(|letter: char| letter == '^' || letter.is_ascii_lowercase());
        if let Some(tail) = after.strip_prefix(":]") {
            *rest = tail.chars();
            return Ok(Item::Class(format!("[:{}:]", &text[..text.len() - after.len()])));
        }
    }
    match rest.next().ok_or("unclosed character class")? {
        '\\' => escape(rest),
        literal => Ok(Item::Literal(literal)),
    }
}

/// Reads an escape sequence after its backslash.
fn escape(rest: &mut Chars<'_>) -> Result<Item, String> {
    let letter = rest.next().ok_or("backslash at the end")?;
    let invalid = || format!("invalid escape sequence \\{letter}");
    let ascii = |set: &str| Item::Class(format!("[{}{set}]", if letter.is_uppercase() { "^" } else { "" }));
    let code = match letter {
        'd' | 'D' => return Ok(ascii("0-9")),
        'w' | 'W' => return Ok(ascii("0-9A-Za-z_")),
        's' | 'S' => return Ok(ascii(r"\t\n\f\r ")),
        'p' | 'P' => {
            let name = argument(rest, 1).ok_or_else(invalid)?;
            let is_negated = name.starts_with('^') != (letter == 'P');
            let name = name.trim_start_matches('^');
            return Ok(Item::Class(format!("\\{}{{{name}}}", if is_negated { 'P' } else { 'p' })));
        }
        'x' => argument(rest, 2).and_then(|digits| u32::from_str_radix(digits, 16).ok()),
        '0'..='7' => {
            let length = rest.clone().take(2).take_while(|digit| digit.is_digit(8)).count();
            let digits: String = std::iter::once(letter).chain(rest.take(length)).collect();
            // A single digit would be a back reference.
            u32::from_str_radix(&digits, 8).ok().filter(|_| letter == '0' || length > 0)
        }
        _ if letter.is_ascii() && !letter.is_ascii_alphanumeric() => Some(letter.into()),
        _ => control(letter).map(u32::from),
    };
    code.and_then(char::from_u32).map(Item::Literal).ok_or_else(invalid)
}

/// Returns the control character that a backslash and `letter` stand for.
pub(crate) fn control(letter: char) -> Option<u8> {
    [('a', 7), ('t', 9), ('n', 10), ('v', 11), ('f', 12), ('r', 13)]
        .into_iter()
        .find_map(|(name, code)| (name == letter).then_some(code))
}

/// Reads a text in braces, or else `length` bytes.
fn argument<'a>(rest: &mut Chars<'a>, length: usize) -> Option<&'a str> {
    let is_braced = take(rest, "{");
    let text = rest.as_str();
    let (argument, after) = if is_braced { text.split_once('}') } else { text.split_at_checked(length) }?;
    *rest = after.chars();
    Some(argument)
}

/// Returns true if `text` starts with `1}`, `1,}` or `1,2}`.
fn starts_count(text: &str) -> bool {
    let is_digit = |character: char| character.is_ascii_digit();
    let rest = text.trim_start_matches(is_digit);
    let rest = rest.strip_prefix(',').map_or(rest, |rest| rest.trim_start_matches(is_digit));
    text.starts_with(is_digit) && rest.starts_with('}')
}

fn take(rest: &mut Chars<'_>, token: &str) -> bool {
    rest.as_str().strip_prefix(token).map(|after| *rest = after.chars()).is_some()
}

fn push(out: &mut String, item: Item) {
    match item {
        Item::Literal(literal) => drop(write!(out, "\\x{{{:x}}}", u32::from(literal))),
        Item::Class(class) => out.push_str(&class),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn patterns_mean_what_they_mean_in_re2() {
        for (pattern, matching, other) in [
            (r"[\w-.]+", "a-b.c", "a/b"),
            (r"\w+\d\s", "a1 ", "é1 "),
            (r"[^\W]\D", "aé", "a1"),
            (r"a\b.\B.", "aéé", "abc"),
            (r"\<a\>.?", "<a>", "a"),
            (r"[a&&b][~~][+--]", "&~,", "c~,"),
            (r"[[a][]b][^]]", "[]x", "[]]"),
            (r"[[:digit:]x-]+", "1x-", ":"),
            (r"a{,2}b{x}c{2}", "a{,2}b{x}cc", "abcc"),
            (r"\Qa.b\E.\Q(", "a.bc(", "axbc("),
            (r"\x41\x{e9}\101\0", "AéA\0", "A"),
            (r"\pL\p{^Greek}", "αa", "aα"),
            (r"(?i)a.b", "A\nB", "ab"),
            (r"(a\.b|c|)", "", "axb"),
            (r"(a)|(b)", "b", "a)"),
        ] {
            let compiled = Pattern::new(pattern, Cost::default()).unwrap();
            assert!(compiled.matches(matching) && !compiled.matches(other), "{pattern}");
        }
        for pattern in ["(", "a)|(b", "[a", r"\1", r"\y", "\\", "[b-a]", "(?=a)", "*"] {
            assert!(Pattern::new(pattern, Cost::default()).is_err(), "{pattern}");
        }
    }

    #[test]
    fn a_dashboard_may_list_hundreds_of_hosts() {
        let hosts: Vec<_> = (0..500).map(|number| format!(r"web-{number}\.prod\.example\.com")).collect();
        let read = |end: &str| Pattern::new(&format!("^({}){end}", hosts.join("|")), Cost::default()).unwrap();
        assert!(matches!(read("$"), Pattern::OneOf(_)));
        assert!(read(":.*").matches("web-499.prod.example.com:9100"));
    }

    proptest! {
        #[test]
        fn the_shortcuts_agree_with_the_compiled_form(pattern in r"[ab|().*+\\\[\]{}^$é-]{0,7}", value in "[ab|.é]{0,2}") {
            let compiled = compile(&pattern, Cost::default()).map(|(regex, _)| regex.is_match(&value));
            prop_assert_eq!(Pattern::new(&pattern, Cost::default()).map(|pattern| pattern.matches(&value)), compiled);
        }
    }
}
