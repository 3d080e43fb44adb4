//! The option `--change` of `commit` and `import`, planned as the only stage of a Dockerfile.

use super::{Input, Planner};
use crate::error::BuildError;
use crate::request::Request;
use image::change::{ChangeError, Changes};
use oci::Platform;
use oci::config::ExecutionConfig;

/// Dockerfile instructions that change only a configuration. Each text may have several lines.
#[derive(Debug, Clone)]
pub struct Instructions(pub Vec<String>);

impl Changes for Instructions {
    fn apply_to(&self, config: ExecutionConfig) -> Result<ExecutionConfig, ChangeError> {
        let text = format!("FROM scratch\n{}", self.0.join("\n"));
        let request = Request::default();
        let host = Platform::host();
        let input =
            Input { file: "--change", text: &text, request: &request, build_platform: &host, target_platform: &host };
        apply(input, config).map_err(|error| match error {
            BuildError::Dockerfile { diagnostic, .. } => {
                let line = (1u32..).zip(text.lines()).find(|(number, _)| diagnostic.location.line == *number);
                let hint = diagnostic.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
                ChangeError {
                    text: line.map_or("", |(_, line)| line).to_owned(),
                    reason: format!("{diagnostic}{hint}"),
                }
            }
            other => ChangeError { text: self.0.join("\n"), reason: other.with_causes() },
        })
    }
}

fn apply(input: Input<'_>, config: ExecutionConfig) -> Result<ExecutionConfig, BuildError> {
    let (file, warnings) = input.parse()?;
    let mut planner = Planner::new(input, &file, warnings, None, &|_| false)?;
    planner.change(config).map_err(|diagnostic| input.error(diagnostic))
}
