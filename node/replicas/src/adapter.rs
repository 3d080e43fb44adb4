//! Implements the node's container operations with the engine that `shoal run` uses.
//!
//! Service containers therefore appear in `shoal ps` and survive a crash of the node process.
//! Images, volumes and networking are in submodules.

mod cgroups;
mod cleanups;
mod disk_shares;
pub(crate) mod exec;
mod files;
mod former_ports;
mod images;
mod listing;
mod network;
mod proxy;
mod registrator;
mod signals;
mod standby;
mod tracker;
mod user_namespaces;
pub mod volumes;

use ::engine::host::lease::Leases;
use ::engine::log::{Entry, Query, Stream};
use ::engine::{Container, Engine, EngineError, Roots};
use ::network::host::{bindable_addresses, foreign_routes, host_addresses};
use access::directory::policy::{ContainerPolicy, Policies, USER_NAMESPACE};
use cgroups::ProjectCgroups;
use cleanups::Cleanups;
use client::exec::ExecRequest;
use container::overlay::{Audience, NETWORK};
use container::{ContainerConfig, Mount};
use disk_shares::DiskShares;
use files::Files;
use former_ports::FormerPorts;
use host::error::{HostError, StartError};
use host::traits::{self, Containers, ContainersChanged, FileContent, Listing, Running};
use image::pull::PullOptions;
use image::remote::Settings;
use network::NetworkState;
use scheduler::workload::{InstanceConfig, Inventory, LABEL_LISTEN, LogPart, LogQuery};
use service::{FailureKind, PortMode, ServiceSpec};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use tracker::Tracker;
use user_namespaces::UserNamespaces;

/// Maximum size of one container's log in a response.
const LOG_BYTES_MAX: usize = 2 << 20;

/// The node's access to the container engine on this host.
#[derive(Debug)]
pub struct Host {
    engine: Engine,
    roots: Roots,
    /// Looks up the variables that locate the registry settings.
    environment: fn(&str) -> Option<String>,
    network_state: Mutex<NetworkState>,
    tunnel: Mutex<wireguard::Tunnel>,
    /// Names of the volumes that contained data when [`traits::Engine::inventory`] was last called.
    filled: Mutex<BTreeSet<String>>,
    /// The argument of the last call to [`traits::Volumes::allow_emptying`].
    may_be_empty: Mutex<BTreeSet<String>>,
    cgroups: ProjectCgroups,
    user_namespaces: UserNamespaces,
    cleanups: Cleanups,
    disk_shares: DiskShares,
    former_ports: FormerPorts,
    files: Files,
    tracker: Arc<Tracker>,
    /// The service ports that HTTP routes use.
    routed: Mutex<BTreeSet<routes::upstream::Endpoint>>,
    /// This node's site, and the mesh's mirror policies.
    mirrors: Mutex<(String, Vec<service::mirror::Policy>)>,
}

/// Returns the failure kind if a start failed permanently because the command cannot be executed
/// (exit code 126) or was not found (127). Returns `None` for errors that a retry may fix.
fn kind_of_start(error: &EngineError) -> Option<FailureKind> {
    matches!(error, EngineError::Start { code: 126 | 127, .. }).then_some(FailureKind::MissingProgram)
}

/// Moves the holder of a port or an address from the error of a start to the node's log, because
/// the members of a project read the rows of its instances.
fn without_holder(error: EngineError) -> HostError {
    use ::network::Error::{AddressTaken, PortOfService, PortTaken};
    let resource = match &error {
        EngineError::Network(PortTaken { port, .. } | PortOfService { port, .. }) => format!("host port {port}"),
        EngineError::Network(AddressTaken { address, network, .. }) => {
            format!("address {address} of network {network}")
        }
        _ => return HostError::of(error),
    };
    tracing::info!("failed to start a replica: {error}");
    HostError::Taken { resource }
}

impl Host {
    /// Opens the engine with the state directories in `roots` and the host's registry
    /// configuration.
    pub fn open(roots: &Roots) -> Result<Self, HostError> {
        Self::open_with(roots, image::remote::environment)
    }

    fn open_with(roots: &Roots, environment: fn(&str) -> Option<String>) -> Result<Self, HostError> {
        let engine = Engine::open(roots).map_err(HostError::of)?;
        let host = Self {
            may_be_empty: Mutex::default(),
            engine,
            roots: roots.clone(),
            environment,
            network_state: Mutex::default(),
            tunnel: Mutex::new(wireguard::Tunnel::new(
                roots.run.join(traits::TUNNEL_FOLDER),
                environment("SHOAL_WIREGUARD").is_some_and(|value| value == "userspace"),
            )),
            filled: Mutex::default(),
            cgroups: ProjectCgroups::new(roots),
            user_namespaces: UserNamespaces::default(),
            cleanups: Cleanups::new(roots),
            disk_shares: DiskShares::default(),
            former_ports: FormerPorts::default(),
            files: Files::new(&roots.run),
            tracker: Arc::new(Tracker::new().map_err(HostError::of)?),
            routed: Mutex::default(),
            mirrors: Mutex::default(),
        };
        // Unreadable settings prevent the node from starting.
        host.pull_options()?;
        Ok(host)
    }

    /// Reads the host's current registry settings and signature policy.
    fn pull_options(&self) -> Result<PullOptions, HostError> {
        let policy = image::policy::Policy::of_host(self.environment).map_err(HostError::of)?;
        Ok(PullOptions::new(Settings::of_host(self.environment).map_err(HostError::of)?, policy))
    }

    fn addresses(&self, container: &Container) -> Vec<std::net::IpAddr> {
        let attachments = self.engine.attachments(container);
        let of_mesh = attachments.iter().any(|attachment| attachment.network == NETWORK);
        let counts = attachments.iter().filter(|attachment| !of_mesh || attachment.network == NETWORK);
        counts.flat_map(|attachment| &attachment.addresses).map(ipnet::IpNet::addr).collect()
    }

    fn network_state(&self) -> MutexGuard<'_, NetworkState> {
        self.network_state.lock().expect("the lock is not poisoned")
    }

    /// Opens the firewall for traffic from a service's published ports and HTTP routes to a
    /// container that has just started.
    fn open_ports(&self, id: &str, spec: &ServiceSpec) -> Result<(), HostError> {
        let addresses = self.addresses(&self.engine.find(id).map_err(HostError::of)?);
        let published = spec.ports.iter().filter(|port| port.mode == PortMode::Ingress);
        let routed =
            self.routed_ports(&spec.name).into_iter().map(|port| (container::Protocol::Tcp, port, Audience::Members));
        let ports = published.map(|port| (port.protocol, port.target, Audience::Anyone)).chain(routed);
        let each =
            ports.flat_map(|(protocol, port, to)| addresses.iter().map(move |address| (*address, protocol, port, to)));
        self.network_state().overlay.open(&each.collect()).map_err(HostError::of)
    }

    /// Creates the container of an instance and returns its id. `files` are the mounts of its
    /// secrets and configs.
    fn create(
        &self,
        instance: &InstanceConfig,
        files: Vec<Mount>,
        policy: &ContainerPolicy,
    ) -> Result<String, HostError> {
        let network = self.network_state().network.is_some().then_some(NETWORK);
        let mut container = instance.container(network)?;
        if let Some(project) = instance.service.spec.project() {
            confinement::check_owned(&instance.service.spec).map_err(|refusal| HostError::NotConfined { refusal })?;
            let project_id = instance.service.spec.project_id().unwrap_or(project);
            container.mounts.iter().try_for_each(|mount| volumes::check_confined(&self.engine, mount, project_id))?;
            confinement::harden(project, policy, &mut container)
                .map_err(|refusal| HostError::NotConfined { refusal })?;
            container.cgroup_parent = self.cgroups.parent_of(&instance.service.spec).unwrap_or_default();
            if policy.enforces(USER_NAMESPACE) {
                self.user_namespaces.add(&self.engine, project_id, &mut container).map_err(HostError::of)?;
            }
        }
        self.wait_for_overlays(&instance.service.spec);
        container.mounts.extend(files);
        let lease = scheduler::lease::guard_of(&instance.instance);
        container.labels.extend(lease.map(|name| (::engine::container::lease::LABEL.to_owned(), name)));
        for port in self.routed_ports(&instance.service.spec.name) {
            let ports = container.labels.entry(LABEL_LISTEN.to_owned()).or_default();
            ports.push_str(&format!("{}{port}/tcp", if ports.is_empty() { "" } else { "," }));
        }
        // The engine rejects a CPU limit above the host's CPU count, so cap it.
        let limits = &mut container.resources.limits;
        limits.cpu_nanos = limits.cpu_nanos.min(host_cpu_nanos());
        let id = self.engine.create_to_start(&container).map_err(HostError::of)?.id;
        self.user_namespaces.container_created(&id, &container);
        Ok(id)
    }
}

impl traits::Engine for Host {
    fn roots(&self) -> Option<Roots> {
        Some(self.roots.clone())
    }

    fn inventory(&self) -> Inventory {
        let mut errors = Vec::new();
        let images = self.engine.images().map_err(HostError::of);
        let index = images.and_then(|images| images.layout().index().map_err(HostError::of));
        let manifests = listed("images", index, &mut errors).map(|index| index.manifests).unwrap_or_default();
        let networks = listed("networks", self.engine.networks().list(), &mut errors);
        let routes = networks.as_ref().and_then(|networks| {
            let bridge = networks.iter().find(|network| network.name == NETWORK).map_or("", |network| &network.bridge);
            listed("routes", foreign_routes(bridge), &mut errors)
        });
        let volumes = volumes::with_data(&self.engine, &mut self.filled.lock().expect("the lock is not poisoned"));
        Inventory {
            routes: routes.unwrap_or_default(),
            images: manifests.iter().map(|entry| entry.digest.to_string()).collect(),
            image_names: manifests.iter().filter_map(|entry| entry.ref_name()).map(str::to_owned).collect(),
            networks: networks.map(|networks| networks.into_iter().map(|network| network.name).collect()),
            volumes: listed("volumes", volumes, &mut errors),
            devices: engine::host::cdi::registry().catalog(),
            lacks_user_namespaces: self.user_namespaces.are_lacking(&self.engine),
            addresses: listed("addresses", host_addresses(), &mut errors),
            bindable_addresses: bindable_addresses().ok().flatten(),
            has_tunnel: self.tunnel.try_lock().is_ok_and(|tunnel| tunnel.is_running()),
            errors,
        }
    }
}

/// Returns one part of the inventory, or adds its failure to `errors`.
fn listed<T>(part: &str, result: Result<T, impl std::fmt::Display>, errors: &mut Vec<String>) -> Option<T> {
    result.map_err(|error| errors.push(format!("failed to list its {part}: {error}"))).ok()
}

impl Containers for Host {
    fn check_template(&self, container: &ContainerConfig) -> Result<(), HostError> {
        Engine::check_template(container).map_err(HostError::of)
    }

    fn missing_source(&self, instance: &InstanceConfig) -> Option<String> {
        self.engine.missing_source(&instance.container(None).ok()?)
    }

    fn start(
        &self,
        instance: &InstanceConfig,
        files: &[FileContent],
        policy: &ContainerPolicy,
    ) -> Result<String, StartError> {
        if let Some(id) = container::overlay::owner_id(&instance.service.spec.template.container) {
            self.disk_shares.admit(&id)?;
        }
        volumes::end_stand_ins(&self.engine, instance)?;
        let protected = self.files.protect();
        let project = instance.service.spec.project();
        let files = self.files.write(&instance.instance.id, project, files).map_err(HostError::of)?;
        // Reuse a container with this name: it was created for this instance before the node
        // restarted.
        let id = match self.engine.id_of(&instance.name) {
            Ok(Some(id)) => id,
            Ok(None) | Err(_) => {
                self.create(instance, files, policy).inspect_err(|_| self.files.remove(&instance.instance.id))?
            }
        };
        drop(protected);
        volumes::check_created(&self.engine, instance)?;
        if instance.service.spec.project().is_some() {
            let created = self.engine.find(&id).map_err(HostError::of)?;
            confinement::check_image_volumes(&created.record.defaults.volumes)
                .and_then(|()| confinement::check_log_attributes(&created.record.log_attributes()))
                .map_err(|refusal| HostError::NotConfined { refusal })?;
        }
        self.cgroups.prepare(&instance.service.spec, policy);
        let started = self.engine.start(&id);
        self.former_ports.recheck();
        started.map_err(|error| StartError { kind: kind_of_start(&error), cause: without_holder(error) })?;
        // Ignore a failure to open the ports, because the next update of the forwarding rules opens
        // them too. The first connections may then be delayed by up to a second.
        let _ = self.open_ports(&id, &instance.service.spec);
        Ok(id)
    }

    fn missing_user_namespace(&self) -> Option<String> {
        self.user_namespaces.missing(&self.engine)
    }

    fn check_disk_share(&self, project_id: &str) -> Result<(), HostError> {
        self.disk_shares.admit(project_id).map(drop)
    }

    fn enforce_disk_shares(&self) -> Result<BTreeSet<String>, HostError> {
        self.disk_shares.enforce(&self.engine).map_err(HostError::of)
    }

    fn limit_projects(&self, policies: &Policies) -> Result<(), HostError> {
        self.disk_shares.follow(policies);
        let limited = self.cgroups.update(&self.engine, policies);
        self.former_ports.enforce(&self.engine, policies).and(limited).map_err(HostError::of)
    }

    fn stop(&self, container: &str, grace_ms: u64) -> Result<(), HostError> {
        let seconds = i64::try_from(grace_ms.div_ceil(1000)).unwrap_or(i64::MAX);
        match self.engine.stop(container, None, Some(seconds)) {
            Err(EngineError::NoSuchContainer { .. }) => Ok(()),
            other => other.map_err(HostError::of),
        }
    }

    fn signal(&self, container: &str, signal: i32) -> Result<bool, HostError> {
        let found = self.engine.find(container).map_err(HostError::of)?;
        if !signals::is_expected(&found, &self.engine.processes(&found), signal) {
            return Ok(false);
        }
        self.engine.kill(container, &signal.to_string()).map(|()| true).map_err(HostError::of)
    }

    fn remove(&self, container: &str) -> Result<(), HostError> {
        match self.engine.remove(container, true, true) {
            Ok(()) | Err(EngineError::NoSuchContainer { .. }) => self.forget(container),
            Err(error) => return Err(HostError::of(error)),
        }
        self.cgroups.container_removed();
        Ok(())
    }

    fn list(&self, node: &str, ids: Option<&[String]>) -> Result<Listing, HostError> {
        ids.map_or_else(|| self.list_all(node), |ids| Ok(self.list_some(node, ids)))
    }

    fn watch(&self, changed: ContainersChanged) -> Result<(), HostError> {
        // This creates the store with its SELinux label. The inventory reports a failure.
        let _ = self.engine.images();
        self.tracker.watch(&self.roots, changed).map_err(HostError::of)
    }

    fn logs(&self, container: &str, log_query: &LogQuery) -> Result<LogPart, HostError> {
        let query = Query { tail: Some(log_query.tail), since: log_query.since, until: None };
        // Ignore `after` if it is not a valid log position.
        let after = log_query.after.as_ref().and_then(|text| text.parse().ok());
        let part = self.engine.log_part(container, &query, after, LOG_BYTES_MAX).map_err(HostError::of)?;
        let line = |entry: &Entry| {
            let time = if log_query.times { format!("{} ", text::time::rfc3339(entry.time)) } else { String::new() };
            let text = String::from_utf8_lossy(&entry.text);
            format!("{time}{}", text.strip_suffix('\n').unwrap_or(&text))
        };
        let stderr = (0..part.entries.len()).filter(|index| part.entries[*index].stream == Stream::Stderr).collect();
        Ok(LogPart {
            lines: part.entries.iter().map(line).collect(),
            stderr,
            next: part.next.to_string(),
            gap: part.gap,
        })
    }

    fn exec(&self, container: &str, ask: &ExecRequest) -> Result<Running, HostError> {
        exec::begin(&self.roots, container, ask).map_err(HostError::of)
    }

    fn terminal(&self, ask: &ExecRequest) -> Result<Running, HostError> {
        exec::terminal(&self.roots, ask).map_err(HostError::of)
    }

    fn begin_lease(&self, name: &str, term: traits::Term) -> Result<bool, HostError> {
        Leases::of(&self.roots).begin(name, term).map_err(HostError::of)
    }

    fn extend_lease(&self, name: &str, until: std::time::Duration) -> Result<bool, HostError> {
        Leases::of(&self.roots).extend(name, until).map_err(HostError::of)
    }

    fn end_lease(&self, name: &str) -> Result<(), HostError> {
        Leases::of(&self.roots).end(name).map_err(HostError::of)
    }

    fn leases(&self) -> Result<Vec<String>, HostError> {
        Leases::of(&self.roots).names().map_err(HostError::of)
    }
}

fn host_cpu_nanos() -> u64 {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    u64::try_from(cpus).unwrap_or(1).saturating_mul(text::quantity::CPU_NANOS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_listed_although_the_images_are_not() {
        let root = tempfile::tempdir().unwrap();
        let roots = Roots::below(root.path());
        let host = Host::open_with(&roots, |_| None).unwrap();
        host.engine.images().unwrap();
        std::fs::write(roots.data.join("images/index.json"), "{").unwrap();
        let Inventory { volumes, errors, .. } = traits::Engine::inventory(&host);
        assert_eq!(volumes, Some(Vec::new()));
        assert!(errors[0].starts_with("failed to list its images: "), "{errors:?}");
    }
}
