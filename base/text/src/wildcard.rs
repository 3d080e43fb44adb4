//! Wildcards in the sources of COPY, in ignore files and in filters of names.
//!
//! `*`, `?`, `[a-z]`, `[^a-z]` and `\` mean what they mean for Go's `filepath.Match`. Ignore files
//! add `**`. A match takes time proportional to the lengths of pattern and path multiplied.

use std::ops::RangeInclusive;

/// A compiled pattern. It matches whole paths, which need not be UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Pattern(Vec<Token>);

/// A pattern with an unclosed or empty `[`, or with `\` at its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a character class or an escape is incomplete")]
pub struct Malformed;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Token {
    Literal(String),
    /// One character that is inside the ranges, or outside them if `negated`.
    Class {
        negated: bool,
        ranges: Vec<RangeInclusive<char>>,
    },
    /// Any characters but `/`.
    Star,
    /// Nothing, or any characters that end with `/`.
    Directories,
    /// Any characters.
    Anything,
}

type Chars<'a> = std::iter::Peekable<std::str::Chars<'a>>;

impl Pattern {
    /// Compiles a pattern in which `**` is the same as `*`.
    pub fn simple(text: &str) -> Result<Self, Malformed> {
        Self::parse(text, false)
    }

    /// Compiles a pattern in which `**` matches any number of directories.
    pub fn recursive(text: &str) -> Result<Self, Malformed> {
        Self::parse(text, true)
    }

    fn parse(text: &str, recursive: bool) -> Result<Self, Malformed> {
        let mut tokens = Vec::new();
        let mut chars = text.chars().peekable();
        while let Some(next) = chars.next() {
            match next {
                '*' if recursive && chars.next_if_eq(&'*').is_some() => {
                    chars.next_if_eq(&'/');
                    tokens.push(if chars.peek().is_some() { Token::Directories } else { Token::Anything });
                }
                '*' => tokens.push(Token::Star),
                '?' => tokens.push(Token::Class { negated: true, ranges: vec!['/'..='/'] }),
                '[' => tokens.push(class(&mut chars)?),
                _ => {
                    let literal = if next == '\\' { chars.next().ok_or(Malformed)? } else { next };
                    match tokens.last_mut() {
                        Some(Token::Literal(last)) => last.push(literal),
                        _ => tokens.push(Token::Literal(literal.into())),
                    }
                }
            }
        }
        // Docker reads `**.log` as a suffix, although `**` elsewhere ends at a slash.
        if let [first @ Token::Directories, Token::Literal(_)] = &mut tokens[..]
            && !text.starts_with("**/")
        {
            *first = Token::Anything;
        }
        Ok(Self(tokens))
    }

    /// Returns the number of wildcards. Each character or range in a class counts as one.
    pub fn wildcards(&self) -> usize {
        let count = |token: &Token| match token {
            Token::Literal(_) => 0,
            Token::Class { ranges, .. } => ranges.len(),
            Token::Star | Token::Directories | Token::Anything => 1,
        };
        self.0.iter().map(count).sum()
    }

    /// Returns true if the pattern matches all of `path`.
    pub fn matches(&self, path: &[u8]) -> bool {
        // Most patterns begin or end with a literal, which rejects most paths without allocating.
        match &self.0[..] {
            [Token::Literal(whole)] => return path == whole.as_bytes(),
            [Token::Literal(start), ..] if !path.starts_with(start.as_bytes()) => return false,
            [.., Token::Literal(end)] if !path.ends_with(end.as_bytes()) => return false,
            _ => {}
        }
        let mut reached = vec![0];
        for token in &self.0 {
            reached = token.advance(path, &reached);
            if reached.is_empty() {
                return false;
            }
        }
        reached.last() == Some(&path.len())
    }

    /// Returns true if the pattern can match a path below `directory`.
    pub fn can_match_below(&self, directory: &[u8]) -> bool {
        let prefix = [directory, b"/"].concat();
        let mut reached = vec![0];
        for token in &self.0 {
            let continues_below = |at: &usize| match token {
                Token::Directories | Token::Anything => true,
                Token::Literal(text) => text.len() > prefix.len() - at && text.as_bytes().starts_with(&prefix[*at..]),
                Token::Star | Token::Class { .. } => *at == prefix.len(),
            };
            if reached.iter().any(continues_below) {
                return true;
            }
            reached = token.advance(&prefix, &reached);
        }
        false
    }
}

impl Token {
    /// Returns the ascending offsets at which the token can end if it starts at one of `starts`.
    fn advance(&self, path: &[u8], starts: &[usize]) -> Vec<usize> {
        let Some(&first) = starts.first() else { return Vec::new() };
        let is_start = |at: &usize| starts.binary_search(at).is_ok();
        let later = first..=path.len();
        match self {
            Self::Literal(text) => {
                starts.iter().filter(|at| path[**at..].starts_with(text.as_bytes())).map(|at| at + text.len()).collect()
            }
            Self::Class { negated, ranges } => {
                let end = |at: &usize| {
                    let (found, length) = first_char(&path[*at..])?;
                    (ranges.iter().any(|range| range.contains(&found)) != *negated).then_some(at + length)
                };
                starts.iter().filter_map(end).collect()
            }
            Self::Star => {
                let mut is_open = false;
                let is_end = |at: &usize| {
                    is_open = is_start(at) || (is_open && path[at - 1] != b'/');
                    is_open && (is_start(at) || is_boundary(path, *at))
                };
                later.filter(is_end).collect()
            }
            Self::Directories => later.filter(|at| is_start(at) || path[at - 1] == b'/').collect(),
            Self::Anything => later.collect(),
        }
    }
}

/// Returns false in the middle of a UTF-8 character.
fn is_boundary(path: &[u8], at: usize) -> bool {
    !(1..=at.min(3)).any(|back| path[at - back] >= 0xc0 && first_char(&path[at - back..]).is_some_and(|c| c.1 > back))
}

/// Decodes one character and its length. An invalid byte counts as one character.
fn first_char(bytes: &[u8]) -> Option<(char, usize)> {
    let valid = bytes[..bytes.len().min(4)].utf8_chunks().next()?.valid();
    Some(valid.chars().next().map_or((char::REPLACEMENT_CHARACTER, 1), |found| (found, found.len_utf8())))
}

/// Parses a character class after its `[`.
fn class(chars: &mut Chars<'_>) -> Result<Token, Malformed> {
    let member = |chars: &mut Chars<'_>| match chars.next() {
        None | Some('-' | ']') => Err(Malformed),
        Some('\\') => chars.next().ok_or(Malformed),
        Some(other) => Ok(other),
    };
    let negated = chars.next_if_eq(&'^').is_some();
    let mut ranges = Vec::new();
    while ranges.is_empty() || chars.next_if_eq(&']').is_none() {
        let low = member(chars)?;
        ranges.push(low..=if chars.next_if_eq(&'-').is_some() { member(chars)? } else { low });
    }
    Ok(Token::Class { negated, ranges })
}

/// Returns true if `text` matches a [simple](Pattern::simple) pattern. A malformed pattern matches
/// nothing.
pub fn matches(pattern: &str, text: &str) -> bool {
    Pattern::simple(pattern).is_ok_and(|pattern| pattern.matches(text.as_bytes()))
}

/// Returns true if `text` has a `*`, `?` or `[` that is not escaped.
pub fn has_wildcards(text: &str) -> bool {
    let mut is_escaped = false;
    text.chars().any(|next| {
        let is_special = !is_escaped && matches!(next, '*' | '?' | '[');
        is_escaped = !is_escaped && next == '\\';
        is_special
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn simple_patterns_match_as_in_go() {
        for (pattern, path, expected) in [
            ("*.txt", ".txt", true),
            ("*.txt", "a/b.txt", false),
            ("**.txt", "a/b.txt", false),
            ("a*b*c", "abxbxc", true),
            ("?", "é", true),
            ("*??", "é", false),
            ("a?b", "a/b", false),
            ("[a-cx]1", "x1", true),
            ("[^a-c]", "b", false),
            ("[!a]", "!", true),
            ("[[]id].js", "[id].js", true),
            (r"\*", "*", true),
            (r"\*", "a", false),
        ] {
            assert_eq!(Pattern::simple(pattern).unwrap().matches(path.as_bytes()), expected, "{pattern} {path}");
        }
        assert!(Pattern::simple("a?").unwrap().matches(b"a\xff"));
        for pattern in ["[", "[]", "[^]", "[a-]", "[a", "a\\"] {
            assert_eq!(Pattern::simple(pattern), Err(Malformed), "{pattern}");
        }
    }

    #[test]
    fn two_stars_match_any_number_of_directories() {
        for (pattern, path, expected) in [
            ("**/x", "x", true),
            ("**/x", "a/b/x", true),
            ("**/x", "ax", false),
            ("**.log", "a/b.log", true),
            ("a/**", "a", false),
            ("a/**", "a/b/c", true),
            ("a/**/*.go", "a/m.go", true),
            ("a/**/*.go", "b/a/m.go", false),
        ] {
            assert_eq!(Pattern::recursive(pattern).unwrap().matches(path.as_bytes()), expected, "{pattern} {path}");
        }
    }

    #[test]
    fn many_stars_do_not_take_exponential_time() {
        let pattern = Pattern::recursive(&format!("{}b*", "*a".repeat(60))).unwrap();
        assert!(!pattern.matches(&[b'a'; 250]));
    }

    proptest! {
        #[test]
        fn no_parent_of_a_match_is_pruned(pattern in r"(a|b|/|\*|\*\*|\?){1,6}", path in "[ab]{1,2}(/[ab]{1,2}){1,3}") {
            let pattern = Pattern::recursive(&pattern).unwrap();
            if pattern.matches(path.as_bytes()) {
                for (at, _) in path.match_indices('/') {
                    prop_assert!(pattern.can_match_below(&path.as_bytes()[..at]));
                }
            }
        }
    }
}
