//! `ps`: lists and filters containers.

use super::{Container, Engine};
use crate::container::filter::{Filter, Lookup};
use crate::container::record::Status;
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
        let all = all || last.is_some() || filter.wants_stopped();
        let (mut containers, damaged) = self.read(!all)?;
        if !all {
            containers.retain(|container| {
                matches!(container.state.status, Status::Running | Status::Paused | Status::Restarting)
            });
        }
        let mut known = filter.known(self)?;
        let fits = containers.iter().map(|container| filter.fits(self, &mut known, container));
        let mut fits = fits.collect::<Result<Vec<_>, _>>()?.into_iter();
        containers.retain(|_| fits.next() == Some(true));
        containers.truncate(last.unwrap_or(usize::MAX));
        Ok(Listed { containers, damaged })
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
