//! A subset of Go's text/template for `--format`, templated secrets and configs, and alert rules.
//!
//! Supports fields, pipelines, functions, variables, `if`, `range`, `with`, `define` and
//! `template`. A template can access only the JSON value and the functions that it is rendered
//! with.

pub mod float;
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
/// Maximum number of open blocks at a `{{template}}`, which bounds the stack of a recursion.
const CALL_DEPTH_MAX: usize = 64;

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
    /// True if a missing key of a string map is an empty string.
    is_lenient: bool,
}

#[derive(Debug)]
enum Node {
    Text(String),
    Print(Pipeline),
    Declare(String, Pipeline),
    Set(String, Pipeline),
    If(Block),
    With(Block),
    Range(Block),
    Define(String, Vec<Self>),
    Call(String, Pipeline),
    Leave(Flow),
}

#[derive(Debug)]
struct Block {
    /// The variables that the opening action declares.
    names: Vec<String>,
    subject: Pipeline,
    body: Vec<Node>,
    otherwise: Vec<Node>,
}

/// The way in which a list of nodes has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flow {
    Done,
    Break,
    Continue,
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
        parse::nodes(text, functions).map(|nodes| Self { nodes, is_lenient: false })
    }

    /// Makes a missing key of a string map an empty string, like Go's `missingkey=zero`.
    #[must_use]
    pub fn with_empty_missing_keys(self) -> Self {
        Self { is_lenient: true, ..self }
    }

    /// Fails if the template uses a variable that it has not declared. Rendering finds that only in
    /// the branches that it takes.
    pub fn check_variables(&self) -> Result<(), TemplateError> {
        parse::check_variables(&self.nodes, &mut Vec::new())
    }

    /// Renders the template with `root` as its data.
    pub fn render(&self, root: &Value) -> Result<String, TemplateError> {
        self.run(root, &call, None)
    }

    /// Renders the template with limited time and memory. `functions` evaluates all calls.
    pub fn render_with(&self, root: &Value, functions: Functions<'_>) -> Result<String, TemplateError> {
        self.run(root, functions, Some(&Cell::new(0)))
    }

    fn run(&self, root: &Value, functions: Functions<'_>, work: Option<&Cell<usize>>) -> Result<String, TemplateError> {
        let mut scope = Scope { template: self, root, variables: Vec::new(), depth: 0, functions, work };
        let mut out = String::new();
        scope.run(&self.nodes, root, &mut out).map(|_| out)
    }
}

struct Scope<'a> {
    template: &'a Template,
    root: &'a Value,
    /// The variables of each open block, outermost first.
    variables: Vec<BTreeMap<String, Value>>,
    /// The number of open blocks in the templates that have called this one.
    depth: usize,
    functions: Functions<'a>,
    /// The work so far, if it is limited.
    work: Option<&'a Cell<usize>>,
}

impl Scope<'_> {
    fn run(&mut self, nodes: &[Node], dot: &Value, out: &mut String) -> Result<Flow, TemplateError> {
        self.variables.push(BTreeMap::new());
        let mut flow = Flow::Done;
        for node in nodes {
            if out.len() > OUTPUT_BYTES_MAX {
                return error("the output is too long");
            }
            flow = self.step(node, dot, out)?;
            if flow != Flow::Done {
                break;
            }
        }
        self.variables.pop();
        Ok(flow)
    }

    fn step(&mut self, node: &Node, dot: &Value, out: &mut String) -> Result<Flow, TemplateError> {
        match node {
            Node::Text(text) => out.push_str(text),
            Node::Print(pipeline) => out.push_str(&shown(&self.value(pipeline, dot)?)),
            Node::Declare(name, pipeline) => {
                let value = self.value(pipeline, dot)?;
                self.variables.last_mut().expect("a block is open").insert(name.clone(), value);
            }
            Node::Set(name, pipeline) => {
                let value = self.value(pipeline, dot)?;
                let owner = self.variables.iter().rposition(|block| block.contains_key(name)).unwrap_or(0);
                self.variables[owner].insert(name.clone(), value);
            }
            Node::If(block) | Node::With(block) => {
                let value = self.value(&block.subject, dot)?;
                let chosen = if truth(&value) { &block.body } else { &block.otherwise };
                let dot = if truth(&value) && matches!(node, Node::With(_)) { &value } else { dot };
                self.variables.push(block.names.iter().map(|name| (name.clone(), value.clone())).collect());
                let flow = self.run(chosen, dot, out);
                self.variables.pop();
                return flow;
            }
            Node::Range(block) => return self.range(block, dot, out),
            Node::Define(..) => {}
            Node::Call(name, pipeline) => self.call(name, &self.value(pipeline, dot)?, out)?,
            Node::Leave(flow) => return Ok(*flow),
        }
        Ok(Flow::Done)
    }

    fn range(&mut self, block: &Block, dot: &Value, out: &mut String) -> Result<Flow, TemplateError> {
        let items: Vec<(Value, Value)> = match self.value(&block.subject, dot)? {
            Value::Array(items) => items.into_iter().enumerate().map(|(at, item)| (at.into(), item)).collect(),
            Value::Object(map) => map.into_iter().map(|(key, item)| (key.into(), item)).collect(),
            Value::Null => Vec::new(),
            // The message omits the value, which may be a secret.
            _ => return error("range can't iterate over a plain value"),
        };
        if items.is_empty() {
            return self.run(&block.otherwise, dot, out);
        }
        for (key, item) in items {
            self.variables.push(block.names.iter().rev().cloned().zip([item.clone(), key]).collect());
            let flow = self.run(&block.body, &item, out)?;
            self.variables.pop();
            if flow == Flow::Break {
                break;
            }
        }
        Ok(Flow::Done)
    }

    fn call(&self, name: &str, dot: &Value, out: &mut String) -> Result<(), TemplateError> {
        let depth = self.depth + self.variables.len();
        if depth > CALL_DEPTH_MAX {
            return error("templates call each other too deeply");
        }
        for node in &self.template.nodes {
            if let Node::Define(defined, body) = node
                && defined == name
            {
                return Scope { root: dot, variables: Vec::new(), depth, ..*self }.run(body, dot, out).map(drop);
            }
        }
        error(format!("template {name:?} not defined"))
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
        let walk = |value: &Value, names| walk(value, names, self.template.is_lenient);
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
        let Some(work) = self.work else { return Ok(value) };
        work.set(work.get() + STEP_WORK + shown(&value).len());
        if work.get() > WORK_MAX { error("rendering takes too much time or memory") } else { Ok(value) }
    }
}

/// Resolves a field path. A missing key in a nested string map, such as labels, gives null. Any
/// other missing field is an error, as for a Go struct. With `is_lenient`, a missing key in any
/// string map gives an empty string.
fn walk(value: &Value, names: &[String], is_lenient: bool) -> Result<Value, TemplateError> {
    let mut here = value;
    for (at, name) in names.iter().enumerate() {
        here = match here {
            Value::Object(map) => match map.get(name) {
                Some(next) => next,
                None if is_lenient && map.values().all(Value::is_string) => return Ok("".into()),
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
    fn blocks_declare_variables_leave_loops_and_call_templates() {
        assert_eq!(render("{{with $pid := .State.Pid}}{{$pid}}{{end}}"), "42");
        assert_eq!(render("{{range .List}}{{if eq .N 2}}{{break}}{{end}}{{.N}}{{end}}"), "1");
        assert_eq!(render("{{range .List}}{{if eq .N 1}}{{continue}}{{end}}{{.N}}{{end}}"), "2");
        assert_eq!(render(r#"{{define "a"}}<{{.}}>{{end}}{{template "a" .Name}}"#), "<web>");
        assert!(render(r#"{{define "a"}}{{template "a"}}{{end}}{{template "a"}}"#).contains("too deeply"));
        assert_eq!(
            render("a {{-\n1e3\n-}} b {{printf \"%+06.1f\" 1.25}} {{urlquery \"a b&\"}}"),
            "a1000b +001.2 a+b%26"
        );
        let check = |text| Template::parse(text).unwrap().check_variables().is_ok();
        assert!(check("{{$a := 1}}{{range $b := .}}{{$a}}{{$b}}{{$}}{{end}}"));
        assert!(!check("{{if $a := 1}}{{end}}{{len ($a)}}"));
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
