//! FROM and `--from`: finds the stage, image or context behind a name, and starts a stage on it.

use super::{Origin, Planner, State, Step, bytes, set_platform, undefined};
use crate::dockerfile::expand::Expanded;
use crate::dockerfile::fault::{Fault, quoted, similar};
use crate::dockerfile::instruction::{Instruction, Kind, Setting};
use crate::dockerfile::rules::Rule;
use crate::dockerfile::stage::Stage;
use crate::dockerfile::{Span, Statement, statements};
use crate::error::BuildError;
use crate::graph::{Copy, CopySource, NodeId, Op};
use crate::request::Source;
use container::conversion::DEFAULT_PATH;
use oci::config::{History, ImageConfig};
use oci::{Platform, Reference};
use std::rc::Rc;

const SCRATCH: &str = "scratch";

/// The facts about a stage that are known before the stages above it are planned.
pub(super) struct Head<'a> {
    pub(super) index: usize,
    base: Origin,
    platform: Platform,
    /// The ONBUILD instructions of the base.
    pub(super) triggers: Vec<Instruction>,
    pub(super) instructions: &'a [Instruction],
    pub(super) needs: Vec<usize>,
}

impl<'a> Planner<'a> {
    /// Looks up everything that a stage names.
    pub(super) fn head(&mut self, index: usize) -> Result<Head<'a>, BuildError> {
        let stage = &self.file.stages[index];
        let platform = self.platform(stage).map_err(|fault| self.error_in_from(index, fault))?;
        let (base, instructions) = match self.replacement(index, &platform) {
            Some(context) => (context, &[][..]),
            None => {
                let base = self.base(index, &platform).map_err(|fault| self.error_in_from(index, fault))?;
                (base, stage.instructions.as_slice())
            }
        };
        self.resolve(&base, &platform, &stage.statement)?;
        let triggers = self.triggers(&base, &stage.statement.span).map_err(|fault| self.error_in_from(index, fault))?;
        let mut needs = Vec::from_iter(if let Origin::Stage(parent) = base { Some(parent) } else { None });
        for instruction in triggers.iter().chain(instructions) {
            let statement = &instruction.statement;
            for name in instruction.sources() {
                match self.source(name, index).map_err(|fault| self.input.error(fault.at(&statement.span)))? {
                    Origin::Stage(needed) => needs.push(needed),
                    other => self.resolve(&other, self.input.target_platform, statement)?,
                }
            }
        }
        Ok(Head { index, base, platform, triggers, instructions, needs })
    }

    /// Returns the state of a stage before its first instruction.
    pub(super) fn start(&mut self, head: &Head<'_>) -> Result<State, Fault> {
        let index = head.index;
        let file = self.file;
        if let Origin::Stage(parent) = head.base {
            let parent = self.stages[parent].as_ref().expect("a base is planned before its users");
            let names: usize = parent.arguments.iter().map(|name| name.len() + size_of::<String>()).sum();
            self.budget.spend(bytes(&parent.config) + parent.variables.bytes() + names)?;
            let mut state = State { index, steps: Vec::new(), has_cmd: false, ..parent.clone() };
            state.config.config.on_build.clear();
            return Ok(state);
        }
        let statement = &file.stages[index].statement;
        let config = self.base_config(head, &statement.span)?;
        let first_new = self.nodes.len();
        let node = self.node(&head.base, index, &statement.span);
        let is_step = node.0 == first_new && matches!(self.nodes[node.0].op, Op::Image(_));
        let mut state = State::new(index, node, config);
        state.steps.extend(is_step.then_some(node));
        if matches!(head.base, Origin::Context(_)) {
            // A context has no layers, so its files become one.
            let copy = Copy {
                base: self.node(&Origin::Scratch, index, &statement.span),
                sources: vec![CopySource::Files { from: node, pattern: "/".to_owned(), unpack: false }],
                destination: "/".to_owned(),
                chown: None,
                chmod: None,
                exclude: Vec::new(),
                parents: false,
                link: false,
            };
            let mut step = Step { planner: self, state: &mut state, statement };
            step.add_layer(Op::Copy(copy), step.written());
        }
        Ok(state)
    }

    /// Returns the meaning of `--from=NAME` in the stage `user`.
    pub(super) fn source(&self, name: &str, user: usize) -> Result<Origin, Fault> {
        let first = || self.names.get(name.to_ascii_lowercase().as_str())?.first().copied();
        let platform = self.input.target_platform;
        let Some(index) = name.parse().ok().or_else(|| self.stage_above(name, user)).or_else(first) else {
            return self.outside(name, platform);
        };
        let about = |text: &str| Fault::new(format!("the stage {} {text}", quoted(name))).word(name);
        if index >= self.stages.len() {
            return Err(about("does not exist").hint(format!("stages count from 0 to {}", self.stages.len() - 1)));
        }
        match self.replacement(index, platform) {
            Some(context) => Ok(context),
            None if index < user => Ok(Origin::Stage(index)),
            None if index == user => Err(about("uses itself").hint("name a stage above this one")),
            None => Err(about("is defined further down").hint("move it above the stages that use it")),
        }
    }

    /// Returns the node with the files of `origin`, which the stage `user` needs.
    pub(super) fn node(&mut self, origin: &Origin, user: usize, span: &Span) -> NodeId {
        if let Some(id) = self.shared.get(origin) {
            return *id;
        }
        let (op, stage, title) = match (origin, self.resolved.get(origin)) {
            (Origin::Stage(index), _) => {
                return self.stages[*index].as_ref().expect("a source is planned before its users").node;
            }
            (Origin::Context(name), _) => {
                (Op::Context(name.clone()), String::new(), name.clone().unwrap_or_else(|| "context".to_owned()))
            }
            (Origin::Image(..), Some(found)) => {
                (Op::Image(found.0.clone()), self.stage_name(user), format!("FROM {}", found.0.name))
            }
            (Origin::Scratch | Origin::Image(..), _) => (Op::Scratch, String::new(), format!("FROM {SCRATCH}")),
        };
        let id = self.add_node(op, stage, title, span);
        self.shared.insert(origin.clone(), id);
        id
    }

    fn base(&mut self, index: usize, platform: &Platform) -> Result<Origin, Fault> {
        let Stage { base, statement, .. } = &self.file.stages[index];
        let Expanded { text: name, set, unset, .. } = self.expand_in_from(base, &statement.span)?;
        let is_valid = |name: &str| name.to_ascii_lowercase().parse::<Reference>().is_ok();
        let by_default = self.lexer(&self.globals.defaults).expand(base);
        if set.len() + unset.len() > 0 && !by_default.is_ok_and(|expanded| is_valid(&expanded.text)) {
            self.warnings.report(Rule::InvalidDefaultArgInFrom, &statement.span, || {
                Fault::new(format!("{} names no image without --build-arg", quoted(base))).word(base)
            });
        }
        let origin = match self.stage_above(&name, index) {
            Some(parent) => Ok(self.replacement(parent, platform).unwrap_or(Origin::Stage(parent))),
            None => self.outside(&name, platform),
        };
        if self.images.is_none() && !unset.is_empty() {
            // An outline must list the arguments that FROM still lacks.
            return Ok(origin.unwrap_or(Origin::Scratch));
        }
        origin.map_err(|fault| match unset.first() {
            Some(name) if self.globals.declared.contains_key(name) => {
                fault.word(base).hint(format!("pass --build-arg {name}=VALUE"))
            }
            Some(name) => fault.word(base).hint(format!("declare ARG {name} above the first FROM")),
            None => fault.word(base),
        })
    }

    fn platform(&mut self, stage: &Stage) -> Result<Platform, Fault> {
        let Some(written) = &stage.platform else { return Ok(self.input.target_platform.clone()) };
        let span = &stage.statement.span;
        let Expanded { text, set, unset, .. } = self.expand_in_from(written, span)?;
        let platform: Platform = text.parse().map_err(|_| {
            let fault = Fault::new(format!("invalid platform {}", quoted(&text))).word(written);
            fault.hint("write OS/ARCH or OS/ARCH/VARIANT, such as linux/arm64")
        })?;
        let about = |text: &str| Fault::new(format!("--platform={written} {text}")).word(written);
        if matches!(written.as_str(), "$TARGETPLATFORM" | "${TARGETPLATFORM}") {
            self.warnings.report(Rule::RedundantTargetPlatform, span, || about("is the default"));
        }
        let name = stage.name.as_deref().unwrap_or_default();
        if set.is_empty() && unset.is_empty() && !name.contains(&platform.os) && !name.contains(&platform.architecture)
        {
            self.warnings.report(Rule::FromPlatformFlagConstDisallowed, span, || about("is a constant"));
        }
        Ok(platform)
    }

    fn expand_in_from(&mut self, text: &str, span: &Span) -> Result<Expanded, Fault> {
        let expanded = self.lexer(&self.globals.values).expand(text)?;
        for name in expanded.unset.iter().filter(|name| !self.globals.declared.contains_key(*name)) {
            let known = self.globals.values.names().chain(self.globals.declared.keys().map(String::as_str));
            self.warnings.report(Rule::UndefinedArgInFrom, span, || undefined(name, known));
        }
        self.used.globals.extend(expanded.set.union(&expanded.unset).cloned());
        Ok(expanded)
    }

    /// Returns the last stage with this name above the stage `user`.
    fn stage_above(&self, name: &str, user: usize) -> Option<usize> {
        let found = self.names.get(name.to_ascii_lowercase().as_str())?;
        found[..found.partition_point(|&index| index < user)].last().copied()
    }

    /// Returns the named context that replaces a stage.
    fn replacement(&self, index: usize, platform: &Platform) -> Option<Origin> {
        self.context(self.file.stages[index].name.as_deref()?, platform)
    }

    fn context(&self, name: &str, platform: &Platform) -> Option<Origin> {
        let contexts = &self.input.request.named_contexts;
        let familiar = name.parse::<Reference>().map(|reference| reference.familiar()).unwrap_or_default();
        let names = [name, &familiar, familiar.strip_suffix(":latest").unwrap_or(&familiar)];
        let (name, source) = names.into_iter().find_map(|name| contexts.get_key_value(name))?;
        Some(match source {
            Source::Image(reference) if reference == SCRATCH => Origin::Scratch,
            Source::Image(_) | Source::Layout(_) => Origin::Image(name.clone(), platform.to_string()),
            Source::Directory(_) | Source::Stdin | Source::Archive(_) | Source::Url(_) | Source::Git(_) => {
                Origin::Context(Some(name.clone()))
            }
        })
    }

    /// Returns the meaning of a name that is no stage.
    fn outside(&self, name: &str, platform: &Platform) -> Result<Origin, Fault> {
        if name == SCRATCH {
            return Ok(Origin::Scratch);
        }
        if let Some(context) = self.context(name, platform) {
            return Ok(context);
        }
        let is_id = name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        match name.parse::<Reference>() {
            Err(_) if name.is_empty() => Err(Fault::new("the name of the image is empty")),
            Err(error) if !is_id => {
                let fault = Fault::new(format!("{} is neither a stage nor a valid image name", quoted(name)));
                Err(fault.word(name).hint(self.similar_stage(name).unwrap_or_else(|| error.to_string())))
            }
            _ => Ok(Origin::Image(name.to_owned(), platform.to_string())),
        }
    }

    fn similar_stage(&self, name: &str) -> Option<String> {
        similar(name, self.names.keys().copied()).map(|stage| format!("did you mean the stage {stage}?"))
    }

    /// Looks up `origin` if it is an image that is not known yet.
    fn resolve(&mut self, origin: &Origin, platform: &Platform, statement: &Statement) -> Result<(), BuildError> {
        let Origin::Image(name, _) = origin else { return Ok(()) };
        self.used.images.insert(name.clone());
        let Some(images) = self.images else { return Ok(()) };
        if self.resolved.contains_key(origin) {
            return Ok(());
        }
        let found = images.resolve(name, platform).map_err(|error| match (error, self.similar_stage(name)) {
            (BuildError::Cancelled, _) => BuildError::Cancelled,
            (error, Some(hint)) => {
                self.input.error(Fault::new(error.with_causes()).word(name).hint(hint).at(&statement.span))
            }
            (error, None) => BuildError::Step {
                file: self.input.file.to_owned(),
                text: self.input.text.to_owned(),
                location: Fault::new("").word(name).at(&statement.span).location,
                instruction: super::title(statement),
                source: Box::new(error),
            },
        })?;
        self.resolved.insert(origin.clone(), Rc::new(found));
        Ok(())
    }

    /// Parses the ONBUILD instructions of a base. They take the position of the FROM at `span`.
    fn triggers(&self, base: &Origin, span: &Span) -> Result<Vec<Instruction>, Fault> {
        let texts: Vec<&String> = match (base, self.resolved.get(base)) {
            (Origin::Stage(parent), _) => {
                let instructions = &self.file.stages[*parent].instructions;
                self.budget.spend(instructions.len())?;
                let texts = instructions.iter().filter_map(|instruction| match &instruction.kind {
                    Kind::Setting(Setting::OnBuild(text)) => Some(text),
                    _ => None,
                });
                texts.collect()
            }
            (_, Some(found)) => found.1.config.on_build.iter().collect(),
            (_, None) => Vec::new(),
        };
        let parse = |text: &String| {
            self.budget.spend(text.len() + span.source.len() + super::INSTRUCTION_BYTES)?;
            let invalid =
                |reason: &str| Fault::new(format!("the base has an invalid ONBUILD {}: {reason}", quoted(text)));
            let parsed = statements(text).map_err(|error| invalid(&error.message))?;
            let [statement] = <[Statement; 1]>::try_from(parsed).map_err(|_| invalid("it has several instructions"))?;
            Instruction::parse(Statement { span: span.clone(), ..statement }).map_err(|error| invalid(&error.message))
        };
        texts.into_iter().map(parse).collect()
    }

    /// Returns the configuration that a stage inherits from an image, a context or `scratch`.
    fn base_config(&mut self, head: &Head<'_>, span: &Span) -> Result<ImageConfig, Fault> {
        let mut config = ImageConfig::default();
        if let Some((image, inherited)) = self.resolved.get(&head.base).map(Rc::as_ref) {
            self.budget.spend(bytes(inherited))?;
            config.clone_from(inherited);
            config.config.on_build.clear();
            match_history(&mut config, image.layers.len());
            let wanted = &head.platform;
            let has = config.platform();
            if wanted.rank(&has).is_none() {
                self.warnings.report(Rule::InvalidBaseImagePlatform, span, || {
                    Fault::new(format!("{} is an image for {has}, not for {wanted}", image.name))
                });
            }
        } else {
            set_platform(&mut config, &head.platform);
            config.config.working_dir = "/".to_owned();
        }
        if !config.config.env.iter().any(|entry| entry.starts_with("PATH=")) {
            config.config.env.push(DEFAULT_PATH.to_owned());
        }
        Ok(config)
    }
}

/// Makes the history of a base image list one entry for each of its layers.
fn match_history(config: &mut ImageConfig, layers: usize) {
    let mut listed = 0;
    for entry in config.history.iter_mut().filter(|entry| !entry.empty_layer) {
        entry.empty_layer = listed >= layers;
        listed += 1;
    }
    let unknown = History { created: config.created.clone(), ..History::default() };
    config.history.extend(std::iter::repeat_n(unknown, layers.saturating_sub(listed)));
}
