//! Turns a Dockerfile into the graph of steps for one target and platform.

mod changes;
mod outline;
mod planner;
#[cfg(test)]
mod tests;

pub use changes::Instructions;
pub use outline::{Argument, Credential, Outline, Target};

use crate::dockerfile::directives::{Directives, check_front_end};
use crate::dockerfile::fault::{Fault, Span};
use crate::dockerfile::rules::{Selection, Warnings};
use crate::dockerfile::{lint, stage::Dockerfile};
use crate::error::{BuildError, Diagnostic};
use crate::graph::{BaseImage, Graph};
use crate::request::{Request, Source};
use oci::config::ImageConfig;
use oci::{Platform, Reference};
use planner::Planner;

/// Looks up images for the planner, which does no I/O itself.
pub trait Images {
    /// Returns the image of FROM or `--from`. `name` is a reference, or the name of a context in
    /// [`Request::named_contexts`] that is an image or a layout.
    fn resolve(&self, name: &str, platform: &Platform) -> Result<(BaseImage, ImageConfig), BuildError>;
}

/// The inputs of [`plan`].
#[derive(Debug, Clone, Copy)]
pub struct Input<'a> {
    /// The Dockerfile's name for messages, and its content.
    pub file: &'a str,
    pub text: &'a str,
    pub request: &'a Request,
    pub build_platform: &'a Platform,
    pub target_platform: &'a Platform,
}

/// Parses the Dockerfile and plans the steps that the target needs.
pub fn plan(input: Input<'_>, images: &dyn Images) -> Result<Graph, BuildError> {
    let (file, warnings) = input.parse()?;
    let warning_is_error = warnings.selection.is_error;
    let mut planner = Planner::new(input, &file, warnings, Some(images), &|_| false)?;
    planner.plan(false)?;
    let graph = planner.into_graph()?;
    match graph.warnings.first() {
        Some(first) if warning_is_error => {
            let rule = first.rule.as_deref().unwrap_or_default();
            let message = format!("{} (the check {rule} fails the build because of error=true)", first.message);
            Err(input.error(Diagnostic { message, ..first.clone() }))
        }
        _ => Ok(graph),
    }
}

/// Runs the checks of `--check` and returns their warnings in the order of their lines. Without a
/// target, all stages are checked. `is_ignored` tells whether `.dockerignore` excludes a relative
/// path of the context together with everything below it.
pub fn check(
    input: Input<'_>,
    images: &dyn Images,
    is_ignored: &dyn Fn(&str) -> bool,
) -> Result<Vec<Diagnostic>, BuildError> {
    let (file, warnings) = input.parse()?;
    let mut planner = Planner::new(input, &file, warnings, Some(images), is_ignored)?;
    planner.plan(input.target().is_none())?;
    Ok(planner.into_warnings())
}

/// Describes the target of a request. It looks up no images.
pub fn outline(input: Input<'_>) -> Result<Outline, BuildError> {
    let (file, warnings) = input.parse()?;
    let mut planner = Planner::new(input, &file, warnings, None, &|_| false)?;
    planner.plan(false)?;
    Ok(planner.into_outline())
}

/// Lists the images that the target reads through FROM, `COPY --from` and `RUN --mount`. It looks
/// up none of them.
pub fn images(input: Input<'_>) -> Result<Vec<Reference>, BuildError> {
    let (file, warnings) = input.parse()?;
    let names = Planner::new(input, &file, warnings, None, &|_| false)?.into_images()?;
    let reference = |name: &String| match input.request.named_contexts.get(name) {
        Some(Source::Image(text)) => text.trim_start_matches("docker-image://").parse::<Reference>().ok(),
        Some(_) => None,
        None => name.parse().ok(),
    };
    Ok(names.iter().filter_map(reference).collect())
}

/// Lists the named stages and the last stage.
pub fn targets(input: Input<'_>) -> Result<Vec<Target>, BuildError> {
    Ok(outline::targets(&input.parse()?.0))
}

impl<'a> Input<'a> {
    /// Parses the file and runs the checks that need only its text.
    fn parse(self) -> Result<(Dockerfile, Warnings), BuildError> {
        let directives = Directives::read(self.text).map_err(|error| self.error(error))?;
        // Another front end has another language, so its file must not be parsed.
        self.directive("BUILDKIT_SYNTAX", directives.syntax.as_ref(), check_front_end)?;
        let selection = self.directive("BUILDKIT_DOCKERFILE_CHECK", directives.check.as_ref(), Selection::parse)?;
        let file = Dockerfile::parse(self.text, &directives).map_err(|error| self.error(error))?;
        let mut warnings = Warnings::new(selection.unwrap_or_default(), &file);
        lint::check(&file, &mut warnings);
        Ok((file, warnings))
    }

    /// Parses the value of the build argument `name`, or else that of the directive it overrides.
    fn directive<T>(
        self,
        name: &str,
        written: Option<&(String, Span)>,
        parse: fn(&str) -> Result<T, Fault>,
    ) -> Result<Option<T>, BuildError> {
        match (self.request.args.get(name).filter(|value| !value.is_empty()), written) {
            (Some(value), _) => parse(value).map(Some).map_err(|fault| BuildError::Invalid {
                message: format!("invalid build argument {name}: {}", fault.message),
                hint: fault.hint,
            }),
            (None, Some((value, span))) => parse(value).map(Some).map_err(|fault| self.error(fault.at(span))),
            (None, None) => Ok(None),
        }
    }

    fn target(self) -> Option<&'a str> {
        self.request.target.as_deref().filter(|name| !name.is_empty())
    }

    fn error(self, diagnostic: Diagnostic) -> BuildError {
        let file = self.file.to_owned();
        let text = self.text.to_owned();
        BuildError::Dockerfile { file, text, diagnostic: Box::new(diagnostic) }
    }
}
