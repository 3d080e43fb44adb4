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
/// Maximum number of compiled regular expressions that are kept for the next round of a loop.
const REGEXES_MAX: usize = 16;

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
            if regexes.len() >= REGEXES_MAX {
                regexes.clear();
            }
            regexes.insert(pattern.to_owned(), self.compile(pattern)?);
        }
        let (regex, bytes) = &regexes[pattern];
        self.spend(text.len(), bytes / SEARCH_DIVISOR)?;
        Ok(Rc::clone(regex))
    }

    fn compile(&self, pattern: &str) -> Result<(Rc<Regex>, usize), TemplateError> {
        for bytes in REGEX_BYTES {
            self.spend(bytes, COMPILE_EFFORT)?;
            match RegexBuilder::new(pattern).size_limit(bytes).build() {
                Ok(regex) => return Ok((Rc::new(regex), bytes)),
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(error) => return Err(self.fail(error)),
            }
        }
        Err(self.fail("the regular expression is too large"))
    }
}
