//! `container prune`: removes stopped containers.

use super::Engine;
use crate::container::Filter;
use crate::error::EngineError;
use crate::host::clock;

/// The result of pruning stopped containers.
#[derive(Debug, Default)]
pub struct Pruned {
    /// The ids of the removed containers.
    pub removed: Vec<String>,
    /// Disk space reclaimed.
    pub bytes: u64,
    /// One error for each container that could not be removed.
    pub failures: Vec<EngineError>,
}

impl Engine {
    /// Removes the stopped containers that match all `filters`. A filter is `until=TIME` or a
    /// condition of [`Filter`].
    pub fn prune(&self, filters: &[String]) -> Result<Pruned, EngineError> {
        let mut rest = Vec::new();
        let mut until = None;
        for filter in filters {
            match filter.strip_prefix("until=") {
                Some(text) => {
                    let invalid = || EngineError::Invalid(format!("filter until={text}: invalid time"));
                    let time = clock::parse_local(text, kernel::time::now()).ok_or_else(invalid)?;
                    until = until.into_iter().chain([time]).min();
                }
                None => rest.push(filter.clone()),
            }
        }
        let mut pruned = Pruned::default();
        for container in self.list(true, None, &Filter::parse(&rest)?)?.containers {
            if container.monitored
                || container.state.status.is_active()
                || until.is_some_and(|until| container.record.created > until)
            {
                continue;
            }
            let size = self.written_bytes(&container);
            match self.remove(container.id(), false, false) {
                Ok(()) => {
                    pruned.removed.push(container.record.id.clone());
                    pruned.bytes += size;
                }
                // Another process started or removed the container in the meantime: skip it.
                Err(EngineError::NoSuchContainer { .. } | EngineError::State { .. }) => {}
                Err(error) => pruned.failures.push(error),
            }
        }
        // Also remove orphaned container directories, which remain when a shoal command is killed
        // midway.
        self.sweep_folders()?;
        Ok(pruned)
    }
}
