//! A subset of Go's text/template for `--format` and for templated secrets and configs.
//!
//! Supports fields, pipelines, functions, variables, `if`, `range` and `with`. A template can
//! access only the JSON value and the functions that it is rendered with.

mod functions;
mod parse;

pub use functions::call;

use functions::{FORMAT_FUNCTIONS, shown, truth};
use serde_json::Value;
use std::cell::Cell;
use std::collections::BTreeMap;

/// Maximum size of the rendered output, in bytes.
const OUTPUT_BYTES_MAX: usize = 64 << 20;

/// Maximum work for a template that a node renders, counted in bytes of intermediate values.
const WORK_MAX: usize = 32 << 20;
/// The work that each step counts for, besides its value.
const STEP_WORK: usize = 64;

/// Evaluates a function with the given name and arguments.
type Functions<'a> = &'a dyn Fn(&str, Vec<Value>) -> Result<Value, TemplateError>;

/// An error in parsing or rendering a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateError(pub String);

impl std::fmt::Display for TemplateError {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "template: {}", self.0)
    }
}

impl std::error::Error for TemplateError {}

fn error<T>(text: impl Into<String>) -> Result<T, TemplateError> {
    Err(TemplateError(text.into()))
}

/// A parsed template.
#[derive(Debug)]
pub struct Template {
    nodes: Vec<Node>,
}

#[derive(Debug)]
enum Node {
    Text(String),
    Print(Pipeline),
    Declare(String, Pipeline),
    Set(String, Pipeline),
    If(Pipeline, Vec<Self>, Vec<Self>),
    With(Pipeline, Vec<Self>, Vec<Self>),
    Range { names: Vec<String>, over: Pipeline, body: Vec<Self>, otherwise: Vec<Self> },
}

/// A sequence of commands in which each result becomes the last argument of the next command.
#[derive(Debug, Clone)]
struct Pipeline(Vec<Vec<Operand>>);

#[derive(Debug, Clone)]
enum Operand {
    Fields(Vec<String>),
    Variable(String, Vec<String>),
    Literal(Value),
    Function(String),
    Nested(Pipeline, Vec<String>),
}

impl Template {
    /// Parses a template.
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        Self::parse_with(text, &FORMAT_FUNCTIONS)
    }

    /// Parses a template that may call `functions` besides those of Go.
    pub fn parse_with(text: &str, functions: &[&str]) -> Result<Self, TemplateError> {
        parse::nodes(text, functions).map(|nodes| Self { nodes })
    }

    /// Renders the template with `root` as its data.
    pub fn render(&self, root: &Value) -> Result<String, TemplateError> {
        let mut scope = Scope { root, variables: Vec::new(), functions: &call, work: None };
        let mut out = String::new();
        scope.run(&self.nodes, root, &mut out).map(|()| out)
    }

    /// Renders the template with limited time and memory. `functions` evaluates all calls.
    pub fn render_with(&self, root: &Value, functions: Functions<'_>) -> Result<String, TemplateError> {
        let mut scope = Scope { root, variables: Vec::new(), functions, work: Some(Cell::new(0)) };
        let mut out = String::new();
        scope.run(&self.nodes, root, &mut out).map(|()| out)
    }
}

struct Scope<'a> {
    root: &'a Value,
    /// The variables of each open block, outermost first.
    variables: Vec<BTreeMap<String, Value>>,
    functions: Functions<'a>,
    /// The work so far, if it is limited.
    work: Option<Cell<usize>>,
}

impl Scope<'_> {
    fn run(&mut self, nodes: &[Node], dot: &Value, out: &mut String) -> Result<(), TemplateError> {
        let level = self.variables.len();
        self.variables.push(BTreeMap::new());
        for node in nodes {
            if out.len() > OUTPUT_BYTES_MAX {
                return error("the output is too long");
            }
            match node {
                Node::Text(text) => out.push_str(text),
                Node::Print(pipeline) => out.push_str(&shown(&self.value(pipeline, dot)?)),
                Node::Declare(name, pipeline) => {
                    let value = self.value(pipeline, dot)?;
                    self.variables[level].insert(name.clone(), value);
                }
                Node::Set(name, pipeline) => {
                    let value = self.value(pipeline, dot)?;
                    let owner = self.variables.iter().rposition(|block| block.contains_key(name)).unwrap_or(0);
                    self.variables[owner].insert(name.clone(), value);
                }
                Node::If(condition, body, otherwise) => {
                    let chosen = if truth(&self.value(condition, dot)?) { body } else { otherwise };
                    self.run(chosen, dot, out)?;
                }
                Node::With(value, body, otherwise) => {
                    let value = self.value(value, dot)?;
                    if truth(&value) { self.run(body, &value, out)? } else { self.run(otherwise, dot, out)? }
                }
                Node::Range { names, over, body, otherwise } => {
                    let items: Vec<(Value, Value)> = match self.value(over, dot)? {
                        Value::Array(items) => {
                            items.into_iter().enumerate().map(|(at, item)| (at.into(), item)).collect()
                        }
                        Value::Object(map) => map.into_iter().map(|(key, item)| (key.into(), item)).collect(),
                        Value::Null => Vec::new(),
                        // The message omits the value, which may be a secret.
                        _ => return error("range can't iterate over a plain value"),
                    };
                    if items.is_empty() {
                        self.run(otherwise, dot, out)?;
                    }
                    for (key, item) in items {
                        self.variables.push(names.iter().rev().cloned().zip([item.clone(), key]).collect());
                        self.run(body, &item, out)?;
                        self.variables.pop();
                    }
                }
            }
        }
        self.variables.pop();
        Ok(())
    }

    fn value(&self, pipeline: &Pipeline, dot: &Value) -> Result<Value, TemplateError> {
        let mut last: Option<Value> = None;
        for command in &pipeline.0 {
            let (first, rest) = command.split_first().expect("commands are not empty");
            if let Operand::Function(name) = first {
                let mut arguments = Vec::new();
                for operand in rest {
                    let value = self.operand(operand, dot)?;
                    let decides = matches!((name.as_str(), truth(&value)), ("and", false) | ("or", true));
                    arguments.push(value);
                    if decides {
                        break;
                    }
                }
                arguments.extend(last.take());
                last = Some(self.counted((self.functions)(name, arguments)?)?);
            } else if rest.is_empty() && last.is_none() {
                last = Some(self.operand(first, dot)?);
            } else {
                // Treat a method call such as `.Label "key"` as a map lookup. As in docker, a
                // missing key gives an empty string.
                let mut arguments =
                    rest.iter().map(|operand| self.operand(operand, dot)).collect::<Result<Vec<_>, _>>()?;
                arguments.extend(last.take());
                last = Some(match (self.operand(first, dot)?, &arguments[..]) {
                    (Value::Object(map), [Value::String(key)]) => map.get(key).cloned().unwrap_or_else(|| "".into()),
                    (_, [_]) => return error("a value takes no arguments"),
                    _ => return error("a method takes one argument"),
                });
            }
        }
        Ok(last.expect("pipelines are not empty"))
    }

    fn operand(&self, operand: &Operand, dot: &Value) -> Result<Value, TemplateError> {
        let value = match operand {
            Operand::Fields(names) => walk(dot, names),
            Operand::Variable(name, names) if name.is_empty() => walk(self.root, names),
            Operand::Variable(name, names) => match self.variables.iter().rev().find_map(|block| block.get(name)) {
                Some(value) => walk(value, names),
                None => error(format!("undefined variable \"${name}\"")),
            },
            Operand::Literal(value) => Ok(value.clone()),
            Operand::Nested(pipeline, names) => walk(&self.value(pipeline, dot)?, names),
            Operand::Function(name) => (self.functions)(name, Vec::new()),
        };
        self.counted(value?)
    }

    /// Adds an intermediate value to the work, and fails above [`WORK_MAX`].
    fn counted(&self, value: Value) -> Result<Value, TemplateError> {
        let Some(work) = &self.work else { return Ok(value) };
        work.set(work.get() + STEP_WORK + shown(&value).len());
        if work.get() > WORK_MAX { error("rendering takes too much time or memory") } else { Ok(value) }
    }
}

/// Resolves a field path. A missing key in a nested string map, such as labels, gives null. Any
/// other missing field is an error, as for a Go struct.
fn walk(value: &Value, names: &[String]) -> Result<Value, TemplateError> {
    let mut here = value;
    for (at, name) in names.iter().enumerate() {
        here = match here {
            Value::Object(map) => match map.get(name) {
                Some(next) => next,
                None if at > 0 && map.values().all(Value::is_string) => return Ok(Value::Null),
                None => return error(format!("can't evaluate field {name}")),
            },
            Value::Null => return error(format!("nil data; no entry for field {name}")),
            _ => return error(format!("can't evaluate field {name} of a plain value")),
        };
    }
    Ok(here.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn render(template: &str) -> String {
        let value = json!({
            "Name": "web", "Config": {"Labels": {"a": "1"}, "Env": ["A=1", "B=2"]},
            "State": {"Running": true, "Pid": 42}, "Ports": {}, "List": [{"N": 1}, {"N": 2}]
        });
        match Template::parse(template).and_then(|template| template.render(&value)) {
            Ok(text) => text,
            Err(error) => format!("ERROR {error}"),
        }
    }

    #[test]
    fn renders_common_templates() {
        assert_eq!(render("{{.Name}} {{.State.Pid}}"), "web 42");
        assert_eq!(render("{{json .Config.Env}}"), "[\"A=1\",\"B=2\"]");
        assert_eq!(render("{{range .Config.Env}}{{println .}}{{end}}"), "A=1\nB=2\n");
        assert_eq!(render("{{range $i, $e := .Config.Env}}{{if $i}},{{end}}{{$e}}{{end}}"), "A=1,B=2");
        assert_eq!(render("{{if .State.Running}}up{{else}}down{{end}}"), "up");
        assert_eq!(render("{{if eq .Name \"db\"}}a{{else if eq .Name \"web\"}}b{{else}}c{{end}}"), "b");
        assert_eq!(render("{{index .Config.Labels \"a\"}}"), "1");
        assert_eq!(render("{{join .Config.Env \", \"}}"), "A=1, B=2");
        assert_eq!(render("{{len .Config.Env}} {{upper .Name}} {{.Name | title}}"), "2 WEB Web");
        assert_eq!(render("{{printf \"%-5s|%05d\" .Name 42}}"), "web  |00042");
        assert_eq!(render("{{with index .List 1}}{{.N}}{{end}}"), "2");
        assert_eq!(render("{{(index .List 0).N}} {{$.Name}}"), "1 web");
        assert_eq!(render("{{index (split \"a:b\" \":\") 1}}"), "b");
        assert_eq!(render("a {{- /* gone */ -}} b{{range .Ports}}x{{else}}none{{end}}"), "abnone");
        assert_eq!(render("{{.Config.Labels}} {{.Config.Env}}"), "map[a:1] [A=1 B=2]");
        assert_eq!(
            render("{{.Config.Label \"a\"}}{{.Config.Label \"b\"}}"),
            "ERROR template: can't evaluate field Label"
        );
        assert_eq!(render("{{.Config.Labels \"a\"}}-{{.Config.Labels \"b\"}}-{{\"a\" | .Config.Labels}}"), "1--1");
        assert_eq!(render("{{title \"two words\"}} {{lower \"ÄB\"}} {{split \"a,b\" \",\" | len}}"), "Two Words äb 2");
        assert_eq!(render("{{if and (eq .Name \"web\") (gt (len .List) 1)}}both{{end}}"), "both");
        assert_eq!(render("{{$x := .Name}}{{$x}} {{and true .Name}} {{not false}}"), "web web true");
    }

    #[test]
    fn scopes_and_functions_follow_go() {
        // The results are those of `--format` in docker 28.5.
        assert_eq!(render(r#"{{printf "%.80s" (printf "%090d" 1) | len}}"#), "80");
        assert_eq!(render(r#"{{printf "%x" "ab"}}"#), "6162");
        assert_eq!(render(r#"{{print 1 2 "a" 3}}"#), "1 2a3");
        assert_eq!(render(r#"{{html "\"'"}}"#), "&#34;&#39;");
        assert_eq!(render("{{$a := 1}}{{if true}}{{$a := 2}}{{end}}{{$a}}"), "1");
        assert_eq!(render("{{$a := 1}}{{if true}}{{$a = 2}}{{end}}{{$a}}"), "2");
        assert_eq!(render(r#"{{or "a" (len 3)}}"#), "a");
        assert_eq!(render(r#"{{range $a := split "a" ","}}{{range $a := split "b" ","}}{{end}}{{$a}}{{end}}"#), "a");
    }

    #[test]
    fn invalid_templates_return_errors() {
        for bad in [
            "{{.Nope}}",
            "{{.Name",
            "{{if .Name}}x",
            "{{end}}",
            "{{nope .}}",
            "{{.Name.X}}",
            "{{}}",
            "{{range .Name}}x{{end}}",
            "{{.Name \"x\"}}",
            "{{.Config.Labels \"a\" \"b\"}}",
        ] {
            assert!(render(bad).starts_with("ERROR"), "{bad}: {}", render(bad));
        }
    }
}
