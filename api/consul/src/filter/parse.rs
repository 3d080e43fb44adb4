//! Parses a filter. `not` binds more tightly than `and`, and `and` more tightly than `or`.

use super::{Expression, Test};
use text::regex::{Budget, Cost, TooCostly};

/// Bounds the work for each result.
const TEXT_BYTES_MAX: usize = 4096;
/// Bounds the stack.
pub(super) const DEPTH_MAX: usize = 32;
/// Bounds the memory and the matching time of a regular expression.
const REGEX_BYTES_MAX: usize = 32 << 10;
/// Bounds all regular expressions of a filter together.
const REGEX_BUDGET: Budget = Budget::lite(4_096);

pub(super) fn expression(text: &str) -> Result<Expression, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("the filter is longer than {TEXT_BYTES_MAX} bytes"));
    }
    let mut parser = Parser { rest: text, budget: REGEX_BUDGET };
    let parsed = parser.any(0).and_then(|expression| match parser.rest.trim() {
        "" => Ok(expression),
        _ => Err("expected `and`, `or` or the end"),
    });
    parsed.map_err(|reason| format!("column {}: {reason}", text.len() - parser.rest.trim_start().len() + 1))
}

struct Parser<'a> {
    rest: &'a str,
    budget: Budget,
}

type Parsed<T> = Result<T, &'static str>;

fn is_in_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || "_-/".contains(character)
}

impl Parser<'_> {
    /// Consumes a keyword or a sign, if it comes next.
    fn take(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        let rest = rest.filter(|rest| !(token.ends_with(is_in_word) && rest.starts_with(is_in_word)));
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn any(&mut self, depth: usize) -> Parsed<Expression> {
        let mut parts = vec![self.all(depth)?];
        while self.take("or") {
            parts.push(self.all(depth)?);
        }
        Ok(Expression::Any(parts))
    }

    fn all(&mut self, depth: usize) -> Parsed<Expression> {
        let mut parts = vec![self.term(depth)?];
        while self.take("and") {
            parts.push(self.term(depth)?);
        }
        Ok(Expression::All(parts))
    }

    fn term(&mut self, depth: usize) -> Parsed<Expression> {
        if depth > DEPTH_MAX {
            return Err("the filter is nested too deeply");
        }
        if self.take("not") {
            return Ok(Expression::Not(Box::new(self.term(depth + 1)?)));
        }
        if self.take("(") {
            let inner = self.any(depth + 1)?;
            return if self.take(")") { Ok(inner) } else { Err("expected `)`") };
        }
        self.comparison()
    }

    fn comparison(&mut self) -> Parsed<Expression> {
        let mut selector = self.path()?;
        let mut is_negated = self.take("not");
        let test = if self.take("in") {
            Test::Contains(std::mem::replace(&mut selector, self.path()?).join("."))
        } else if self.take("contains") {
            Test::Contains(self.value()?)
        } else if self.take("matches") {
            let pattern = self.value()?;
            self.budget.spend(Cost::of(&pattern)).map_err(|_| TooCostly::REASON)?;
            let pattern = regex_lite::RegexBuilder::new(&pattern).size_limit(REGEX_BYTES_MAX).build();
            Test::Matches(pattern.map_err(|_| "the regular expression is invalid or too large")?)
        } else if is_negated {
            return Err("expected `in`, `contains` or `matches`");
        } else if self.take("is") {
            is_negated = self.take("not");
            self.take("empty").then_some(Test::IsEmpty).ok_or("expected `empty`")?
        } else {
            is_negated = self.take("!=");
            if !is_negated && !self.take("==") {
                return Err("expected ==, !=, `is`, `in`, `contains` or `matches`");
            }
            Test::Equals(self.value()?)
        };
        Ok(Expression::Match { selector, test, is_negated })
    }

    fn value(&mut self) -> Parsed<String> {
        Ok(self.path()?.join("."))
    }

    /// Parses a selector such as `A.b["c"]`. A value has the same form.
    fn path(&mut self) -> Parsed<Vec<String>> {
        let mut parts = vec![self.text()?];
        loop {
            if self.take(".") {
                parts.push(self.text()?);
            } else if self.take("[") {
                parts.push(self.text()?);
                self.take("]").then_some(()).ok_or("expected `]`")?;
            } else {
                return Ok(parts);
            }
        }
    }

    /// Parses a word, a text in double quotes with escapes, or a text in backquotes.
    fn text(&mut self) -> Parsed<String> {
        let rest = self.rest.trim_start();
        let (text, rest) = if let Some(raw) = rest.strip_prefix('`') {
            raw.split_once('`').map(|(text, rest)| (text.to_owned(), rest)).ok_or("the text has no end")?
        } else if rest.starts_with('"') {
            let mut texts = serde_json::Deserializer::from_str(rest).into_iter::<String>();
            let text = texts.next().and_then(Result::ok).ok_or("the text has no end, or an unknown escape")?;
            (text, &rest[texts.byte_offset()..])
        } else {
            let length = rest.find(|character| !is_in_word(character)).unwrap_or(rest.len());
            if length == 0 {
                return Err("expected a selector or a value");
            }
            (rest[..length].to_owned(), &rest[length..])
        };
        self.rest = rest;
        Ok(text)
    }
}
