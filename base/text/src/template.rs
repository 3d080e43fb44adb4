//! A subset of Go's text/template for `--format`, templated secrets and configs, and alert rules.
//!
//! Supports fields, methods, pipelines, functions, variables, `if`, `range`, `with`, `define`,
//! `block` and `template`. A template can access only the JSON value and the functions that it is
//! rendered with.

pub mod float;
mod functions;
mod parse;
mod render;
mod tokens;

pub use functions::{call, same, shown, truth};
pub use render::{MAP_BYTES, memory};

use functions::FORMAT_FUNCTIONS;
use serde_json::{Map, Value};
use std::cell::Cell;
use std::collections::BTreeMap;

/// Maximum size of the rendered output, in bytes.
const OUTPUT_BYTES_MAX: usize = 64 << 20;

/// Evaluates a function with the given name and arguments.
type Functions<'a> = &'a dyn Fn(&str, Vec<Value>) -> Result<Value, TemplateError>;
/// Fails if a template may not call the function with the given name.
type Check<'a> = &'a dyn Fn(&str) -> Result<(), TemplateError>;
/// Returns the value of a field that an object lacks, or `None` for an error.
type Missing = fn(&Map<String, Value>) -> Option<Value>;

/// An error in parsing or rendering a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateError(pub String);

impl std::fmt::Display for TemplateError {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "template: {}", self.0)
    }
}

impl std::error::Error for TemplateError {}

/// An error with the line of the template that has caused it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{line}: {reason}")]
pub struct LineError {
    /// The number of the line, counted from 1.
    pub line: usize,
    pub reason: String,
}

fn error<T>(text: impl Into<String>) -> Result<T, TemplateError> {
    Err(TemplateError(text.into()))
}

/// A parsed template.
#[derive(Debug)]
pub struct Template {
    nodes: Vec<Node>,
    /// The bodies of `define` and `block`, by name.
    defined: BTreeMap<String, Vec<Node>>,
    missing: Missing,
    methods: &'static [&'static str],
}

#[derive(Debug)]
enum Node {
    Text(String),
    /// The line of the next action.
    Line(usize),
    Print(Pipeline),
    Declare(String, Pipeline),
    Set(String, Pipeline),
    If(Block),
    With(Block),
    Range(Block),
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
struct Pipeline(Vec<Vec<Operand>>, Option<Binding>);

/// The variable that gets the result of a pipeline inside an action, as in `if ($x := .A)`.
#[derive(Debug, Clone)]
struct Binding {
    name: String,
    /// True for `:=`, and false for `=`.
    is_new: bool,
}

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
        let check = |name: &str| if functions.contains(&name) { Ok(()) } else { Err(undefined(name)) };
        parse::template(text, &check, &Cell::new(1))
    }

    /// Parses a template of several lines, and checks its variables. `check` accepts or refuses the
    /// name of each function that Go lacks.
    pub fn parse_file(text: &str, check: Check<'_>) -> Result<Self, LineError> {
        let line = Cell::new(1);
        let parsed = parse::template(text, check, &line);
        let checked = parsed.and_then(|template| parse::check_variables(&template, &line).map(|()| template));
        checked.map_err(|TemplateError(reason)| LineError { line: line.get(), reason })
    }

    /// Makes a missing key of a string map an empty string, like Go's `missingkey=zero`.
    #[must_use]
    pub fn with_empty_missing_keys(self) -> Self {
        self.with_missing_keys(|map| map.values().all(Value::is_string).then(|| "".into()))
    }

    /// Sets the function that gives the value of a field that an object lacks.
    #[must_use]
    pub fn with_missing_keys(self, missing: Missing) -> Self {
        Self { missing, ..self }
    }

    /// Declares methods, such as `Contains` in `.Tags.Contains "a"`. Rendering calls the function
    /// `.Contains`, with the receiver as the first argument.
    #[must_use]
    pub fn with_methods(self, methods: &'static [&'static str]) -> Self {
        Self { methods, ..self }
    }

    /// Fails if the template uses a variable that it has not declared. Rendering finds that only in
    /// the branches that it takes.
    pub fn check_variables(&self) -> Result<(), TemplateError> {
        parse::check_variables(self, &Cell::new(1))
    }

    /// Renders the template with `root` as its data.
    pub fn render(&self, root: &Value) -> Result<String, TemplateError> {
        render::run(self, root, &call, None, &Cell::new(1))
    }

    /// Renders the template with limited time and memory. `functions` evaluates all calls.
    pub fn render_with(&self, root: &Value, functions: Functions<'_>) -> Result<String, TemplateError> {
        self.render_file(root, functions).map_err(|error| TemplateError(error.reason))
    }

    /// Like [`Self::render_with`], but an error names its line.
    pub fn render_file(&self, root: &Value, functions: Functions<'_>) -> Result<String, LineError> {
        let line = Cell::new(1);
        let rendered = render::run(self, root, functions, Some(&render::Work::default()), &line);
        rendered.map_err(|TemplateError(reason)| LineError { line: line.get(), reason })
    }
}

/// Returns the error for an unknown function.
pub fn undefined(name: &str) -> TemplateError {
    TemplateError(format!("function {name:?} not defined"))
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
    fn blocks_counts_and_escapes_follow_go() {
        assert_eq!(render(r#"{{if true}}{{block "a" .Name}}<{{.}}>{{end}}{{end}}{{template "a" 1}}"#), "<web><1>");
        assert_eq!(render("{{range $i := 3}}{{$i}}{{end}}"), "012");
        assert_eq!(render("{{with .Ports}}a{{else with .Name}}{{.}}{{end}}"), "web");
        assert_eq!(render(r#"{{"\x41\u00e4\101"}}"#), "AäA");
        assert_eq!(render("\u{a0} {{- 1}}"), "\u{a0}1");
    }

    #[test]
    fn errors_name_their_line() {
        let line = |text| {
            let template = Template::parse_file(text, &|name| Err(undefined(name)));
            template.and_then(|template| template.render_file(&Value::Null, &call)).unwrap_err().line
        };
        for text in [
            "a\n{{nope}}\n{{1}}",
            "{{1 -}}\n{{$x}}\n{{1}}",
            "\n{{if 1}}\n{{1}}",
            "{{/*\n*/}}{{len 1}}",
            "{{if 0}}\n{{else if len 1}}\n{{end}}",
            "{{1}}\n{{1",
            "\n{{break}}",
        ] {
            assert_eq!(line(text), 2, "{text}");
        }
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

    #[test]
    fn names_declarations_and_comments_are_bounded() {
        let long = "{{$N := 1}}".replace('N', &"a".repeat(513));
        for text in [long.as_str(), &"{{$a := 1}}".repeat(1_025), "{{range $a, $b, $c := 1}}{{end}}", "{{/*}}"] {
            assert!(Template::parse_file(text, &|_| Ok(())).is_err(), "{text}");
        }
    }
}
