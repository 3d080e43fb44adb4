//! `ps`: lists and filters containers.

use super::{Container, Engine};
use crate::container::filter::{Filter, Lookup};
use crate::error::EngineError;
use crate::host::parallel;
use crate::network::Attachment;
use crate::time::Nanos;
use oci::Digest;
use std::cmp::Reverse;
use std::sync::{Mutex, PoisonError};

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
        self.list_as(all, last, filter, |container| container)
    }

    /// Lists containers like [`Engine::list`], but keeps only the value that `derive` returns for
    /// each. A loaded container takes 5 KB, so a long list is much cheaper if the next container
    /// can reuse that memory. `derive` is also called for the containers that `last` cuts off.
    pub fn list_as<T: Send>(
        &self,
        all: bool,
        last: Option<usize>,
        filter: &Filter,
        derive: impl Fn(Container) -> T + Sync,
    ) -> Result<Listed<T>, EngineError> {
        let all = filter.includes_stopped(all, last);
        let is_wanted = self.selector(all, filter)?;
        // Find out with one directory listing which containers have a run directory. This saves a
        // file lookup for every stopped container.
        let begun = self.with_run_folder();
        let mut ids = self.ids()?;
        ids.retain(|id| all || begun.contains(id));
        let outcomes = parallel::over(&ids, |id| match self.load_as(id, begun.contains(id)) {
            Ok(container) => match is_wanted(&container) {
                Ok(true) => Outcome::Listed(container.record.created, derive(container)),
                Ok(false) => Outcome::Skipped,
                Err(error) => Outcome::Failed(Box::new(error)),
            },
            // `record.json` is missing because another command is creating or removing it.
            Err(EngineError::NoSuchContainer { .. }) => Outcome::Skipped,
            Err(error) => Outcome::Damaged(format!("{id}: {error}")),
        });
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
        Ok(Listed { containers: found.into_iter().map(|(_, value)| value).collect(), damaged })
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
