//! Scrapes the metrics of a user's program, and stores them like those of its container.
//!
//! The monitor of a container with the label `prometheus.io/scrape=true` runs one scraper, as the
//! process `shoal container scrape ID`. Whatever the program answers can harm only that process.
//! The scraper of a project's container runs in the project's cgroup.

mod failure;
mod fetch;
mod page;
mod target;

pub(crate) use page::may_select;
pub use target::Program;

use crate::Host;
use crate::metrics::names::{PROJECT_ID, container_labels};
use crate::series::Labels;
use crate::store::{HeadWriter, StoreError};
use engine::container::record::Status;
use engine::{Container, EngineError, Filter};
use failure::Failure;
use page::{Admitted, Scrape};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};
use target::Target;

/// Maximum time for one request. It is Prometheus's default.
const FETCH_WITHIN: Duration = Duration::from_secs(10);

impl Host {
    /// Scrapes the container `id` at the interval of the settings. `pause` waits for the given
    /// time, and returns false to end the loop. If `is_restart`, the first sample records the death
    /// of the previous scraper.
    ///
    /// # Errors
    /// [`EngineError`] if the container is gone or the settings are invalid. A failure of the
    /// program is stored as the series `up` and `scrape_error` instead.
    pub fn scrape(
        &self,
        id: &str,
        is_restart: bool,
        mut pause: impl FnMut(Duration) -> bool,
    ) -> Result<(), EngineError> {
        let interval = Duration::from_millis(self.engine().observe_settings()?.interval_ms);
        let id = self.engine().resolve(id)?;
        let project_id = identity(&self.engine().load(&id)?).remove(PROJECT_ID).unwrap_or_default();
        let mut writer = self.scrape_writer(&project_id, &id);
        let mut admitted = Admitted::default();
        let mut death = is_restart.then_some(Failure::Died);
        let mut is_confined = false;
        loop {
            // The container may have been renamed or connected to a network since the last time.
            let began = Instant::now();
            let container = self.engine().load(&id)?;
            if container.state.status == Status::Running {
                // A full cgroup must not prevent the record of a death.
                let obstacle = death.take().or_else(|| {
                    let failure = if is_confined { None } else { join_project(&container).err() };
                    is_confined = failure.is_none();
                    failure
                });
                self.scrape_once(&container, obstacle, &mut admitted, &mut writer);
            }
            // A slow or huge page must not keep a processor busy.
            if !pause(interval.saturating_sub(began.elapsed()).max(interval / 2)) {
                return Ok(());
            }
        }
    }

    /// Returns the running programs that ask to be scraped, for Prometheus's service discovery.
    ///
    /// # Errors
    /// [`EngineError`] if the containers cannot be listed.
    pub fn programs(&self) -> Result<Vec<Program>, EngineError> {
        let containers = self.engine().list(false, None, &Filter::default())?.containers;
        let program = |container: &Container| {
            let target = Target::of(&container.record).filter(|_| container.state.status == Status::Running)?.ok()?;
            target.program(&container.record, &self.engine().attachments(container), identity(container))
        };
        Ok(containers.iter().filter_map(program).collect())
    }

    /// Stores the program's page, or only the `obstacle` if there is one.
    fn scrape_once(
        &self,
        container: &Container,
        obstacle: Option<Failure>,
        admitted: &mut Admitted,
        writer: &mut HeadWriter,
    ) {
        let Some(target) = Target::of(&container.record) else { return };
        let began = Instant::now();
        let time = kernel::time::now_ms().cast_signed();
        let text = obstacle.map_or(target, Err).and_then(|target| {
            let addresses = self.addresses(container);
            fetch::follow(&target.path, began + FETCH_WITHIN, || {
                fetch::connect(container.state.process, &addresses, target.port)
            })
        });
        let labels = identity(container);
        let duration = began.elapsed();
        let scrape = Scrape { labels: &labels, time, duration };
        if let Err(error) = writer.append(&scrape.series(text.as_deref(), admitted, began)) {
            tracing::warn!("{error}");
            let failure = if matches!(error, StoreError::Backlog { .. }) { Failure::Churn } else { Failure::Store };
            // The program's own head file may be full.
            let project_id = labels.get(PROJECT_ID).map_or("", String::as_str);
            let mut writer = self.scrape_writer(project_id, &format!("{}-failures", container.record.id));
            let _ = writer.append(&scrape.series(Err(&failure), admitted, began));
        }
    }

    /// Returns the addresses on which a container's program may listen. No label can add to them.
    fn addresses(&self, container: &Container) -> Vec<IpAddr> {
        let attachments = self.engine().attachments(container);
        let own = attachments.iter().flat_map(|attachment| &attachment.addresses).map(|address| address.addr());
        [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].into_iter().chain(own).collect()
    }
}

/// Charges this process to the container's project, if it has one.
fn join_project(container: &Container) -> Result<(), Failure> {
    let config = &container.record.config;
    if container::overlay::owner_id(config).is_none() || config.cgroup_parent.is_empty() {
        return Ok(());
    }
    engine::host::cgroup::parent::join(&config.cgroup_parent).map_err(|error| Failure::Cgroup(error.kind()))
}

fn identity(container: &Container) -> Labels {
    let record = &container.record;
    container_labels(&record.id, &record.name, &record.image, &record.config.labels)
}
