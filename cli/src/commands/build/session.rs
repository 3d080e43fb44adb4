//! Runs builds side by side, with progress output and cancellation.

use super::explain::{explain, explain_build};
use super::interrupt::{INTERRUPTED, Watcher};
use super::progress::{Display, Mode, Reporter};
use crate::commands::Global;
use crate::commands::container::warn;
use crate::commands::image::registry_args::{RegistryArgs, policy};
use crate::error::Error;
use builder::host::Built;
use builder::progress::{Cancel, Progress};
use builder::request::{Output, Source};
use builder::{BuildError, Builder, Request};
use image::pull::PullOptions;
use oci::Reference;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// The number of builds that are in progress at once. The builder limits their running steps.
const BUILDS_AT_ONCE_MAX: usize = 16;
/// The names of the only builder.
pub(super) const BUILDER_NAMES: [&str; 2] = ["default", "shoal"];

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

/// One of the builds of a [`Session`].
#[derive(Debug, Clone)]
pub(crate) struct Job {
    /// The name of the service or bake target. The progress output shows it if there are several.
    pub(crate) name: String,
    pub(crate) request: Request,
    /// Named contexts that are the results of other jobs: the context's name, then the job's.
    pub(crate) needs: BTreeMap<String, String>,
}

impl Job {
    /// Returns a job that needs no other one.
    pub(crate) fn new(name: &str, request: Request) -> Self {
        Self { name: name.to_owned(), request, needs: BTreeMap::new() }
    }

    /// Returns the request with an empty tree in place of each result of another job.
    fn standalone(&self) -> Request {
        let mut request = self.request.clone();
        request.named_contexts.extend(self.needs.keys().map(|name| (name.clone(), Source::Image("scratch".into()))));
        request
    }

    /// Returns true if the job stores its result under the name `image`.
    fn stores(&self, image: &Reference) -> bool {
        self.request.stores_image() && self.request.tags.contains(image)
    }

    /// Returns true if the job must wait for `other`.
    fn follows(&self, other: &Self) -> bool {
        self.needs.values().any(|name| *name == other.name)
            || self.request.just_built.iter().any(|image| other.stores(image))
    }
}

/// A builder with a style of progress output.
#[derive(Debug)]
pub(crate) struct Session {
    builder: Builder,
    mode: Mode,
}

/// The result of a job, and the image that other jobs use as their context.
type Slot = OnceLock<Option<(Built, Option<Source>)>>;

impl Session {
    /// Opens the builder. `jobs` limits the steps that run at once.
    pub(crate) fn new(global: &Global, registry: PullOptions, mode: Mode, jobs: Option<usize>) -> Result<Self, Error> {
        let engine = crate::commands::container::open(global)?;
        let mut builder = Builder::new(engine.clone(), registry, jobs).map_err(|error| explain(&error, ""))?;
        docker::mesh::builders::attach(&mut builder, engine.roots());
        Ok(Self { builder, mode })
    }

    /// Runs the jobs, each after those whose results or tags it reads, and returns their results in
    /// the given order. The first failure cancels the others. SIGINT and SIGTERM cancel all, with
    /// exit code 130.
    pub(crate) fn build(&self, jobs: &[Job]) -> Result<Vec<Built>, Error> {
        let slots: Vec<Slot> = jobs.iter().map(|_| OnceLock::new()).collect();
        let (next, failure) = (AtomicUsize::new(0), OnceLock::new());
        self.watched(|display, cancel| {
            let jobs: &[Job] = &self.link(jobs, display, cancel)?;
            let order = order(jobs)?;
            let work = || {
                while let Some(&at) = order.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let job = &jobs[at];
                    let reporter = Reporter::new(display, if jobs.len() > 1 { &job.name } else { "" });
                    // Other workers may wait for this slot, so even a panic must fill it.
                    let result = catch_unwind(AssertUnwindSafe(|| self.run(job, jobs, &slots, &reporter, cancel)));
                    let result = result.unwrap_or_else(|_| Err(BuildError::invalid("internal error in the builder")));
                    if let Err(error) = &result {
                        failure
                            .get_or_init(|| failed(job, explain_build(error, &reporter.failed_output(), &job.request)));
                        cancel.cancel();
                    }
                    slots[at].set(result.ok()).ok();
                }
            };
            std::thread::scope(|scope| {
                for _ in 1..jobs.len().min(BUILDS_AT_ONCE_MAX) {
                    scope.spawn(work);
                }
                work();
            });
            failure.get().cloned().map_or(Ok(()), Err)
        })?;
        Ok(slots.into_iter().filter_map(|slot| Some(slot.into_inner()??.0)).collect())
    }

    /// Calls a method of the builder that builds nothing. Also returns the warnings, as text.
    pub(crate) fn ask<T>(
        &self,
        job: &Job,
        call: impl FnOnce(&Builder, &Request, Arc<dyn Progress>, &Cancel) -> Result<T, BuildError>,
    ) -> Result<(T, Vec<String>), Error> {
        let request = job.standalone();
        self.watched(|display, cancel| {
            let answer = call(&self.builder, &request, Reporter::new(display, ""), cancel);
            Ok((answer.map_err(|error| failed(job, explain(&error, "")))?, display.warnings()))
        })
    }

    /// Returns the jobs, each with the images that it reads and that another one is about to store.
    fn link(&self, jobs: &[Job], display: &Arc<Display>, cancel: &Cancel) -> Result<Vec<Job>, Error> {
        order(jobs)?;
        let mut linked = jobs.to_vec();
        for (at, job) in jobs.iter().enumerate().filter(|_| jobs.len() > 1) {
            let images = self.builder.images(&job.standalone(), &*Reporter::new(display, &job.name), cancel);
            let images = images.map_err(|error| failed(job, explain(&error, "")))?;
            for image in
                images.iter().filter(|image| !job.stores(image) && jobs.iter().any(|other| other.stores(image)))
            {
                linked[at].request.just_built.push(image.clone());
                if order(&linked).is_err() {
                    linked[at].request.just_built.pop();
                    let (name, image) = (&job.name, image.familiar());
                    warn(&[format!("{name} uses the previous {image}, because the new one needs {name}")]);
                }
            }
        }
        Ok(linked)
    }

    fn watched<T>(&self, work: impl FnOnce(&Arc<Display>, &Cancel) -> Result<T, Error>) -> Result<T, Error> {
        let cancel = Cancel::default();
        let watcher = Watcher::start(cancel.clone())?;
        let result = Display::show(self.mode, |display| work(display, &cancel));
        // Ctrl-C also reaches the programs that a build has started, and they may fail first.
        if watcher.finish() { Err(Error::from(BuildError::Cancelled).code(INTERRUPTED)) } else { result }
    }

    fn run(
        &self,
        job: &Job,
        jobs: &[Job],
        slots: &[Slot],
        reporter: &Arc<Reporter>,
        cancel: &Cancel,
    ) -> Result<(Built, Option<Source>), BuildError> {
        if jobs.iter().zip(slots).any(|(other, slot)| job.follows(other) && slot.wait().is_none()) {
            return Err(BuildError::Cancelled);
        }
        let mut request = job.request.clone();
        for (context, name) in &job.needs {
            let result = jobs.iter().position(|other| other.name == *name).and_then(|at| slots[at].wait().as_ref());
            let image = result.and_then(|(_, image)| image.clone()).ok_or(BuildError::Cancelled)?;
            request.named_contexts.insert(context.clone(), image);
        }
        if cancel.is_cancelled() {
            return Err(BuildError::Cancelled);
        }
        if !jobs.iter().any(|other| other.needs.values().any(|name| *name == job.name)) {
            return Ok((self.builder.build(&request, reporter.clone(), cancel)?, None));
        }
        // Other jobs find the result in the store, by its ID.
        if request.outputs == [Output::CacheOnly] {
            request.outputs.clear();
            request.tags.clear();
        }
        request.load();
        let built = self.builder.build(&request, reporter.clone(), cancel)?;
        let id = built.image_id.ok_or_else(|| BuildError::invalid("the build made no image"))?;
        Ok((built, Some(Source::Image(id.to_string()))))
    }
}

fn failed(job: &Job, error: Error) -> Error {
    if job.name.is_empty() { error } else { error.context(format!("failed to build {}", job.name)) }
}

/// Returns the indices of the jobs, each after those that it needs.
fn order(jobs: &[Job]) -> Result<Vec<usize>, Error> {
    let (mut order, mut left): (Vec<usize>, Vec<usize>) = (Vec::new(), (0..jobs.len()).collect());
    while let Some(&first) = left.first() {
        let is_placed = |name: &String| order.iter().any(|at| jobs[*at].name == *name);
        let is_ready = |job: &Job| job.needs.values().all(is_placed) && !left.iter().any(|at| job.follows(&jobs[*at]));
        let (ready, blocked): (Vec<usize>, _) = left.iter().partition(|at| is_ready(&jobs[**at]));
        if ready.is_empty() {
            let name = &jobs[first].name;
            return Err(Error::new(format!("{name} needs the result of a build that is unknown or needs {name}")));
        }
        order.extend(ready);
        left = blocked;
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_come_after_those_that_they_need() {
        let job = |name: &str, needs: &[&str]| Job {
            needs: needs.iter().map(|name| ((*name).to_owned(), (*name).to_owned())).collect(),
            ..Job::new(name, Request::default())
        };
        assert_eq!(order(&[job("a", &["b", "c"]), job("b", &["c"]), job("c", &[])]), Ok(vec![2, 1, 0]));
        assert!(order(&[job("a", &["b"]), job("b", &["a"])]).is_err());
        assert!(order(&[job("a", &["x"])]).is_err());
    }
}
