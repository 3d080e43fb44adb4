//! Prepares the text of a query for `promql-parser`.
//!
//! That crate refuses valid strings, numbers, durations and regular expressions, trusts their size,
//! recurses as deep as the query, and does not say where a syntax error is. So the scanner checks
//! the depth, reads all literals and label conditions itself, and replaces each by its number in a
//! table. `promql-parser` then applies the grammar and checks the types.

use crate::error::Error;
use crate::pattern::check_cost;
use crate::selector::{Parser, QUOTES, Selector, SelectorError, position};
use crate::series::Millis;
use crate::tree::Operator;
use promql_parser::parser::{self, Expr, token};
use text::regex::Cost;

/// The deepest nesting of parentheses, subqueries and operators. It bounds every recursion.
pub(crate) const MAX_DEPTH: usize = 128;
/// The most tokens in a query. It bounds the time for parsing. All conditions in braces are one.
const MAX_TOKENS: usize = 4096;
/// The most compiled regular expressions in a query. Each may take a megabyte.
pub(crate) const MAX_REGEXES: usize = 64;
/// The message of `promql-parser` for every violation of the grammar.
const SYNTAX_ERROR: &str = "invalid promql query";
/// The units of a duration, in the order in which they must appear.
const UNITS: [(&str, Millis); 7] = [
    ("y", 365 * 86_400_000),
    ("w", 7 * 86_400_000),
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1000),
    ("ms", 1),
];
/// Operators and punctuation, ordered so that no symbol follows one of its prefixes.
const SYMBOLS: [&str; 16] = ["==", "!=", "<=", ">=", "<", ">", "+", "-", "*", "/", "%", "^", "(", ")", ",", "@"];
const WORD_OPERATORS: [&str; 4] = ["and", "or", "unless", "atan2"];

/// The literals that the scanner took out of a query.
#[derive(Default)]
pub(super) struct Literals {
    numbers: Vec<f64>,
    strings: Vec<String>,
    conditions: Vec<Selector>,
    pub(super) regexes: usize,
    /// The cost of the regular expressions so far.
    pub(super) cost: Cost,
}

impl Literals {
    /// Looks up a number. The parser may have negated its placeholder.
    #[expect(clippy::cast_possible_truncation, reason = "a placeholder is a small integer")]
    pub(super) fn number(&self, placeholder: f64) -> f64 {
        let index = (placeholder.abs() as usize).wrapping_sub(1);
        self.numbers.get(index).map_or(f64::NAN, |number| number * placeholder.signum())
    }

    /// Looks up a string. A label name without quotes never is a number, and stands for itself.
    pub(super) fn string(&self, placeholder: &str) -> String {
        let found = placeholder.parse().ok().and_then(|index: usize| self.strings.get(index));
        found.map_or(placeholder, String::as_str).to_owned()
    }

    pub(super) fn take_conditions(&mut self, placeholder: &str) -> Selector {
        let found = placeholder.parse().ok().and_then(|index: usize| self.conditions.get_mut(index));
        found.map(std::mem::take).unwrap_or_default()
    }

    pub(super) fn count_regexes(&mut self, count: usize, cost: Cost) -> Result<(), Error> {
        self.regexes += count;
        self.cost = self.cost.plus(cost);
        if self.regexes > MAX_REGEXES {
            return Err(Error::invalid(format!("it has more than {MAX_REGEXES} regular expressions")));
        }
        check_cost(self.cost).map_err(Error::invalid)
    }

    fn add_number(&mut self, number: f64) -> String {
        self.numbers.push(number);
        self.numbers.len().to_string()
    }
}

pub(super) fn scan(text: &str) -> Result<(Expr, Literals), Error> {
    let mut scanner = Scanner { parser: Parser { text, rest: text }, literals: Literals::default(), count: 0 };
    let expression = scanner.expression(Until::End)?;
    Ok((expression, scanner.literals))
}

/// Parses a duration as Prometheus writes it, such as `1h30m`.
pub fn parse_duration(text: &str) -> Option<Millis> {
    let mut units = UNITS.iter();
    let mut rest = text;
    let mut total: Millis = 0;
    while !rest.is_empty() {
        let (count, after) = rest.split_at(rest.find(|character: char| !character.is_ascii_digit())?);
        let (unit, after) = after.split_at(after.find(|digit: char| digit.is_ascii_digit()).unwrap_or(after.len()));
        let (_, length) = units.find(|(name, _)| *name == unit)?;
        total = total.checked_add(count.parse::<Millis>().ok()?.checked_mul(*length)?)?;
        rest = after;
    }
    Some(total).filter(|_| !text.is_empty())
}

pub(super) fn operator(token: token::TokenType) -> Option<Operator> {
    Some(match token.id() {
        token::T_ADD => Operator::Add,
        token::T_SUB => Operator::Subtract,
        token::T_MUL => Operator::Multiply,
        token::T_DIV => Operator::Divide,
        token::T_MOD => Operator::Remainder,
        token::T_POW => Operator::Power,
        token::T_ATAN2 => Operator::Atan2,
        token::T_EQLC => Operator::Equal,
        token::T_NEQ => Operator::NotEqual,
        token::T_LSS => Operator::Less,
        token::T_LTE => Operator::AtMost,
        token::T_GTR => Operator::Greater,
        token::T_GTE => Operator::AtLeast,
        _ => return None,
    })
}

struct Scanner<'a> {
    parser: Parser<'a>,
    literals: Literals,
    /// The number of tokens so far.
    count: usize,
}

struct Token<'a> {
    /// The text for `promql-parser`.
    text: String,
    /// The query from this token on.
    rest: &'a str,
}

/// The end of an expression. All but `End` belong to durations, which hold only arithmetic.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Until {
    End,
    ColonOrBracket,
    ClosingParenthesis,
}

impl<'a> Scanner<'a> {
    fn expression(&mut self, until: Until) -> Result<Expr, Error> {
        let mut tokens: Vec<Token<'a>> = Vec::new();
        let mut open = 0usize;
        loop {
            self.parser.skip_space();
            let rest = self.parser.rest;
            let is_over = match until {
                Until::End => false,
                Until::ColonOrBracket => rest.starts_with([':', ']']),
                Until::ClosingParenthesis => open == 0 && !tokens.is_empty(),
            };
            if is_over || rest.is_empty() {
                break;
            }
            self.count += 1;
            if self.count > MAX_TOKENS {
                return Err(Error::invalid(format!("it has more than {MAX_TOKENS} names, values and operators")));
            }
            let text = if until == Until::End { self.token(&tokens)? } else { self.arithmetic_token()? };
            match text.as_str() {
                "(" => open += 1,
                ")" => open = open.checked_sub(1).ok_or_else(|| self.unexpected(rest))?,
                _ => {}
            }
            tokens.push(Token { text, rest });
        }
        if open > 0 {
            return Err(self.error_at("expected `)`", self.parser.rest));
        }
        if depth(&tokens) > MAX_DEPTH {
            return Err(Error::invalid(format!("it nests more than {MAX_DEPTH} parentheses and operators")));
        }
        parser::parse(&joined(&tokens)).map_err(|message| self.explain(&tokens, &message))
    }

    fn token(&mut self, before: &[Token<'a>]) -> Result<String, Error> {
        if self.parser.rest.starts_with(QUOTES) {
            self.literals.strings.push(self.parser.string().map_err(selector_error)?);
            return Ok(format!("\"{}\"", self.literals.strings.len() - 1));
        }
        if self.parser.take("{") {
            let conditions = self.parser.conditions().map_err(selector_error)?;
            self.literals.count_regexes(conditions.regexes(), conditions.cost())?;
            self.literals.conditions.push(conditions);
            return Ok(format!("{{_=\"{}\"}}", self.literals.conditions.len() - 1));
        }
        if self.parser.take("[") {
            return self.brackets();
        }
        if self.parser.rest.starts_with('(') && ends_with_offset(before) {
            return self.duration(Until::ClosingParenthesis);
        }
        match self.parser.name(true) {
            Some(name) if name.eq_ignore_ascii_case("inf") => Ok(self.literals.add_number(f64::INFINITY)),
            Some(name) if name.eq_ignore_ascii_case("nan") => Ok(self.literals.add_number(f64::NAN)),
            Some(name) => Ok(name.to_owned()),
            None => self.arithmetic_token(),
        }
    }

    fn arithmetic_token(&mut self) -> Result<String, Error> {
        if let Some(symbol) = SYMBOLS.into_iter().find(|symbol| self.parser.take(symbol)) {
            return Ok(symbol.to_owned());
        }
        let rest = self.parser.rest;
        let (literal, after) = rest.split_at(word_length(rest));
        let is_number = literal.starts_with(|first: char| first.is_ascii_digit() || first == '.');
        let value = is_number.then(|| number(literal)).flatten().ok_or_else(|| self.unexpected(rest))?;
        self.parser.rest = after;
        Ok(self.literals.add_number(value))
    }

    /// Reads `range]`, `range:]` or `range:step]`.
    fn brackets(&mut self) -> Result<String, Error> {
        let mut text = format!("[{}", self.duration(Until::ColonOrBracket)?);
        if self.parser.take(":") {
            text.push(':');
            self.parser.skip_space();
            if !self.parser.rest.starts_with(']') {
                text.push_str(&self.duration(Until::ColonOrBracket)?);
            }
        }
        if !self.parser.take("]") {
            return Err(self.error_at("expected `]`", self.parser.rest));
        }
        Ok(text + "]")
    }

    fn duration(&mut self, until: Until) -> Result<String, Error> {
        let start = self.parser.rest;
        let expression = self.expression(until)?;
        let seconds = self.constant(&expression).ok_or_else(|| self.error_at("expected a duration", start))?;
        Ok(self.literals.add_number(seconds))
    }

    fn constant(&self, expression: &Expr) -> Option<f64> {
        match expression {
            Expr::NumberLiteral(number) => Some(self.literals.number(number.val)),
            Expr::Paren(inner) => self.constant(&inner.expr),
            Expr::Unary(inner) => self.constant(&inner.expr).map(|value| -value),
            Expr::Binary(binary) => {
                Some(operator(binary.op)?.apply(self.constant(&binary.lhs)?, self.constant(&binary.rhs)?))
            }
            _ => None,
        }
    }

    /// Adds the place to a syntax error, and Prometheus's names of the types to other errors.
    fn explain(&self, tokens: &[Token<'a>], message: &str) -> Error {
        if message != SYNTAX_ERROR && !tokens.is_empty() {
            let names = [("matrix", "range vector"), ("vector", "instant vector")];
            let renames = names.into_iter().flat_map(|names| ["type", "got"].map(|before| (before, names)));
            return Error::invalid(renames.fold(message.to_owned(), |message, (before, (old, new))| {
                message.replace(&format!("{before} {old}"), &format!("{before} {new}"))
            }));
        }
        let lengths: Vec<usize> = (1..=tokens.len()).collect();
        let first_bad = lengths.partition_point(|&length| can_continue(&tokens[..length]));
        self.unexpected(tokens.get(first_bad).map_or(self.parser.rest, |token| token.rest))
    }

    fn unexpected(&self, rest: &str) -> Error {
        let length = word_length(rest).max(rest.chars().next().map_or(0, char::len_utf8));
        let found = if rest.is_empty() { "end".to_owned() } else { format!("`{}`", &rest[..length]) };
        self.error_at(&format!("unexpected {found}"), rest)
    }

    fn error_at(&self, reason: &str, rest: &str) -> Error {
        Error::invalid(format!("{reason} at character {}", position(self.parser.text, rest)))
    }
}

pub(super) fn selector_error(error: SelectorError) -> Error {
    match error {
        SelectorError::Syntax { expected, position } => {
            Error::invalid(format!("expected {expected} at character {position}"))
        }
        other => Error::invalid(other.to_string()),
    }
}

fn joined(tokens: &[Token<'_>]) -> String {
    tokens.iter().flat_map(|token| [token.text.as_str(), " "]).collect()
}

/// Returns true if some grammatical query starts with `tokens`.
fn can_continue(tokens: &[Token<'_>]) -> bool {
    let start = joined(tokens);
    ["", "x", "1", "()", "(x)", "(x) (x)", ") (x)"].into_iter().any(|ending| {
        let text = format!("{start}{ending}");
        let Some(open) = text.matches('(').count().checked_sub(text.matches(')').count()) else { return false };
        parser::parse(&(text + &")".repeat(open))).err().is_none_or(|message| message != SYNTAX_ERROR)
    })
}

/// Returns an upper bound of the depth of the tree. The parentheses in `tokens` are balanced.
fn depth(tokens: &[Token<'_>]) -> usize {
    // For each open parenthesis: the operators directly inside it, and its deepest part.
    let mut outer = Vec::new();
    let mut operators = 0;
    let mut deepest = 0;
    for token in tokens {
        match token.text.as_str() {
            "(" => outer.push((std::mem::take(&mut operators), std::mem::take(&mut deepest))),
            ")" => {
                let inner = operators + deepest + 1;
                (operators, deepest) = outer.pop().unwrap_or_default();
                deepest = deepest.max(inner);
            }
            "," | "@" => {}
            text => {
                let is_word = WORD_OPERATORS.iter().any(|word| text.eq_ignore_ascii_case(word));
                operators += usize::from(is_word || SYMBOLS.contains(&text) || text.starts_with('['));
            }
        }
    }
    operators + deepest
}

/// Returns true if `tokens` end with the modifier `offset` and perhaps a sign. At the start of an
/// operand, `offset` is the name of a metric.
fn ends_with_offset(tokens: &[Token<'_>]) -> bool {
    let mut texts = tokens.iter().rev().map(|token| token.text.as_str()).peekable();
    texts.next_if(|text| ["+", "-"].contains(text));
    texts.next().is_some_and(|text| text.eq_ignore_ascii_case("offset"))
        && texts.next().is_some_and(|text| text == ")" || !SYMBOLS.contains(&text))
}

/// Returns the length of the name, number or duration at the start of `text`.
fn word_length(text: &str) -> usize {
    let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"._".contains(byte);
    let length = text.bytes().take_while(is_part).count();
    let (word, rest) = text.split_at(length);
    let is_decimal = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit() || b"._".contains(&byte));
    if word.strip_suffix(['e', 'E']).is_some_and(is_decimal) && rest.starts_with(['+', '-']) {
        return length + 1 + rest.bytes().skip(1).take_while(is_part).count();
    }
    length
}

/// Parses a number in Go's syntax, or a duration as its seconds.
fn number(literal: &str) -> Option<f64> {
    if let Some(duration) = parse_duration(literal) {
        return Some(duration as f64 / 1000.0);
    }
    if literal.ends_with('_') || literal.contains("__") {
        return None;
    }
    let digits = literal.replace('_', "").to_ascii_lowercase();
    let integer = match digits.strip_prefix("0x") {
        Some(hexadecimal) => i64::from_str_radix(hexadecimal, 16).ok(),
        None => digits.strip_prefix('0').and_then(|octal| i64::from_str_radix(octal, 8).ok()),
    };
    integer.map(|integer| integer as f64).or_else(|| digits.parse().ok().filter(|value: &f64| value.is_finite()))
}
