//! Parses a query. A token that is not clearly syntax is a word, so that pasted text works.

use super::term::{Term, Test};
use super::{Case, Expression, QueryError};
use crate::logs::need::{FAST_TEXT_MAX, Need};
use engine::log::Stream;
use regex::bytes::{Regex, RegexBuilder};
use std::cmp::Ordering::{self, Equal, Greater, Less};
use telemetry::line::Source;
use text::regex::{Budget, Cost};

/// Limits of a query. They bound the stack, and the memory and time for its regular expressions.
const QUERY_BYTES_MAX: usize = 2_048;
const TERMS_MAX: usize = 64;
const DEPTH_MAX: usize = 16;
const REGEX_BYTES_MAX: usize = 2 << 20;
const REGEX_CACHE_BYTES: usize = 1 << 20;
const REGEX_BUDGET: Budget = Budget::new(Cost { states: 3_072, tables: 4_096 });

const COMPARISONS: [(&str, &[Ordering]); 4] =
    [(">=", &[Greater, Equal]), ("<=", &[Less, Equal]), (">", &[Greater]), ("<", &[Less])];

/// Returns the expression, and the most steps that it takes for each byte of a line.
pub(super) fn parse(text: &str, case: Case) -> Result<(Expression, usize), QueryError> {
    let mut parser = Parser { text, at: 0, depth: 0, terms: 0, case, budget: REGEX_BUDGET, states: 0 };
    if text.len() > QUERY_BYTES_MAX {
        return Err(parser.error(QUERY_BYTES_MAX, format!("a query may have at most {QUERY_BYTES_MAX} bytes")));
    }
    let root = if text.trim().is_empty() { Expression::All(Vec::new()) } else { parser.alternatives()? };
    Ok((root, parser.states))
}

struct Parser<'a> {
    text: &'a str,
    /// The offset of the next character.
    at: usize,
    /// The number of open parentheses.
    depth: usize,
    terms: usize,
    case: Case,
    budget: Budget,
    states: usize,
}

/// A term, or the value of a field.
enum Token<'a> {
    Word(&'a str),
    Phrase(String),
    Regex(&'a str),
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn error(&self, at: usize, message: impl Into<String>) -> QueryError {
        let column = 1 + self.text.char_indices().take_while(|(offset, _)| *offset < at).count();
        QueryError { column, message: message.into() }
    }

    /// Returns true if a token ends where `rest` begins.
    fn is_boundary(&self, rest: &str) -> bool {
        rest.chars().next().is_none_or(|next| next.is_whitespace() || (next == ')' && self.depth > 0))
    }

    /// Skips white space, and returns true if `keyword` is the next token.
    fn sees(&mut self, keyword: &str) -> bool {
        self.at = self.text.len() - self.rest().trim_start().len();
        self.rest().strip_prefix(keyword).is_some_and(|rest| self.is_boundary(rest))
    }

    fn skips(&mut self, keyword: &str) -> bool {
        let is_next = self.sees(keyword);
        self.at += if is_next { keyword.len() } else { 0 };
        is_next
    }

    fn alternatives(&mut self) -> Result<Expression, QueryError> {
        let mut parts = vec![self.sequence()?];
        while self.skips("OR") {
            parts.push(self.sequence()?);
        }
        Ok(Expression::Any(parts))
    }

    fn sequence(&mut self) -> Result<Expression, QueryError> {
        let mut parts = vec![self.operand()?];
        while self.skips("AND") || !(self.sees("OR") || self.sees("")) {
            parts.push(self.operand()?);
        }
        Ok(Expression::All(parts))
    }

    fn operand(&mut self) -> Result<Expression, QueryError> {
        if self.sees("OR") || self.sees("AND") || self.sees("") {
            return Err(self.error(self.at, "expected a term; quote OR, AND and parentheses to search for them"));
        }
        let is_negated =
            self.rest().strip_prefix('-').is_some_and(|rest| !rest.starts_with(['-', '>']) && !self.is_boundary(rest));
        self.at += usize::from(is_negated);
        let operand = if self.rest().starts_with('(') { self.group()? } else { Expression::Term(self.term()?) };
        Ok(if is_negated { Expression::Not(Box::new(operand)) } else { operand })
    }

    fn group(&mut self) -> Result<Expression, QueryError> {
        let start = self.at;
        if self.depth == DEPTH_MAX {
            return Err(self.error(start, format!("parentheses may be nested at most {DEPTH_MAX} deep")));
        }
        (self.at, self.depth) = (start + 1, self.depth + 1);
        let inner = self.alternatives()?;
        if !self.rest().starts_with(')') {
            return Err(self.error(start, "this parenthesis is not closed; quote it to search for it"));
        }
        (self.at, self.depth) = (self.at + 1, self.depth - 1);
        Ok(inner)
    }

    fn term(&mut self) -> Result<Term, QueryError> {
        let start = self.at;
        self.terms += 1;
        if self.terms > TERMS_MAX {
            return Err(self.error(start, format!("a query may have at most {TERMS_MAX} terms; quote a long text")));
        }
        if let Some(key) = self.key() {
            self.at += key.len() + 1;
            return self.field(start, key);
        }
        let token = self.token()?;
        let fold = self.folds(&token);
        self.spend(start, &token, fold)?;
        let (pattern, need) = match &token {
            Token::Word(text) => (regex::escape(text), Need::text(text, fold)),
            Token::Phrase(text) => (regex::escape(text), Need::text(text, fold)),
            Token::Regex(pattern) => ((*pattern).to_owned(), Need::of_regex(pattern, fold)),
        };
        Ok(Term::Text { pattern: self.compile(start, &pattern, fold)?, need })
    }

    /// Returns the key if the next token has the form `key:value`.
    fn key(&self) -> Option<&'a str> {
        let (key, value) = self.rest().split_once(':')?;
        let is_key =
            key.trim_start_matches('.').starts_with(|first: char| first.is_alphabetic() || "_@".contains(first))
                && key.chars().all(|next| next.is_alphanumeric() || "_@.-".contains(next));
        (is_key && !self.is_boundary(value) && !value.starts_with(':') && !value.starts_with("//")).then_some(key)
    }

    fn field(&mut self, start: usize, key: &str) -> Result<Term, QueryError> {
        let value_start = self.at;
        let value = self.token()?;
        if let Some(term) = self.built_in(value_start, key, &value)? {
            return Ok(term);
        }
        let fold = self.folds(&value);
        self.spend(value_start, &value, fold)?;
        let whole = |pattern: String| self.compile(value_start, &format!("^(?s:{pattern})$"), fold).map(Test::Pattern);
        let (test, literal) = match &value {
            Token::Word(word) => match comparison(word) {
                Some(test) => (test, ""),
                None => (whole(word.split('*').map(regex::escape).collect::<Vec<_>>().join(".*"))?, *word),
            },
            Token::Phrase(text) => (whole(regex::escape(text))?, text.as_str()),
            Token::Regex(pattern) => (Test::Pattern(self.compile(value_start, pattern, fold)?), ""),
        };
        // Programs escape punctuation in JSON in different ways, so only letters and digits are
        // certain to be in the line. The key comes first, because the later of two equally good
        // texts is searched for, and a value is rarer than its key.
        let words = [key, literal].into_iter().flat_map(|text| text.split(|next: char| !next.is_ascii_alphanumeric()));
        let need = Need::All(words.map(|word| Need::text(word, fold)).collect());
        let text = self.compile(start, &regex::escape(&self.text[start..self.at]), fold)?;
        Ok(Term::Field { key: key.strip_prefix('.').unwrap_or(key).to_owned(), test, text, need })
    }

    fn built_in(&self, at: usize, key: &str, value: &Token<'_>) -> Result<Option<Term>, QueryError> {
        let name = || match value {
            Token::Word(name) => Ok((*name).to_owned()),
            Token::Phrase(name) => Ok(name.clone()),
            Token::Regex(_) => Err(self.error(at, format!("{key} takes a name, in which * stands for any text"))),
        };
        Ok(Some(match key {
            "service" => Term::Service(name()?),
            "container" => Term::Container(name()?),
            "node" => Term::Node(name()?),
            // Other values refer to a JSON field of this common name.
            "source" => match name().as_deref() {
                Ok("container") => Term::Source(Source::Container),
                Ok("access") => Term::Source(Source::Access),
                Ok("gelf") => Term::Source(Source::Gelf),
                _ => return Ok(None),
            },
            "stream" => match name()?.as_str() {
                "stdout" => Term::Stream(Stream::Stdout),
                "stderr" => Term::Stream(Stream::Stderr),
                _ => return Err(self.error(at, "stream is stdout or stderr; write .stream for a JSON field")),
            },
            _ => return Ok(None),
        }))
    }

    fn token(&mut self) -> Result<Token<'a>, QueryError> {
        let rest = self.rest();
        if let Some(delimiter) = rest.chars().next().filter(|first| "\"/".contains(*first)) {
            match enclosed(&rest[1..], delimiter) {
                None if delimiter == '"' => return Err(self.error(self.at, "this quote is not closed")),
                Some(inner) if !inner.is_empty() && self.is_boundary(&rest[inner.len() + 2..]) => {
                    self.at += inner.len() + 2;
                    return Ok(if delimiter == '"' { Token::Phrase(unescape(inner)) } else { Token::Regex(inner) });
                }
                Some("") if delimiter == '"' && self.is_boundary(&rest[2..]) => {
                    self.at += 2;
                    return Ok(Token::Phrase(String::new()));
                }
                _ => {}
            }
        }
        // A word such as `main()` keeps the parentheses that it opens itself.
        let mut open = 0_usize;
        let ends = |(at, next): &(usize, char)| {
            let closes_own = *next == ')' && open > 0;
            open = open + usize::from(*next == '(') - usize::from(closes_own);
            !closes_own && self.is_boundary(&rest[*at..])
        };
        let length = rest.char_indices().find(ends).map_or(rest.len(), |(at, _)| at);
        self.at += length;
        Ok(Token::Word(&rest[..length]))
    }

    /// Returns true if a token ignores case.
    fn folds(&self, token: &Token<'_>) -> bool {
        match (self.case, token) {
            (Case::Sensitive, _) => false,
            (Case::Insensitive, _) => true,
            (Case::Smart, Token::Word(text)) => !text.contains(char::is_uppercase),
            (Case::Smart, Token::Phrase(text)) => !text.contains(char::is_uppercase),
            // The letter of a class such as `\S` is syntax.
            (Case::Smart, Token::Regex(pattern)) => {
                !pattern.char_indices().any(|(at, next)| next.is_uppercase() && !pattern[..at].ends_with('\\'))
            }
        }
    }

    /// Counts the states of a token. Only regular expressions can outgrow the query's length.
    fn spend(&mut self, at: usize, token: &Token<'_>, fold: bool) -> Result<(), QueryError> {
        let Token::Regex(pattern) = token else {
            self.states += (self.at - at).saturating_sub(FAST_TEXT_MAX);
            return Ok(());
        };
        let flags = if fold { "(?i)" } else { "" };
        let cost = Cost::of(&format!("{flags}{pattern}"));
        self.states = self.states.saturating_add(cost.states);
        self.budget.spend(cost).map_err(|error| self.error(at, error.to_string()))
    }

    fn compile(&self, at: usize, pattern: &str, fold: bool) -> Result<Regex, QueryError> {
        let mut builder = RegexBuilder::new(pattern);
        builder.case_insensitive(fold).size_limit(REGEX_BYTES_MAX).dfa_size_limit(REGEX_CACHE_BYTES);
        builder.build().map_err(|error| {
            // A syntax error is drawn over several lines, of which the last has the message.
            let text = error.to_string();
            let cause = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
            self.error(at, format!("invalid regular expression: {cause}"))
        })
    }
}

/// Returns the text before the first `delimiter` that no backslash escapes.
fn enclosed(text: &str, delimiter: char) -> Option<&str> {
    let mut is_escaped = false;
    let end = text.find(|next| {
        let is_end = next == delimiter && !is_escaped;
        is_escaped = next == '\\' && !is_escaped;
        is_end
    })?;
    Some(&text[..end])
}

/// Replaces `\"` and `\\`. Any other backslash stands for itself.
fn unescape(text: &str) -> String {
    text.split(r"\\").map(|part| part.replace(r#"\""#, "\"")).collect::<Vec<_>>().join(r"\")
}

/// Parses a value such as `>=500`.
fn comparison(word: &str) -> Option<Test> {
    let (accepted, number) =
        COMPARISONS.iter().find_map(|(sign, accepted)| Some((*accepted, word.strip_prefix(sign)?)))?;
    Some(Test::Compare(accepted, number.parse().ok()?))
}
