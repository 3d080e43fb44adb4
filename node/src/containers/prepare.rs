//! Gets what an instance needs while the instance that it replaces still serves.

use super::Worker;
use scheduler::core::Event;
use scheduler::model::{InstanceRow, NodeFacts};
use scheduler::port::{InstanceConfig, Observed};
use scheduler::service::Service;
use std::sync::Arc;
use tracing::{Instrument as _, info};

impl Worker {
    /// Prepares an instance in the background, and reports the result to the scheduler.
    pub(crate) fn prepare(&self, row: InstanceRow, service: Service) {
        let worker = self.clone();
        let config = Arc::new(InstanceConfig::new(row, service, NodeFacts::clone(&self.facts)));
        let prepare = async move {
            info!("preparing to replace the old instance");
            let failure = worker.check_start(&config).await.err();
            worker.handle.event(Event::Prepared { id: config.instance.id.clone(), failure }).await;
        };
        self.handle.tasks.spawn("instance preparation", prepare.in_current_span());
    }

    /// Checks the host paths, fetches the image, and decrypts the secrets and configs.
    async fn check_start(&self, config: &Arc<InstanceConfig>) -> Result<(), Observed> {
        let port = self.port();
        let shared = Arc::clone(config);
        if let Ok(Some(path)) = crate::spawn_blocking(move || port.missing_source(&shared)).await {
            return Err(Observed::NoSource { path });
        }
        if let Err(error) = self.ensure_image(&config.instance.image).await {
            return Err(Observed::NoImage { kind: error.kind(), message: error.to_string() });
        }
        let files = self.secrets.contents(&config.service.spec.template.files).await;
        files.map(drop).map_err(|error| Observed::Ended { code: None, message: error.to_string() })
    }
}
