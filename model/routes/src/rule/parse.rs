//! The grammar of rules. `!` binds tighter than `&&`, and `&&` binds tighter than `||`.

use super::Condition;
use super::matcher::Matcher;

/// The longest rule in bytes. It leaves space for several hundred host names.
const LENGTH_MAX: usize = 16 * 1024;
/// The deepest nesting of `!` and parentheses. Parsing and matching recurse once for each level.
const DEPTH_MAX: usize = 32;

/// Parses a whole rule. An error is the cause alone.
pub(super) fn parse(text: &str) -> Result<Condition, String> {
    if text.len() > LENGTH_MAX {
        return Err(format!("it is longer than {LENGTH_MAX} bytes"));
    }
    let mut parser = Parser { text, rest: text };
    let condition = parser.any(0)?;
    match parser.rest.trim_start() {
        "" => Ok(condition),
        _ => Err(parser.expected("&& or ||")),
    }
}

struct Parser<'a> {
    text: &'a str,
    /// The end of `text` that has not been read.
    rest: &'a str,
}

impl Parser<'_> {
    fn any(&mut self, depth: usize) -> Result<Condition, String> {
        let mut parts = vec![self.all(depth)?];
        while self.take("||") {
            parts.push(self.all(depth)?);
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { Condition::Any(parts) })
    }

    fn all(&mut self, depth: usize) -> Result<Condition, String> {
        let mut parts = vec![self.operand(depth)?];
        while self.take("&&") {
            parts.push(self.operand(depth)?);
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { Condition::All(parts) })
    }

    fn operand(&mut self, depth: usize) -> Result<Condition, String> {
        if depth > DEPTH_MAX {
            return Err(format!("it is nested more than {DEPTH_MAX} levels deep"));
        }
        if self.take("!") {
            return Ok(Condition::Not(Box::new(self.operand(depth + 1)?)));
        }
        if !self.take("(") {
            return self.test();
        }
        let inner = self.any(depth + 1)?;
        if self.take(")") { Ok(inner) } else { Err(self.expected("&&, || or )")) }
    }

    fn test(&mut self) -> Result<Condition, String> {
        let start = self.rest;
        let (name, rest) = start.split_at(start.bytes().take_while(u8::is_ascii_alphabetic).count());
        if name.is_empty() {
            return Err(self.expected("a matcher such as Host(`example.com`)"));
        }
        self.rest = rest;
        if self.take(":") {
            return Err(format!("{name}:VALUE is the syntax of Traefik v1; write {name}(`VALUE`)"));
        }
        if !self.take("(") {
            return Err(self.expected("("));
        }
        let mut arguments = Vec::new();
        while !self.take(")") {
            arguments.push(self.string()?);
            if !self.take(",") && !self.rest.starts_with(')') {
                return Err(self.expected("a comma or )"));
            }
        }
        let text = start[..start.len() - self.rest.len()].to_owned();
        Ok(Condition::Test { matcher: Matcher::new(name, &arguments)?, text })
    }

    /// Reads a value in backticks, or in double quotes with backslash escapes.
    fn string(&mut self) -> Result<String, String> {
        if self.take("`") {
            let (value, rest) = self.rest.split_once('`').ok_or("a closing backtick is missing")?;
            self.rest = rest;
            return Ok(value.to_owned());
        }
        if !self.take("\"") {
            return Err(self.expected("a value in backticks"));
        }
        let mut value = String::new();
        let mut characters = self.rest.chars();
        loop {
            match characters.next().ok_or("a closing double quote is missing")? {
                '"' => break,
                '\\' => value.push(match characters.next() {
                    Some(escaped @ ('\\' | '"')) => escaped,
                    Some('t') => '\t',
                    _ => return Err("unknown escape in double quotes; put the value in backticks".into()),
                }),
                other => value.push(other),
            }
        }
        self.rest = characters.as_str();
        Ok(value)
    }

    /// Skips white space, and then `token` if it comes next.
    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn expected(&self, what: &str) -> String {
        match self.rest {
            "" => format!("expected {what} at the end"),
            rest => {
                let read = &self.text[..self.text.len() - rest.len()];
                format!("expected {what} at character {}", read.chars().count() + 1)
            }
        }
    }
}
