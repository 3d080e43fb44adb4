//! `ps`: lists and filters containers.

use super::{Container, Engine};
use crate::container::filter::{Filter, Lookup};
use crate::error::EngineError;
use crate::network::Attachment;
use crate::time::Nanos;
use oci::Digest;

/// Containers that `ps` found.
#[derive(Debug, Clone, Default)]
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
        let all = filter.includes_stopped(all, last);
        let (mut containers, damaged) = self.read(!all)?;
        self.select(&mut containers, |container| container, all, last, filter)?;
        Ok(Listed { containers, damaged })
    }

    /// Keeps the first `last` items whose container matches `filter` and, unless `all` is set, is
    /// running.
    pub(super) fn select<T>(
        &self,
        items: &mut Vec<T>,
        container: impl Fn(&T) -> &Container,
        all: bool,
        last: Option<usize>,
        filter: &Filter,
    ) -> Result<(), EngineError> {
        items.retain(|item| all || container(item).state.status.is_active());
        let mut known = filter.known(self)?;
        let fits = items.iter().map(|item| filter.fits(self, &mut known, container(item)));
        let mut fits = fits.collect::<Result<Vec<_>, _>>()?.into_iter();
        items.retain(|_| fits.next() == Some(true));
        items.truncate(last.unwrap_or(usize::MAX));
        Ok(())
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
