//! The wildcard patterns of `${x#p}`, `${x%p}` and `${x/p/r}`: `*`, `?` and backslash escapes.

use super::fault::{Fault, quoted};
use regex_lite::{NoExpand, Regex};

/// The longest pattern. Compiling one takes far more time than reading its bytes.
const PATTERN_BYTES_MAX: usize = 4096;

/// A pattern as one regular expression for each of its characters.
pub(super) struct Pattern(Vec<String>);

impl Pattern {
    /// Parses `text`. With `longest`, a `*` takes as much as it can.
    pub(super) fn parse(text: &str, longest: bool) -> Result<Self, Fault> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(Fault::new(format!("a pattern is longer than {PATTERN_BYTES_MAX} bytes")));
        }
        let literal = |c: char| regex_lite::escape(c.encode_utf8(&mut [0; 4]));
        let mut parts = Vec::new();
        let mut chars = text.chars();
        while let Some(c) = chars.next() {
            parts.push(match c {
                '*' if longest => ".*".to_owned(),
                '*' => ".*?".to_owned(),
                '?' => ".".to_owned(),
                '\\' => literal(chars.next().filter(|next| "*?\\/}".contains(*next)).ok_or_else(|| {
                    let fault = Fault::new(format!("invalid escape in the pattern {}", quoted(text)));
                    fault.word(text).hint("a backslash may precede only * ? \\ / and }")
                })?),
                c => literal(c),
            });
        }
        Ok(Self(parts))
    }

    pub(super) fn trim_start(&self, value: &str) -> Result<String, Fault> {
        let end = self.compile("^")?.find(value).map_or(0, |found| found.end());
        Ok(value[end..].to_owned())
    }

    /// Trims the start of the reversed value, because a search finds the leftmost match.
    pub(super) fn trim_end(mut self, value: &str) -> Result<String, Fault> {
        self.0.reverse();
        Ok(self.trim_start(&value.chars().rev().collect::<String>())?.chars().rev().collect())
    }

    pub(super) fn replace(&self, value: &str, replacement: &str, all: bool) -> Result<String, Fault> {
        Ok(self.compile("")?.replacen(value, usize::from(!all), NoExpand(replacement)).into_owned())
    }

    fn compile(&self, anchor: &str) -> Result<Regex, Fault> {
        Regex::new(&format!("{anchor}{}", self.0.concat()))
            .map_err(|error| Fault::new(format!("invalid pattern: {error}")))
    }
}
