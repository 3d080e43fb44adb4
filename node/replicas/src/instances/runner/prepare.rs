//! Gets what an instance needs while the instance that it replaces still serves.

use super::{Runner, ended};
use scheduler::core::{Core, Event};
use scheduler::home;
use scheduler::workload::{InstanceConfig, Observed};
use service::{InstanceRow, NodeFacts, Service};
use std::sync::Arc;
use std::time::Duration;
use storage::volumes::VolumeError;
use tracing::{Instrument as _, info};

/// The time for which the templates of an instance may wait for their data.
const RENDER_WITHIN: Duration = Duration::from_secs(15);

impl Runner {
    /// Prepares an instance in the background, and reports the result to the scheduler.
    pub fn prepare(&self, row: InstanceRow, service: Service) {
        let runner = self.clone();
        let config = Arc::new(InstanceConfig::new(row, service, NodeFacts::clone(&self.facts)));
        let prepare = async move {
            info!("preparing to replace the old instance");
            let failure = runner.check_start(&config).await.err();
            runner.handle.event(Event::Prepared { id: config.instance.id.clone(), failure }).await;
        };
        self.handle.tasks.spawn("instance preparation", prepare.in_current_span());
    }

    /// Returns a volume of the instance that has its home on this node and has lost its data.
    async fn missing_volume(&self, config: &Arc<InstanceConfig>) -> Option<String> {
        let slot = config.instance.slot.volume_number()?;
        let config = Arc::clone(config);
        let at_home = move |core: &Core, _| -> Vec<String> {
            let row = &config.instance;
            let volumes =
                home::kept(&config.service.spec, &row.service_id, &row.slot).into_iter().map(|kept| kept.volume);
            volumes
                .filter(|volume| core.home(volume, slot).is_some_and(|home| home.home() == Some(&row.node)))
                .map(|volume| core.volume_on(&volume, &row.node))
                .collect()
        };
        let volumes = self.handle.query(at_home).await?;
        let engine = self.engine();
        host::spawn_blocking(move || volumes.into_iter().find(|volume| engine.is_data_missing(volume))).await.ok()?
    }

    /// Checks the host paths and volumes, fetches the image, and renders the secrets and configs.
    async fn check_start(&self, config: &Arc<InstanceConfig>) -> Result<(), Observed> {
        let engine = self.engine();
        let shared = Arc::clone(config);
        if let Ok(Some(path)) = host::spawn_blocking(move || engine.missing_source(&shared)).await {
            return Err(Observed::NoSource { path });
        }
        if let Some(volume) = self.missing_volume(config).await {
            return Err(Observed::Ended { code: None, message: VolumeError::Missing { volume }.to_string() });
        }
        self.check_pinned(config).await?;
        let obtained = tokio::select! {
            obtained = self.ensure_image_of(config) => obtained,
            never = self.announce_progress(&config.instance.id, &config.instance.image) => match never {},
        };
        obtained.map_err(|error| Observed::NoImage { kind: error.kind(), message: error.to_string() })?;
        let mut files = self.secrets.rendered(config).await.map_err(ended)?;
        self.templates.render(config, &mut files, Some(RENDER_WITHIN)).await.map_err(ended)
    }
}
