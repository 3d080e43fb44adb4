//! PromQL's instant vector selector, such as `name{label="value",other=~"a|b"}`.

use crate::series::{Labels, NAME};
use regex::{Regex, RegexBuilder};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The longest selector. An alternation of 200 container ids fits.
const MAX_BYTES: usize = 16 * 1024;
/// The most matchers in a selector. With [`MAX_REGEX_BYTES`], it bounds a selector's memory.
const MAX_MATCHERS: usize = 16;
/// The largest compiled regular expression.
const MAX_REGEX_BYTES: usize = 512 * 1024;

/// A set of conditions on the labels of a series. It is serialized as its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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
        self.matchers.push(Matcher { label, operator: Operator::Equal, value, regex: None });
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
        let regex = match operator {
            Operator::Equal | Operator::NotEqual => None,
            Operator::Matches | Operator::NotMatches => Some(
                anchored(value)
                    .map_err(|cause| SelectorError::Regex { label: label.to_owned(), cause: cause.to_string() })?,
            ),
        };
        self.matchers.push(Matcher { label: label.to_owned(), operator, value: value.to_owned(), regex });
        Ok(self)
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
    pub(crate) fn matches_with<'a>(&self, value_of: impl Fn(&str) -> &'a str) -> bool {
        self.matchers.iter().all(|matcher| matcher.accepts(value_of(&matcher.label)))
    }
}

impl FromStr for Selector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, SelectorError> {
        if text.len() > MAX_BYTES {
            return Err(SelectorError::TooLong);
        }
        let selector = Parser { text, rest: text }.selector()?;
        if selector.matches_with(|_| "") { Err(SelectorError::Everything) } else { Ok(selector) }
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
        {
            out.write_str(&first.value)?;
            matchers = rest;
        }
        for (index, Matcher { label, operator, value, regex: _ }) in matchers.iter().enumerate() {
            let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            write!(out, "{}{label}{}\"{value}\"", if index == 0 { '{' } else { ',' }, operator.symbol())?;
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
    regex: Option<Regex>,
}

impl Matcher {
    fn accepts(&self, value: &str) -> bool {
        let found = self.regex.as_ref().map_or_else(|| self.value == value, |regex| regex.is_match(value));
        found == matches!(self.operator, Operator::Equal | Operator::Matches)
    }
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Self) -> bool {
        (&self.label, self.operator, &self.value) == (&other.label, other.operator, &other.value)
    }
}

impl Eq for Matcher {}

fn anchored(pattern: &str) -> Result<Regex, regex::Error> {
    let build = |text: &str| {
        let mut builder = RegexBuilder::new(text);
        builder.dot_matches_new_line(true).size_limit(MAX_REGEX_BYTES).dfa_size_limit(MAX_REGEX_BYTES).build()
    };
    // Unbalanced parentheses could close the group around the pattern, so check it alone first.
    build(pattern)?;
    build(&format!("^(?:{pattern})$"))
}

/// Returns the length of the name at the start of `text`. Only metric names may contain colons.
fn name_length(text: &str, metric: bool) -> usize {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return 0;
    }
    text.bytes().take_while(|&byte| byte.is_ascii_alphanumeric() || byte == b'_' || (metric && byte == b':')).count()
}

struct Parser<'a> {
    text: &'a str,
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn selector(mut self) -> Result<Selector, SelectorError> {
        let name = self.name(true);
        let mut selector = name.map_or_else(|| Selector { matchers: Vec::new() }, Selector::metric);
        if self.take("{") {
            while !self.take("}") {
                let label = self.name(false).ok_or_else(|| self.expected("a label name"))?;
                let operator = Operator::ALL.into_iter().find(|operator| self.take(operator.symbol()));
                let operator = operator.ok_or_else(|| self.expected("=, !=, =~ or !~"))?;
                selector = selector.and(label, operator, &self.string()?)?;
                if !self.take(",") && !self.rest.starts_with('}') {
                    return Err(self.expected("a comma or }"));
                }
            }
        } else if name.is_none() {
            return Err(self.expected("a metric name or {"));
        }
        self.rest = self.rest.trim_start();
        if self.rest.is_empty() {
            Ok(selector)
        } else {
            Err(self.expected("the end (functions, operators and ranges are not supported)"))
        }
    }

    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn name(&mut self, metric: bool) -> Option<&'a str> {
        let text = self.rest.trim_start();
        let (name, rest) = text.split_at(name_length(text, metric));
        self.rest = rest;
        Some(name).filter(|name| !name.is_empty())
    }

    fn next(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let next = characters.next();
        self.rest = characters.as_str();
        next
    }

    fn string(&mut self) -> Result<String, SelectorError> {
        let quote = ["\"", "'", "`"].into_iter().find(|quote| self.take(quote));
        let quote = quote.ok_or_else(|| self.expected("a value in quotes"))?;
        let mut value = String::new();
        loop {
            match self.next().ok_or_else(|| self.expected("a closing quote"))? {
                end if quote.starts_with(end) => return Ok(value),
                '\\' if quote != "`" => {
                    let escaped = self.escape();
                    value.push(escaped.ok_or_else(|| self.expected("an escape sequence (a backslash is \\\\)"))?);
                }
                other => value.push(other),
            }
        }
    }

    fn escape(&mut self) -> Option<char> {
        let digits = match self.next()? {
            'n' => return Some('\n'),
            'r' => return Some('\r'),
            't' => return Some('\t'),
            literal @ ('\\' | '"' | '\'') => return Some(literal),
            'x' => 2,
            'u' => 4,
            'U' => 8,
            _ => return None,
        };
        char::from_u32((0..digits).try_fold(0, |code, _| Some(code * 16 + self.next()?.to_digit(16)?))?)
    }

    fn expected(&self, expected: &'static str) -> SelectorError {
        let position = self.text.chars().count() - self.rest.chars().count() + 1;
        SelectorError::Syntax { expected, position }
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
        ] {
            let error = text.parse::<Selector>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn the_text_of_a_selector_parses_to_it(name in "[a-z: 1]{1,4}", value in "[a\"\\\\\n'`é{},]{0,8}") {
            let selector = Selector::metric(&name).with("label", &value);
            prop_assert_eq!(selector.to_string().parse(), Ok(selector));
        }

        #[test]
        fn no_text_panics(text in r#"a?\{?[a=~!"'`\\xuUé1,} ]{0,12}"#) {
            let _ = text.parse::<Selector>();
        }
    }
}
