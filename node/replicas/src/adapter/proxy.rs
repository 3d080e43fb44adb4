//! Shows the HTTP proxy's task the containers and ports of this host.

use super::Host;
use ::engine::container::record::Status;
use ::engine::{Container, Filter};
use container::{HealthStatus, HostPort, Protocol};
use host::error::HostError;
use host::traits::{self, LocalContainer, compose_service};
use network::host::ProxyPorts;
use network::{Attachment, Driver, Mode};
use routes::upstream::Endpoint;
use scheduler::workload::LABEL_INSTANCE;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

/// The label with which a container chooses among its networks.
const NETWORK_LABEL: &str = "traefik.docker.network";
/// The prefixes of the labels that count only if the container itself has them, not its image.
const RESERVED_LABELS: [&str; 3] = ["com.docker.compose.", "shoal.", "traefik."];

impl traits::Proxy for Host {
    fn proxy_folder(&self) -> Option<PathBuf> {
        Some(self.engine.roots().run.join(host::traits::PROXY_FOLDER))
    }

    fn proxy_program(&self) -> Result<PathBuf, HostError> {
        self.engine.edge().map_err(HostError::of)
    }

    fn running(&self) -> Result<Vec<LocalContainer>, HostError> {
        let mut running: Vec<_> = self.proxy_containers(false)?.iter().map(|container| self.local(container)).collect();
        let may_name_server =
            |key: &String| key == routes::declared::LABEL || key.to_ascii_lowercase().contains(".middlewares");
        if running.iter().any(|own| own.labels.keys().any(may_name_server)) {
            self.add_stopped_siblings(&mut running)?;
        }
        Ok(running)
    }

    fn watch_running(&self, changed: Box<dyn Fn(bool) -> bool + Send>) {
        self.tracker.add_proxy_watcher(changed);
    }

    fn offer_ports(&self, all: &BTreeSet<u16>, releasable: &BTreeSet<u16>) -> Result<(), HostError> {
        let ports = ProxyPorts { all: all.clone(), releasable: releasable.clone() };
        ports.save(&self.engine.roots().run).map_err(HostError::of)
    }

    fn requested_ports(&self, ports: &BTreeSet<u16>) -> BTreeSet<u16> {
        ports.iter().copied().filter(|port| ProxyPorts::is_requested(&self.engine.roots().run, *port)).collect()
    }

    fn set_backends(&self, pid: u32, addresses: &BTreeSet<std::net::IpAddr>) -> Result<(), HostError> {
        self.engine.networks().set_proxy_backends(pid, addresses).map_err(HostError::of)
    }

    fn hold_backends(&self, absent: &BTreeSet<String>, recent: &BTreeSet<std::net::IpAddr>) -> Result<(), HostError> {
        self.engine.networks().hold_backends(absent, recent).map_err(HostError::of)
    }

    fn set_routed(&self, endpoints: &BTreeSet<Endpoint>) {
        self.routed.lock().expect("the lock is not poisoned").clone_from(endpoints);
    }
}

impl Host {
    /// Returns the ports of `service` that HTTP routes use.
    pub(super) fn routed_ports(&self, service: &str) -> Vec<u16> {
        let routed = self.routed.lock().expect("the lock is not poisoned");
        routed.iter().filter(|endpoint| endpoint.service == service).map(|endpoint| endpoint.port).collect()
    }

    /// Returns the containers that matter to the proxy. `all` includes the stopped ones.
    pub(super) fn proxy_containers(&self, all: bool) -> Result<Vec<Container>, HostError> {
        let mut ids = self.engine.ids().map_err(HostError::of)?;
        self.tracker.retain_for_proxy(&mut ids);
        let mut listed = self.engine.list_among(ids, all, None, &Filter::default()).map_err(HostError::of)?;
        listed.containers.retain(matters_to_proxy);
        Ok(listed.containers)
    }

    /// Adds the names of stopped containers, because docker compose records no declared names.
    fn add_stopped_siblings(&self, running: &mut [LocalContainer]) -> Result<(), HostError> {
        let all = self.proxy_containers(true)?;
        let ids: BTreeSet<String> = running.iter().map(|own| own.id.clone()).collect();
        for stopped in all.iter().filter(|other| !ids.contains(&other.record.id)).map(|other| self.local(other)) {
            let Some((project, service)) = compose_service(&stopped) else { continue };
            let aliases = stopped.networks.values().flatten().map(String::as_str);
            let names =
                aliases.chain([service, stopped.name.as_str()]).map(|name| (name.to_owned(), service.to_owned()));
            for own in running.iter_mut().filter(|own| compose_service(own).is_some_and(|(own, _)| own == project)) {
                own.declared_names.extend(names.clone());
            }
        }
        Ok(())
    }

    fn local(&self, container: &Container) -> LocalContainer {
        let record = &container.record;
        let state = &container.state;
        let attachments = self.engine.attachments(container);
        let health = state.health.as_ref().map_or(HealthStatus::None, |health| health.status);
        let labels = trusted_labels(&record.config.labels, &record.defaults.labels);
        let preferred = labels.get(NETWORK_LABEL).map(String::as_str);
        let address = match Mode::parse(&record.config.networks) {
            Ok(Mode::Container(other)) => {
                self.engine.find(&other).ok().and_then(|other| address(&self.engine.attachments(&other), preferred))
            }
            Ok(Mode::Host) => Some(Ipv4Addr::LOCALHOST.into()),
            Ok(Mode::None | Mode::Networks(_)) | Err(_) => address(&attachments, preferred),
        };
        let declared = network::Project::of(&record.config).into_iter().flat_map(|project| project.declared);
        let published = attachments.iter().flat_map(|attachment| &attachment.ports);
        let exposed = record.exposed().into_iter().filter(|(_, protocol)| *protocol == Protocol::Tcp);
        LocalContainer {
            id: record.id.clone(),
            name: record.name.clone(),
            image: record.image.clone(),
            labels,
            is_ready: state.status == Status::Running && matches!(health, HealthStatus::None | HealthStatus::Healthy),
            address,
            networks: attachments
                .iter()
                .flat_map(Attachment::memberships)
                .map(|(name, own)| (name, own.aliases))
                .collect(),
            declared_names: declared.map(|name| (name.clone(), name)).collect(),
            exposed: exposed.map(|(port, _)| port).collect(),
            published: published
                .map(|port| HostPort { port: port.host_port, protocol: port.protocol, address: port.host_ip })
                .collect(),
        }
    }
}

/// Returns a container's `own` labels and the harmless ones of its `image`. An image must not
/// declare routes, or make its container a replica of another service. It may opt out of routes.
fn trusted_labels(own: &BTreeMap<String, String>, image: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let is_harmless = |(key, value): &(&String, &String)| match key.to_ascii_lowercase().as_str() {
        "traefik.enable" => routes::traefik::is_disabling(key, value),
        key => !RESERVED_LABELS.iter().any(|prefix| key.starts_with(prefix)),
    };
    image.iter().filter(is_harmless).chain(own).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Returns a container's address on the `preferred` network, or else on its first bridge network.
/// A host cannot reach its own containers on a macvlan network.
fn address(attachments: &[Attachment], preferred: Option<&str>) -> Option<IpAddr> {
    let bridged = attachments.iter().filter(|attachment| attachment.driver == Driver::Bridge);
    let chosen = bridged.min_by_key(|attachment| Some(attachment.network.as_str()) != preferred)?;
    chosen.addresses.first().map(ipnet::IpNet::addr)
}

/// Returns false for a replica that publishes no port of its own. The proxy learns of replicas from
/// the table.
pub(super) fn matters_to_proxy(container: &Container) -> bool {
    let config = &container.record.config;
    !config.labels.contains_key(LABEL_INSTANCE) || !config.publish.is_empty() || config.publish_all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_can_only_switch_the_routes_of_traefik_labels_off() {
        let label = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
        let on = label("traefik.enable", "true");
        let off = label("traefik.enable", "false");
        let rule = label("Traefik.http.routers.r.rule", "Host(`a.test`)");
        let none = BTreeMap::new();
        assert!(trusted_labels(&none, &rule).is_empty() && trusted_labels(&none, &on).is_empty());
        assert_eq!(trusted_labels(&rule, &none), rule);
        assert_eq!(trusted_labels(&none, &off), off);
        assert_eq!(trusted_labels(&on, &off), on);
    }
}
