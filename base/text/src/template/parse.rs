//! Parses the text of a template into nodes.

use super::functions::BUILT_IN;
use super::{Block, Flow, Node, Operand, Pipeline, TemplateError, error};
use serde_json::Value;

/// Maximum nesting depth of blocks and parentheses; ample for handwritten templates.
const DEPTH_MAX: usize = 32;

/// Parses a template that may call `functions` besides those of Go.
pub(super) fn nodes(text: &str, functions: &[&str]) -> Result<Vec<Node>, TemplateError> {
    let parts = parts(text)?;
    for part in &parts {
        let Part::Action(tokens) = part else { continue };
        for token in tokens {
            if let Token::Word(name) = token
                && !BUILT_IN.iter().chain(functions).any(|known| known == name)
            {
                return error(format!("function {name:?} not defined"));
            }
        }
    }
    let mut parts = parts.into_iter().peekable();
    let (nodes, end) = block(&mut parts, 0)?;
    match end {
        None => Ok(nodes),
        Some(word) => error(format!("unexpected {{{{{word}}}}}")),
    }
}

/// Fails if `nodes` use a variable that neither they nor `declared` declare.
pub(super) fn check_variables<'a>(nodes: &'a [Node], declared: &mut Vec<&'a str>) -> Result<(), TemplateError> {
    let outer = declared.len();
    for node in nodes {
        match node {
            Node::Text(_) | Node::Leave(_) => {}
            Node::Print(pipeline) | Node::Set(_, pipeline) | Node::Call(_, pipeline) => check_uses(pipeline, declared)?,
            Node::Declare(name, pipeline) => {
                check_uses(pipeline, declared)?;
                declared.push(name);
            }
            Node::If(block) | Node::With(block) | Node::Range(block) => {
                check_uses(&block.subject, declared)?;
                let before = declared.len();
                declared.extend(block.names.iter().map(String::as_str));
                check_variables(&block.body, declared)?;
                check_variables(&block.otherwise, declared)?;
                declared.truncate(before);
            }
            Node::Define(_, body) => check_variables(body, &mut Vec::new())?,
        }
    }
    declared.truncate(outer);
    Ok(())
}

fn check_uses(pipeline: &Pipeline, declared: &[&str]) -> Result<(), TemplateError> {
    pipeline.0.iter().flatten().try_for_each(|operand| match operand {
        Operand::Variable(name, _) if !name.is_empty() && !declared.contains(&name.as_str()) => {
            error(format!("undefined variable \"${name}\""))
        }
        Operand::Nested(inner, _) => check_uses(inner, declared),
        _ => Ok(()),
    })
}

#[derive(Debug)]
enum Part {
    Text(String),
    Action(Vec<Token>),
}

#[derive(Debug, Clone, PartialEq)]
enum Token {
    /// A field path such as `.A.B`. Empty for `.`.
    Field(Vec<String>),
    /// A variable with an optional field path, such as `$name.A.B`.
    Variable(String, Vec<String>),
    Word(String),
    Literal(Value),
    Open,
    Close(Vec<String>),
    Pipe,
    Comma,
    Declare,
    Assign,
}

fn parts(text: &str) -> Result<Vec<Part>, TemplateError> {
    let mut parts = Vec::new();
    let mut rest = text;
    let mut trim_next = false;
    while let Some(at) = rest.find("{{") {
        let (before, after) = rest.split_at(at);
        let inner = &after[2..];
        let trims = inner.strip_prefix('-').is_some_and(|rest| rest.starts_with(char::is_whitespace));
        let mut literal = if trim_next { before.trim_start() } else { before };
        if trims {
            literal = literal.trim_end();
        }
        if !literal.is_empty() {
            parts.push(Part::Text(literal.to_owned()));
        }
        let Some(end) = closing(inner) else { return error("unclosed action: }} is missing") };
        let action = &inner[usize::from(trims)..end];
        let trimmed = action.strip_suffix('-').filter(|rest| rest.ends_with(char::is_whitespace));
        trim_next = trimmed.is_some();
        let action = trimmed.unwrap_or(action);
        if !action.trim_start().starts_with("/*") {
            parts.push(Part::Action(tokens(action)?));
        }
        rest = &inner[end + 2..];
    }
    let literal = if trim_next { rest.trim_start() } else { rest };
    if !literal.is_empty() {
        parts.push(Part::Text(literal.to_owned()));
    }
    Ok(parts)
}

/// Returns the offset of the first `}}` outside of quotes.
fn closing(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    // A comment may contain quotes and braces.
    let is_comment = text.strip_prefix('-').unwrap_or(text).trim_start().starts_with("/*");
    let mut at = if is_comment { text.find("*/").unwrap_or(0) } else { 0 };
    let mut quote = None;
    while at < bytes.len() {
        match (quote, bytes[at]) {
            (Some(b'"'), b'\\') => at += 1,
            (Some(open), byte) if byte == open => quote = None,
            (None, byte @ (b'"' | b'`')) => quote = Some(byte),
            (None, b'}') if bytes.get(at + 1) == Some(&b'}') => return Some(at),
            _ => {}
        }
        at += 1;
    }
    None
}

fn tokens(text: &str) -> Result<Vec<Token>, TemplateError> {
    let letters: Vec<char> = text.chars().collect();
    let mut tokens = Vec::new();
    let mut at = 0;
    let is_name = |letter: char| letter.is_alphanumeric() || letter == '_';
    let fields = |at: &mut usize| -> Vec<String> {
        let mut names = Vec::new();
        while letters.get(*at) == Some(&'.') && letters.get(*at + 1).is_some_and(|letter| is_name(*letter)) {
            let start = *at + 1;
            *at = start;
            while letters.get(*at).is_some_and(|letter| is_name(*letter)) {
                *at += 1;
            }
            names.push(letters[start..*at].iter().collect());
        }
        names
    };
    while let Some(&letter) = letters.get(at) {
        match letter {
            ' ' | '\t' | '\n' | '\r' => at += 1,
            '(' => {
                tokens.push(Token::Open);
                at += 1;
            }
            ')' => {
                at += 1;
                tokens.push(Token::Close(fields(&mut at)));
            }
            '|' => {
                tokens.push(Token::Pipe);
                at += 1;
            }
            ',' => {
                tokens.push(Token::Comma);
                at += 1;
            }
            ':' if letters.get(at + 1) == Some(&'=') => {
                tokens.push(Token::Declare);
                at += 2;
            }
            '=' => {
                tokens.push(Token::Assign);
                at += 1;
            }
            '.' if !letters.get(at + 1).is_some_and(char::is_ascii_digit) => {
                let names = fields(&mut at);
                if names.is_empty() {
                    at += 1;
                }
                tokens.push(Token::Field(names));
            }
            '$' => {
                let start = at + 1;
                at = start;
                while letters.get(at).is_some_and(|letter| is_name(*letter)) {
                    at += 1;
                }
                let name = letters[start..at].iter().collect();
                tokens.push(Token::Variable(name, fields(&mut at)));
            }
            '"' => {
                let (text, next) = quoted(&letters, at + 1)?;
                tokens.push(Token::Literal(text.into()));
                at = next;
            }
            '`' => {
                let Some(end) = letters[at + 1..].iter().position(|letter| *letter == '`') else {
                    return error("unterminated raw string");
                };
                tokens.push(Token::Literal(letters[at + 1..at + 1 + end].iter().collect::<String>().into()));
                at += end + 2;
            }
            _ if matches!(letter, '0'..='9' | '-' | '+' | '.') => {
                let start = at;
                at += 1;
                let continues = |at: usize, letter: &char| {
                    matches!(letter, '0'..='9' | '.' | '_' | 'e' | 'E')
                        || (matches!(letter, '+' | '-') && matches!(letters[at - 1], 'e' | 'E'))
                };
                while letters.get(at).is_some_and(|letter| continues(at, letter)) {
                    at += 1;
                }
                let text: String = letters[start..at].iter().collect();
                let number = number(&text).ok_or_else(|| TemplateError(format!("bad number {text:?}")))?;
                tokens.push(Token::Literal(number));
            }
            _ if is_name(letter) => {
                let start = at;
                while letters.get(at).is_some_and(|letter| is_name(*letter)) {
                    at += 1;
                }
                let word: String = letters[start..at].iter().collect();
                tokens.push(match word.as_str() {
                    "true" => Token::Literal(true.into()),
                    "false" => Token::Literal(false.into()),
                    "nil" => Token::Literal(Value::Null),
                    _ => Token::Word(word),
                });
            }
            other => return error(format!("unexpected {other:?}")),
        }
    }
    Ok(tokens)
}

/// Parses a decimal number. Go also allows `+1`, `1_000`, `.5` and `1.`, which JSON does not.
fn number(text: &str) -> Option<Value> {
    let text = text.strip_prefix('+').unwrap_or(text).replace('_', "");
    let float = || text.parse().ok().filter(|number: &f64| number.is_finite() && text.contains('.'));
    serde_json::from_str(&text).ok().or_else(|| float().map(Value::from))
}

fn quoted(letters: &[char], mut at: usize) -> Result<(String, usize), TemplateError> {
    let mut text = String::new();
    loop {
        match letters.get(at) {
            None => return error("unterminated string"),
            Some('"') => return Ok((text, at + 1)),
            Some('\\') => {
                at += 1;
                text.push(match letters.get(at) {
                    Some('n') => '\n',
                    Some('t') => '\t',
                    Some('r') => '\r',
                    Some(other) => *other,
                    None => return error("unterminated string"),
                });
            }
            Some(letter) => text.push(*letter),
        }
        at += 1;
    }
}

type Parts = std::iter::Peekable<std::vec::IntoIter<Part>>;

/// Parses template nodes up to the next `{{end}}` or `{{else}}`. Returns the nodes and the keyword
/// that ended them, or `None` at the end of the input.
///
/// `{{else if}}` and `{{else with}}` are reported as the keyword `else-chain`. The nested `if` or
/// `with` block is then the last of the returned nodes.
fn block(parts: &mut Parts, depth: usize) -> Result<(Vec<Node>, Option<String>), TemplateError> {
    if depth > DEPTH_MAX {
        return error("blocks nest too deep");
    }
    let mut nodes = Vec::new();
    while let Some(part) = parts.next() {
        let tokens = match part {
            Part::Text(text) => {
                nodes.push(Node::Text(text));
                continue;
            }
            Part::Action(tokens) => tokens,
        };
        match tokens.first() {
            None => return error("missing value for command"),
            Some(Token::Word(word)) if word == "end" => return Ok((nodes, Some("end".to_owned()))),
            Some(Token::Word(word)) if word == "else" => {
                if let Some(Token::Word(next)) = tokens.get(1) {
                    if next != "if" && next != "with" {
                        return error(format!("else {next}: only if and with can follow"));
                    }
                    // Parse `else if` as a nested block that shares the outer block's `end`.
                    let node = opened(&tokens[1..], parts, depth + 1)?;
                    return Ok((nodes, Some("else-chain".to_owned()))).map(|(mut nodes, end)| {
                        nodes.push(Node::Text(String::new()));
                        nodes.push(node);
                        (nodes, end)
                    });
                }
                return Ok((nodes, Some("else".to_owned())));
            }
            Some(Token::Word(word)) if ["if", "with", "range"].contains(&word.as_str()) => {
                nodes.push(opened(&tokens, parts, depth + 1)?);
            }
            Some(Token::Word(word)) if word == "break" => nodes.push(Node::Leave(Flow::Break)),
            Some(Token::Word(word)) if word == "continue" => nodes.push(Node::Leave(Flow::Continue)),
            Some(Token::Word(word)) if word == "define" || word == "template" => {
                nodes.push(named(word, &tokens[1..], parts, depth)?);
            }
            Some(Token::Variable(name, fields)) if fields.is_empty() && tokens.get(1) == Some(&Token::Assign) => {
                nodes.push(Node::Set(name.clone(), pipeline(&tokens[2..])?));
            }
            Some(Token::Variable(name, fields)) if fields.is_empty() && tokens.get(1) == Some(&Token::Declare) => {
                nodes.push(Node::Declare(name.clone(), pipeline(&tokens[2..])?));
            }
            Some(_) => nodes.push(Node::Print(pipeline(&tokens)?)),
        }
    }
    Ok((nodes, None))
}

/// Parses a `define` block or a `template` action. `tokens` follow the keyword.
fn named(keyword: &str, tokens: &[Token], parts: &mut Parts, depth: usize) -> Result<Node, TemplateError> {
    let [Token::Literal(Value::String(name)), rest @ ..] = tokens else {
        return error(format!("{keyword} needs a name in quotes"));
    };
    match (keyword, rest) {
        ("template", []) => Ok(Node::Call(name.clone(), pipeline(&[Token::Literal(Value::Null)])?)),
        ("template", _) => Ok(Node::Call(name.clone(), pipeline(rest)?)),
        (_, []) if depth == 0 => match block(parts, 1)? {
            (body, Some(end)) if end == "end" => Ok(Node::Define(name.clone(), body)),
            _ => error("define without end"),
        },
        _ => error("define takes only a name, and must be outside of other blocks"),
    }
}

/// Parses an `if`, `with` or `range` block whose opening action is `tokens`.
fn opened(tokens: &[Token], parts: &mut Parts, depth: usize) -> Result<Node, TemplateError> {
    let Some(Token::Word(word)) = tokens.first() else { return error("a block must begin with a keyword") };
    let mut rest = &tokens[1..];
    let mut names = Vec::new();
    if let Some(at) = rest.iter().position(|token| matches!(token, Token::Declare | Token::Assign)) {
        for token in &rest[..at] {
            match token {
                Token::Variable(name, fields) if fields.is_empty() => names.push(name.clone()),
                Token::Comma => {}
                _ => return error(format!("{word} needs variables before :=")),
            }
        }
        rest = &rest[at + 1..];
    }
    let subject = pipeline(rest)?;
    let (mut body, end) = block(parts, depth)?;
    let otherwise = match end.as_deref() {
        Some("end") => Vec::new(),
        Some("else") => match block(parts, depth)? {
            (otherwise, Some(end)) if end == "end" => otherwise,
            _ => return error(format!("{word} without end")),
        },
        Some("else-chain") => {
            let chained = body.pop();
            body.pop();
            chained.into_iter().collect()
        }
        _ => return error(format!("{word} without end")),
    };
    let block = Block { names, subject, body, otherwise };
    Ok(match word.as_str() {
        "if" => Node::If(block),
        "with" => Node::With(block),
        _ => Node::Range(block),
    })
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
    if commands.iter().any(Vec::is_empty) {
        return error("missing value for command");
    }
    Ok(Pipeline(commands))
}
