//! Expands `$NAME` and `${NAME…}` in the values of compose files and env files.
//!
//! Source: the Compose specification, chapter "Interpolation".

use crate::Report;
use serde::Serialize;
use std::collections::BTreeMap;
use yaml::{Node, Place, Value};

/// Maximum nesting of `${A:-${B:-…}}`. It bounds the recursion.
const DEPTH_MAX: usize = 32;
/// Maximum size of an expanded value. Without a limit, an env file in which each variable contains
/// the previous one twice would expand to an exponential size.
const BYTES_MAX: usize = 1 << 20;

/// A function that returns the value of a variable, or `None` if it is not set.
pub(crate) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Expands the variables in every string of `root`. Keys are left as they are.
pub(crate) fn expand_tree(root: &mut Node, lookup: Lookup<'_>, report: &mut Report) {
    root.visit_scalars(&mut |node| {
        if let Value::Text(text) = &mut node.value
            && text.contains('$')
        {
            *text = expand(text, &node.place, lookup, report);
        }
    });
}

/// Expands the variables in `text`, and reports problems at `place`.
pub(crate) fn expand(text: &str, place: &Place, lookup: Lookup<'_>, report: &mut Report) -> String {
    Expander { place, lookup, report }.expand(text, 0)
}

/// A variable that a compose file uses, as `compose config --variables` lists it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Variable {
    pub name: String,
    /// The text after `:-` or `-`.
    pub default_value: String,
    /// The text after `:+` or `+`.
    pub presence_value: String,
    /// True if the file uses the variable with `:?` or `?`.
    pub required: bool,
}

/// Returns the variables that `documents` use, by name.
#[must_use]
pub fn variables(mut documents: Vec<Node>) -> BTreeMap<String, Variable> {
    let mut found = BTreeMap::new();
    for document in &mut documents {
        document.visit_scalars(&mut |node| collect(node.text().unwrap_or_default(), 0, &mut found));
    }
    found
}

fn collect(mut text: &str, depth: usize, found: &mut BTreeMap<String, Variable>) {
    while let Some((part, rest)) = next_part(text).filter(|_| depth < DEPTH_MAX) {
        text = rest;
        let Part::Variable { name, operator, argument } = part else { continue };
        let variable: &mut Variable = found.entry(name.to_owned()).or_default();
        name.clone_into(&mut variable.name);
        match operator.trim_start_matches(':') {
            "-" => argument.clone_into(&mut variable.default_value),
            "+" => argument.clone_into(&mut variable.presence_value),
            "?" => variable.required = true,
            _ => {}
        }
        collect(argument, depth + 1, found);
    }
}

enum Part<'a> {
    Literal(&'a str),
    /// `operator` is empty, or one of `-`, `+` and `?` with an optional `:` in front.
    Variable {
        name: &'a str,
        operator: &'a str,
        argument: &'a str,
    },
    /// A `${` that does not start a valid expression.
    Invalid,
}

/// Splits the first part off `text`. Returns `None` if `text` is empty.
fn next_part(text: &str) -> Option<(Part<'_>, &str)> {
    let Some(rest) = text.strip_prefix('$') else {
        let (literal, rest) = text.split_at(text.find('$').unwrap_or(text.len()));
        return (!text.is_empty()).then_some((Part::Literal(literal), rest));
    };
    if let Some(inner) = rest.strip_prefix('{') {
        return Some(braced(inner).unwrap_or((Part::Invalid, "")));
    }
    Some(match split_name(rest) {
        // `$$` is an escaped `$`. A `$` without a name, as in `$1`, stands for itself.
        ("", _) => (Part::Literal("$"), rest.strip_prefix('$').unwrap_or(rest)),
        (name, rest) => (Part::Variable { name, operator: "", argument: "" }, rest),
    })
}

/// Parses the text that follows `${`.
fn braced(text: &str) -> Option<(Part<'_>, &str)> {
    let (name, rest) = Some(split_name(text)).filter(|(name, _)| !name.is_empty())?;
    if let Some(rest) = rest.strip_prefix('}') {
        return Some((Part::Variable { name, operator: "", argument: "" }, rest));
    }
    let operator = [":-", ":+", ":?", "-", "+", "?"].into_iter().find(|operator| rest.starts_with(operator))?;
    let rest = &rest[operator.len()..];
    let end = closing_brace(rest)?;
    Some((Part::Variable { name, operator, argument: &rest[..end] }, &rest[end + 1..]))
}

/// Returns the offset of the `}` that ends an expression's argument, which cannot span lines.
///
/// To get docker compose's results, the search skips the character after each `{`, and takes the
/// last `}` of the line if the braces do not balance.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 1;
    let mut last = None;
    let mut bytes = text.bytes().enumerate().take_while(|(_, byte)| *byte != b'\n');
    while let Some((offset, byte)) = bytes.next() {
        match byte {
            b'}' if open == 1 => return Some(offset),
            b'}' => (open, last) = (open - 1, Some(offset)),
            b'{' => {
                open += 1;
                last = bytes.next().filter(|(_, byte)| *byte == b'}').map(|(offset, _)| offset).or(last);
            }
            _ => {}
        }
    }
    last
}

/// Splits a variable name off `text`. The name is empty if `text` does not start with one.
fn split_name(text: &str) -> (&str, &str) {
    let end = text.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(text.len());
    text.split_at(if text.starts_with(|first: char| first.is_ascii_digit()) { 0 } else { end })
}

struct Expander<'a> {
    place: &'a Place,
    lookup: Lookup<'a>,
    report: &'a mut Report,
}

impl Expander<'_> {
    fn expand(&mut self, mut text: &str, depth: usize) -> String {
        let mut out = String::new();
        while let Some((part, rest)) = next_part(text) {
            text = rest;
            match part {
                Part::Literal(literal) => out.push_str(literal),
                Part::Variable { name, operator, argument } if depth < DEPTH_MAX => {
                    if !self.report.may_continue() {
                        return String::new();
                    }
                    let argument = self.expand(argument, depth + 1);
                    let value = self.value(name, operator, argument);
                    if !self.report.allow_copy(self.place, value.len()) {
                        return String::new();
                    }
                    out.push_str(&value);
                }
                Part::Variable { .. } => self.fail(format!("variables are nested deeper than {DEPTH_MAX} levels")),
                Part::Invalid => self.fail("invalid interpolation format after ${; write $$ for a literal $"),
            }
            if out.len() > BYTES_MAX {
                self.fail("the value is larger than 1 MiB after its variables are expanded");
                return String::new();
            }
        }
        out
    }

    fn value(&mut self, name: &str, operator: &str, argument: String) -> String {
        // The operators with a colon (`:-`, `:+`, `:?`) treat an empty variable as unset.
        let value = (self.lookup)(name).filter(|value| !(value.is_empty() && operator.starts_with(':')));
        match (operator.trim_start_matches(':'), value) {
            ("+", Some(unused)) => {
                self.report.allow_copy(self.place, unused.len());
                return argument;
            }
            ("-", None) => return argument,
            (_, Some(value)) => return value,
            ("+", None) => {}
            ("?", None) if argument.is_empty() => self.fail(format!("required variable {name} is missing a value")),
            ("?", None) => self.fail(format!("required variable {name} is missing a value: {argument}")),
            (_, None) => self.report.warn(self.place, format!("variable {name} is not set: using an empty string")),
        }
        String::new()
    }

    fn fail(&mut self, message: impl Into<String>) {
        self.report.error(self.place, message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(text: &str) -> (String, Report) {
        let lookup =
            |name: &str| [("SET", "set"), ("EMPTY", "")].iter().find(|pair| pair.0 == name).map(|pair| pair.1.into());
        let mut report = Report::default();
        (expand(text, &Place::default(), &lookup, &mut report), report)
    }

    #[test]
    fn every_operator_gives_the_value_that_docker_compose_gives() {
        for (text, expected) in [
            ("$SET ${SET}x $SET.y", "set setx set.y"),
            ("${EMPTY:-a} ${EMPTY-b} ${UNSET-c}", "a  c"),
            ("${SET:+a} ${EMPTY:+b} ${EMPTY+c} ${UNSET+d}", "a  c "),
            ("${SET:?no} ${EMPTY?no}", "set "),
            ("${UNSET:-${EMPTY:-${SET}}} ${SET}", "set set"),
            ("$$SET $ $1 a$ $$$SET", "$SET $ $1 a$ $set"),
            ("${UNSET:-$2$14$/x}", "$2$14$/x"),
            ("${UNSET:-{\"a\":1}} ${UNSET:-{}}", "{\"a\":1} {}"),
        ] {
            assert_eq!(expanded(text), (expected.to_owned(), Report::default()), "{text}");
        }
    }

    #[test]
    fn unset_variables_and_invalid_expressions_are_reported() {
        assert_eq!(expanded("$A ${B}").1.warnings.len(), 2);
        let deep = format!("{}{}", "${A:-".repeat(40), "}".repeat(40));
        for text in ["${", "${}", "${1}", "${A B}", "${A:-x", "${A:-\n}", "${EMPTY:?why}", "${A?}", &deep] {
            assert_eq!(expanded(text).1.errors.len(), 1, "{text}");
        }
    }
}
