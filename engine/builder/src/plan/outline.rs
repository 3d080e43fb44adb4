//! Describes a Dockerfile without building it: `--call=outline` and `--call=targets`.

use crate::dockerfile::stage::Dockerfile;
use crate::error::Location;
use serde::Serialize;

/// The build arguments, secrets and ssh agents that a target uses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Outline {
    /// The name of the target, which is empty for an unnamed stage.
    pub name: String,
    pub description: String,
    pub args: Vec<Argument>,
    pub secrets: Vec<Credential>,
    pub ssh: Vec<Credential>,
}

/// A build argument. Its description is the comment `# NAME text` above the ARG instruction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Argument {
    pub name: String,
    pub description: String,
    pub value: String,
    pub location: Location,
}

/// A secret or an ssh agent that a RUN instruction mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Credential {
    pub name: String,
    pub required: bool,
    pub location: Location,
}

/// A stage that can be built. `base` and `platform` are as written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Target {
    /// The name is empty only for the last stage.
    pub name: String,
    pub default: bool,
    pub description: String,
    pub base: String,
    pub platform: String,
    pub location: Location,
}

pub(super) fn targets(file: &Dockerfile) -> Vec<Target> {
    let all = file.stages.iter().enumerate().map(|(index, stage)| Target {
        name: stage.name.clone().unwrap_or_default(),
        default: index + 1 == file.stages.len(),
        description: stage.description().to_owned(),
        base: stage.base.clone(),
        platform: stage.platform.clone().unwrap_or_default(),
        location: stage.statement.span.location,
    });
    all.filter(|target| target.default || !target.name.is_empty()).collect()
}
