//! `ps`: lists and filters containers.

use super::{Container, Engine};
use crate::container::filter::{Filter, Lookup};
use crate::error::EngineError;
use kernel::file::FileError;
use kernel::sync::locked;
use network::Attachment;
use oci::Digest;
use std::cmp::Reverse;
use std::sync::Mutex;
use text::time::Nanos;

/// Containers that `ps` found.
#[derive(Debug, Clone)]
pub struct Listed {
    /// The matching containers, newest first.
    pub containers: Vec<Container>,
    /// Containers whose files cannot be read, with the reason.
    pub damaged: Vec<String>,
}

impl Engine {
    /// Lists the containers that match `filter`, newest first. `last` limits the result to that
    /// many containers. Stopped containers are included if `all` or `last` is set, or if the filter
    /// has a `status=` or `exited=` condition.
    pub fn list(&self, all: bool, last: Option<usize>, filter: &Filter) -> Result<Listed, EngineError> {
        self.list_among(self.ids()?, all, last, filter)
    }

    /// Like [`Self::list`], but reads only the containers with these full `ids`.
    pub fn list_among(
        &self,
        mut ids: Vec<String>,
        all: bool,
        last: Option<usize>,
        filter: &Filter,
    ) -> Result<Listed, EngineError> {
        let all = filter.includes_stopped(all, last);
        let is_wanted = self.selector(all, filter)?;
        // One listing of the run directories saves a file lookup for every stopped container.
        let started = self.with_run_folder();
        ids.retain(|id| all || started.contains(id));
        let loaded = kernel::parallel::map(&ids, |id| self.load_as(id, started.contains(id)));
        let mut containers = Vec::new();
        let mut damaged = Vec::new();
        for (id, container) in ids.iter().zip(loaded) {
            match container {
                Ok(container) if is_wanted(&container)? => containers.push(container),
                // `record.json` is missing while another command creates or removes the container.
                Ok(_) | Err(EngineError::NoSuchContainer { .. }) => {}
                Err(error @ EngineError::File(FileError::Malformed { .. })) => {
                    damaged.push(format!("{id}: {error}; remove the container with `shoal rm -f {id}`"));
                }
                Err(error) => damaged.push(format!("{id}: {error}")),
            }
        }
        containers.sort_by_cached_key(|container| Reverse(container.record.created));
        containers.truncate(last.unwrap_or(usize::MAX));
        Ok(Listed { containers, damaged })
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
            filter.fits(self, &mut locked(&known), container)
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
