//! Plans the stages that a target needs.
//!
//! A stage may use only stages above it. One pass from the target upwards therefore finds the
//! needed stages, and one pass downwards plans each of them once. Neither recurses.

mod arguments;
mod bases;
mod copy;
mod mounts;
mod run;
mod settings;

use super::outline::{Argument, Credential, Outline};
use super::{Images, Input};
use crate::address::redact;
use crate::dockerfile::expand::{Budget, Expanded, Lexer, Mode, Variables};
use crate::dockerfile::fault::{Fault, quoted, similar};
use crate::dockerfile::instruction::{Instruction, Kind};
use crate::dockerfile::rules::{Rule, Warnings};
use crate::dockerfile::stage::Dockerfile;
use crate::dockerfile::{Span, Statement};
use crate::error::{BuildError, Diagnostic};
use crate::graph::{BaseImage, Graph, Node, NodeId, Op};
use oci::Platform;
use oci::config::{CONFIG_BYTES_MAX, ExecutionConfig, History, ImageConfig};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The part of the budget that each instruction takes. ONBUILD can multiply their number.
const INSTRUCTION_BYTES: usize = 1024;

/// The work on one Dockerfile for one platform.
pub(super) struct Planner<'a> {
    input: Input<'a>,
    file: &'a Dockerfile,
    /// Without a way to look up images, each of them counts as empty.
    images: Option<&'a dyn Images>,
    is_ignored: &'a dyn Fn(&str) -> bool,
    warnings: Warnings,
    budget: Budget,
    /// The positions of the stages with each name, in rising order.
    names: BTreeMap<&'a str, Vec<usize>>,
    target: usize,
    globals: Globals,
    /// The result of each stage that is planned.
    stages: Vec<Option<State>>,
    nodes: Vec<Node>,
    /// The nodes of `scratch`, of contexts and of images, which all stages share.
    shared: BTreeMap<Origin, NodeId>,
    resolved: BTreeMap<Origin, Rc<(BaseImage, ImageConfig)>>,
    used: Used,
}

/// The arguments that FROM can use.
#[derive(Default)]
struct Globals {
    values: Variables,
    /// The values without `--build-arg`.
    defaults: Variables,
    /// The ARG instructions above the first FROM, with the names that their defaults use.
    declared: BTreeMap<String, (Argument, BTreeSet<String>)>,
}

/// The inputs that the planned stages use.
#[derive(Default)]
struct Used {
    args: BTreeMap<String, Argument>,
    globals: BTreeSet<String>,
    images: BTreeSet<String>,
    secrets: BTreeMap<String, Credential>,
    ssh: BTreeMap<String, Credential>,
}

/// The meaning of a name in FROM or `--from`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Scratch,
    Stage(usize),
    Context(Option<String>),
    /// A reference or the name of a context, and a platform.
    Image(String, String),
}

/// A stage after some of its instructions.
#[derive(Clone)]
struct State {
    index: usize,
    node: NodeId,
    config: ImageConfig,
    /// The values of ENV and ARG.
    variables: Variables,
    /// The names that ARG has declared, with or without a value.
    arguments: BTreeSet<String>,
    /// The nodes that the progress output counts as the stage's steps.
    steps: Vec<NodeId>,
    has_cmd: bool,
    has_workdir: bool,
}

/// The planning of one instruction.
struct Step<'p, 'a> {
    planner: &'p mut Planner<'a>,
    state: &'p mut State,
    statement: &'p Statement,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        input: Input<'a>,
        file: &'a Dockerfile,
        warnings: Warnings,
        images: Option<&'a dyn Images>,
        is_ignored: &'a dyn Fn(&str) -> bool,
    ) -> Result<Self, BuildError> {
        let mut names = BTreeMap::<_, Vec<_>>::new();
        for (index, stage) in file.stages.iter().enumerate() {
            if let Some(name) = &stage.name {
                names.entry(name.as_str()).or_default().push(index);
            }
        }
        let target = match input.target() {
            None => file.stages.len() - 1,
            Some(name) => find_target(&names, input.file, name)?,
        };
        Ok(Self {
            input,
            file,
            images,
            is_ignored,
            warnings,
            budget: Budget::default(),
            names,
            target,
            globals: Globals::default(),
            stages: vec![None; file.stages.len()],
            nodes: Vec::new(),
            shared: BTreeMap::new(),
            resolved: BTreeMap::new(),
            used: Used::default(),
        })
    }

    /// Finds the stages that the target needs, or all stages, from the last to the first.
    fn heads(&mut self, all: bool) -> Result<Vec<bases::Head<'a>>, BuildError> {
        self.declare_globals().map_err(|error| self.input.error(error))?;
        let mut is_needed = vec![all; self.stages.len()];
        is_needed[self.target] = true;
        let mut heads = Vec::new();
        for index in (0..self.stages.len()).rev() {
            if is_needed[index] {
                let head = self.head(index)?;
                head.needs.iter().for_each(|&needed| is_needed[needed] = true);
                heads.push(head);
            }
        }
        Ok(heads)
    }

    /// Returns the names of the images that the target needs.
    pub(super) fn into_images(mut self) -> Result<BTreeSet<String>, BuildError> {
        self.heads(false)?;
        Ok(self.used.images)
    }

    /// Plans the target and the stages that it needs, or all stages.
    pub(super) fn plan(&mut self, all: bool) -> Result<(), BuildError> {
        for head in self.heads(all)?.into_iter().rev() {
            let mut state = self.start(&head).map_err(|fault| self.error_in_from(head.index, fault))?;
            for instruction in head.triggers.iter().chain(head.instructions) {
                let step = Step { planner: self, state: &mut state, statement: &instruction.statement };
                step.plan(instruction).map_err(|fault| self.input.error(fault.at(&instruction.statement.span)))?;
            }
            for (position, id) in state.steps.iter().enumerate() {
                self.nodes[id.0].position = (position + 1, state.steps.len());
            }
            self.stages[head.index] = Some(state);
        }
        Ok(())
    }

    /// Applies the instructions after the first FROM to `config`. They must not need any files.
    pub(super) fn change(&mut self, config: ExecutionConfig) -> Result<ExecutionConfig, Diagnostic> {
        let file = self.file;
        let is_refused = |name: &str| matches!(name, "ADD" | "ARG" | "COPY" | "FROM" | "MAINTAINER" | "RUN");
        if let Some(refused) = file.statements().skip(1).find(|statement| is_refused(&statement.name())) {
            let fault = Fault::new(format!("{} is not a valid change command", refused.name()));
            return Err(fault.hint("use it in a Dockerfile").at(&refused.span));
        }
        let node = self.node(&Origin::Scratch, 0, &file.stages[0].statement.span);
        let mut state = State::new(0, node, ImageConfig { config, ..ImageConfig::default() });
        for instruction in file.instructions() {
            let step = Step { planner: self, state: &mut state, statement: &instruction.statement };
            step.plan(instruction).map_err(|fault| fault.at(&instruction.statement.span))?;
        }
        Ok(state.config.config)
    }

    pub(super) fn into_graph(mut self) -> Result<Graph, BuildError> {
        let skipped = (0..self.stages.len()).filter(|&index| self.stages[index].is_none());
        let skipped = skipped.map(|index| self.stage_name(index)).collect();
        let State { node, mut config, .. } = self.stages[self.target].take().expect("the target is planned");
        config.config.labels.extend(self.input.request.labels.clone());
        let wanted = self.input.target_platform;
        let has = config.platform();
        let differs = wanted.os != has.os || wanted.architecture != has.architecture;
        if !self.input.request.platforms.is_empty() && (differs || wanted.variant.is_some()) {
            set_platform(&mut config, wanted);
        }
        if u64::try_from(bytes(&config)).is_ok_and(|bytes| bytes > CONFIG_BYTES_MAX) {
            let fault = Fault::new(format!("the image's configuration is larger than {} MiB", CONFIG_BYTES_MAX >> 20));
            return Err(self.error_in_from(self.target, fault.hint("move long scripts and values into files")));
        }
        Ok(Graph { nodes: self.nodes, result: node, config, skipped, warnings: self.warnings.finish() })
    }

    pub(super) fn into_warnings(self) -> Vec<Diagnostic> {
        self.warnings.finish()
    }

    pub(super) fn into_outline(mut self) -> Outline {
        let Used { mut args, globals, images: _, secrets, ssh } = self.used;
        let mut pending = Vec::from_iter(globals);
        while let Some(name) = pending.pop() {
            if let Some((argument, uses)) = self.globals.declared.remove(&name) {
                args.entry(name).or_insert(argument);
                pending.extend(uses);
            }
        }
        let mut args: Vec<_> = args.into_values().collect();
        args.sort_by_key(|argument| argument.location.line);
        let [secrets, ssh] = [secrets, ssh].map(|credentials| {
            let mut credentials: Vec<_> = credentials.into_values().collect();
            credentials.sort_by_key(|credential| credential.location.line);
            credentials
        });
        let stage = &self.file.stages[self.target];
        let name = stage.name.clone().unwrap_or_default();
        let description = stage.description().to_owned();
        Outline { name, description, args, secrets, ssh }
    }

    fn stage_name(&self, index: usize) -> String {
        self.file.stages[index].name.clone().unwrap_or_else(|| format!("stage-{index}"))
    }

    fn lexer<'l>(&'l self, variables: &'l Variables) -> Lexer<'l> {
        Lexer { escape: self.file.escape, mode: Mode::Word, variables, budget: &self.budget }
    }

    fn add_node(&mut self, op: Op, stage: String, instruction: String, span: &Span) -> NodeId {
        self.nodes.push(Node { op, stage, position: (0, 0), instruction, location: span.location, no_cache: false });
        NodeId(self.nodes.len() - 1)
    }

    fn error_in_from(&self, index: usize, fault: Fault) -> BuildError {
        self.input.error(fault.at(&self.file.stages[index].statement.span))
    }
}

impl State {
    /// Returns the state of a stage that starts with the files of `node` and with `config`.
    fn new(index: usize, node: NodeId, config: ImageConfig) -> Self {
        let mut variables = Variables::default();
        for entry in &config.config.env {
            let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
            variables.set(name, value);
        }
        let steps = Vec::new();
        let arguments = BTreeSet::new();
        Self { index, node, config, variables, arguments, steps, has_cmd: false, has_workdir: false }
    }
}

impl Step<'_, '_> {
    fn plan(mut self, instruction: &Instruction) -> Result<(), Fault> {
        self.planner.budget.spend(INSTRUCTION_BYTES)?;
        match &instruction.kind {
            Kind::Arg(arguments) => self.arg(arguments),
            Kind::Run(run) => self.run(run),
            Kind::Copy(copy) => self.copy(copy),
            Kind::Workdir(path) => self.workdir(path),
            Kind::Setting(setting) => self.setting(setting),
        }
    }

    /// Removes the quotes of an argument and expands its variables.
    fn word(&mut self, text: &str) -> Result<String, Fault> {
        Ok(self.expand(text, Mode::Word)?.text)
    }

    fn optional_word(&mut self, text: Option<&String>) -> Result<Option<String>, Fault> {
        Ok(text.map(|text| self.word(text)).transpose()?.filter(|text| !text.is_empty()))
    }

    fn expand(&mut self, text: &str, mode: Mode) -> Result<Expanded, Fault> {
        let State { variables, arguments, .. } = &*self.state;
        let expanded = Lexer { mode, ..self.planner.lexer(variables) }.expand(text)?;
        for name in expanded.unset.iter().filter(|name| !arguments.contains(*name)) {
            self.planner.warnings.report(Rule::UndefinedVar, &self.statement.span, || {
                undefined(name, variables.names().chain(arguments.iter().map(String::as_str)))
            });
        }
        Ok(expanded)
    }

    fn warn(&mut self, rule: Rule, fault: impl FnOnce() -> Fault) {
        self.planner.warnings.report(rule, &self.statement.span, fault);
    }

    /// Adds a node that the progress output counts as a step of the stage.
    fn add_step(&mut self, op: Op) -> NodeId {
        let stage = self.planner.stage_name(self.state.index);
        let request = self.planner.input.request;
        let is_listed = request.no_cache_stages.iter().any(|name| name.eq_ignore_ascii_case(&stage));
        let no_cache = matches!(op, Op::Run(_)) && (request.no_cache || is_listed);
        let id = self.planner.add_node(op, stage, title(self.statement), &self.statement.span);
        self.planner.nodes[id.0].no_cache = no_cache;
        self.state.steps.push(id);
        id
    }

    /// Puts the layer of `op` on the stage.
    fn add_layer(&mut self, op: Op, created_by: String) {
        self.state.node = self.add_step(op);
        self.state.config.history.push(History { created_by: Some(created_by), ..History::default() });
    }

    /// Adds an entry without a layer to the history.
    fn record(&mut self, created_by: String) {
        let entry = History { created_by: Some(created_by), empty_layer: true, ..History::default() };
        self.state.config.history.push(entry);
    }

    /// Returns the instruction for the history. Variables stay unexpanded, which keeps the values
    /// of build arguments out of it.
    fn written(&self) -> String {
        redact(&format!("{} {}", self.statement.name(), self.statement.operands()))
    }
}

fn find_target(names: &BTreeMap<&str, Vec<usize>>, file: &str, name: &str) -> Result<usize, BuildError> {
    names.get(name.to_ascii_lowercase().as_str()).and_then(|found| found.last().copied()).ok_or_else(|| {
        let hint = match similar(name, names.keys().copied()) {
            Some(other) => format!("did you mean {other}?"),
            None => "--call=targets lists the stages".to_owned(),
        };
        BuildError::Invalid { message: format!("{file} has no stage {}", quoted(name)), hint: Some(hint) }
    })
}

/// Returns an instruction for messages, with single spaces and the first line of its heredoc.
fn title(statement: &Statement) -> String {
    let mut title = statement.name();
    let heredoc = statement.heredocs.first().and_then(|heredoc| heredoc.content.trim().lines().next());
    let summary = heredoc.map(|line| format!("({line}…)")).unwrap_or_default();
    for word in statement.operands().split_whitespace().chain(summary.split_whitespace()) {
        title.push(' ');
        title.extend(word.chars().filter(|c| !c.is_control()));
    }
    redact(&title)
}

fn undefined<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Fault {
    let fault = Fault::new(format!("the variable {} is not defined", quoted(name))).word(name);
    match similar(name, known) {
        Some(other) => fault.hint(format!("did you mean {other}?")),
        None => fault,
    }
}

fn set_platform(config: &mut ImageConfig, platform: &Platform) {
    config.os.clone_from(&platform.os);
    config.architecture.clone_from(&platform.architecture);
    config.variant.clone_from(&platform.variant);
}

/// Returns the size of a configuration as JSON.
fn bytes(config: &ImageConfig) -> usize {
    serde_json::to_vec(config).map_or(0, |json| json.len())
}
