//! Reads the facts about containers that Registrator needs. No other variable leaves this module.

use super::Host;
use ::engine::Container;
use ::engine::container::record::{Record, Status};
use catalog::registrator::Settings;
use container::{HealthStatus, NetworkRef};
use host::error::HostError;
use host::traits::{self, PlainContainer};
use network::PublishedPort;
use scheduler::workload::LABEL_INSTANCE;

impl traits::Registrator for Host {
    fn plain_containers(&self) -> Result<Vec<PlainContainer>, HostError> {
        let is_plain = |container: &&Container| {
            matches!(container.state.status, Status::Running | Status::Paused)
                && !container.record.config.labels.contains_key(LABEL_INSTANCE)
        };
        let all = self.proxy_containers(false)?;
        Ok(all.iter().filter(is_plain).map(|own| self.plain(own)).filter(|own| !own.ports.is_empty()).collect())
    }

    fn image_settings(&self, container: &str) -> Option<Settings> {
        Some(of_image(&self.engine.load(container).ok()?.record))
    }
}

impl Host {
    fn plain(&self, container: &Container) -> PlainContainer {
        let record = &container.record;
        let config = &record.config;
        let ports = if config.networks.contains(&NetworkRef::Host) {
            let own =
                |(port, protocol)| PublishedPort { host_ip: None, host_port: port, container_port: port, protocol };
            record.exposed().into_iter().map(own).collect()
        } else {
            self.engine.attachments(container).into_iter().flat_map(|attachment| attachment.ports).collect()
        };
        let health = container.state.health.as_ref().map_or(HealthStatus::None, |health| health.status);
        PlainContainer {
            id: record.id.clone(),
            name: record.name.clone(),
            image: record.image.clone(),
            settings: of_image(record).with_variables(&config.env).with_labels(&config.labels),
            ports,
            is_ready: container.state.status == Status::Running
                && matches!(health, HealthStatus::None | HealthStatus::Healthy),
        }
    }
}

fn of_image(record: &Record) -> Settings {
    Settings::of_image(&record.defaults.env, &record.defaults.labels)
}
