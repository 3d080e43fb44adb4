//! Runs builds with progress output and cancellation.

use super::interrupt::Watcher;
use super::progress::{Display, Mode, Reporter};
use crate::commands::Global;
use crate::commands::image::registry_args::{RegistryArgs, policy};
use crate::error::{Error, INTERRUPTED};
use crate::output::warn;
use crate::remote::caller;
use builder::host::Built;
use builder::host::batch::{Batch, Job};
use builder::progress::{Cancel, Progress};
use builder::{BuildError, Builder, Request};
use image::pull::PullOptions;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The names of the only builder.
pub(super) const BUILDER_NAMES: [&str; 2] = ["default", "shoal"];

/// The warning for a build that has `SHOAL_BUILD_MESH` in its environment.
const BUILD_MESH_REMOVED: &str = "SHOAL_BUILD_MESH was removed, because every build stays on its host: share steps \
                                  between hosts with `--cache-to` and `--cache-from`";

/// The flags that `build` and `bake` share.
#[derive(Debug, clap::Args)]
#[group(id = "session")]
pub(super) struct Flags {
    /// Style of progress output
    #[arg(long, value_enum, default_value_t, env = "BUILDKIT_PROGRESS", hide_env_values = true)]
    pub(super) progress: Mode,
    /// Number of steps to run at once [default: twice the number of CPUs, at least 4]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
    #[command(flatten)]
    builder: BuilderFlag,
    /// Signature policy file [default: the user's policy.json, then /etc/containers/policy.json]
    #[arg(long, value_name = "FILE")]
    signature_policy: Option<PathBuf>,
    #[command(flatten)]
    registry: RegistryArgs,
}

/// Docker's flag that selects one of several builders.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct BuilderFlag {
    #[arg(long = "builder", hide = true, value_parser = builder_name)]
    _builder: Option<String>,
}

/// Accepts the names of the only builder.
pub(super) fn builder_name(name: &str) -> Result<String, &'static str> {
    match name.is_empty() || BUILDER_NAMES.contains(&name) {
        true => Ok(name.to_owned()),
        false => Err("shoal has one builder, whose name is default"),
    }
}

impl Flags {
    pub(super) fn start(&self, global: &Global, mode: Mode) -> Result<Session, Error> {
        let registry = PullOptions::new(self.registry.settings()?, policy(self.signature_policy.as_ref())?);
        Session::new(global, registry, mode, self.jobs.map(NonZeroUsize::get))
    }
}

/// A builder with a style of progress output.
#[derive(Debug)]
pub(crate) struct Session {
    builder: Builder,
    mode: Mode,
}

impl Session {
    /// Opens the builder. `jobs` limits the steps that run at once.
    pub(crate) fn new(global: &Global, registry: PullOptions, mode: Mode, jobs: Option<usize>) -> Result<Self, Error> {
        if std::env::var_os("SHOAL_BUILD_MESH").is_some() {
            warn(&[BUILD_MESH_REMOVED.to_owned()]);
        }
        let engine = crate::commands::container::open(global)?;
        Ok(Self { builder: Builder::new(engine, registry, jobs)?, mode })
    }

    /// Runs the jobs, each after those whose results or tags it reads, and returns their results in
    /// the given order. The first failure cancels the others. SIGINT and SIGTERM cancel all, with
    /// exit code 130.
    pub(crate) fn build(&self, jobs: &[Job]) -> Result<Vec<Built>, Error> {
        self.watched(|display, cancel| {
            let batch = Batch::new(&self.builder, jobs, &|job| Reporter::new(display, &job.name), cancel)?;
            warn(&batch.warnings);
            let names = jobs.iter().map(|job| if jobs.len() > 1 { job.name.as_str() } else { "" });
            let reporters: Vec<_> = names.map(|name| Reporter::new(display, name)).collect();
            let progress: Vec<_> = reporters.iter().map(|reporter| reporter.clone() as Arc<dyn Progress>).collect();
            batch
                .build(&progress, cancel)
                .map_err(|failure| explain(&jobs[failure.job], failure.error, &reporters[failure.job].failed_output()))
        })
    }

    /// Calls a method of the builder that builds nothing. Also returns the warnings, as text.
    pub(crate) fn inspect<T>(
        &self,
        job: &Job,
        call: impl FnOnce(&Builder, &Request, &dyn Progress, &Cancel) -> Result<T, BuildError>,
    ) -> Result<(T, Vec<String>), Error> {
        let request = job.standalone();
        self.watched(|display, cancel| {
            let answer = call(&self.builder, &request, &*Reporter::new(display, ""), cancel);
            Ok((answer.map_err(|error| job.failed(error))?, display.warnings()))
        })
    }

    fn watched<T>(&self, work: impl FnOnce(&Arc<Display>, &Cancel) -> Result<T, Error>) -> Result<T, Error> {
        let cancel = Cancel::default();
        let watcher = Watcher::start(cancel.clone())?;
        let result = Display::show(self.mode, |display| work(display, &cancel));
        // Ctrl-C also reaches the programs that a build has started, and they may fail first.
        if watcher.finish() { Err(Error::from(BuildError::Cancelled).code(INTERRUPTED)) } else { result }
    }
}

/// Refuses a build that a remote client sent, because its paths are not those of this host.
pub(crate) fn require_local() -> Result<(), Error> {
    match caller::is_remote() {
        true => Err(Error::new("builds on a remote host are not supported")
            .hint("build here and push: shoal --context default build --push -t REGISTRY/NAME .")
            .hint("or send the context yourself: tar -c . | ssh HOST shoal build -t NAME -")),
        false => Ok(()),
    }
}

/// Writes a text file.
pub(super) fn write_text(path: &Path, text: &str) -> Result<(), Error> {
    std::fs::write(path, text).map_err(Error::io("write", path))
}

/// Converts the error of a job, with a hint at the shell if that could have helped. `output` is the
/// last output of the step that failed.
fn explain(job: &Job, error: BuildError, output: &str) -> Error {
    let has_exited = matches!(&error, BuildError::Step { source, .. } if matches!(**source, BuildError::Exit { .. }));
    let may_help = has_exited && error.hint().is_none() && !job.request.run.shell_on_failure;
    let hint = may_help.then(|| "`shoal build --shell-on-failure` opens a shell in the failed step".to_owned());
    Error::of_build(&job.failed(error), output).maybe_hint(hint)
}
