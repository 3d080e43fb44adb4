//! `compose build` and `compose watch`, which shoal does not have. Both fail with a hint.

use crate::commands::Global;
use crate::error::Error;
use std::process::ExitCode;

/// Accepts and ignores all arguments, so that the user sees why the command is not supported.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

pub(crate) fn build(_global: &Global, _args: &Args) -> Result<ExitCode, Error> {
    Err(Error::new("shoal cannot build images yet").hint(build_hint("IMAGE", "CONTEXT")))
}

pub(crate) fn watch(_global: &Global, _args: &Args) -> Result<ExitCode, Error> {
    Err(cannot_watch())
}

/// Returns the error for `compose watch` and `compose up --watch`.
pub(super) fn cannot_watch() -> Error {
    Error::new("shoal cannot watch source files").hint("mount the source directory under `volumes:` instead")
}

/// Returns the commands that build `image` with buildah and load it. `arguments` are the remaining
/// arguments of `buildah bud`.
pub(super) fn build_hint(image: &str, arguments: &str) -> String {
    format!(
        "build it with `buildah bud -t {image} {arguments}`, then run `buildah push {image} \
         docker-archive:image.tar:{image}` and `shoal load -i image.tar`"
    )
}
