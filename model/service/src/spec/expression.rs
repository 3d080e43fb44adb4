//! Parses placement constraints (`node.labels.disk == ssd`) and spread preferences (`node.site`).
//! The module `placement` evaluates them.

use regex_lite::{Regex, RegexBuilder};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};
use text::regex::{Budget, Cost, TooCostly};
use thiserror::Error;

/// Maximum length of a placement constraint. The limit bounds the cost of evaluating it for every
/// node.
const EXPRESSION_BYTES_MAX: usize = 1_024;
/// The budget for all regular expressions of one spec, which every node evaluates.
const REGEX_BUDGET: Budget = Budget::lite(2_048);
/// A second bound on one compiled regular expression, which does not rely on the estimate.
const REGEX_BYTES_MAX: usize = 256 << 10;
/// Maximum number of results that a regular expression keeps: one for each node of a large mesh.
const RESULTS_MAX: usize = 2_048;

/// Property of a node that an expression compares.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    /// `node.id`
    Id,
    /// `node.name` or `node.hostname`
    Name,
    /// `node.site`
    Site,
    /// `node.role`. A member is both manager and worker, so a role constraint always holds for it.
    Role,
    /// `node.platform.os`
    Os,
    /// `node.platform.arch`
    Arch,
    /// `node.labels.KEY` or `engine.labels.KEY`
    Label(String),
}

impl FromStr for Field {
    type Err = ExpressionError;
    fn from_str(text: &str) -> Result<Self, ExpressionError> {
        let label = text.strip_prefix("node.labels.").or_else(|| text.strip_prefix("engine.labels."));
        match (text, label) {
            (_, Some(key)) if !key.is_empty() => Ok(Self::Label(key.to_owned())),
            ("node.id", _) => Ok(Self::Id),
            ("node.name" | "node.hostname", _) => Ok(Self::Name),
            ("node.site", _) => Ok(Self::Site),
            ("node.role", _) => Ok(Self::Role),
            ("node.platform.os", _) => Ok(Self::Os),
            ("node.platform.arch", _) => Ok(Self::Arch),
            _ => Err(ExpressionError { text: text.to_owned(), reason: FIELDS }),
        }
    }
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id => f.write_str("node.id"),
            Self::Name => f.write_str("node.name"),
            Self::Site => f.write_str("node.site"),
            Self::Role => f.write_str("node.role"),
            Self::Os => f.write_str("node.platform.os"),
            Self::Arch => f.write_str("node.platform.arch"),
            Self::Label(key) => write!(f, "node.labels.{key}"),
        }
    }
}

const FIELDS: &str =
    "expected node.id, node.name, node.site, node.role, node.platform.os, node.platform.arch or node.labels.KEY";
const OPERATORS: &str = "expected FIELD OP VALUE with == != < <= > >= =~ !~ in, or FIELD is_set";

/// An error from parsing a placement expression.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{text:?}: {reason}")]
pub struct ExpressionError {
    pub text: String,
    pub reason: &'static str,
}

/// The operator and operand of a constraint.
#[derive(Debug, Clone)]
pub(crate) enum Test {
    Equal(String),
    Differ(String),
    Order(&'static str, String),
    Match(Arc<Pattern>),
    NoMatch(Arc<Pattern>),
    /// A regular expression beyond the budget, which an earlier build stored.
    TooCostly,
    In(Vec<String>),
    IsSet,
}

/// A regular expression. It keeps its results instead of its compiled form, because the scheduler
/// tests the same few values for each replica, and holds many services and revisions.
#[derive(Debug)]
pub(crate) struct Pattern {
    text: String,
    results: Mutex<BTreeMap<String, bool>>,
}

impl Pattern {
    fn compile(&self) -> Option<Regex> {
        RegexBuilder::new(&self.text).size_limit(REGEX_BYTES_MAX).build().ok()
    }

    pub(crate) fn is_match(&self, value: &str) -> bool {
        let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = results.get(value) {
            return *known;
        }
        if results.len() >= RESULTS_MAX {
            results.clear();
        }
        let found = self.compile().is_some_and(|regex| regex.is_match(value));
        results.insert(value.to_owned(), found);
        found
    }
}

/// A placement constraint: a node property and a condition on it.
#[derive(Debug, Clone)]
pub struct Constraint {
    pub(crate) field: Field,
    pub(crate) test: Test,
    shown: String,
}

impl PartialEq for Constraint {
    fn eq(&self, other: &Self) -> bool {
        self.shown == other.shown
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}

impl FromStr for Constraint {
    type Err = ExpressionError;

    fn from_str(text: &str) -> Result<Self, ExpressionError> {
        let mut budget = REGEX_BUDGET;
        let constraint = Self::parse(text, &mut budget)?;
        constraint.check_cost().map(|()| constraint)
    }
}

impl Constraint {
    /// Parses the constraints of one spec. A user's input also needs [`Self::check_cost`].
    pub(super) fn parse_all(texts: &[String]) -> Result<Vec<Self>, ExpressionError> {
        let mut budget = REGEX_BUDGET;
        texts.iter().map(|text| Self::parse(text, &mut budget)).collect()
    }

    /// Fails if the regular expression did not fit the budget.
    pub(super) fn check_cost(&self) -> Result<(), ExpressionError> {
        match self.test {
            Test::TooCostly => Err(ExpressionError { text: self.shown.clone(), reason: TooCostly::REASON }),
            _ => Ok(()),
        }
    }

    fn parse(text: &str, budget: &mut Budget) -> Result<Self, ExpressionError> {
        let fail = |reason| ExpressionError { text: text.to_owned(), reason };
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(ExpressionError { text: text.chars().take(40).collect(), reason: "longer than 1024 bytes" });
        }
        let trimmed = text.trim();
        let end = trimmed.find(|c: char| c.is_whitespace() || "=!<>~".contains(c)).unwrap_or(trimmed.len());
        let (field, rest) = trimmed.split_at(end);
        let field: Field = lower_case(field).parse().map_err(|_| fail(FIELDS))?;
        let rest = rest.trim();
        if rest == "is_set" {
            let shown = format!("{field} is_set");
            return Ok(Self { field, test: Test::IsSet, shown });
        }
        let operator = ["==", "!=", "<=", ">=", "=~", "!~", "<", ">"].into_iter().find(|op| rest.starts_with(op));
        let list = rest.strip_prefix("in").filter(|after| after.starts_with([' ', '(']));
        if let Some(list) = list {
            let values = list_values(list.trim()).ok_or_else(|| fail("expected in (A, B, …)"))?;
            let shown = format!("{field} in ({})", values.join(", "));
            return Ok(Self { field, test: Test::In(values), shown });
        }
        let operator = operator.ok_or_else(|| fail(OPERATORS))?;
        let value = unquoted(rest[operator.len()..].trim()).to_owned();
        if value.is_empty() {
            return Err(fail("expected a value after the operator"));
        }
        if field == Field::Role && !(matches!(operator, "==" | "!=") && matches!(value.as_str(), "manager" | "worker"))
        {
            return Err(fail("node.role is compared with manager or worker, by == or !=; a member is both"));
        }
        let arch = oci_architecture(&value).filter(|_| field == Field::Arch && matches!(operator, "==" | "!="));
        let value = arch.map_or(value, str::to_owned);
        let shown = format!("{field} {operator} {value}");
        let regex = |text: String| {
            let pattern = Pattern { text, results: Mutex::default() };
            pattern.compile().map(|_| Arc::new(pattern)).ok_or_else(|| fail("not a regular expression"))
        };
        let test = match operator {
            "==" => Test::Equal(value),
            "!=" => Test::Differ(value),
            "=~" | "!~" if budget.spend(Cost::of(&value)).is_err() => Test::TooCostly,
            "=~" => Test::Match(regex(value)?),
            "!~" => Test::NoMatch(regex(value)?),
            other => Test::Order(other, value),
        };
        Ok(Self { field, test, shown })
    }
}

/// Converts a field to lower case, except for the key of a label. Docker ignores the case too.
fn lower_case(field: &str) -> String {
    let lower = field.to_ascii_lowercase();
    match ["node.labels.", "engine.labels."].into_iter().find(|prefix| lower.starts_with(prefix)) {
        Some(prefix) => format!("{prefix}{}", &field[prefix.len()..]),
        None => lower,
    }
}

/// Translates an architecture from the notation of `uname -m`, which docker uses in constraints.
#[must_use]
pub fn oci_architecture(name: &str) -> Option<&'static str> {
    match name {
        "x86_64" => Some("amd64"),
        "aarch64" => Some("arm64"),
        _ => None,
    }
}

fn list_values(text: &str) -> Option<Vec<String>> {
    let inner = text.strip_prefix('(')?.strip_suffix(')')?;
    let values: Vec<String> = inner.split(',').map(|value| unquoted(value.trim()).to_owned()).collect();
    values.iter().all(|value| !value.is_empty()).then_some(values)
}

fn unquoted(text: &str) -> &str {
    let inside = |quote: char| text.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote));
    inside('"').or_else(|| inside('\'')).unwrap_or(text)
}

/// A node attribute across whose values instances are spread evenly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preference(pub(crate) Field);

impl FromStr for Preference {
    type Err = ExpressionError;
    /// Parses a preference written either as `node.site` or in docker's form, `spread=node.site`.
    fn from_str(text: &str) -> Result<Self, ExpressionError> {
        let field = text.trim().strip_prefix("spread=").unwrap_or_else(|| text.trim());
        field.parse().map(Self)
    }
}

impl fmt::Display for Preference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "spread={}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_constraints_are_rejected() {
        for text in
            ["", "node.color == x", "node.site", "node.site ==", "node.site ~~ x", "node.name =~ (", "node.site in dc1"]
        {
            assert!(text.parse::<Constraint>().is_err(), "{text}");
        }
        assert!("x".repeat(2000).parse::<Constraint>().is_err());
    }

    #[test]
    fn the_regular_expressions_of_a_spec_share_a_budget() {
        assert_eq!("node.name =~ a{2100}".parse::<Constraint>().unwrap_err().reason, TooCostly::REASON);
        let mut spec = crate::ServiceSpec::new("web", "nginx");
        spec.placement.constraints = vec!["node.name !~ a{900}".to_owned(); 2];
        assert!(spec.clone().accept_new().is_ok());
        spec.placement.constraints.push("node.name !~ b{900}".to_owned());
        assert!(spec.clone().accept_new().unwrap_err().reason.ends_with(TooCostly::REASON));
        let stored = spec.accept().unwrap();
        assert!(matches!(stored.constraints[2].test, Test::TooCostly));
    }

    #[test]
    fn both_spellings_are_read() {
        assert_eq!("node.site".parse::<Preference>().unwrap(), "spread=node.site".parse().unwrap());
        assert!("spread=site".parse::<Preference>().is_err());
    }
}
