//! Conditions on the labels of an alert, written as for Alertmanager: `severity=~"warn|crit.*"`.

use crate::alert::ALERTNAME;
use promql::selector::{Operator, Selector};
use promql::series::Labels;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use text::regex::{Budget, Cost, TooCostly};

/// The longest matcher. An alternation of a hundred service names fits.
const BYTES_MAX: usize = 4096;
/// The most matchers in a silence, a route or one side of an inhibition.
pub const MATCHERS_MAX: usize = 16;
/// The budget for the regular expressions in one list of a request.
const REGEX_BUDGET: Budget = Budget::new(Cost { states: 4_608, tables: 1_024 });
/// All operators, ordered so that no symbol follows one of its prefixes.
const OPERATORS: [(&str, Operator); 4] =
    [("=~", Operator::Matches), ("!~", Operator::NotMatches), ("!=", Operator::NotEqual), ("=", Operator::Equal)];

/// A condition on one label, such as `service="web"`. The operators are `=`, `!=`, `=~` and `!~`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String", extend("x-public" = true))]
pub struct Matcher {
    name: String,
    operator: Operator,
    value: String,
    /// The compiled condition, on the label [`ALERTNAME`] whatever `name` is.
    test: Selector,
}

/// The reason why a text is not a matcher.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MatcherError {
    #[error("invalid matcher {0:?}: expected LABEL=VALUE, LABEL!=VALUE, LABEL=~REGEX, LABEL!~REGEX or an alert's name")]
    Syntax(String),
    #[error("invalid matcher for `{0}`: the regular expression is malformed or too large")]
    Regex(String),
    #[error("invalid matcher: it has more than {BYTES_MAX} bytes")]
    TooLong,
    #[error("invalid matchers: {0}")]
    TooCostly(TooCostly),
}

impl Matcher {
    /// Creates the condition that the label `name` relates to `value` as `operator` says.
    pub fn new(name: &str, operator: Operator, value: &str) -> Result<Self, MatcherError> {
        if name.len() + value.len() > BYTES_MAX {
            return Err(MatcherError::TooLong);
        }
        if !is_word(name) {
            return Err(MatcherError::Syntax(name.to_owned()));
        }
        let test = Selector::metric("alert").and(ALERTNAME, operator, value);
        let test = test.map_err(|_| MatcherError::Regex(name.to_owned()))?;
        Ok(Self { name: name.to_owned(), operator, value: value.to_owned(), test })
    }

    /// Collects the matchers of a request, and stops at the first that exceeds their budget.
    pub fn bounded(all: impl Iterator<Item = Result<Self, MatcherError>>) -> Result<Vec<Self>, MatcherError> {
        let mut budget = REGEX_BUDGET;
        let mut matchers = Vec::new();
        for matcher in all {
            let matcher = matcher?;
            budget.spend(matcher.test.cost()).map_err(MatcherError::TooCostly)?;
            matchers.push(matcher);
        }
        Ok(matchers)
    }

    /// Returns the label's name, the operator and the value.
    pub fn parts(&self) -> (&str, Operator, &str) {
        (&self.name, self.operator, &self.value)
    }

    /// Tests the labels of an alert. An absent label has the empty value.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.test.allows(ALERTNAME, labels.get(&self.name).map_or("", String::as_str))
    }
}

/// Returns true if `labels` meet all `matchers`.
pub fn all_match(matchers: &[Matcher], labels: &Labels) -> bool {
    matchers.iter().all(|matcher| matcher.matches(labels))
}

impl FromStr for Matcher {
    type Err = MatcherError;

    fn from_str(text: &str) -> Result<Self, MatcherError> {
        // Quoting can double the length of a value.
        if text.len() > 2 * BYTES_MAX + 4 {
            return Err(MatcherError::TooLong);
        }
        let malformed = || MatcherError::Syntax(text.to_owned());
        let text = text.trim();
        if is_word(text) {
            return Self::new(ALERTNAME, Operator::Equal, text);
        }
        let (name, rest) = text.split_at(text.find(['=', '!']).ok_or_else(malformed)?);
        let split = |(symbol, operator)| Some((operator, rest.strip_prefix::<&str>(symbol)?.trim_start()));
        let (operator, value) = OPERATORS.into_iter().find_map(split).ok_or_else(malformed)?;
        let value = match value.strip_prefix('"') {
            Some(quoted) => unquote(quoted).ok_or_else(malformed)?,
            None => value.to_owned(),
        };
        Self::new(name.trim_end(), operator, &value)
    }
}

impl fmt::Display for Matcher {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let symbol = OPERATORS.iter().find(|(_, operator)| *operator == self.operator).map_or("", |found| found.0);
        write!(out, "{}{symbol}{}", self.name, quote(&self.value))
    }
}

impl TryFrom<String> for Matcher {
    type Error = MatcherError;

    fn try_from(text: String) -> Result<Self, MatcherError> {
        text.parse()
    }
}

impl From<Matcher> for String {
    fn from(matcher: Matcher) -> Self {
        matcher.to_string()
    }
}

/// Puts a label's value in double quotes.
pub(super) fn quote(value: &str) -> String {
    format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// Reads the text after an opening quote. An unknown escape, such as `\d`, keeps its backslash.
fn unquote(text: &str) -> Option<String> {
    let mut value = String::new();
    let mut letters = text.chars();
    loop {
        match letters.next()? {
            '"' => return letters.as_str().is_empty().then_some(value),
            '\\' => match letters.next()? {
                'n' => value.push('\n'),
                literal @ ('"' | '\\') => value.push(literal),
                other => value.extend(['\\', other]),
            },
            other => value.push(other),
        }
    }
}

pub(super) fn is_word(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|letter| letter.is_alphanumeric() || "_-.:/".contains(letter))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_matchers_of_a_request_share_a_budget() {
        let list = |count| Matcher::bounded(std::iter::repeat_n("a=~b{2000}", count).map(str::parse));
        assert!(list(2).is_ok());
        assert_eq!(list(3), Err(MatcherError::TooCostly(TooCostly)));
    }

    #[test]
    fn matchers_are_written_as_for_amtool() {
        let labels = Labels::from([(ALERTNAME.into(), "NodeDown".into()), ("node".into(), "n 1".into())]);
        for (text, expected) in [
            ("NodeDown", true),
            ("Node", false),
            ("node=n 1", true),
            (r#" node != "n 1" "#, false),
            (r#"node=~"n\s\d""#, true),
            ("node=~n", false),
            ("node!~n", true),
            ("absent=", true),
        ] {
            assert_eq!(text.parse::<Matcher>().unwrap().matches(&labels), expected, "{text}");
        }
        for text in ["", "=a", "a b", "a!b", r#"a="b"#, r#"a="b"c"#, "a=~("] {
            assert!(text.parse::<Matcher>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn the_text_of_a_matcher_parses_to_it(value in "[a\"\\\\\nn=~ é]{0,8}") {
            let matcher = Matcher::new("label", Operator::Equal, &value).unwrap();
            prop_assert_eq!(matcher.to_string().parse(), Ok(matcher));
        }
    }
}
