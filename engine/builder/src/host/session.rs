//! The surroundings that all parts of a build share, and their tasks in the progress output.

use crate::error::{BuildError, Diagnostic, Location};
use crate::host::transfer::Task;
use crate::progress::{Cancel, Event, Outcome, Progress, TaskId};
use crate::request::{CacheLocation, Request};
use engine::Engine;
use image::Store;
use image::pull::PullOptions;
use std::error::Error;
use text::boolean;

/// The surroundings of one build. The functions that take it start and finish their own tasks.
#[derive(Clone, Copy)]
pub(crate) struct Session<'a> {
    pub(crate) engine: &'a Engine,
    /// The handle whose lease protects the layers of the build.
    pub(crate) store: &'a Store,
    pub(crate) registry: &'a PullOptions,
    pub(crate) request: &'a Request,
    pub(crate) progress: &'a dyn Progress,
    pub(crate) cancel: &'a Cancel,
    /// Hands out unused task ids.
    pub(crate) new_task: &'a (dyn Fn() -> TaskId + Sync),
}

impl Session<'_> {
    /// Runs `work` as a task with the title `name`.
    pub(super) fn task<T>(
        self,
        name: &str,
        work: impl FnOnce(Task<'_>) -> Result<T, BuildError>,
    ) -> Result<T, BuildError> {
        self.stage_task("", name, |task| work(task).map(|value| (value, Outcome::Done, String::new())))
    }

    /// Runs `work` as a task of a stage. It also returns the outcome and the id of its result.
    pub(super) fn stage_task<T>(
        self,
        stage: &str,
        name: &str,
        work: impl FnOnce(Task<'_>) -> Result<(T, Outcome<'static>, String), BuildError>,
    ) -> Result<T, BuildError> {
        let Self { progress, cancel, .. } = self;
        cancel.check()?;
        let task = (self.new_task)();
        progress.event(Event::Started { task, stage, name });
        let finish = |outcome: Outcome<'_>, result: &str| progress.event(Event::Finished { task, outcome, result });
        match work(Task { id: task, progress, cancel }) {
            Ok((value, outcome, result)) => {
                finish(outcome, &result);
                Ok(value)
            }
            Err(error) if cancel.is_cancelled() || matches!(error, BuildError::Cancelled) => {
                finish(Outcome::Cancelled, "");
                Err(BuildError::Cancelled)
            }
            Err(error) => {
                finish(Outcome::Failed(&error.with_causes()), "");
                Err(error)
            }
        }
    }

    /// Reports a problem that does not stop the build.
    pub(super) fn warn(self, what: &str, cause: &dyn Error) {
        let message = format!("{what}: {}", text::error::chain(cause));
        let diagnostic = Diagnostic { location: Location::default(), message, hint: None, rule: None };
        self.progress.event(Event::Warning { file: "", text: "", diagnostic: &diagnostic });
    }

    /// Turns any error but a cancellation into a warning.
    pub(super) fn tolerate<T>(self, what: &str, result: Result<T, BuildError>) -> Result<Option<T>, BuildError> {
        match result {
            Err(error) if !self.cancel.is_cancelled() => {
                self.warn(what, &error);
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

/// Returns true if a build argument such as `BUILDKIT_INLINE_CACHE` is switched on.
pub(super) fn is_on(request: &Request, argument: &str) -> bool {
    request.args.get(argument).and_then(|text| boolean(text)) == Some(true)
}

pub(super) fn has_inline_cache(request: &Request) -> bool {
    is_on(request, "BUILDKIT_INLINE_CACHE") || request.cache_to.iter().any(|to| to.location == CacheLocation::Inline)
}
