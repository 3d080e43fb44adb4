//! Parses the tokens of a template into nodes.

use super::functions::BUILT_IN;
use super::tokens::{self, Part, Token};
use super::{Binding, Block, Check, Flow, Node, Operand, Pipeline, Template, TemplateError, error};
use serde_json::Value;
use std::cell::Cell;
use std::collections::BTreeMap;

/// Maximum nesting depth of blocks and parentheses; ample for handwritten templates.
const DEPTH_MAX: usize = 32;
/// Maximum length of the name of a variable, field or template. A look-up counts as one step.
const NAME_BYTES_MAX: usize = 512;
/// Maximum number of declarations in scope. The check of each use searches them.
const VARIABLES_MAX: usize = 1_024;

/// Parses a template. After an error, `line` holds its line.
pub(super) fn template(text: &str, check: Check<'_>, line: &Cell<usize>) -> Result<Template, TemplateError> {
    let parts = tokens::parts(text, line)?.into_iter();
    let mut parser = Parser { parts, check, line, defined: BTreeMap::new(), is_in_range: false };
    match parser.nodes(0)? {
        (nodes, Closer::Input) => Ok(Template { nodes, defined: parser.defined, missing: |_| None, methods: &[] }),
        (_, Closer::End) => error("unexpected {{end}}"),
        (_, Closer::Else(_)) => error("unexpected {{else}}"),
    }
}

/// Fails if a template uses a variable that it has not declared.
pub(super) fn check_variables(template: &Template, line: &Cell<usize>) -> Result<(), TemplateError> {
    let mut bodies = std::iter::once(&template.nodes).chain(template.defined.values());
    bodies.try_for_each(|nodes| check_nodes(nodes, &mut Vec::new(), line))
}

fn check_nodes<'a>(nodes: &'a [Node], declared: &mut Vec<&'a str>, line: &Cell<usize>) -> Result<(), TemplateError> {
    let outer = declared.len();
    for node in nodes {
        match node {
            Node::Text(_) | Node::Leave(_) => {}
            Node::Line(number) => line.set(*number),
            Node::Print(pipeline) | Node::Set(_, pipeline) | Node::Call(_, pipeline) => check_uses(pipeline, declared)?,
            Node::Declare(name, pipeline) => {
                check_uses(pipeline, declared)?;
                declare(name, declared)?;
            }
            Node::If(block) | Node::With(block) | Node::Range(block) => {
                let before = declared.len();
                check_uses(&block.subject, declared)?;
                declared.extend(block.names.iter().map(String::as_str));
                check_nodes(&block.body, declared, line)?;
                check_nodes(&block.otherwise, declared, line)?;
                declared.truncate(before);
            }
        }
    }
    declared.truncate(outer);
    Ok(())
}

fn declare<'a>(name: &'a str, declared: &mut Vec<&'a str>) -> Result<(), TemplateError> {
    declared.push(name);
    if declared.len() > VARIABLES_MAX {
        return error(format!("more than {VARIABLES_MAX} variables are declared"));
    }
    Ok(())
}

fn check_uses<'a>(pipeline: &'a Pipeline, declared: &mut Vec<&'a str>) -> Result<(), TemplateError> {
    pipeline.0.iter().flatten().try_for_each(|operand| match operand {
        Operand::Variable(name, _) if !name.is_empty() && !declared.contains(&name.as_str()) => {
            error(format!("undefined variable \"${name}\""))
        }
        Operand::Nested(inner, _) => check_uses(inner, declared),
        _ => Ok(()),
    })?;
    pipeline.1.as_ref().map_or(Ok(()), |binding| declare(&binding.name, declared))
}

struct Parser<'a> {
    parts: std::vec::IntoIter<Part>,
    check: Check<'a>,
    /// The line of the last action that was read.
    line: &'a Cell<usize>,
    defined: BTreeMap<String, Vec<Node>>,
    is_in_range: bool,
}

/// The action that has ended a list of nodes.
enum Closer {
    Input,
    End,
    /// `else`, with the tokens that follow the keyword.
    Else(Vec<Token>),
}

impl Parser<'_> {
    /// Parses nodes up to the next `{{end}}` or `{{else}}`.
    fn nodes(&mut self, depth: usize) -> Result<(Vec<Node>, Closer), TemplateError> {
        if depth > DEPTH_MAX {
            return error("blocks nest too deep");
        }
        let mut nodes = Vec::new();
        while let Some(part) = self.parts.next() {
            let (line, tokens) = match part {
                Part::Text(text) => {
                    nodes.push(Node::Text(text));
                    continue;
                }
                Part::Action(line, tokens) => (line, tokens),
            };
            self.line.set(line);
            self.check_tokens(&tokens)?;
            match &tokens[..] {
                [Token::Word(word), ..] if word == "end" => return Ok((nodes, Closer::End)),
                [Token::Word(word), rest @ ..] if word == "else" => return Ok((nodes, Closer::Else(rest.to_vec()))),
                _ => nodes.push(Node::Line(line)),
            }
            nodes.extend(self.action(&tokens, depth)?);
        }
        Ok((nodes, Closer::Input))
    }

    fn check_tokens(&self, tokens: &[Token]) -> Result<(), TemplateError> {
        tokens.iter().try_for_each(|token| match token {
            Token::Word(name) if !BUILT_IN.contains(&name.as_str()) => (self.check)(name),
            Token::Variable(name, fields) => check_names(fields.iter().chain([name])),
            Token::Field(fields) | Token::Close(fields) => check_names(fields),
            _ => Ok(()),
        })
    }

    /// Parses an action, and the block that it opens. A `define` gives no node.
    fn action(&mut self, tokens: &[Token], depth: usize) -> Result<Option<Node>, TemplateError> {
        Ok(Some(match tokens {
            [Token::Word(word), rest @ ..] => match word.as_str() {
                "if" | "with" | "range" => self.opened(word, rest, depth + 1)?,
                "define" | "block" | "template" => return self.named(word, rest, depth),
                "break" | "continue" if !self.is_in_range => return error(format!("{word} outside of range")),
                "break" => Node::Leave(Flow::Break),
                "continue" => Node::Leave(Flow::Continue),
                _ => Node::Print(pipeline(tokens)?),
            },
            [Token::Variable(name, fields), Token::Assign, rest @ ..] if fields.is_empty() => {
                Node::Set(name.clone(), pipeline(rest)?)
            }
            [Token::Variable(name, fields), Token::Declare, rest @ ..] if fields.is_empty() => {
                Node::Declare(name.clone(), pipeline(rest)?)
            }
            _ => Node::Print(pipeline(tokens)?),
        }))
    }

    /// Parses `define`, `block` or `template`. `tokens` follow the keyword.
    fn named(&mut self, keyword: &str, tokens: &[Token], depth: usize) -> Result<Option<Node>, TemplateError> {
        let [Token::Literal(Value::String(name)), rest @ ..] = tokens else {
            return error(format!("{keyword} needs a name in quotes"));
        };
        check_names([name])?;
        if keyword == "define" && (depth > 0 || !rest.is_empty()) {
            return error("define takes only a name, and must be outside of other blocks");
        }
        let dot = if rest.is_empty() { pipeline(&[Token::Literal(Value::Null)])? } else { pipeline(rest)? };
        if keyword != "template" {
            let line = self.line.get();
            let was_in_range = std::mem::take(&mut self.is_in_range);
            let body = self.until_end(keyword, line, depth + 1)?;
            self.is_in_range = was_in_range;
            self.defined.entry(name.clone()).or_insert(body);
        }
        Ok((keyword != "define").then(|| Node::Call(name.clone(), dot)))
    }

    /// Parses an `if`, `with` or `range` block. `tokens` follow the keyword.
    fn opened(&mut self, keyword: &str, mut tokens: &[Token], depth: usize) -> Result<Node, TemplateError> {
        let mut names = Vec::new();
        let mut outer = tokens.iter().take_while(|token| **token != Token::Open);
        if let Some(at) = outer.position(|token| matches!(token, Token::Declare | Token::Assign)) {
            for token in &tokens[..at] {
                match token {
                    Token::Variable(name, fields) if fields.is_empty() => names.push(name.clone()),
                    Token::Comma => {}
                    _ => return error(format!("{keyword} needs variables before :=")),
                }
            }
            if names.len() > 2 {
                return error(format!("too many declarations in {keyword}"));
            }
            tokens = &tokens[at + 1..];
        }
        let subject = pipeline(tokens)?;
        let line = self.line.get();
        let was_in_range = self.is_in_range;
        self.is_in_range |= keyword == "range";
        let (body, end) = self.nodes(depth)?;
        self.is_in_range = was_in_range;
        let otherwise = match end {
            Closer::End => Vec::new(),
            Closer::Input => return self.unclosed(keyword, line),
            Closer::Else(tokens) => match &tokens[..] {
                [] => self.until_end(keyword, line, depth)?,
                // `else if` is a nested block that shares the outer block's `end`.
                [Token::Word(next), rest @ ..] if next == "if" || next == "with" => {
                    vec![Node::Line(self.line.get()), self.opened(next, rest, depth + 1)?]
                }
                _ => return error("only if and with can follow else"),
            },
        };
        let block = Block { names, subject, body, otherwise };
        Ok(match keyword {
            "if" => Node::If(block),
            "with" => Node::With(block),
            _ => Node::Range(block),
        })
    }

    /// Parses the rest of the block that `keyword` has opened on `line`.
    fn until_end(&mut self, keyword: &str, line: usize, depth: usize) -> Result<Vec<Node>, TemplateError> {
        match self.nodes(depth)? {
            (nodes, Closer::End) => Ok(nodes),
            _ => self.unclosed(keyword, line),
        }
    }

    fn unclosed<T>(&self, keyword: &str, line: usize) -> Result<T, TemplateError> {
        self.line.set(line);
        error(format!("{keyword} without end"))
    }
}

fn check_names<'a>(names: impl IntoIterator<Item = &'a String>) -> Result<(), TemplateError> {
    if names.into_iter().any(|name| name.len() > NAME_BYTES_MAX) {
        return error(format!("a name is longer than {NAME_BYTES_MAX} bytes"));
    }
    Ok(())
}

fn pipeline(tokens: &[Token]) -> Result<Pipeline, TemplateError> {
    let mut at = 0;
    let made = pipeline_at(tokens, &mut at, 0)?;
    if at < tokens.len() { error("unexpected right parenthesis") } else { Ok(made) }
}

fn pipeline_at(tokens: &[Token], at: &mut usize, depth: usize) -> Result<Pipeline, TemplateError> {
    if depth > DEPTH_MAX {
        return error("parentheses nest too deep");
    }
    let binding = match &tokens[*at..] {
        [Token::Variable(name, fields), sign @ (Token::Declare | Token::Assign), ..] if fields.is_empty() => {
            *at += 2;
            Some(Binding { name: name.clone(), is_new: *sign == Token::Declare })
        }
        _ => None,
    };
    let mut commands = vec![Vec::new()];
    while let Some(token) = tokens.get(*at) {
        let command = commands.last_mut().expect("there is always a last command");
        match token {
            Token::Pipe => commands.push(Vec::new()),
            Token::Field(names) => command.push(Operand::Fields(names.clone())),
            Token::Variable(name, fields) => command.push(Operand::Variable(name.clone(), fields.clone())),
            Token::Literal(value) => command.push(Operand::Literal(value.clone())),
            Token::Word(name) => command.push(Operand::Function(name.clone())),
            Token::Open => {
                *at += 1;
                let inner = pipeline_at(tokens, at, depth + 1)?;
                let Some(Token::Close(fields)) = tokens.get(*at) else { return error("unclosed left parenthesis") };
                command.push(Operand::Nested(inner, fields.clone()));
            }
            Token::Close(_) => break,
            Token::Comma | Token::Declare | Token::Assign => return error("unexpected , or ="),
        }
        *at += 1;
    }
    // Go allows a `|` at the end.
    commands.pop_if(|last| last.is_empty());
    if commands.is_empty() || commands.iter().any(Vec::is_empty) {
        return error("missing value for command");
    }
    Ok(Pipeline(commands, binding))
}
