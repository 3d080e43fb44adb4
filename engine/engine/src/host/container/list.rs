//! `ps`: lists and filters containers.

use super::summaries::{Summaries, is_at_rest};
use super::{Container, Engine};
use crate::container::Summary;
use crate::container::filter::{Filter, Lookup};
use crate::error::EngineError;
use crate::host::parallel;
use network::Attachment;
use oci::Digest;
use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::{Mutex, PoisonError};
use text::time::Nanos;

/// Containers that `ps` found.
#[derive(Debug, Clone)]
pub struct Listed<T = Container> {
    /// The matching containers, newest first.
    pub containers: Vec<T>,
    /// Containers whose files cannot be read, with the reason.
    pub damaged: Vec<String>,
}

/// The result of reading one container for a list.
enum Outcome<T> {
    /// The container belongs in the list. Holds its creation time and its value.
    Listed(Nanos, T),
    Skipped,
    Damaged(String),
    /// The filter could not be evaluated.
    Failed(Box<EngineError>),
}

impl Engine {
    /// Lists the containers that match `filter`, newest first. `last` limits the result to that
    /// many containers. Stopped containers are included if `all` or `last` is set, or if the filter
    /// has a `status=` or `exited=` condition.
    pub fn list(&self, all: bool, last: Option<usize>, filter: &Filter) -> Result<Listed, EngineError> {
        let all = filter.includes_stopped(all, last);
        let is_wanted = self.selector(all, filter)?;
        let (ids, begun) = self.candidates(all)?;
        let read = |id: &String| self.outcome(id, begun.contains(id), &is_wanted, |container| container);
        Listed::of(parallel::over(&ids, read), last)
    }

    /// Lists containers like [`Engine::list`], but keeps only the value that `derive` returns for
    /// each. `derive` gets the container's summary and, if it is running, the whole container. It
    /// is also called for the containers that `last` cuts off.
    ///
    /// Without a filter, the summaries of unchanged stopped containers come from a cache.
    pub fn list_summaries<T: Send>(
        &self,
        all: bool,
        last: Option<usize>,
        filter: &Filter,
        derive: impl Fn(&Summary, Option<&Container>) -> T + Sync,
    ) -> Result<Listed<T>, EngineError> {
        let all = filter.includes_stopped(all, last);
        let is_wanted = self.selector(all, filter)?;
        let (ids, begun) = self.candidates(all)?;
        let mut cache = (all && *filter == Filter::default()).then(|| Summaries::open(&self.roots, ids.len()));
        let (mut outcomes, mut unknown) = (Vec::with_capacity(ids.len()), Vec::new());
        for id in &ids {
            let stamps = cache.as_ref().filter(|_| !begun.contains(id)).and_then(|cache| cache.stamps(id));
            match cache.as_mut().zip(stamps).and_then(|(cache, stamps)| cache.get(id, stamps)) {
                Some(summary) => outcomes.push(Outcome::Listed(summary.created, derive(summary, None))),
                None => unknown.push((id, stamps)),
            }
        }
        let loaded = parallel::over(&unknown, |&(id, stamps)| {
            let mut entry = None;
            let outcome = self.outcome(id, begun.contains(id), &is_wanted, |container| {
                let summary = container.summary();
                let value = derive(&summary, container.state.status.is_active().then_some(&container));
                entry = stamps.filter(|_| is_at_rest(&container) && summary.id == *id).zip(Some(summary));
                value
            });
            (outcome, entry)
        });
        for (outcome, entry) in loaded {
            outcomes.push(outcome);
            if let Some((cache, (stamps, summary))) = cache.as_mut().zip(entry) {
                cache.insert(stamps, summary);
            }
        }
        if let Some(cache) = cache {
            cache.save();
        }
        Listed::of(outcomes, last)
    }

    /// Returns the ids that a list must look at, and those of the containers with a run directory.
    /// One listing of the run directories saves a file lookup for every stopped container.
    fn candidates(&self, all: bool) -> Result<(Vec<String>, HashSet<String>), EngineError> {
        let begun = self.with_run_folder();
        let mut ids = self.ids()?;
        ids.retain(|id| all || begun.contains(id));
        Ok((ids, begun))
    }

    /// Loads one container, and passes it to `derive` if it belongs in the list.
    fn outcome<T>(
        &self,
        id: &str,
        has_run: bool,
        is_wanted: &impl Fn(&Container) -> Result<bool, EngineError>,
        derive: impl FnOnce(Container) -> T,
    ) -> Outcome<T> {
        match self.load_as(id, has_run) {
            Ok(container) => match is_wanted(&container) {
                Ok(true) => Outcome::Listed(container.record.created, derive(container)),
                Ok(false) => Outcome::Skipped,
                Err(error) => Outcome::Failed(Box::new(error)),
            },
            // `record.json` is missing because another command is creating or removing it.
            Err(EngineError::NoSuchContainer { .. }) => Outcome::Skipped,
            Err(error) => Outcome::Damaged(format!("{id}: {error}")),
        }
    }

    /// Returns a function that tests whether a container matches `filter` and, unless `all` is set,
    /// is running.
    pub(super) fn selector(
        &self,
        all: bool,
        filter: &Filter,
    ) -> Result<impl Fn(&Container) -> Result<bool, EngineError> + Sync, EngineError> {
        let known = Mutex::new(filter.known(self)?);
        Ok(move |container: &Container| {
            if !all && !container.state.status.is_active() {
                return Ok(false);
            }
            filter.fits(self, &mut known.lock().unwrap_or_else(PoisonError::into_inner), container)
        })
    }
}

impl<T> Listed<T> {
    /// Sorts the outcomes into a list of at most `last` containers.
    fn of(outcomes: Vec<Outcome<T>>, last: Option<usize>) -> Result<Self, EngineError> {
        let (mut found, mut damaged) = (Vec::with_capacity(outcomes.len()), Vec::new());
        for outcome in outcomes {
            match outcome {
                Outcome::Listed(created, value) => found.push((created, value)),
                Outcome::Skipped => {}
                Outcome::Damaged(reason) => damaged.push(reason),
                Outcome::Failed(error) => return Err(*error),
            }
        }
        found.sort_by_cached_key(|(created, _)| Reverse(*created));
        found.truncate(last.unwrap_or(usize::MAX));
        Ok(Self { containers: found.into_iter().map(|(_, value)| value).collect(), damaged })
    }
}

impl Lookup for Engine {
    fn layers_of(&self, image: &str) -> Result<Option<Vec<Digest>>, EngineError> {
        self.ancestry(image)
    }

    fn created(&self, container: &str) -> Result<Nanos, EngineError> {
        Ok(self.find(container)?.record.created)
    }

    fn networks_of(&self, container: &Container) -> Vec<Attachment> {
        self.attachments(container)
    }
}
