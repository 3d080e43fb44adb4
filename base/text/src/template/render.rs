//! Evaluates the nodes of a template.

use super::functions::{index, length, shown, truth};
use super::{
    Binding, Block, Flow, Functions, Node, OUTPUT_BYTES_MAX, Operand, Pipeline, Template, TemplateError, error,
};
use serde_json::Value;
use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// Maximum work for a template that a node renders, counted in bytes of intermediate values.
const WORK_MAX: usize = 32 << 20;
/// The work that each step counts for, besides its value.
const STEP_WORK: usize = 64;
/// The work that each element of a value counts for, besides its text.
const ELEMENT_WORK: usize = 8;
/// Maximum memory of the values that exist at one time.
const MEMORY_MAX: usize = 128 << 20;
/// The memory of one node of a map, which even a single entry needs.
pub const MAP_BYTES: usize = 640;
/// The usual number of entries in one node of a large map.
const MAP_ENTRIES: usize = 8;
/// The allocator's overhead for a text.
const TEXT_BYTES: usize = 16;
/// Maximum number of open blocks at a `{{template}}`, which bounds the stack of a recursion.
const CALL_DEPTH_MAX: usize = 64;
/// The number of blocks that `executeTemplate` counts for, because parentheses use the stack too.
const EXECUTE_DEPTH: usize = 4;
/// Maximum number of open blocks and variables from parentheses. A look-up searches them all.
const BINDINGS_MAX: usize = 128;
/// Maximum nesting depth of a computed value. Copying and printing one are recursive.
const VALUE_DEPTH_MAX: usize = 128;

/// The resources that a rendering has used.
#[derive(Default)]
pub(super) struct Work {
    spent: Cell<usize>,
    /// The memory of the values that end with an open block or action.
    held: Cell<usize>,
    /// The memory of the values that an assignment or a method may have stored for longer.
    stored: Cell<usize>,
}

/// Renders a template. `work` counts the work if it is limited, and `line` follows the actions.
pub(super) fn run(
    template: &Template,
    root: &Value,
    functions: Functions<'_>,
    work: Option<&Work>,
    line: &Cell<usize>,
) -> Result<String, TemplateError> {
    let mut scope =
        Scope { template, root, variables: Vec::new(), bound: RefCell::default(), depth: 0, functions, work, line };
    let mut out = String::new();
    scope.run(&template.nodes, root, &mut out).map(|_| out)
}

struct Scope<'a> {
    template: &'a Template,
    root: &'a Value,
    /// The variables of each open block, outermost first.
    variables: Vec<BTreeMap<String, Value>>,
    /// The variables that the current action has set so far.
    bound: RefCell<Vec<(Binding, Value)>>,
    /// The number of open blocks in the templates that have called this one.
    depth: usize,
    functions: Functions<'a>,
    /// The work so far, if it is limited.
    work: Option<&'a Work>,
    line: &'a Cell<usize>,
}

impl Scope<'_> {
    fn run(&mut self, nodes: &[Node], dot: &Value, out: &mut String) -> Result<Flow, TemplateError> {
        self.count(STEP_WORK)?;
        let outer = self.variables.len();
        self.variables.push(BTreeMap::new());
        let mut flow = Flow::Done;
        let before_block = self.held();
        for node in nodes {
            if out.len() > OUTPUT_BYTES_MAX {
                return error("the output is too long");
            }
            let before_step = self.held();
            let open = self.variables.len();
            flow = self.step(node, dot, out)?;
            if matches!(node, Node::If(_) | Node::With(_) | Node::Range(_)) {
                self.variables.truncate(open);
            }
            if !matches!(node, Node::Declare(..)) {
                self.release(before_step);
            }
            if flow != Flow::Done {
                break;
            }
        }
        self.variables.truncate(outer);
        self.release(before_block);
        Ok(flow)
    }

    fn step(&mut self, node: &Node, dot: &Value, out: &mut String) -> Result<Flow, TemplateError> {
        match node {
            Node::Text(text) => self.count(text.len()).map(|()| out.push_str(text))?,
            Node::Line(number) => self.count(1).map(|()| self.line.set(*number))?,
            Node::Print(pipeline) => out.push_str(&shown(&self.action(pipeline, dot)?)),
            Node::Declare(name, pipeline) => {
                let value = self.action(pipeline, dot)?;
                self.variables.last_mut().expect("a block is open").insert(name.clone(), value);
            }
            Node::Set(name, pipeline) => {
                let value = self.action(pipeline, dot)?;
                let owner = self.variables.iter().rposition(|block| block.contains_key(name)).unwrap_or(0);
                self.store(memory(&value).saturating_sub(self.variables[owner].get(name).map_or(0, memory)));
                self.variables[owner].insert(name.clone(), value);
            }
            Node::If(block) | Node::With(block) => {
                let value = self.action(&block.subject, dot)?;
                let chosen = if truth(&value) { &block.body } else { &block.otherwise };
                let dot = if truth(&value) && matches!(node, Node::With(_)) { &value } else { dot };
                self.variables.push(block.names.iter().take(1).map(|name| (name.clone(), value.clone())).collect());
                return self.run(chosen, dot, out);
            }
            Node::Range(block) => return self.range(block, dot, out),
            Node::Call(name, pipeline) => {
                let value = self.action(pipeline, dot)?;
                self.call(name, &value, 0, out)?;
            }
            Node::Leave(flow) => return Ok(*flow),
        }
        Ok(Flow::Done)
    }

    fn range(&mut self, block: &Block, dot: &Value, out: &mut String) -> Result<Flow, TemplateError> {
        let items: Box<dyn Iterator<Item = (Value, Value)>> = match self.action(&block.subject, dot)? {
            Value::Array(items) => Box::new(items.into_iter().enumerate().map(|(at, item)| (at.into(), item))),
            Value::Object(map) => Box::new(map.into_iter().map(|(key, item)| (key.into(), item))),
            Value::Number(count) if count.is_i64() => {
                Box::new((0..count.as_i64().unwrap_or(0)).map(|at| (at.into(), at.into())))
            }
            // `index` gives an empty string for a missing key, whatever the map holds.
            value if value.is_null() || value == "" => Box::new(std::iter::empty()),
            // The message omits the value, which may be a secret.
            _ => return error("range can't iterate over a plain value"),
        };
        let mut items = items.peekable();
        if items.peek().is_none() {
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

    /// Renders a defined template. The call counts for `extra_depth` more open blocks.
    fn call(&self, name: &str, dot: &Value, extra_depth: usize, out: &mut String) -> Result<(), TemplateError> {
        let depth = self.depth + self.variables.len() + extra_depth;
        if depth > CALL_DEPTH_MAX {
            return error("templates call each other too deeply");
        }
        let Some(body) = self.template.defined.get(name) else {
            return error(format!("template {name:?} not defined"));
        };
        let line = self.line.get();
        Scope { root: dot, variables: Vec::new(), bound: RefCell::default(), depth, ..*self }
            .run(body, dot, out)
            .map(|_| self.line.set(line))
    }

    /// Evaluates the pipeline of an action, and keeps the variables that it has set.
    fn action(&mut self, pipeline: &Pipeline, dot: &Value) -> Result<Value, TemplateError> {
        let result = self.value(pipeline, dot)?;
        for (Binding { name, is_new }, value) in self.bound.take() {
            match self.variables.iter_mut().rev().find_map(|block| block.get_mut(&name)) {
                Some(old) if !is_new => *old = value,
                _ => self.variables.push(BTreeMap::from([(name, value)])),
            }
        }
        Ok(result)
    }

    fn value(&self, pipeline: &Pipeline, dot: &Value) -> Result<Value, TemplateError> {
        let mut last: Option<Value> = None;
        for command in &pipeline.0 {
            let (first, rest) = command.split_first().expect("commands are not empty");
            let value = match first {
                Operand::Function(name) => self.function(name, rest, last, dot)?,
                _ if rest.is_empty() && last.is_none() => self.operand(first, dot)?.into_owned(),
                _ => self.method(first, rest, last, dot)?,
            };
            last = Some(self.counted(value)?);
        }
        let result = last.expect("pipelines are not empty");
        if let Some(binding) = &pipeline.1 {
            if self.variables.len() + self.bound.borrow().len() >= BINDINGS_MAX {
                return error("too many variables are set in parentheses");
            }
            self.store(memory(&result));
            self.bound.borrow_mut().push((binding.clone(), self.counted(result.clone())?));
        }
        Ok(result)
    }

    /// Calls a function. `piped` is the result of the previous command.
    fn function(
        &self,
        name: &str,
        rest: &[Operand],
        piped: Option<Value>,
        dot: &Value,
    ) -> Result<Value, TemplateError> {
        // These two do not copy their subject, so that a loop over a long list can use them.
        match (name, rest, &piped) {
            ("len", [subject], None) => return length(&*self.operand(subject, dot)?),
            ("index", [subject, keys @ ..], _) => {
                return index(&*self.operand(subject, dot)?, &self.arguments(name, keys, piped, dot)?);
            }
            _ => {}
        }
        let arguments = self.arguments(name, rest, piped, dot)?;
        match (name, &arguments[..]) {
            ("executeTemplate", [Value::String(name), data @ ..]) if data.len() < 2 => {
                let mut out = String::new();
                self.call(name, data.first().unwrap_or(&Value::Null), EXECUTE_DEPTH, &mut out).map(|()| out.into())
            }
            ("executeTemplate", _) => error("executeTemplate takes a name and at most one value"),
            _ => (self.functions)(name, arguments),
        }
    }

    /// Evaluates the arguments of `function`. `and` and `or` stop at the one that decides.
    fn arguments(
        &self,
        function: &str,
        operands: &[Operand],
        piped: Option<Value>,
        dot: &Value,
    ) -> Result<Vec<Value>, TemplateError> {
        let mut arguments = Vec::new();
        for operand in operands {
            let value = match self.operand(operand, dot)? {
                Cow::Borrowed(value) => self.counted(value.clone())?,
                Cow::Owned(value) => value,
            };
            let decides = matches!((function, truth(&value)), ("and", false) | ("or", true));
            arguments.push(value);
            if decides {
                break;
            }
        }
        arguments.extend(piped);
        Ok(arguments)
    }

    fn method(
        &self,
        first: &Operand,
        rest: &[Operand],
        piped: Option<Value>,
        dot: &Value,
    ) -> Result<Value, TemplateError> {
        let mut arguments = self.arguments("", rest, piped, dot)?;
        if let Some((name, path)) = first.fields().split_last()
            && self.template.methods.contains(&name.as_str())
        {
            self.store(arguments.iter().map(memory).sum());
            arguments.insert(0, self.counted(self.select(first, path, dot)?.into_owned())?);
            return (self.functions)(&format!(".{name}"), arguments);
        }
        // Treat any other call, such as `.Label "key"`, as a map lookup. As in docker, a missing
        // key gives an empty string.
        match (&*self.operand(first, dot)?, &arguments[..]) {
            (Value::Object(map), [Value::String(key)]) => Ok(map.get(key).cloned().unwrap_or_else(|| "".into())),
            (_, [_]) => error("a value takes no arguments"),
            _ => error("a method takes one argument"),
        }
    }

    fn operand<'v>(&'v self, operand: &'v Operand, dot: &'v Value) -> Result<Cow<'v, Value>, TemplateError> {
        self.select(operand, operand.fields(), dot)
    }

    /// Evaluates an operand with `path` in place of its fields.
    fn select<'v>(
        &'v self,
        operand: &'v Operand,
        path: &[String],
        dot: &'v Value,
    ) -> Result<Cow<'v, Value>, TemplateError> {
        self.count(path.len())?;
        if let Operand::Variable(name, _) = operand
            && let Some((_, value)) = self.bound.borrow().iter().rfind(|(binding, _)| binding.name == *name)
        {
            return self.counted(self.walk(value, path)?.into_owned()).map(Cow::Owned);
        }
        let start = match operand {
            Operand::Fields(_) => dot,
            Operand::Variable(name, _) if name.is_empty() => self.root,
            Operand::Variable(name, _) => match self.variables.iter().rev().find_map(|block| block.get(name)) {
                Some(value) => value,
                None => return error(format!("undefined variable \"${name}\"")),
            },
            Operand::Literal(value) => value,
            Operand::Function(name) => return self.counted((self.functions)(name, Vec::new())?).map(Cow::Owned),
            Operand::Nested(pipeline, _) => {
                return Ok(Cow::Owned(self.walk(&self.value(pipeline, dot)?, path)?.into_owned()));
            }
        };
        self.walk(start, path)
    }

    /// Resolves a field path. Unless the template has its own rule, a missing key in a nested
    /// string map, such as labels, gives null. Any other is an error, as for a Go struct.
    fn walk<'v>(&self, value: &'v Value, names: &[String]) -> Result<Cow<'v, Value>, TemplateError> {
        let mut here = value;
        for (at, name) in names.iter().enumerate() {
            here = match here {
                Value::Object(map) => match map.get(name) {
                    Some(next) => next,
                    None => {
                        self.count(map.len())?;
                        let nested = || (at > 0 && map.values().all(Value::is_string)).then_some(Value::Null);
                        let missing = (self.template.missing)(map).or_else(nested).map(Cow::Owned);
                        return missing.map_or_else(|| error(format!("can't evaluate field {name}")), Ok);
                    }
                },
                Value::Null => return error(format!("nil data; no entry for field {name}")),
                _ => return error(format!("can't evaluate field {name} of a plain value")),
            };
        }
        Ok(Cow::Borrowed(here))
    }

    /// Adds an intermediate value to the work.
    fn counted(&self, value: Value) -> Result<Value, TemplateError> {
        if let Some(work) = self.work {
            let amount = STEP_WORK + size(&value, 0)?;
            work.held.set(work.held.get() + memory(&value));
            self.count(amount)?;
        }
        Ok(value)
    }

    fn held(&self) -> usize {
        self.work.map_or(0, |work| work.held.get())
    }

    /// Stops counting the memory of the values that arose since [`Self::held`] returned `before`.
    fn release(&self, before: usize) {
        if let Some(work) = self.work {
            work.held.set(before);
        }
    }

    /// Counts memory until the rendering ends.
    fn store(&self, bytes: usize) {
        if let Some(work) = self.work {
            work.stored.set(work.stored.get() + bytes);
        }
    }

    /// Adds to the work, and fails above [`WORK_MAX`] or [`MEMORY_MAX`].
    fn count(&self, amount: usize) -> Result<(), TemplateError> {
        let Some(work) = self.work else { return Ok(()) };
        work.spent.set(work.spent.get() + amount);
        if work.spent.get() > WORK_MAX || work.held.get() + work.stored.get() > MEMORY_MAX {
            error("rendering takes too much time or memory")
        } else {
            Ok(())
        }
    }
}

impl Operand {
    fn fields(&self) -> &[String] {
        match self {
            Self::Fields(names) | Self::Variable(_, names) | Self::Nested(_, names) => names,
            Self::Literal(_) | Self::Function(_) => &[],
        }
    }
}

/// Returns the work that a copy of `value` counts for.
fn size(value: &Value, depth: usize) -> Result<usize, TemplateError> {
    let inner: Result<usize, TemplateError> = match value {
        _ if depth > VALUE_DEPTH_MAX => error("a value nests too deep"),
        Value::String(text) => Ok(text.len()),
        Value::Array(items) => items.iter().map(|item| size(item, depth + 1)).sum(),
        Value::Object(map) => map.iter().map(|(key, item)| Ok(key.len() + size(item, depth + 1)?)).sum(),
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(0),
    };
    Ok(ELEMENT_WORK + inner?)
}

/// Estimates the bytes that a copy of `value` allocates.
pub fn memory(value: &Value) -> usize {
    match value {
        Value::String(text) => TEXT_BYTES + text.len(),
        Value::Array(items) => items.iter().map(|item| size_of::<Value>() + memory(item)).sum(),
        Value::Object(map) => {
            let entries: usize = map.iter().map(|(key, item)| TEXT_BYTES + key.len() + memory(item)).sum();
            map.len().div_ceil(MAP_ENTRIES) * MAP_BYTES + entries
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}
