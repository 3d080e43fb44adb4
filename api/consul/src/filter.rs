//! The expressions of `?filter`, such as `"primary" in Service.Tags and Node.Meta.rack != "r1"`.
//!
//! An expression is evaluated on the JSON of each result. A selector that passes through a list
//! matches if any item matches.

mod parse;

use crate::reply::Error;
use serde::Serialize;
use serde_json::Value;
use std::time::{Duration, Instant};

/// The time for applying a filter to all results. Regular expressions could take minutes.
const APPLIED_WITHIN: Duration = Duration::from_secs(5);

/// A parsed filter, with the time at which it gives up. The empty one accepts everything.
#[derive(Debug, Default)]
pub(crate) struct Filter(Option<(Expression, Instant)>);

#[derive(Debug)]
enum Expression {
    Any(Vec<Self>),
    All(Vec<Self>),
    Not(Box<Self>),
    Match { selector: Vec<String>, test: Test, is_negated: bool },
}

#[derive(Debug)]
enum Test {
    Equals(String),
    /// A list has this item, a map has this key, or a text has this part.
    Contains(String),
    IsEmpty,
    Matches(regex_lite::Regex),
}

impl Filter {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        if text.trim().is_empty() {
            return Ok(Self(None));
        }
        parse::expression(text)
            .map(|expression| Self(Some((expression, Instant::now() + APPLIED_WITHIN))))
            .map_err(invalid)
    }

    /// Returns true if `item` passes. Fails if the expression does not fit the item's fields.
    pub(crate) fn accepts(&self, item: &impl Serialize) -> Result<bool, Error> {
        let Some((expression, deadline)) = &self.0 else { return Ok(true) };
        let value = serde_json::to_value(item).map_err(|error| Error::new(500, error))?;
        expression.evaluate(&value, *deadline).map_err(invalid)
    }

    /// Returns the items that pass.
    pub(crate) fn apply<T: Serialize>(&self, items: impl IntoIterator<Item = T>) -> Result<Vec<T>, Error> {
        let checked = items.into_iter().map(|item| Ok(self.accepts(&item)?.then_some(item)));
        checked.filter_map(Result::transpose).collect()
    }
}

/// Consul answers an invalid filter with this status and these first words.
fn invalid(reason: String) -> Error {
    Error::new(500, format!("Failed to create boolean expression evaluator: {reason}"))
}

impl Expression {
    /// Evaluates every part, so that a mistake shows whatever the other parts say.
    fn evaluate(&self, value: &Value, deadline: Instant) -> Result<bool, String> {
        match self {
            Self::Any(parts) => parts.iter().try_fold(false, |any, part| Ok(any | part.evaluate(value, deadline)?)),
            Self::All(parts) => parts.iter().try_fold(true, |all, part| Ok(all & part.evaluate(value, deadline)?)),
            Self::Not(part) => Ok(!part.evaluate(value, deadline)?),
            Self::Match { selector, test, is_negated } => {
                let in_time = || if Instant::now() < deadline { Ok(()) } else { Err("the filter takes too long") };
                in_time()?;
                let mut found = Vec::new();
                let name = || selector.join(".");
                select(value, "", selector, &mut found).ok_or_else(|| format!("Selector {:?} is not valid", name()))?;
                found.into_iter().try_fold(false, |any, value| {
                    in_time()?;
                    let passes =
                        test.passes(value).ok_or_else(|| format!("Invalid match for selector {:?}", name()))?;
                    Ok(any | (passes != *is_negated))
                })
            }
        }
    }
}

/// Adds the values at `path` below the field `parent`. Returns `None` for an unknown field.
fn select<'a>(value: &'a Value, parent: &str, path: &[String], found: &mut Vec<&'a Value>) -> Option<()> {
    // The keys of these maps are not fixed, and answers omit an empty map of addresses.
    let is_map = |name: &str| name.ends_with("Meta") || name.ends_with("TaggedAddresses");
    match (value, path) {
        (_, []) | (Value::Null, _) => found.push(value),
        (Value::Array(items), _) => return items.iter().try_for_each(|item| select(item, parent, path, found)),
        (Value::Object(fields), [name, rest @ ..]) => match fields.get(name) {
            Some(field) => return select(field, name, rest, found),
            None if is_map(parent) || name.ends_with("TaggedAddresses") => found.push(&Value::Null),
            None => return None,
        },
        _ => return None,
    }
    Some(())
}

impl Test {
    /// Returns `None` if the test does not apply to the type of `value`.
    fn passes(&self, value: &Value) -> Option<bool> {
        Some(match (self, value) {
            (test, Value::Null) => matches!(test, Self::IsEmpty),
            (Self::Equals(wanted), Value::String(text)) => wanted == text,
            (Self::Equals(wanted), Value::Number(number)) => number.as_i64() == Some(wanted.parse().ok()?),
            (Self::Equals(wanted), Value::Bool(flag)) => wanted.parse::<bool>().ok()? == *flag,
            (Self::Contains(part), Value::String(text)) => text.contains(part),
            (Self::Contains(item), Value::Array(items)) => items.iter().any(|own| own == item),
            (Self::Contains(key), Value::Object(map)) => map.contains_key(key),
            (Self::IsEmpty, Value::String(text)) => text.is_empty(),
            (Self::IsEmpty, Value::Array(items)) => items.is_empty(),
            (Self::IsEmpty, Value::Object(map)) => map.is_empty(),
            (Self::Matches(pattern), Value::String(text)) => pattern.is_match(text),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn accepts(text: &str) -> Result<bool, Error> {
        let item = json!({
            "Service": {"Service": "web", "Tags": ["a", "b c"], "Port": 81, "Meta": {"k": "v", "x-y": "1"}, "On": false},
            "Node": {"Meta": null},
            "Checks": [{"Status": "passing"}, {"Status": "warning"}],
        });
        Filter::parse(text)?.accepts(&item)
    }

    #[test]
    fn expressions_select_as_in_consul() {
        for text in [
            "",
            "Service.Service==web",
            r#"Service.Meta["x-y"] == "1" and Service.Meta.absent != "a""#,
            "Checks.Status == passing and Checks.Status != passing",
            "k in Service.Meta and we in Service.Service and `b c` in Service.Tags",
            "z not in Service.Tags and Service.Tags not contains z and Service.Tags contains a",
            r#"Service.Port == 81 and Service.Port == "81" and Service.On == false"#,
            r#"Service.Service matches "^\\w" and Service.Service not matches `^e`"#,
            "Service.Port == 1 and Service.Port == 2 or Service.Tags is not empty",
            "not Service.Tags is empty and (Service.Port == 1 or Node.Meta is empty)",
        ] {
            assert_eq!(accepts(text), Ok(true), "{text}");
        }
        for text in
            [r#"Service.Meta.absent == """#, "Node.Meta.a == b", "Checks.Status == critical", "not (a in Service.Tags)"]
        {
            assert_eq!(accepts(text), Ok(false), "{text}");
        }
    }

    #[test]
    fn the_regular_expressions_of_a_filter_share_a_budget() {
        let filter = |count| parse::expression(&vec!["a matches `b{500}`"; count].join(" or "));
        assert!(filter(7).is_ok() && filter(8).is_err());
    }

    #[test]
    fn a_slow_filter_gives_up() {
        let filter = Filter(Some((parse::expression("a == b").unwrap(), Instant::now())));
        assert!(filter.accepts(&json!({"a": "b"})).unwrap_err().text.ends_with("too long"));
    }

    #[test]
    fn mistakes_are_refused() {
        let deep = format!("{}a in Service.Tags", "not ".repeat(parse::DEPTH_MAX + 1));
        for text in [
            "Service.Port == 81 or Foo == 1",
            "Service.Port == x",
            "Service.Tags == a",
            "Service.Port is empty",
            "Service.Service ==",
            "Service.Service == \"web",
            "(Service.Port == 81",
            "Service.Port == 81 Service.Port == 81",
            "Service.Service matches `(`",
            "Service..Port == 81",
            &deep,
        ] {
            assert!(accepts(text).is_err(), "{text}");
        }
    }
}
