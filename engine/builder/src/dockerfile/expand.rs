//! Removes quotes and expands variables, by the rules of BuildKit's shell lexer.

use super::fault::{Fault, quoted};
use super::pattern::Pattern;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// The deepest nesting of `${a:-${b:-…}}`. It bounds the recursion of the lexer.
const DEPTH_MAX: usize = 64;

/// The bytes that one plan may copy or search. Thirty lines of `ENV A=$A$A` would exceed any
/// memory; the largest public Dockerfiles need less than a hundredth of this.
const BUDGET_BYTES: usize = 64 << 20;

/// The longest value of one expansion, which is also the size of the largest heredoc.
const EXPANDED_BYTES_MAX: usize = 4 << 20;

/// The work that expansion and planning have done, in bytes.
#[derive(Debug, Default)]
pub(crate) struct Budget(Cell<usize>);

/// Variables, in the order of their last assignment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Variables {
    values: BTreeMap<String, (usize, String)>,
    assignments: usize,
}

/// The treatment of quotes, escape characters and unset variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// An argument of an instruction.
    Word,
    /// The content of a heredoc: quotes are ordinary characters.
    Document,
    /// The name of a heredoc: unset variables stay as written.
    Delimiter,
    /// Only splits into words: quotes, escape characters and unset variables stay.
    Verbatim,
}

/// The settings of an expansion.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lexer<'a> {
    pub(crate) escape: char,
    pub(crate) mode: Mode,
    pub(crate) variables: &'a Variables,
    pub(crate) budget: &'a Budget,
}

/// The result of an expansion.
#[derive(Debug, Default)]
pub(crate) struct Expanded {
    pub(crate) text: String,
    /// The text, split at white space outside of quotes.
    pub(crate) words: Vec<String>,
    /// The names that the text refers to and that have a value.
    pub(crate) set: BTreeSet<String>,
    pub(crate) unset: BTreeSet<String>,
}

impl Budget {
    pub(crate) fn spend(&self, bytes: usize) -> Result<(), Fault> {
        self.0.set(self.0.get().saturating_add(bytes));
        if self.0.get() > BUDGET_BYTES { Err(too_large(BUDGET_BYTES)) } else { Ok(()) }
    }
}

impl Variables {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.assignments += 1;
        self.values.insert(name.to_owned(), (self.assignments, value.to_owned()));
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.values.keys().map(String::as_str)
    }

    /// Returns an estimate of the memory that a copy takes.
    pub(crate) fn bytes(&self) -> usize {
        self.values.iter().map(|(name, (_, value))| name.len() + value.len() + size_of::<String>()).sum()
    }

    /// Returns the variables as `NAME=value`.
    pub(crate) fn entries(&self) -> Vec<String> {
        let mut entries: Vec<_> = self.values.iter().collect();
        entries.sort_by_key(|(_, (order, _))| order);
        entries.into_iter().map(|(name, (_, value))| format!("{name}={value}")).collect()
    }
}

impl Lexer<'_> {
    pub(crate) fn expand(self, text: &str) -> Result<Expanded, Fault> {
        let mut scan = Scan { lexer: self, rest: text, depth: 0, set: BTreeSet::new(), unset: BTreeSet::new() };
        let output = scan.until(None, self.mode == Mode::Verbatim)?;
        let words = output.ranges.iter().map(|&(start, end)| output.text[start..end].to_owned());
        let words = if self.mode == Mode::Document { Vec::new() } else { words.collect() };
        Ok(Expanded { words, text: output.text, set: scan.set, unset: scan.unset })
    }
}

fn too_large(limit: usize) -> Fault {
    Fault::new(format!("the Dockerfile expands to more than {} MiB", limit >> 20))
        .hint("look for a variable that is repeated in its own value")
}

/// Expanded text with the byte ranges of its words.
#[derive(Default)]
struct Output {
    text: String,
    ranges: Vec<(usize, usize)>,
}

impl Output {
    /// Appends text in which white space does not end a word.
    fn push_quoted(&mut self, text: &str) {
        let start = self.text.len();
        self.text.push_str(text);
        match self.ranges.last_mut() {
            Some((_, end)) if *end == start => *end = self.text.len(),
            _ if text.is_empty() => (),
            _ => self.ranges.push((start, self.text.len())),
        }
    }

    fn push(&mut self, c: char) {
        if c.is_whitespace() { self.text.push(c) } else { self.push_quoted(c.encode_utf8(&mut [0; 4])) }
    }
}

struct Scan<'a> {
    lexer: Lexer<'a>,
    rest: &'a str,
    depth: usize,
    set: BTreeSet<String>,
    unset: BTreeSet<String>,
}

impl<'a> Scan<'a> {
    /// Expands up to and including `stop`, or to the end of the text.
    fn until(&mut self, stop: Option<char>, keeps_escapes: bool) -> Result<Output, Fault> {
        let mut output = Output::default();
        loop {
            let start = self.rest;
            match self.next() {
                next if next == stop => return Ok(output),
                None => return Err(Fault::new(format!("a substitution lacks its {}", stop.unwrap_or('}'))).word("${")),
                Some('$') => self.dollar(start)?.chars().for_each(|c| output.push(c)),
                Some(quote @ ('\'' | '"')) if self.lexer.mode != Mode::Document => {
                    let text = if quote == '"' { self.double_quoted(keeps_escapes)? } else { self.single_quoted()? };
                    output.push_quoted(if self.lexer.mode == Mode::Verbatim { self.since(start) } else { &text });
                }
                // `<< EOF` is one word.
                Some('<') if self.take("<") => {
                    self.rest = self.rest.trim_start_matches([' ', '\t', '\r']);
                    output.push_quoted(self.since(start));
                }
                Some(c) if c == self.lexer.escape => {
                    let from = if keeps_escapes { start } else { self.rest };
                    self.next();
                    output.push_quoted(self.since(from));
                }
                Some(c) => output.push(c),
            }
            if output.text.len() > EXPANDED_BYTES_MAX {
                return Err(too_large(EXPANDED_BYTES_MAX));
            }
        }
    }

    fn single_quoted(&mut self) -> Result<String, Fault> {
        let (text, rest) = self.rest.split_once('\'').ok_or_else(|| open_quote("'"))?;
        self.rest = rest;
        Ok(text.to_owned())
    }

    fn double_quoted(&mut self, keeps_escapes: bool) -> Result<String, Fault> {
        let mut text = String::new();
        let escape = self.lexer.escape;
        loop {
            let start = self.rest;
            match self.next().ok_or_else(|| open_quote("\""))? {
                '"' => return Ok(text),
                '$' => text.push_str(&self.dollar(start)?),
                c if c == escape => {
                    text.extend(keeps_escapes.then_some(c));
                    text.extend(if self.rest.starts_with(['"', '$', escape]) { self.next() } else { Some(c) });
                }
                c => text.push(c),
            }
            if text.len() > EXPANDED_BYTES_MAX {
                return Err(too_large(EXPANDED_BYTES_MAX));
            }
        }
    }

    /// Expands the variable whose `$` is the first character of `start`.
    fn dollar(&mut self, start: &'a str) -> Result<String, Fault> {
        let is_braced = self.take("{");
        if is_braced && self.rest.starts_with(['{', '}', ':']) {
            return Err(Fault::new("a substitution has no name").word("${").hint("write ${NAME}"));
        }
        let name = self.name();
        if name.is_empty() && !is_braced {
            return Ok("$".to_owned());
        }
        let value = self.lexer.variables.get(name);
        if value.is_some() { &mut self.set } else { &mut self.unset }.insert(name.to_owned());
        let keeps_source = value.is_none() && matches!(self.lexer.mode, Mode::Delimiter | Mode::Verbatim);
        let modifier = if is_braced { self.modifier(start)? } else { Modifier::None };
        let text =
            if keeps_source { self.since(start).to_owned() } else { modifier.apply(name, value, self.lexer.budget)? };
        self.lexer.budget.spend(text.len())?;
        Ok(text)
    }

    /// Reads the part of a substitution from the end of the name to the closing brace.
    fn modifier(&mut self, start: &'a str) -> Result<Modifier, Fault> {
        if self.depth == DEPTH_MAX {
            return Err(Fault::new(format!("substitutions are nested more than {DEPTH_MAX} deep")).word("${"));
        }
        self.depth += 1;
        let or_empty = self.take(":");
        let modifier = match self.next() {
            None => return Err(Fault::new("a substitution lacks its }").word(self.since(start))),
            Some('}') if !or_empty => Modifier::None,
            Some(sign @ ('-' | '+' | '?')) => {
                Modifier::Test { sign, or_empty, word: self.until(Some('}'), false)?.text }
            }
            Some(sign @ ('#' | '%')) if !or_empty => {
                Modifier::Trim { sign, pattern: self.until(Some('}'), true)?.text }
            }
            Some('/') if !or_empty => Modifier::Replace {
                all: self.take("/"),
                pattern: self.until(Some('/'), true)?.text,
                replacement: self.until(Some('}'), true)?.text,
            },
            Some(_) => {
                return Err(Fault::new(format!("unsupported substitution {}", quoted(self.since(start))))
                    .word(self.since(start))
                    .hint("a name may be followed by :- - :+ + :? ? # ## % %% / or //"));
            }
        };
        self.depth -= 1;
        Ok(modifier)
    }

    /// Reads a name, a number, or one of the shell's special parameters.
    fn name(&mut self) -> &'a str {
        let start = self.rest;
        self.rest = match start.chars().next() {
            Some('0'..='9') => start.trim_start_matches(|c: char| c.is_ascii_digit()),
            Some('@' | '*' | '#' | '?' | '-' | '$' | '!') => &start[1..],
            _ => start.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_'),
        };
        self.since(start)
    }

    fn next(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn take(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    /// Returns the text that was read since the rest was `start`.
    fn since(&self, start: &'a str) -> &'a str {
        &start[..start.len() - self.rest.len()]
    }
}

fn open_quote(quote: &str) -> Fault {
    Fault::new(format!("the quote {quote} is not closed"))
        .word(quote)
        .hint("close it, or put the escape character before it")
}

/// The operation of `${NAME…}`.
enum Modifier {
    None,
    /// `-`, `+` or `?`. With `or_empty`, an empty value counts as unset.
    Test {
        sign: char,
        or_empty: bool,
        word: String,
    },
    /// `#` or `%`. A pattern that starts with the sign again takes the longest match.
    Trim {
        sign: char,
        pattern: String,
    },
    Replace {
        all: bool,
        pattern: String,
        replacement: String,
    },
}

impl Modifier {
    fn apply(self, name: &str, value: Option<&str>, budget: &Budget) -> Result<String, Fault> {
        let text = value.unwrap_or_default();
        match self {
            Self::None => Ok(text.to_owned()),
            Self::Test { sign, or_empty, word } => match (sign, value.is_none() || or_empty && text.is_empty()) {
                ('-', true) | ('+', false) => Ok(word),
                ('?', true) => {
                    let state = if value.is_some() { "is empty" } else { "is not set" };
                    let reason = if word.is_empty() { String::new() } else { format!(": {word}") };
                    Err(Fault::new(format!("{name} {state}{reason}"))
                        .word(name)
                        .hint(format!("declare ARG {name} and pass --build-arg {name}=VALUE")))
                }
                _ => Ok(text.to_owned()),
            },
            Self::Trim { sign, pattern } => {
                budget.spend(pattern.len().saturating_mul(text.len()))?;
                let longest = pattern.strip_prefix(sign);
                let parsed = Pattern::parse(longest.unwrap_or(&pattern), longest.is_some())?;
                if sign == '#' { parsed.trim_start(text) } else { parsed.trim_end(text) }
            }
            Self::Replace { all, pattern, replacement } => {
                budget.spend((pattern.len() + replacement.len()).saturating_mul(text.len() + 1))?;
                Pattern::parse(&pattern, true)?.replace(text, &replacement, all)
            }
        }
    }
}
