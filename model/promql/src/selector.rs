//! PromQL's instant vector selector, such as `name{label="value",other=~"a|b"}`.

pub use crate::pattern::REGEX_BUDGET;

use crate::pattern::{Pattern, control};
use crate::series::{Labels, NAME};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use text::regex::Cost;

/// The longest selector, and the longest query. An alternation of 1,000 container ids fits.
pub(crate) const MAX_BYTES: usize = 64 * 1024;
/// The most matchers in a selector. It bounds the memory of the regular expressions.
const MAX_MATCHERS: usize = 32;
/// The characters that start and end a string.
pub(crate) const QUOTES: [char; 3] = ['"', '\'', '`'];

/// A set of conditions on the labels of a series. It is serialized as its text.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String")]
pub struct Selector {
    matchers: Vec<Matcher>,
}

/// The comparison between a label and the value in a selector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `=~`: the regular expression matches the whole value.
    Matches,
    /// `!~`
    NotMatches,
}

/// The reason why a text is not a selector.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    #[error("invalid selector: expected {expected} at character {position}; write name{{label=\"value\"}}")]
    Syntax { expected: &'static str, position: usize },
    #[error("invalid selector: failed to compile the regular expression for `{label}`: {cause}")]
    Regex { label: String, cause: String },
    #[error("invalid selector: it would match every series; name a metric or give a label a value")]
    Everything,
    #[error("invalid selector: it has more than {MAX_BYTES} bytes or {MAX_MATCHERS} conditions")]
    TooLong,
    #[error("invalid selector: it names the metric both before and inside the braces")]
    NamedTwice,
}

impl Selector {
    /// Returns the selector of all series of the metric `name`.
    pub fn metric(name: &str) -> Self {
        Self { matchers: Vec::new() }.with(NAME, name)
    }

    /// Adds the condition that `label` equals `value`.
    #[must_use]
    pub fn with(mut self, label: &str, value: &str) -> Self {
        let label = label.to_owned();
        let value = value.to_owned();
        self.matchers.push(Matcher { label, operator: Operator::Equal, value, pattern: None });
        self
    }

    /// Adds any condition on `label`.
    ///
    /// # Errors
    /// [`SelectorError`] if the regular expression is invalid or there are too many conditions.
    pub fn and(mut self, label: &str, operator: Operator, value: &str) -> Result<Self, SelectorError> {
        if self.matchers.len() >= MAX_MATCHERS {
            return Err(SelectorError::TooLong);
        }
        let pattern = match operator {
            Operator::Equal | Operator::NotEqual => None,
            Operator::Matches | Operator::NotMatches => Some(
                Pattern::new(value, self.cost())
                    .map_err(|cause| SelectorError::Regex { label: label.to_owned(), cause })?,
            ),
        };
        self.matchers.push(Matcher { label: label.to_owned(), operator, value: value.to_owned(), pattern });
        Ok(self)
    }

    /// Returns the name of the metric, if the selector allows only one.
    pub fn name(&self) -> Option<&str> {
        let is_name = |matcher: &&Matcher| matcher.label == NAME && matcher.operator == Operator::Equal;
        self.matchers.iter().find(is_name).map(|matcher| matcher.value.as_str())
    }

    /// Returns true if a series with `labels` meets all conditions.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.matches_with(|label| labels.get(label).map_or("", String::as_str))
    }

    /// Returns true if `value` meets all conditions on `label`. With the label `node`, this tells
    /// which nodes a query must ask.
    pub fn allows(&self, label: &str, value: &str) -> bool {
        self.matchers.iter().filter(|matcher| matcher.label == label).all(|matcher| matcher.accepts(value))
    }

    /// Tests a series whose labels `value_of` looks up. An absent label has the empty value.
    pub fn matches_with<'a>(&self, value_of: impl Fn(&str) -> &'a str) -> bool {
        // Regular expressions come last, so that they never search the labels of another project.
        let part = |late| self.matchers.iter().filter(move |matcher| matcher.is_regex() == late);
        part(false).chain(part(true)).all(|matcher| matcher.accepts(value_of(&matcher.label)))
    }

    /// Returns the label, the operator and the value of each condition.
    pub fn conditions(&self) -> impl Iterator<Item = (&str, Operator, &str)> {
        self.matchers.iter().map(|matcher| (matcher.label.as_str(), matcher.operator, matcher.value.as_str()))
    }

    /// Returns the number of compiled regular expressions.
    pub fn regexes(&self) -> usize {
        self.matchers.iter().filter(|matcher| matcher.is_regex()).count()
    }

    /// Returns the cost of the compiled regular expressions.
    pub fn cost(&self) -> Cost {
        self.matchers.iter().fold(Cost::default(), |sum, matcher| match &matcher.pattern {
            Some(Pattern::Regex(_, cost)) => sum.plus(*cost),
            _ => sum,
        })
    }

    /// Completes the conditions in braces by the `name` before them.
    pub(crate) fn named(self, name: Option<&str>) -> Result<Self, SelectorError> {
        let Some(name) = name else {
            return if self.matches_with(|_| "") { Err(SelectorError::Everything) } else { Ok(self) };
        };
        if self.matchers.iter().any(|matcher| matcher.label == NAME) {
            return Err(SelectorError::NamedTwice);
        }
        let mut selector = Self::metric(name);
        selector.matchers.extend(self.matchers);
        Ok(selector)
    }
}

impl FromStr for Selector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, SelectorError> {
        if text.len() > MAX_BYTES {
            return Err(SelectorError::TooLong);
        }
        Parser { text, rest: text }.selector()
    }
}

impl TryFrom<String> for Selector {
    type Error = SelectorError;

    fn try_from(text: String) -> Result<Self, SelectorError> {
        text.parse()
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> Self {
        selector.to_string()
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut matchers = self.matchers.as_slice();
        if let [first, rest @ ..] = matchers
            && (first.label.as_str(), first.operator) == (NAME, Operator::Equal)
            && !first.value.is_empty()
            && name_length(&first.value, true) == first.value.len()
            && rest.iter().all(|matcher| matcher.label != NAME)
        {
            out.write_str(&first.value)?;
            matchers = rest;
        }
        for (index, Matcher { label, operator, value, pattern: _ }) in matchers.iter().enumerate() {
            out.write_str(if index == 0 { "{" } else { "," })?;
            if !label.is_empty() && name_length(label, false) == label.len() {
                out.write_str(label)?;
            } else {
                write_quoted(out, label)?;
            }
            out.write_str(operator.symbol())?;
            write_quoted(out, value)?;
        }
        if matchers.is_empty() { Ok(()) } else { out.write_str("}") }
    }
}

impl Operator {
    /// All operators, ordered so that no symbol follows one of its prefixes.
    const ALL: [Self; 4] = [Self::Matches, Self::NotMatches, Self::NotEqual, Self::Equal];

    fn symbol(self) -> &'static str {
        match self {
            Self::Equal => "=",
            Self::NotEqual => "!=",
            Self::Matches => "=~",
            Self::NotMatches => "!~",
        }
    }
}

#[derive(Debug, Clone)]
struct Matcher {
    label: String,
    operator: Operator,
    value: String,
    pattern: Option<Pattern>,
}

impl Matcher {
    fn is_regex(&self) -> bool {
        matches!(self.pattern, Some(Pattern::Regex(..)))
    }

    fn accepts(&self, value: &str) -> bool {
        let found = self.pattern.as_ref().map_or_else(|| self.value == value, |pattern| pattern.matches(value));
        found == matches!(self.operator, Operator::Equal | Operator::Matches)
    }
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Self) -> bool {
        (&self.label, self.operator, &self.value) == (&other.label, other.operator, &other.value)
    }
}

impl Eq for Matcher {}

pub(crate) fn write_quoted(out: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    write!(out, "\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// Returns the number of the character of `text` at which its end `rest` starts.
pub(crate) fn position(text: &str, rest: &str) -> usize {
    text.chars().count() - rest.chars().count() + 1
}

/// Returns the length of the name at the start of `text`. Only metric names may contain colons.
fn name_length(text: &str, metric: bool) -> usize {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return 0;
    }
    text.bytes().take_while(|&byte| byte.is_ascii_alphanumeric() || byte == b'_' || (metric && byte == b':')).count()
}

/// Reads the parts that selectors and queries have in common.
pub(crate) struct Parser<'a> {
    pub(crate) text: &'a str,
    /// The end of `text` that has not been read yet.
    pub(crate) rest: &'a str,
}

impl<'a> Parser<'a> {
    fn selector(mut self) -> Result<Selector, SelectorError> {
        let name = self.name(true);
        let conditions = match name {
            _ if self.take("{") => self.conditions()?,
            Some(_) => Selector::default(),
            None => return Err(self.expected("a metric name or {")),
        };
        self.skip_space();
        if !self.rest.is_empty() {
            return Err(self.expected("the end (functions, operators and ranges are not supported)"));
        }
        conditions.named(name)
    }

    /// Reads the conditions after a `{`, and the `}`.
    pub(crate) fn conditions(&mut self) -> Result<Selector, SelectorError> {
        let mut selector = Selector::default();
        while !self.take("}") {
            let is_quoted = self.rest.starts_with(QUOTES);
            let label = if is_quoted { Some(self.string()?) } else { self.name(false).map(str::to_owned) };
            let label = label.ok_or_else(|| self.expected("a label name"))?;
            selector = match Operator::ALL.into_iter().find(|operator| self.take(operator.symbol())) {
                Some(operator) => selector.and(&label, operator, &self.string()?)?,
                None if is_quoted => selector.and(NAME, Operator::Equal, &label)?,
                None => return Err(self.expected("=, !=, =~ or !~")),
            };
            if !self.take(",") && !self.rest.starts_with('}') {
                return Err(self.expected("a comma or }"));
            }
        }
        Ok(selector)
    }

    /// Skips white space and comments.
    pub(crate) fn skip_space(&mut self) {
        self.rest = self.rest.trim_start();
        while self.rest.starts_with('#') {
            self.rest = self.rest.split_once(['\n', '\r']).map_or("", |(_, rest)| rest.trim_start());
        }
    }

    pub(crate) fn take(&mut self, token: &str) -> bool {
        self.skip_space();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    pub(crate) fn name(&mut self, metric: bool) -> Option<&'a str> {
        self.skip_space();
        let (name, rest) = self.rest.split_at(name_length(self.rest, metric));
        self.rest = rest;
        Some(name).filter(|name| !name.is_empty())
    }

    fn next(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let next = characters.next();
        self.rest = characters.as_str();
        next
    }

    pub(crate) fn string(&mut self) -> Result<String, SelectorError> {
        self.skip_space();
        if !self.rest.starts_with(QUOTES) {
            return Err(self.expected("a value in quotes"));
        }
        let quote = self.next();
        let mut value = Vec::new();
        loop {
            match self.next().ok_or_else(|| self.expected("a closing quote"))? {
                end if Some(end) == quote => return String::from_utf8(value).map_err(|_| self.expected("valid UTF-8")),
                '\\' if quote != Some('`') => {
                    let escaped = self.escape(&mut value);
                    escaped.ok_or_else(|| self.expected("an escape sequence (a backslash is \\\\)"))?;
                }
                other => value.extend(other.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
    }

    /// Reads one of Go's escape sequences after its backslash.
    fn escape(&mut self, value: &mut Vec<u8>) -> Option<()> {
        match self.next()? {
            literal @ ('\\' | '"' | '\'') => value.push(u8::try_from(literal).ok()?),
            'b' => value.push(8),
            'x' => value.push(u8::try_from(self.digits(0, 2, 16)?).ok()?),
            first @ '0'..='7' => value.push(u8::try_from(self.digits(first.to_digit(8)?, 2, 8)?).ok()?),
            letter @ ('u' | 'U') => {
                let code = self.digits(0, if letter == 'u' { 4 } else { 8 }, 16)?;
                value.extend(char::from_u32(code)?.encode_utf8(&mut [0; 4]).bytes());
            }
            letter => value.push(control(letter)?),
        }
        Some(())
    }

    fn digits(&mut self, first: u32, count: usize, radix: u32) -> Option<u32> {
        (0..count).try_fold(first, |code, _| Some(code * radix + self.next()?.to_digit(radix)?))
    }

    fn expected(&self, expected: &'static str) -> SelectorError {
        SelectorError::Syntax { expected, position: position(self.text, self.rest) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn operators_follow_promql() {
        let labels = Labels::from([(NAME.into(), "up".into()), ("job".into(), "web\n1".into())]);
        for (text, expected) in [
            ("up", true),
            (" up { } ", true),
            ("down", false),
            (r#"up{job="web\n1",}"#, true),
            (r#"up{job!='web\x0a1'}"#, false),
            (r#"up{job=~"web"}"#, false),
            (r#"{job=~"db|web.*"}"#, true),
            (r"up{job!~`web\s\d`}", false),
            (r#"up{absent=""}"#, true),
            ("{'up', # comment\n 'job'='web\\0121'}", true),
            (r#"{__name__=~"u.",absent!="x"}"#, true),
        ] {
            assert_eq!(text.parse::<Selector>().unwrap().matches(&labels), expected, "{text}");
        }
    }

    #[test]
    fn errors_name_the_mistake() {
        for (text, expected) in [
            ("", "a metric name"),
            ("rate(up[1m])", "functions, operators and ranges are not supported) at character 5"),
            ("up{job=web}", "a value in quotes"),
            (r#"up{a="1" b="2"}"#, "a comma"),
            (r#"up{a="\d"}"#, "an escape sequence"),
            (r#"up{a=~"x)|(y"}"#, "regular expression for `a`"),
            (r#"{a=~".*"}"#, "every series"),
            (r#"up{"up"}"#, "both before and inside"),
        ] {
            let error = text.parse::<Selector>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn the_text_of_a_selector_parses_to_it(name in "[a-z: 1]{1,4}", value in "[a\"\\\\\n'`é{},]{0,8}") {
            let selector = Selector::metric(&name).with(&name, &value);
            prop_assert_eq!(selector.to_string().parse(), Ok(selector));
        }

        #[test]
        fn no_text_panics(text in r#"a?\{?[a=~!"'`\\xuUé1,} ]{0,12}"#) {
            let _ = text.parse::<Selector>();
        }
    }
}
