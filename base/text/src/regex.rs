//! Bounds the cost of untrusted regular expressions before they are compiled.
//!
//! The size limits of `regex` and `regex-lite` hold for one pattern, apply only after its classes
//! have been translated, and leave out the memory of a search. A [`Budget`] covers all patterns of
//! one query or object. The estimate reads the text once, and does not check the syntax.

use std::str::Chars;

/// The states that every pattern counts for, so that a budget also bounds their number.
const BASE_STATES: usize = 32;
/// A search keeps all groups for each state. This many groups double the cost of a state.
const GROUPS_PER_STATE: usize = 4;
/// This many characters in a class take the memory and the time of one state.
const MEMBERS_PER_STATE: usize = 16;
/// The tables of `\w` and of `\p{…}`.
const PROPERTY_TABLES: usize = 50;
/// The tables of `\d`, or of a range of characters beyond ASCII.
const RANGE_TABLES: usize = 5;
/// Making a wide class ignore case visits each of its characters.
const FOLD_TABLES: usize = 800;

/// The estimated cost of regular expressions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// About one for each character, with counted repetitions written out. A state takes up to
    /// 200 bytes, and a search may visit each state for each byte of text.
    pub states: usize,
    /// The work of compiling Unicode classes, as KiB of tables. `regex-lite` has no such tables.
    pub tables: usize,
}

/// The cost that the remaining patterns of a query or an object may have.
#[derive(Debug, Clone)]
pub struct Budget(Cost);

/// The patterns exceed their [`Budget`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", Self::REASON)]
pub struct TooCostly;

impl TooCostly {
    /// The text of the error.
    pub const REASON: &'static str = "the regular expressions are too large; use fewer or shorter ones, + for a \
                                      count such as {100}, (?:…) for a group, or [a-z] for a Unicode class";
}

impl Budget {
    /// Creates a budget for patterns that `regex` compiles.
    pub const fn new(max: Cost) -> Self {
        Self(max)
    }

    /// Creates a budget for patterns that `regex-lite` compiles.
    pub const fn lite(states: usize) -> Self {
        Self(Cost { states, tables: usize::MAX })
    }

    /// Takes `cost` from the budget. A failure takes nothing.
    pub fn spend(&mut self, cost: Cost) -> Result<(), TooCostly> {
        let states = self.0.states.checked_sub(cost.states).ok_or(TooCostly)?;
        self.0 = Cost { states, tables: self.0.tables.checked_sub(cost.tables).ok_or(TooCostly)? };
        Ok(())
    }
}

impl Cost {
    const STATE: Self = Self { states: 1, tables: 0 };

    /// Estimates one pattern. If an option makes it ignore case, put `(?i)` before it.
    pub fn of(pattern: &str) -> Self {
        let mut scanner = Scanner { rest: pattern.chars(), ignores_case: false, groups: 0, folds: 0 };
        let cost = scanner.pattern().unwrap_or_else(|| scanner.worst_case(pattern));
        let states = cost.states.saturating_mul(1 + scanner.groups / GROUPS_PER_STATE);
        Self { states, ..cost }.plus(Self { states: BASE_STATES, tables: scanner.folds.saturating_mul(FOLD_TABLES) })
    }

    /// Returns the sum of two costs.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { states: self.states.saturating_add(other.states), tables: self.tables.saturating_add(other.tables) }
    }

    fn times(self, count: usize) -> Self {
        Self { states: self.states.saturating_mul(count), tables: self.tables.saturating_mul(count) }
    }
}

struct Scanner<'a> {
    rest: Chars<'a>,
    ignores_case: bool,
    /// The number of capturing groups.
    groups: usize,
    /// The number of times that a wide class is made to ignore case.
    folds: usize,
}

impl<'a> Scanner<'a> {
    /// Returns `None` for syntax whose structure only a full parser can tell.
    fn pattern(&mut self) -> Option<Cost> {
        let mut outer = Vec::new();
        // The open group consists of `before` and `last`. A repetition applies to `last`.
        let mut before = Cost::default();
        let mut last = Cost::default();
        while let Some(next) = self.rest.next() {
            (before, last) = match next {
                '(' if self.opens_group()? => {
                    outer.push(before.plus(last));
                    (Cost::STATE, Cost::default())
                }
                '(' | '*' | '+' | '?' => (before, last.plus(Cost::STATE)),
                ')' => (outer.pop().unwrap_or_default(), before.plus(last).plus(Cost::STATE)),
                '{' => (before, repeated(last, self.until('}'))),
                '[' => (before.plus(last), self.class()?),
                '\\' => (before.plus(last), Cost { states: 1, tables: self.escape().0 }),
                _ => (before.plus(last), Cost { states: 1, tables: usize::from(next == '.') }),
            };
        }
        Some(outer.into_iter().fold(before.plus(last), Cost::plus))
    }

    /// Assumes that each count repeats the whole pattern, and that each class is wide.
    fn worst_case(&mut self, pattern: &str) -> Cost {
        let count = |signs: &[&str]| signs.iter().map(|sign| pattern.matches(sign).count()).sum::<usize>();
        self.groups = count(&["("]);
        self.folds = if pattern.contains('i') { count(&["[", "&&", "--", "~~", r"\p", r"\P"]) } else { 0 };
        let tables = pattern.len() + count(&[r"\w", r"\W", r"\p", r"\P"]) * PROPERTY_TABLES;
        let counts = pattern.split('{').skip(1).filter_map(|rest| rest.split('}').next());
        counts.fold(Cost { states: pattern.len(), tables }, repeated)
    }

    /// Reads the name or the flags after a `(`. Returns false if it only sets flags.
    fn opens_group(&mut self) -> Option<bool> {
        if self.take("?P<") || self.take("?<") {
            self.until('>');
        } else if self.take("?") {
            loop {
                match self.rest.next()? {
                    'x' => return None,
                    end @ (':' | ')') => return Some(end == ':'),
                    flag => self.ignores_case |= flag == 'i',
                }
            }
        }
        self.groups += 1;
        Some(true)
    }

    /// Reads a class after its `[`.
    fn class(&mut self) -> Option<Cost> {
        let mut tables = usize::from(self.take("^"));
        self.take("]");
        let mut depth = 1;
        let mut sets = 1;
        let mut members = 0;
        let mut is_wide = false;
        while depth > 0 {
            let (own, is_own_wide) = match self.rest.next()? {
                // The bracket either ends a range or opens a class.
                '-' if self.rest.as_str().starts_with('[') => return None,
                '[' => {
                    depth += 1;
                    sets += 1;
                    let is_negated = self.take("^");
                    self.take("]");
                    (1, is_negated || self.take(":^"))
                }
                ']' => {
                    depth -= 1;
                    (0, false)
                }
                '\\' => self.escape(),
                member => {
                    sets += usize::from("&-~".contains(member) && self.rest.as_str().starts_with(member));
                    character(member.into())
                }
            };
            members += 1;
            tables += own;
            is_wide |= is_own_wide;
        }
        self.folds += if self.ignores_case && is_wide { sets } else { 0 };
        // Each nested set works on all ranges again.
        Some(Cost { states: 1 + members / MEMBERS_PER_STATE, tables: tables.saturating_mul(sets) })
    }

    /// Reads an escape after its backslash. Returns its tables, and whether it makes a class wide.
    fn escape(&mut self) -> (usize, bool) {
        match self.rest.next() {
            Some('p' | 'P') => {
                if self.rest.next() == Some('{') {
                    self.until('}');
                }
                self.folds += usize::from(self.ignores_case);
                (PROPERTY_TABLES, true)
            }
            Some('x' | 'u' | 'U') if self.take("{") => {
                character(u32::from_str_radix(self.until('}'), 16).unwrap_or(u32::MAX))
            }
            Some(letter @ ('w' | 'W')) => (PROPERTY_TABLES, letter == 'W'),
            Some(letter @ ('d' | 'D' | 's' | 'S' | 'u' | 'U')) => (RANGE_TABLES, !"ds".contains(letter)),
            _ => (0, false),
        }
    }

    fn take(&mut self, token: &str) -> bool {
        self.rest.as_str().strip_prefix(token).map(|after| self.rest = after.chars()).is_some()
    }

    fn until(&mut self, end: char) -> &'a str {
        let text = self.rest.as_str();
        let (inside, after) = text.split_once(end).unwrap_or((text, ""));
        self.rest = after.chars();
        inside
    }
}

/// Returns the tables of a character in a class, and whether a range up to it can be wide.
fn character(code: u32) -> (usize, bool) {
    (if code < 0x80 { 0 } else { RANGE_TABLES }, code > 0xfff)
}

/// Returns the cost of `part` with a count such as `2,5`.
fn repeated(part: Cost, count: &str) -> Cost {
    let number = |text: &str| {
        let digits = text.bytes().filter(u8::is_ascii_digit);
        digits.fold(0_usize, |sum, digit| sum.saturating_mul(10).saturating_add((digit - b'0').into()))
    };
    // A comment may hide the rest of the number.
    let max = if count.contains('#') { usize::MAX } else { count.split(',').map(number).fold(1, usize::max) };
    // Each optional copy has a state that skips it.
    part.plus(Cost::STATE.times(count.contains(',').into())).times(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Budget = Budget::new(Cost { states: 300, tables: 700 });

    fn fits(pattern: &str) -> bool {
        let mut budget = BUDGET;
        budget.spend(Cost::of(pattern)).is_ok()
    }

    #[test]
    fn ordinary_patterns_are_cheap() {
        for pattern in [
            r"^(\d{1,3}\.){3}\d{1,3}$",
            "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}",
            r#"(?i)[\w.-]+@\S+ "[^"]*" [[:alpha:]а-я]"#,
            r"\x{1000}\{1000}[{1000}]",
            r"(?x) \d{4} - \d{2}",
        ] {
            assert!(fits(pattern), "{pattern}");
        }
    }

    #[test]
    fn no_syntax_hides_a_repetition() {
        for inner in ["", r"\(", "[(]", "[](]", "[^](]", "[[a](]", "[A-[]", "(?P<a[>b)", "(?x)#(\n"] {
            for count in ["{20}", "{1, 20}", "{20,}", "?{20}", "(?s){20}"] {
                assert!(!fits(&format!("(a{{20}}{inner}){count}]")), "{inner} {count}");
            }
        }
    }

    #[test]
    fn classes_groups_and_the_number_of_patterns_count() {
        for pattern in [r"\w{15}", r"(?i)[\s\S]", r"(?i:\pL){0}", "(?i)[a[^b]]", &"(a)".repeat(20)] {
            assert!(!fits(pattern), "{pattern}");
        }
        let mut budget = BUDGET;
        assert_eq!((0..20).filter(|_| budget.spend(Cost::of("a")).is_ok()).count(), 9);
    }
}
