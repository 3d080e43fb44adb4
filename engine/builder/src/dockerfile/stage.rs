//! Groups the instructions of a file into stages.

use super::directives::Directives;
use super::fault::{Fault, quoted};
use super::flags::Flags;
use super::instruction::{Instruction, Kind};
use super::statement::{self, Statement};
use crate::error::Diagnostic;

/// The longest name of a stage. Each of its steps holds a copy.
const NAME_BYTES_MAX: usize = 255;

/// A parsed file. It has at least one stage.
#[derive(Debug)]
pub(crate) struct Dockerfile {
    pub(crate) escape: char,
    /// The ARG instructions before the first FROM.
    pub(crate) globals: Vec<Instruction>,
    pub(crate) stages: Vec<Stage>,
}

/// A FROM instruction and the instructions up to the next one.
#[derive(Debug)]
pub(crate) struct Stage {
    /// The word after AS, in lower case.
    pub(crate) name: Option<String>,
    pub(crate) base: String,
    pub(crate) platform: Option<String>,
    pub(crate) statement: Statement,
    pub(crate) instructions: Vec<Instruction>,
}

impl Dockerfile {
    pub(crate) fn parse(text: &str, directives: &Directives) -> Result<Self, Diagnostic> {
        let mut globals = Vec::new();
        let mut stages = Vec::<Stage>::new();
        let no_stage = |message: String| Fault::new(message).hint("start a stage with FROM IMAGE");
        for statement in statement::read(text, directives)? {
            if statement.name() == "FROM" {
                let span = statement.span.clone();
                stages.push(Stage::parse(statement).map_err(|fault| fault.at(&span))?);
                continue;
            }
            let instruction = Instruction::parse(statement)?;
            let statement = &instruction.statement;
            match stages.last_mut() {
                Some(stage) => stage.instructions.push(instruction),
                None if matches!(instruction.kind, Kind::Arg(_)) => globals.push(instruction),
                None => {
                    let fault = no_stage(format!("{} comes before the first FROM", statement.name()));
                    return Err(fault.word(&statement.keyword).at(&statement.span));
                }
            }
        }
        match globals.last() {
            Some(last) if stages.is_empty() => {
                Err(no_stage("the file has no FROM".to_owned()).at(&last.statement.span))
            }
            _ => Ok(Self { escape: directives.escape, globals, stages }),
        }
    }

    /// Returns the instructions of all stages and before them, without FROM.
    pub(crate) fn instructions(&self) -> impl Iterator<Item = &Instruction> {
        self.globals.iter().chain(self.stages.iter().flat_map(|stage| &stage.instructions))
    }

    /// Returns all statements in the order of the file.
    pub(crate) fn statements(&self) -> impl Iterator<Item = &Statement> {
        let stages = self.stages.iter().flat_map(|stage| {
            std::iter::once(&stage.statement).chain(stage.instructions.iter().map(|instruction| &instruction.statement))
        });
        self.globals.iter().map(|instruction| &instruction.statement).chain(stages)
    }
}

impl Stage {
    /// Returns the rest of the comment above FROM that starts with the stage's name.
    pub(crate) fn description(&self) -> &str {
        self.name.as_deref().map_or("", |name| self.statement.description(name))
    }

    fn parse(statement: Statement) -> Result<Self, Fault> {
        let platform = Flags::parse("FROM", &statement.flags, &["platform"])?.text("platform")?;
        let (base, name) = match statement.arguments.as_slice() {
            [base] => (base.clone(), None),
            [base, word, name] if word.eq_ignore_ascii_case("as") => (base.clone(), Some(stage_name(name)?)),
            words => {
                let fault = Fault::new("FROM needs one image and may name its stage");
                let word = words.get(1).unwrap_or(&statement.keyword);
                return Err(fault.word(word).hint("write FROM IMAGE or FROM IMAGE AS NAME"));
            }
        };
        Ok(Self { name, base, platform, statement, instructions: Vec::new() })
    }
}

fn stage_name(name: &str) -> Result<String, Fault> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    if is_valid {
        return Ok(name.to_ascii_lowercase());
    }
    Err(Fault::new(format!("invalid stage name {}", quoted(name)))
        .word(name)
        .hint(format!("start with a letter, and use up to {NAME_BYTES_MAX} letters, digits and - _ .")))
}
