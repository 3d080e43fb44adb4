//! The first pass of the parser: joins continued lines, drops comments and collects heredocs.

use super::arguments;
use super::directives::{Directives, without_mark};
use super::fault::{Fault, Span, quoted};
use super::heredoc::Heredoc;
use crate::error::Diagnostic;

/// The largest Dockerfile. The largest public ones, with scripts as heredocs, have about 100 KB.
pub(crate) const DOCKERFILE_BYTES_MAX: u64 = 4 << 20;

/// The most instructions in a file. It bounds the memory of the syntax tree.
const STATEMENTS_MAX: usize = 20_000;

/// One instruction, split into words whose meaning is not checked yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Statement {
    /// The first word, in the case in which it was written.
    pub keyword: String,
    /// The leading words that start with `--`, without their quotes.
    pub flags: Vec<String>,
    /// The other words. ENV and LABEL have names and values in turn; a shell command is one word.
    pub arguments: Vec<String>,
    /// The arguments were a JSON list.
    pub is_json: bool,
    /// The instruction after ONBUILD.
    pub trigger: Option<Box<Self>>,
    pub heredocs: Vec<Heredoc>,
    /// The instruction as one line.
    pub text: String,
    pub span: Span,
    /// The comment lines directly above, without `#`.
    pub(crate) comments: Vec<String>,
    pub(crate) has_empty_line: bool,
    /// ENV or LABEL has the form `name value`.
    pub(crate) is_legacy_pair: bool,
}

/// Splits a Dockerfile into statements.
pub fn statements(text: &str) -> Result<Vec<Statement>, Diagnostic> {
    read(text, &Directives::read(text)?)
}

pub(crate) fn read(text: &str, directives: &Directives) -> Result<Vec<Statement>, Diagnostic> {
    if text.len() as u64 > DOCKERFILE_BYTES_MAX {
        let fault = Fault::new(format!("the file is larger than {} MiB", DOCKERFILE_BYTES_MAX >> 20));
        return Err(fault.hint("move large heredocs into files of the context").at(&Span::line(1, "")));
    }
    let mut reader = Reader { rest: without_mark(text), number: 0, escape: directives.escape };
    let mut statements = Vec::new();
    let mut comments = Vec::new();
    while let Some(line) = reader.line() {
        let content = line.trim();
        if content.is_empty() || content == "#" || reader.number <= directives.lines {
            comments.clear();
        } else if let Some(comment) = content.strip_prefix('#') {
            comments.push(comment.trim().to_owned());
        } else if statements.len() == STATEMENTS_MAX {
            let fault = Fault::new(format!("the file has more than {STATEMENTS_MAX} instructions"));
            return Err(fault.at(&Span::line(reader.number, "")));
        } else {
            statements.push(Statement { comments: std::mem::take(&mut comments), ..reader.statement(line)? });
        }
    }
    if statements.is_empty() {
        return Err(Fault::new("the file has no instructions").hint("start with FROM IMAGE").at(&Span::line(1, "")));
    }
    Ok(statements)
}

impl Statement {
    /// Returns the keyword in upper case.
    pub(crate) fn name(&self) -> String {
        self.keyword.to_ascii_uppercase()
    }

    /// Returns the text after the keyword.
    pub(crate) fn operands(&self) -> &str {
        arguments::first_word(self.text.trim()).1
    }

    /// Returns the description of `name`: the rest of a comment above that starts with it.
    pub(crate) fn description(&self, name: &str) -> &str {
        self.comments.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap_or_default()
    }

    fn parse(line: &str, escape: char, is_trigger: bool) -> Result<Self, Fault> {
        let (keyword, rest) = arguments::first_word(line.trim());
        let (flags, rest) = arguments::flags(rest, escape);
        let mut statement = Self { keyword: keyword.to_owned(), flags, text: line.to_owned(), ..Self::default() };
        let whole = |text: &str| if text.is_empty() { Vec::new() } else { vec![text.to_owned()] };
        let name = statement.name();
        statement.arguments = match name.as_str() {
            "RUN" | "CMD" | "ENTRYPOINT" | "SHELL" => statement.json_or(rest, whole)?,
            "ADD" | "COPY" | "VOLUME" => statement.json_or(rest, arguments::fields)?,
            "FROM" | "EXPOSE" => arguments::fields(rest),
            "MAINTAINER" | "STOPSIGNAL" | "USER" | "WORKDIR" => whole(rest),
            "ARG" => arguments::words(rest, escape),
            "ENV" | "LABEL" => {
                let (pairs, is_legacy) = arguments::pairs(&name, rest, escape)?;
                statement.is_legacy_pair = is_legacy;
                pairs
            }
            "HEALTHCHECK" => {
                let (kind, command) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
                [whole(kind), statement.json_or(command.trim_start(), whole)?].concat()
            }
            "ONBUILD" if !is_trigger && !rest.is_empty() => {
                statement.trigger = Some(Box::new(Self::parse(rest, escape, true)?));
                Vec::new()
            }
            _ => Vec::new(),
        };
        Ok(statement)
    }

    fn json_or(&mut self, text: &str, split: impl Fn(&str) -> Vec<String>) -> Result<Vec<String>, Fault> {
        let list = arguments::json(text)?;
        self.is_json = list.is_some();
        Ok(list.unwrap_or_else(|| split(text)))
    }

    fn may_have_heredocs(&self) -> bool {
        let inner = self.trigger.as_deref().unwrap_or(self);
        !inner.is_json && matches!(inner.name().as_str(), "ADD" | "COPY" | "RUN")
    }
}

struct Reader<'a> {
    rest: &'a str,
    /// The number of the last line that was read.
    number: u32,
    escape: char,
}

impl<'a> Reader<'a> {
    /// Returns the next line with its line break.
    fn line(&mut self) -> Option<&'a str> {
        let line = self.rest.split_inclusive('\n').next()?;
        self.rest = &self.rest[line.len()..];
        self.number += 1;
        Some(line)
    }

    /// Reads the statement that starts with the line `first`.
    fn statement(&mut self, first: &str) -> Result<Statement, Diagnostic> {
        let mut span = Span::line(self.number, first);
        let mut text = String::new();
        let mut has_empty_line = false;
        let mut is_continued = self.append(&mut text, first.trim_start());
        while is_continued && let Some(line) = self.line() {
            span.source.push_str(line);
            match line.trim_start().chars().next() {
                None => has_empty_line = true,
                Some('#') => (),
                Some(_) => is_continued = self.append(&mut text, line),
            }
        }
        span.location.end_line = self.number;
        let mut statement = Statement::parse(&text, self.escape, false).map_err(|fault| fault.at(&span))?;
        if statement.may_have_heredocs() {
            statement.heredocs = Heredoc::find(&text).map_err(|fault| fault.at(&span))?;
            for heredoc in &mut statement.heredocs {
                self.fill(heredoc).map_err(|fault| fault.at(&span))?;
            }
            span.location.end_line = self.number;
        }
        Ok(Statement { span, has_empty_line, ..statement })
    }

    /// Appends a line to `text`, and returns true if it ends with a single escape character.
    fn append(&self, text: &mut String, line: &str) -> bool {
        let line = line.trim_end_matches(['\r', '\n']);
        let start = line.trim_end_matches([' ', '\t']).strip_suffix(self.escape);
        let start = start.filter(|start| !start.ends_with(self.escape));
        text.push_str(start.unwrap_or(line));
        start.is_some()
    }

    /// Reads the content of a heredoc and the line that ends it.
    fn fill(&mut self, heredoc: &mut Heredoc) -> Result<(), Fault> {
        while let Some(line) = self.line() {
            let bare = line.trim_end_matches(['\r', '\n']);
            if heredoc.name == if heredoc.strips_tabs { bare.trim_start_matches('\t') } else { bare } {
                return Ok(());
            }
            heredoc.content.push_str(line);
        }
        let name = quoted(&heredoc.name);
        Err(Fault::new(format!("the heredoc {name} does not end"))
            .word(&heredoc.name)
            .hint(format!("end it with a line that has only {name}, without quotes or spaces")))
    }
}
