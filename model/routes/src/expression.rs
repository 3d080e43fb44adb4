//! Regular expressions whose cost is known without compiling them, and the budget of a request.

use regex_lite::{Regex, RegexBuilder};
use std::cell::Cell;
use std::sync::OnceLock;
use text::regex::Cost;

/// The steps of one request. A step is one state of an expression at one byte, about 10 ns.
const STEPS_MAX: usize = 8 << 20;
/// The steps of a cheap request: about as long as a TLS handshake, which anybody can ask for.
const TRIAL_STEPS_MAX: usize = 100_000;
/// The steps of a shortened trial: about as long as forwarding a request.
pub const SHORT_TRIAL_STEPS_MAX: usize = 5_000;
/// The largest expression. It can still read 500 bytes within [`STEPS_MAX`].
const SIZE_MAX: usize = 16 << 10;
/// The longest result of a replacement. No request can have a longer URL.
const REPLACED_BYTES_MAX: usize = 64 << 10;
/// The most bytes of one state in `regex_lite`: a class that ignores case.
const STATE_BYTES_MAX: usize = 320;
/// The states around every expression.
const OUTER_STATES: usize = 4;

/// The steps that a request has taken. Once it is exhausted, the results of tests mean nothing,
/// and the request must be refused.
#[derive(Debug, Default)]
pub struct Work {
    spent: Cell<usize>,
    is_trial: Cell<bool>,
    is_short: Cell<bool>,
    is_exhausted: Cell<bool>,
}

impl Work {
    /// Creates a budget that suffices only for a cheap request.
    #[must_use]
    pub fn trial() -> Self {
        Self { is_trial: true.into(), ..Self::default() }
    }

    /// Returns true until a trial is extended.
    #[must_use]
    pub fn is_trial(&self) -> bool {
        self.is_trial.get()
    }

    /// Lowers the budget of a trial to [`SHORT_TRIAL_STEPS_MAX`].
    pub fn shorten(&self) {
        self.is_short.set(true);
    }

    /// Gives an exhausted trial the full budget, and then returns true. The caller must repeat the
    /// tests that were refused.
    #[must_use]
    pub fn extend(&self) -> bool {
        self.is_exhausted() && self.is_trial.take() && self.is_exhausted.take()
    }

    /// Returns true if the request may take `steps` more.
    #[inline]
    pub fn spend(&self, steps: usize) -> bool {
        let max = match (self.is_trial(), self.is_short.get()) {
            (true, true) => SHORT_TRIAL_STEPS_MAX,
            (true, false) => TRIAL_STEPS_MAX,
            (false, _) => STEPS_MAX,
        };
        match self.spent().saturating_add(steps) {
            total if total <= max && !self.is_exhausted() => self.spent.set(total),
            _ => self.exhaust(),
        }
        !self.is_exhausted()
    }

    /// Returns the steps taken so far.
    #[must_use]
    pub fn spent(&self) -> usize {
        self.spent.get()
    }

    /// Returns true if a step was refused.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.is_exhausted.get()
    }

    pub(crate) fn exhaust(&self) {
        self.is_exhausted.set(true);
    }
}

/// A regular expression. The first search compiles it, so reading a route costs only its length.
#[derive(Debug)]
pub struct Expression {
    text: String,
    size: usize,
    compiled: OnceLock<Option<Regex>>,
}

impl Expression {
    /// Checks the syntax of `text`.
    pub fn new(text: &str) -> Result<Self, regex_lite::Error> {
        // Without any space, each valid expression fails as the empty one does.
        let failure = |text: &str| RegexBuilder::new(text).size_limit(0).build().err();
        if let Some(error) = failure(text).filter(|error| Some(error) != failure("").as_ref()) {
            return Err(error);
        }
        // The fixed part of the estimate stands for memory, and takes no steps.
        let size = (Cost::of(text).states - Cost::of("").states).min(STEPS_MAX) + OUTER_STATES;
        Ok(Self { text: text.to_owned(), size, compiled: OnceLock::new() })
    }

    /// Returns the steps for each byte of a text. Each state holds the positions of all groups.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    pub(crate) fn check_size(&self) -> Result<(), String> {
        if self.size() <= SIZE_MAX {
            return Ok(());
        }
        Err(format!("the regular expression \"{:.200}\" is too large; use fewer repetitions and groups", self.text))
    }

    /// Returns `None` if the expression is too large, or larger than its estimate.
    fn compile(&self) -> Option<Regex> {
        self.check_size().ok()?;
        RegexBuilder::new(&self.text).size_limit(self.size * STATE_BYTES_MAX + self.text.len()).build().ok()
    }

    /// Charges one search through `bytes`.
    fn charge(&self, bytes: usize, work: &Work) -> Option<&Regex> {
        work.spend(self.size().saturating_mul(bytes + 4)).then_some(())?;
        let regex = self.compiled.get_or_init(|| self.compile()).as_ref();
        if regex.is_none() {
            work.exhaust();
        }
        regex
    }

    /// Returns true if `work` allows a search, and that finds a match.
    #[must_use]
    pub fn is_match(&self, text: &str, work: &Work) -> bool {
        self.charge(text.len(), work).is_some_and(|regex| regex.is_match(text))
    }

    /// Replaces all matches. Returns `None` if there is none, or if `work` is exhausted.
    #[must_use]
    pub fn replace_all(&self, text: &str, replacement: &str, work: &Work) -> Option<String> {
        let references = replacement.matches('$').count();
        let mut new = String::new();
        let mut end = None;
        for groups in self.charge(text.len(), work)?.captures_iter(text) {
            let found = groups.get(0)?;
            work.spend((references + 1).saturating_mul(found.len() + replacement.len())).then_some(())?;
            new.push_str(&text[end.unwrap_or(0)..found.start()]);
            groups.expand(replacement, &mut new);
            end = Some(found.end());
            if new.len() > REPLACED_BYTES_MAX {
                work.exhaust();
            }
            // The next search may read the whole rest again.
            self.charge(text.len() - found.end(), work)?;
        }
        Some(new + &text[end?..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_is_bounded_in_length_and_in_searches() {
        for (pattern, replacement, bytes) in [("(.+)", "$1".repeat(66), 1_000), ("a", String::new(), 2_000)] {
            let expression = Expression::new(pattern).unwrap();
            let work = Work::default();
            assert!(expression.replace_all(&"a".repeat(bytes / 2), &replacement, &work).is_some());
            assert_eq!(expression.replace_all(&"a".repeat(bytes), &replacement, &work), None);
            assert!(work.is_exhausted());
        }
    }

    proptest::proptest! {
        #[test]
        fn an_expression_fits_its_estimate_and_replaces_as_the_library_does(
            text in r"(\(\?[isRx]\))?([aé .^$|*+?()]|\(a?\)|\(\?:|\\[Wdb(]|\[\^?\]?(a|k-m|\\W|\[:punct:\])\]|\{[09],?9?\}){0,8}"
        ) {
            assert!(Expression::new(&text).is_ok() || Regex::new(&text).is_err());
            if let Some(own) = Expression::new(&text).ok().filter(|own| own.check_size().is_ok()) {
                let work = Work::default();
                let new = own.replace_all("aé 1a", "<$1>", &work);
                assert!(!work.is_exhausted());
                assert_eq!(new.as_deref().unwrap_or("aé 1a"), Regex::new(&text).unwrap().replace_all("aé 1a", "<$1>"));
            }
        }
    }
}
