//! Runs builds: opens the contexts, plans, solves each platform and exports the result.

use crate::error::{BuildError, Diagnostic};
use crate::graph::Graph;
use crate::host::cache::local::Local;
use crate::host::export::{self, Built, Origin};
use crate::host::files::Contexts;
use crate::host::inputs::Inputs;
use crate::host::locks::{self, Locks};
use crate::host::run::Runner;
use crate::host::session::Session;
use crate::host::solve::{self, Build};
use crate::host::source::Sources;
use crate::host::transfer::Task;
use crate::host::{cache, now};
use crate::plan::{self, Input, Outline, Target};
use crate::progress::{Cancel, Event, Outcome, Progress, TaskId};
use crate::request::Request;
use engine::Engine;
use image::Store;
use image::pull::PullOptions;
use oci::{Platform, Reference};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The most steps that run at once. Each needs a thread and several file descriptors.
const JOBS_MAX: usize = 256;
/// The duration from which a build syncs its layers, so that they survive a reboot. The kernel has
/// written most of them by then, and a shorter build is cheap to repeat.
const SYNC_AFTER: Duration = Duration::from_secs(30);

/// Runs builds on this host. Several threads may call [`Builder::build`] at once, and then share
/// contexts and common steps.
pub struct Builder {
    engine: Engine,
    store: Store,
    registry: PullOptions,
    jobs: usize,
    sources: Sources,
    contexts: Contexts,
    /// The number of the last task.
    tasks: AtomicUsize,
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Builder").field("jobs", &self.jobs).finish_non_exhaustive()
    }
}

impl Builder {
    /// Creates a builder. `registry` has the settings and logins for pulls and pushes. `jobs`
    /// limits the steps that run at once; the default is twice the number of cores, and at least
    /// four.
    pub fn new(engine: Engine, registry: PullOptions, jobs: Option<usize>) -> Result<Self, BuildError> {
        let store = engine.images().map_err(BuildError::failed("start the builder"))?;
        Ok(Self {
            jobs: jobs.filter(|jobs| *jobs > 0).unwrap_or_else(locks::default_jobs).min(JOBS_MAX),
            sources: Sources::new(engine.roots().clone(), store.leased(), registry.limits),
            contexts: Contexts::new(engine.roots().data.join("build/contexts")),
            tasks: AtomicUsize::new(0),
            engine,
            store,
            registry,
        })
    }

    /// Unpacks the archive that a client of the Docker API sends. It then stands for
    /// [`Source::Stdin`](crate::request::Source::Stdin) in the requests to this builder.
    pub fn receive(&self, archive: impl std::io::Read + Send, progress: &dyn Progress) -> Result<(), BuildError> {
        self.sources.receive(archive, Task { id: TaskId(0), progress, cancel: &Cancel::default() })
    }

    /// Runs one build and blocks until it ends.
    pub fn build(&self, request: &Request, progress: Arc<dyn Progress>, cancel: &Cancel) -> Result<Built, BuildError> {
        export::check(request)?;
        super::run::check_secrets(&request.run.secrets)?;
        if let Err(error) = cache::recover(&self.engine, &self.store) {
            warn(&*progress, &error);
        }
        let store = self.store.leased();
        let began = Instant::now();
        let cache = Local::open(&self.engine, store.clone())?;
        if request.stores_image() {
            cache.announce_image();
        }
        let built = self.in_session(store, request, &*progress, cancel, |session, inputs| {
            self.plan_and_solve(session, inputs, &cache, &progress)
        });
        // The lease ends here, so the layers of this build may be evicted too.
        match cache.close() {
            // A cancelled build must end at once, and leaves the eviction to the next one.
            Some(closed) if cancel.is_cancelled() => closed.abandon(),
            Some(closed) => {
                if began.elapsed() >= SYNC_AFTER {
                    // Layers that stay unsynced are checked or made again after a reboot.
                    self.store.settle_trees(Duration::ZERO).ok();
                }
                closed.clean_up(&self.engine, &self.store).unwrap_or_else(|error| warn(&*progress, &error));
            }
            None => {}
        }
        built
    }

    /// Runs the checks of `--check`. Each warning is also sent to `progress`.
    pub fn check(
        &self,
        request: &Request,
        progress: &dyn Progress,
        cancel: &Cancel,
    ) -> Result<Vec<Diagnostic>, BuildError> {
        self.in_session(self.store.leased(), request, progress, cancel, |session, inputs| {
            let images = self.sources.images(session);
            let is_ignored = |path: &str| inputs.ignore.matches_all_below(path.as_bytes());
            let warnings = describe(request, &inputs, |input| plan::check(input, &images, &is_ignored))?;
            for diagnostic in &warnings {
                progress.event(Event::Warning { file: &inputs.file, text: &inputs.text, diagnostic });
            }
            Ok(warnings)
        })
    }

    /// Describes the arguments, secrets and ssh agents of the request's target.
    pub fn outline(&self, request: &Request, progress: &dyn Progress, cancel: &Cancel) -> Result<Outline, BuildError> {
        self.in_session(self.store.leased(), request, progress, cancel, |_, inputs| {
            describe(request, &inputs, plan::outline)
        })
    }

    /// Lists the stages of the request's Dockerfile.
    pub fn targets(
        &self,
        request: &Request,
        progress: &dyn Progress,
        cancel: &Cancel,
    ) -> Result<Vec<Target>, BuildError> {
        self.in_session(self.store.leased(), request, progress, cancel, |_, inputs| {
            describe(request, &inputs, plan::targets)
        })
    }

    /// Lists the images that the request's target reads, for all of its platforms.
    pub fn images(
        &self,
        request: &Request,
        progress: &dyn Progress,
        cancel: &Cancel,
    ) -> Result<Vec<Reference>, BuildError> {
        self.in_session(self.store.leased(), request, progress, cancel, |_, inputs| {
            describe(request, &inputs, |input| {
                let mut images = plan::images(input)?;
                for target_platform in request.platforms.iter().skip(1) {
                    images.extend(plan::images(Input { target_platform, ..input })?);
                }
                Ok(images)
            })
        })
    }

    /// Opens the inputs and calls `work`. `store` has the lease of the session.
    fn in_session<T>(
        &self,
        store: Store,
        request: &Request,
        progress: &dyn Progress,
        cancel: &Cancel,
        work: impl FnOnce(Session<'_>, Inputs) -> Result<T, BuildError>,
    ) -> Result<T, BuildError> {
        let store = &store;
        let registry = &self.registry;
        let new_task = &|| TaskId(self.tasks.fetch_add(1, Ordering::Relaxed) + 1);
        let session = Session { engine: &self.engine, store, registry, request, progress, cancel, new_task };
        work(session, Inputs::open(session, &self.sources)?)
    }

    fn plan_and_solve(
        &self,
        session: Session<'_>,
        mut inputs: Inputs,
        cache: &Local,
        progress: &Arc<dyn Progress>,
    ) -> Result<Built, BuildError> {
        let started = now();
        let graphs = self.plan(session, &inputs)?;
        for (_, graph) in &graphs {
            inputs.open_contexts(session, &self.sources, &self.contexts, graph)?;
        }
        let imported = export::import_caches(session)?;
        let mut remotes = imported.as_slice();
        let epoch = session.request.file_epoch()?;
        let stacker = session.store.stacker(&self.engine.roots().run.join("layers"));
        let stacker = stacker.map_err(BuildError::failed("prepare the layers"))?;
        let origin = Origin { file: &inputs.file, text: &inputs.text, commit: inputs.main.commit.as_deref(), started };
        loop {
            // A failed step cancels the other steps, but not the caller's other builds.
            let cancel = &session.cancel.child();
            let build = Build {
                session: Session { cancel, ..session },
                inputs: &inputs,
                sources: &self.sources,
                contexts: &self.contexts,
                cache,
                remotes: std::mem::take(&mut remotes),
                runner: &Runner::new(&self.engine, session.request, Arc::clone(progress), cancel),
                stacker: &stacker,
                locks: Locks::new(self.engine.roots()),
                jobs: self.jobs,
                epoch,
                id: solve::random_id(),
                executed: Default::default(),
                remote_failed: false.into(),
            };
            match build.solve(&graphs) {
                Err(error) if build.remote_failed.load(Ordering::Relaxed) && !session.cancel.is_cancelled() => {
                    warn(session.progress, &BuildError::failed("use the imported cache; building without it")(error));
                }
                // The runner releases its sandboxes meanwhile.
                solved => return export::export(session, origin, &solved?),
            }
        }
    }

    /// Plans each platform, and reports the warnings and the stages that are skipped.
    fn plan(&self, session: Session<'_>, inputs: &Inputs) -> Result<Vec<(Platform, Graph)>, BuildError> {
        let Session { request, progress, .. } = session;
        let images = self.sources.images(session);
        let file = &*inputs.file;
        let text = &*inputs.text;
        let host = Platform::base();
        let mut graphs: Vec<(Platform, Graph)> = Vec::new();
        for platform in if request.platforms.is_empty() { std::slice::from_ref(&host) } else { &request.platforms } {
            let input = Input { file, text, request, build_platform: &host, target_platform: platform };
            let graph = plan::plan(input, &images)?;
            let is_new = |warning: &&Diagnostic| graphs.iter().all(|(_, other)| !other.warnings.contains(warning));
            for diagnostic in graph.warnings.iter().filter(is_new) {
                progress.event(Event::Warning { file, text, diagnostic });
            }
            graphs.push((platform.clone(), graph));
        }
        if !request.no_cache_stages.is_empty() {
            let named = describe(request, inputs, plan::targets)?;
            let built = graphs.iter().flat_map(|(_, graph)| &graph.nodes).map(|node| &node.stage);
            let known = named.iter().map(|stage| &stage.name).chain(built);
            let is_unknown = |name: &&String| !known.clone().any(|known| known.eq_ignore_ascii_case(name));
            for name in request.no_cache_stages.iter().filter(is_unknown) {
                warn(progress, &BuildError::invalid(format!("--no-cache-filter: {file} has no stage `{name}`")));
            }
        }
        let is_skipped = |stage: &&String| graphs.iter().all(|(_, graph)| graph.skipped.contains(stage));
        for stage in graphs.iter().take(1).flat_map(|(_, graph)| &graph.skipped).filter(is_skipped) {
            session.stage_task(stage, &format!("[{stage}]"), |_| Ok(((), Outcome::Skipped, String::new())))?;
        }
        Ok(graphs)
    }
}

/// Calls `describe` with the planner's input for the request's first platform.
fn describe<T>(request: &Request, inputs: &Inputs, describe: impl FnOnce(Input<'_>) -> T) -> T {
    let build_platform = &Platform::base();
    let target_platform = request.platforms.first().unwrap_or(build_platform);
    describe(Input { file: &inputs.file, text: &inputs.text, request, build_platform, target_platform })
}

/// Reports an error that does not fail the build.
fn warn(progress: &dyn Progress, error: &BuildError) {
    let diagnostic = &Diagnostic { location: Default::default(), message: error.with_causes(), hint: None, rule: None };
    progress.event(Event::Warning { file: "", text: "", diagnostic });
}
