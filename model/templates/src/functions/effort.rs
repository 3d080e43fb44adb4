//! Limits the time of functions whose result is small, which the template engine does not count.

use super::Arguments;
use regex::{Regex, RegexBuilder};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use text::template::TemplateError;

/// Maximum effort of one rendering. A unit takes about a nanosecond.
const EFFORT_MAX: u64 = 1 << 32;
/// The effort of looking at one element of a list.
const ELEMENT_EFFORT: usize = 64;
/// The size limits with which a regular expression is compiled. The first that fits tells its cost.
const REGEX_BYTES: [usize; 3] = [16 << 10, 128 << 10, 1 << 20];
/// The effort of compiling, for each byte of the size limit.
const COMPILE_EFFORT: usize = 4;
/// A search costs one unit for each byte of text and for each this many bytes of the size limit.
const SEARCH_DIVISOR: usize = 256;
/// Maximum length of a pattern. The size limit applies only after the pattern has been parsed.
const PATTERN_BYTES_MAX: usize = 8 << 10;
/// The effort of parsing one byte of a pattern, which can stand for a large class of characters.
const PARSE_EFFORT: usize = 4 << 10;
/// The effort of making one class of characters ignore case.
const FOLD_EFFORT: usize = 8 << 20;
/// Maximum number of capturing groups. A search copies them at each step.
const GROUPS_MAX: usize = 32;
/// The effort of a search for each byte of text and of a pattern without counted repetitions.
const STEP_EFFORT: usize = 4;
/// Maximum number of compiled regular expressions that are kept for the next round of a loop.
const REGEXES_MAX: usize = 16;
/// Maximum memory of the kept regular expressions, unless there is only one.
const REGEXES_BYTES_MAX: usize = 48 << 20;
/// Maximum size of each of the three automata that the searches of a regular expression build.
const AUTOMATON_BYTES: usize = 512 << 10;

/// The effort of one rendering so far.
#[derive(Default)]
pub(crate) struct Effort {
    spent: Cell<u64>,
    /// Each pattern, compiled, with the size limit that it fits.
    regexes: RefCell<BTreeMap<String, (Rc<Regex>, usize)>>,
}

impl Arguments<'_> {
    /// Counts `count` steps of `each` units, and fails above [`EFFORT_MAX`].
    pub(super) fn spend(&self, count: usize, each: usize) -> Result<(), TemplateError> {
        let spent = self.effort.spent.get().saturating_add(count.saturating_mul(each) as u64);
        self.effort.spent.set(spent);
        if spent > EFFORT_MAX { Err(self.fail("rendering takes too much time")) } else { Ok(()) }
    }

    /// Counts a look at `count` elements.
    pub(crate) fn visit(&self, count: usize) -> Result<(), TemplateError> {
        self.spend(count, ELEMENT_EFFORT)
    }

    /// Compiles `pattern`, and counts one search through `text`.
    pub(super) fn regex(&self, pattern: &str, text: &str) -> Result<Rc<Regex>, TemplateError> {
        let mut regexes = self.effort.regexes.borrow_mut();
        if !regexes.contains_key(pattern) {
            let new = self.compile(pattern)?;
            let memory: usize = regexes.values().chain([&new]).map(|(regex, bytes)| regex_memory(regex, *bytes)).sum();
            if regexes.len() >= REGEXES_MAX || memory > REGEXES_BYTES_MAX {
                regexes.clear();
            }
            regexes.insert(pattern.to_owned(), new);
        }
        let (regex, bytes) = &regexes[pattern];
        self.spend(text.len(), bytes / SEARCH_DIVISOR)?;
        Ok(Rc::clone(regex))
    }

    /// Returns the effort of each byte that the search for one match may read beyond that match.
    pub(super) fn reread_effort(&self, pattern: &str) -> usize {
        // A final repetition of one character ends where the match ends.
        let start = pattern.strip_suffix(['*', '+']).filter(|_| !pattern.contains(')')).unwrap_or(pattern);
        let by_size = self.effort.regexes.borrow().get(pattern).map_or(usize::MAX, |(_, bytes)| bytes / SEARCH_DIVISOR);
        if start.contains('{') {
            by_size
        } else if start.contains(['*', '+']) {
            by_size.min(pattern.len() * STEP_EFFORT)
        } else {
            0
        }
    }

    fn compile(&self, pattern: &str) -> Result<(Rc<Regex>, usize), TemplateError> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(self.fail(format!("the regular expression is longer than {PATTERN_BYTES_MAX} bytes")));
        }
        let has_flag = |rest: &str| rest.chars().take_while(char::is_ascii_alphabetic).any(|flag| flag == 'i');
        let ignores_case = pattern.split('?').skip(1).any(has_flag);
        // A class of literal ASCII characters is small.
        let from_class = pattern.split_once('[').map_or("", |(_, rest)| rest);
        let is_wide = !pattern.is_ascii() || from_class.contains('^') || escapes(pattern).any(char::is_alphabetic);
        let classes: usize =
            ["[", "&&", "--", "~~", "\\p", "\\P"].into_iter().map(|sign| pattern.matches(sign).count()).sum();
        for bytes in REGEX_BYTES {
            self.spend(pattern.len(), PARSE_EFFORT)?;
            self.spend(if ignores_case && is_wide { classes } else { 0 }, FOLD_EFFORT)?;
            self.spend(bytes, COMPILE_EFFORT)?;
            match RegexBuilder::new(pattern).size_limit(bytes).dfa_size_limit(AUTOMATON_BYTES).build() {
                Ok(regex) if regex.captures_len() > GROUPS_MAX + 1 => {
                    return Err(self.fail(format!("more than {GROUPS_MAX} groups capture; write (?:…) for some")));
                }
                Ok(regex) => return Ok((Rc::new(regex), bytes)),
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(error) => return Err(self.fail(error)),
            }
        }
        Err(self.fail("the regular expression is too large"))
    }
}

/// Estimates the memory of a regular expression of the size limit `bytes`, with its caches. A
/// search stores the bounds of all groups for each state.
fn regex_memory(regex: &Regex, bytes: usize) -> usize {
    3 * AUTOMATON_BYTES + bytes * (4 + 2 * regex.captures_len())
}

/// Returns the character after each backslash.
fn escapes(pattern: &str) -> impl Iterator<Item = char> {
    pattern.split('\\').skip(1).filter_map(|rest| rest.chars().next())
}

/// Returns the most bytes of `text` that an attempt to match `pattern` reads from its start. Most
/// patterns cross a line break only at a `\s` or a `\n`, and so cover a few lines.
pub(super) fn reach(pattern: &str, text: &str) -> usize {
    let breaks = |part: &str| escapes(part).filter(|letter| matches!(letter, 's' | 'n')).count();
    let classes = pattern.split_once('[').and_then(|(_, rest)| rest.rsplit_once(']')).map_or("", |(inner, _)| inner);
    let has_flag = |rest: &str| rest.chars().take_while(char::is_ascii_alphabetic).any(|flag| "sx".contains(flag));
    let is_repeated = |rest: &str| rest.trim_start_matches('?').starts_with(['*', '+', '{']);
    let is_unbounded = pattern.contains(char::is_control)
        || escapes(pattern).any(|letter| letter.is_alphanumeric() && !"bBdnsSw".contains(letter))
        || pattern.split("(?").skip(1).any(has_flag)
        || classes.contains('^')
        || classes.contains("[:")
        || breaks(classes) > 0
        || (breaks(pattern) > 0 && pattern.split(')').skip(1).any(is_repeated));
    if is_unbounded {
        return text.len();
    }
    let line = text.split('\n').map(str::len).max().unwrap_or(0);
    let space = text.split(|letter: char| !letter.is_whitespace()).map(str::len).max().unwrap_or(0);
    (breaks(pattern) + 1).saturating_mul(line + space)
}
