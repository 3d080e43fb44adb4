//! The texts that a line must contain to match a query.
//!
//! They let a search skip work in two places: [`Prefilter`] finds candidates in undecoded records,
//! and a frame's word filter tells whether the frame has to be decompressed. Both may report lines
//! that do not match, but never miss one.

use super::readable::ESC;
use engine::log::Stream;
use memchr::memmem::Finder;
use regex::bytes::Regex;

/// The constant parts of a record. A search for one of them would stop at every line.
const ENVELOPE: &str = "log stream stdout attrs time";

/// A condition that every matching line meets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Need {
    /// The line contains this text, in any case if `fold` is set.
    Text {
        text: String,
        fold: bool,
    },
    Stream(Stream),
    All(Vec<Self>),
    Any(Vec<Self>),
}

/// The length up to which the automaton for a text fits its cache, and takes one step for a byte.
pub(super) const FAST_TEXT_MAX: usize = 128;

/// A search for the needed texts in undecoded records, and for escapes that may hide them.
#[derive(Debug, Clone)]
pub(super) struct Prefilter(Vec<Needle>);

#[derive(Debug, Clone)]
enum Needle {
    Exact(Box<Finder<'static>>),
    Pattern(Regex),
}

impl Prefilter {
    /// Returns a function that finds a byte of the first record that may match, from an offset on.
    /// The offsets must not decrease, so that each needle passes over the records only once.
    pub(super) fn candidates(&self, records: &[u8]) -> impl FnMut(usize) -> Option<usize> {
        let mut next: Vec<_> = self.0.iter().map(|needle| needle.find(records)).collect();
        move |from| {
            for (needle, found) in self.0.iter().zip(&mut next) {
                if found.is_some_and(|at| at < from) {
                    *found = needle.find(&records[from..]).map(|at| from + at);
                }
            }
            next.iter().flatten().copied().min()
        }
    }
}

impl Needle {
    fn exact(text: &[u8]) -> Self {
        Self::Exact(Box::new(Finder::new(text).into_owned()))
    }

    /// Returns a search for any of the texts. The flag of a text ignores its case.
    fn any_of(needles: &[(&str, bool)]) -> Option<Self> {
        if let [(text, fold)] = *needles
            && !(fold && text.contains(|next: char| next.is_alphabetic() || !next.is_ascii()))
        {
            return Some(Self::exact(text.as_bytes()));
        }
        let branch = |(text, fold): &(&str, bool)| {
            let start: String = text.chars().take(FAST_TEXT_MAX).collect();
            format!("(?{}:{})", if *fold { "i" } else { "" }, regex::escape(&start))
        };
        Regex::new(&needles.iter().map(branch).collect::<Vec<_>>().join("|")).ok().map(Self::Pattern)
    }

    fn find(&self, records: &[u8]) -> Option<usize> {
        match self {
            Self::Exact(finder) => finder.find(records),
            Self::Pattern(pattern) => pattern.find(records).map(|found| found.start()),
        }
    }
}

impl Need {
    /// The condition that every line meets.
    pub(super) const NOTHING: Self = Self::All(Vec::new());

    pub(super) fn text(text: &str, fold: bool) -> Self {
        Self::Text { text: text.to_owned(), fold }
    }

    /// Returns the literal texts outside the groups and classes of a regular expression. Syntax
    /// that this function does not know gives [`Self::NOTHING`].
    pub(super) fn of_regex(pattern: &str, fold: bool) -> Self {
        let branches =
            pattern.strip_prefix("(?i)").map_or_else(|| literals(pattern, fold), |rest| literals(rest, true));
        branches.map_or(Self::NOTHING, Self::Any)
    }

    /// Returns false if `may_contain` rules out the needed texts.
    pub(super) fn is_possible(&self, may_contain: &dyn Fn(&str) -> bool) -> bool {
        match self {
            Self::Text { text, .. } => may_contain(text),
            Self::Stream(_) => true,
            Self::All(parts) => parts.iter().all(|part| part.is_possible(may_contain)),
            Self::Any(parts) => parts.iter().any(|part| part.is_possible(may_contain)),
        }
    }

    pub(super) fn prefilter(&self) -> Option<Prefilter> {
        let needles = self.needles()?;
        // `json-file` stores the start of a control sequence as `\u001b`, and `k8s-file` as it is.
        let mut all = vec![Needle::any_of(&needles)?, Needle::exact(br"\u"), Needle::exact(&[ESC])];
        all.extend(needles.iter().any(|(text, _)| text.contains('/')).then(|| Needle::exact(br"\/")));
        Some(Prefilter(all))
    }

    /// Returns texts of which each matching record contains one, and for each whether it folds.
    fn needles(&self) -> Option<Vec<(&str, bool)>> {
        match self {
            Self::Text { text, fold } => {
                let longest = text.split(may_be_escaped).max_by_key(|part| rarity(part));
                longest.filter(|part| !part.is_empty()).map(|part| vec![(part, *fold)])
            }
            Self::Stream(stream) => Some(vec![(stream.as_str(), false)]),
            Self::All(parts) => {
                parts.iter().filter_map(Self::needles).max_by_key(|set| set.iter().map(|(text, _)| rarity(text)).min())
            }
            Self::Any(parts) => parts.iter().map(Self::needles).collect::<Option<Vec<_>>>().map(|sets| sets.concat()),
        }
    }
}

/// Estimates how seldom a text occurs in records.
fn rarity(text: &str) -> usize {
    if ENVELOPE.contains(text) { usize::from(!text.is_empty()) } else { 1 + text.len() }
}

/// Returns true if shoal or docker may write the character as an escape sequence.
fn may_be_escaped(character: char) -> bool {
    character.is_control() || "\"\\<>&\u{2028}\u{2029}\u{fffd}".contains(character)
}

/// Returns the needs of each top-level alternative of a regular expression.
fn literals(pattern: &str, fold: bool) -> Option<Vec<Need>> {
    // NUL separates the literal runs of a branch.
    let mut branches = Vec::new();
    let mut runs = String::new();
    let mut rest = pattern.chars();
    let mut depth = 0_usize;
    let finish = |runs: &str| Need::All(runs.split('\0').map(|run| Need::text(run, fold)).collect());
    while let Some(next) = rest.next() {
        let literal = match next {
            '\\' => match rest.next()? {
                'd' | 'D' | 's' | 'S' | 'w' | 'W' | 'b' | 'B' | 'A' | 'z' | 't' | '<' | '>' => None,
                escaped if escaped.is_ascii_punctuation() => Some(escaped),
                _ => return None,
            },
            '(' if rest.as_str().starts_with('?') && !rest.as_str().starts_with("?:") => return None,
            '(' | ')' => {
                depth = if next == '(' { depth + 1 } else { depth.checked_sub(1)? };
                None
            }
            '[' => {
                let (class, after) = rest.as_str().split_once(']')?;
                if matches!(class, "" | "^") || class.contains('[') || class.ends_with('\\') {
                    return None;
                }
                rest = after.chars();
                None
            }
            '?' | '*' | '+' | '{' => {
                if next == '{' {
                    rest = rest.as_str().split_once('}')?.1.chars();
                }
                runs.pop();
                None
            }
            '|' if depth == 0 => {
                branches.push(finish(&std::mem::take(&mut runs)));
                None
            }
            '.' | '^' | '$' => None,
            literal => Some(literal),
        };
        runs.push(literal.filter(|_| depth == 0).unwrap_or('\0'));
    }
    branches.push(finish(&runs));
    Some(branches)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_regular_expression_is_searched_by_its_longest_literal() {
        let cases = [
            (r"retry \d+ of", Some("retry ")),
            (r"colou?r", Some("colo")),
            (r"(get|put) \/users[0-9]{2}", Some(" /users")),
            (r"panic|fatal\b", Some("panic,fatal")),
            (r"panic|\d", None),
            (r"(?x)a b", None),
            (r"\x41bc", None),
            (r"[]abc]", None),
        ];
        for (pattern, expected) in cases {
            let need = Need::of_regex(pattern, false);
            let texts = need.needles().map(|set| set.iter().map(|(text, _)| *text).collect::<Vec<_>>().join(","));
            assert_eq!(texts.as_deref(), expected, "{pattern}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_text_that_a_regular_expression_matches_has_its_literals(
            pattern in r"(a|b|c|ab|\?|\*|\+|\||\.|\\\.|\{0,2\}|\(a\|b\)|\(\?:c\)|\[ab\]|\[\|\(\]|\\b){1,6}",
            texts in prop::collection::vec("[abc.|]{0,5}", 40),
        ) {
            if let Ok(regex) = Regex::new(&pattern) {
                let need = Need::of_regex(&pattern, false);
                for text in texts.iter().filter(|text| regex.is_match(text.as_bytes())) {
                    prop_assert!(need.is_possible(&|literal| text.contains(literal)), "{text}");
                }
            }
        }
    }
}
