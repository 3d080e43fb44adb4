//! The engine of a simulated node. Images and volumes are the real ones, containers are those of
//! the [`Machine`]. Its proxy and its overlay network carry no requests.

use super::{Container, Machine, START_TIME};
use crate::os;
use access::directory::policy::{ContainerPolicy, Policies};
use client::exec::ExecRequest;
use container::overlay::{Overlay, PROJECT_ID_LABEL, owner_id, slot};
use container::{ContainerConfig, HealthStatus, Mount};
use engine::container::lease::Phase;
use host::error::{HostError, StartError};
use host::traits::*;
use image::peers::Peers;
use ipnet::{Ipv4Net, Ipv6Net};
use kernel::sync::locked;
use kernel::time::since_boot;
use network::Overlays;
use oci::Digest;
use routes::upstream::Endpoint;
use scheduler::condition::Kind;
use scheduler::core::volume_standby::Superseded;
use scheduler::discovery::traffic::Traffic;
use scheduler::workload::{InstanceConfig, Inventory, LogPart, LogQuery, Observed, VolumeOwner, VolumeSeen};
use service::VolumeFacts;
use service::mirror::{Policy, Report};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use testnode::idle::Idle;

/// The time that a node needs to learn of the end of a container.
const INSTANT: Duration = Duration::from_millis(10);

/// Implements methods by calling those of a field.
macro_rules! delegate {
    ($field:ident: $($name:ident($($argument:ident: $type:ty),* $(,)?) $(-> $result:ty)?;)*) => {
        $(fn $name(&self, $($argument: $type),*) $(-> $result)? {
            self.$field.$name($($argument),*)
        })*
    };
}

pub(crate) struct Adapter {
    machine: Arc<Machine>,
    engine: engine::Engine,
    real: replicas::adapter::Host,
    idle: Idle,
}

impl Adapter {
    pub(crate) fn open(machine: Arc<Machine>) -> Result<Self, HostError> {
        let real = replicas::adapter::Host::open(&machine.roots)?;
        Ok(Self { engine: engine::Engine::open_existing(&machine.roots), machine, real, idle: Idle::default() })
    }

    /// Returns the text of an error while the machine has this defect.
    fn complaint(&self, defect: Kind) -> Option<String> {
        self.machine.has(defect).then(|| format!("the model has the defect {defect}"))
    }

    fn fail(&self, defect: Kind) -> Result<(), HostError> {
        self.complaint(defect).map_or(Ok(()), |text| Err(HostError::of(std::io::Error::other(text))))
    }

    /// Returns the ids of the projects with a container here, while the machine has this defect.
    fn projects_with(&self, defect: Kind) -> BTreeSet<String> {
        let containers = self.machine.has(defect).then(|| self.machine.containers().into_values());
        containers.into_iter().flatten().filter_map(|container| container.project_id).collect()
    }

    /// Takes the steps with which the real engine gives a volume to a container.
    fn mount(
        &self,
        name: &str,
        service: &str,
        id: &str,
        project_id: Option<String>,
    ) -> Result<PathBuf, engine::volume::Error> {
        let volumes = self.engine.volumes();
        if let Some(project_id) = project_id {
            volumes.create(name, &BTreeMap::new(), &[(PROJECT_ID_LABEL.to_owned(), project_id)].into())?;
        }
        let volume = volumes.obtain(name, &BTreeMap::new(), id)?;
        volumes.label(name, engine::volume::SERVICE, service)?;
        volumes.prepare(&volume)
    }
}

impl Engine for Adapter {
    fn roots(&self) -> Option<engine::Roots> {
        self.real.roots()
    }

    fn run_backup(
        &self,
        request: backup::Request,
        cancel: &backup::Cancel,
        on_event: Box<dyn Fn(backup::Event) + Send + Sync>,
    ) -> Result<backup::Outcome, backup::Error> {
        use backup::{Action, ErrorKind};
        let fail = |defect, kind| self.complaint(defect).map_or(Ok(()), |text| Err(backup::Error::new(kind, text)));
        match request.action {
            Action::Verify { .. } => fail(Kind::BackupDamaged, ErrorKind::Damaged)?,
            Action::Forget { .. } => fail(Kind::BackupUpkeepFailed, ErrorKind::Denied)?,
            _ => {}
        }
        while self.machine.has(Kind::BackupOverdue) {
            std::thread::sleep(START_TIME);
        }
        restic::run(request, cancel, on_event)
    }

    fn inventory(&self) -> Inventory {
        let Inventory { images, image_names, volumes, .. } = self.real.inventory();
        let own = Ipv4Net::new_assert(os::address(self.machine.host), os::PREFIX_LEN);
        let addresses = os::has_lan().then(|| [own.into()].into());
        let errors = Vec::from_iter(self.complaint(Kind::InventoryFailing));
        let route = || (Ipv4Net::new_assert([10, 99, 0, 0].into(), 16).into(), "vpn".to_owned());
        let routes = Vec::from_iter(self.machine.has(Kind::RangeOverlap).then(route));
        Inventory { images, image_names, volumes, addresses, errors, routes, ..Inventory::default() }
    }
}

impl Containers for Adapter {
    delegate! { idle:
        check_template(container: &ContainerConfig) -> Result<(), HostError>;
        missing_source(instance: &InstanceConfig) -> Option<String>;
        check_disk_share(project_id: &str) -> Result<(), HostError>;
        signal(container: &str, signal: i32) -> Result<bool, HostError>;
        logs(container: &str, log_query: &LogQuery) -> Result<LogPart, HostError>;
        exec(container: &str, ask: &ExecRequest) -> Result<Running, HostError>;
        terminal(ask: &ExecRequest) -> Result<Running, HostError>;
    }

    fn missing_user_namespace(&self) -> Option<String> {
        self.complaint(Kind::UserNamespaceMissing)
    }

    fn enforce_disk_shares(&self) -> Result<BTreeSet<String>, HostError> {
        self.fail(Kind::ControllerFailing).map(|()| self.projects_with(Kind::DiskShareExceeded))
    }

    fn limit_projects(&self, _: &Policies) -> Result<(), HostError> {
        self.fail(Kind::ProjectLimitsFailing)
    }

    fn start(
        &self,
        instance: &InstanceConfig,
        files: &[FileContent],
        _: &ContainerPolicy,
    ) -> Result<String, StartError> {
        let config = instance.container(None).map_err(HostError::from)?;
        let id = Digest::sha256(instance.name.as_bytes()).hex().to_owned();
        let variables = config.env.iter().filter_map(|pair| pair.split_once('='));
        let mut values = BTreeMap::from_iter(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        for FileContent { file, bytes, .. } in files {
            values.insert(
                file.target.rsplit('/').next().unwrap_or_default().to_owned(),
                String::from_utf8_lossy(bytes).into(),
            );
        }
        if values.get("RELEASE").is_some_and(|release| release == "homebound") && self.machine.host > 0 {
            values.insert("RELEASE".to_owned(), "crashing".to_owned());
        }
        let service = instance.service.spec.name.clone();
        let volume = config.mounts.first().map(|mount| mount.source.clone());
        // The real engine writes a record, so it needs a working disk.
        kernel::file::replace(&self.machine.roots.data.join("last-container"), id.as_bytes()).map_err(HostError::of)?;
        replicas::adapter::volumes::end_stand_ins(&self.engine, instance)?;
        let mount = |name: &String| self.mount(name, &service, &id, owner_id(&config));
        let folder = volume.as_ref().map(mount).transpose().map_err(HostError::of)?;
        let taken = Vec::from_iter(self.machine.containers().into_values().filter_map(|other| other.address));
        let mut free = self.claim(&[])?.into_iter().flat_map(|(subnet, _)| subnet.hosts().skip(1).map(IpAddr::V4));
        let container = Container {
            address: free.find(|address| !taken.contains(address)),
            project_id: owner_id(&config),
            node: instance.instance.node.to_string(),
            instance: instance.instance.id.clone(),
            service: service.clone(),
            slot: instance.instance.slot.clone(),
            image: config.image.clone(),
            values,
            volume,
            lease: scheduler::lease::guard_of(&instance.instance),
            is_job: instance.service.spec.mode.is_job(),
            started: since_boot(),
            health: HealthStatus::Starting,
            end: None,
        };
        let process = self.machine.change(|state| {
            let is_held =
                |name| matches!(state.leases.get(name).map(|term| term.phase(since_boot())), Some(Phase::Held { .. }));
            if !container.lease.iter().all(is_held) {
                return Err(HostError::of(std::io::Error::other(engine::container::lease::ENDED)));
            }
            let is_new = state.containers.get(&id).is_none_or(|old| !old.runs());
            Ok(is_new.then(|| state.containers.insert(id.clone(), container.clone())).map(|_| state.process))
        })?;
        locked(&self.machine.records).starts.extend(process.map(|_| (self.machine.host, container)));
        if let Some((process, folder)) = process.zip(folder) {
            let machine = Arc::clone(&self.machine);
            let id = id.clone();
            os::spawn_in(process, move || machine.run_database(&id, &folder));
        }
        Ok(id)
    }

    fn stop(&self, container: &str, grace_ms: u64) -> Result<(), HostError> {
        // A job that is told to stop does not finish.
        self.machine.change(|state| {
            let Some(stopped) = state.containers.get_mut(container) else { return };
            stopped.is_job = false;
            // No node can tell a success in the instant of the signal from an orderly stop.
            let mut records = locked(&self.machine.records);
            if grace_ms > 0 && records.ends.get(&stopped.instance).is_some_and(|end| since_boot() < *end + INSTANT) {
                records.successes.remove(&stopped.instance);
            }
        });
        std::thread::sleep(Duration::from_millis(grace_ms).min(START_TIME / 4));
        self.machine.end(container, 0);
        Ok(())
    }

    fn remove(&self, container: &str) -> Result<(), HostError> {
        self.engine.volumes().forget(container).map_err(HostError::of)?;
        self.machine.change(|state| state.containers.remove(container));
        Ok(())
    }

    fn list(&self, node: &str, ids: Option<&[String]>) -> Result<Listing, HostError> {
        let all = self.machine.containers();
        let gone = ids.into_iter().flatten().filter(|id| !all.contains_key(*id)).cloned().collect();
        let wanted = all.into_iter().filter(|(id, it)| it.node == node && ids.is_none_or(|ids| ids.contains(id)));
        let report = |(id, container): (String, Container)| {
            let details = container.details();
            let Container { instance, health, end, address, .. } = container;
            let addresses = Vec::from_iter(address);
            let running = Observed::Running { container: id.clone(), health, addresses, details };
            (instance, id, end.unwrap_or(running))
        };
        Ok(Listing { replicas: wanted.map(report).collect(), gone, ..Listing::default() })
    }

    fn watch(&self, changed: ContainersChanged) -> Result<(), HostError> {
        // The former watcher belongs to a node that never runs again.
        std::mem::forget(self.machine.change(|state| state.watcher.replace(changed)));
        Ok(())
    }

    fn begin_lease(&self, name: &str, term: Term) -> Result<bool, HostError> {
        self.machine.change(|state| _ = state.leases.entry(name.to_owned()).or_insert(term));
        self.extend_lease(name, term.end)
    }

    fn extend_lease(&self, name: &str, until: Duration) -> Result<bool, HostError> {
        let extend = |term: &mut Term| term.extended(since_boot(), until).map(|end| term.end = end);
        Ok(self.machine.change(|state| state.leases.get_mut(name).and_then(extend).is_some()))
    }

    fn end_lease(&self, name: &str) -> Result<(), HostError> {
        self.machine.change(|state| state.leases.remove(name));
        Ok(())
    }

    fn leases(&self) -> Result<Vec<String>, HostError> {
        Ok(self.machine.change(|state| state.leases.keys().cloned().collect()))
    }
}

impl Volumes for Adapter {
    delegate! { real:
        keeps(instance: &InstanceConfig, mount: &Mount) -> Result<bool, HostError>;
        measure(volume: &str) -> Result<VolumeFacts, HostError>;
        volumes() -> Result<Vec<VolumeSeen>, HostError>;
        integrity(volume: &str) -> Integrity;
        allow_emptying(volumes: BTreeSet<String>);
        may_be_empty(volume: &str) -> bool;
        expect_new_volume(volume: &str, is_given_up: bool) -> Result<bool, HostError>;
        adopt_content(adoption: &ContentAdoption) -> Result<bool, HostError>;
        volume_status(volume: &str, copy: &str) -> Result<VolumeStatus, HostError>;
        volume_owner(volume: &str) -> Result<Option<VolumeOwner>, HostError>;
        give_volume(volume: &str, project_id: &str) -> Result<(), HostError>;
        has_volume(volume: &str) -> Result<bool, HostError>;
        create_volume(volume: &str, labels: &BTreeMap<String, String>) -> Result<(), HostError>;
        volume_details(volume: &str) -> Result<Option<client::view::VolumeDetails>, HostError>;
        held_volumes() -> Result<BTreeMap<String, String>, HostError>;
        discard_arrival(volume: &str, copy: Option<&str>) -> Result<(), HostError>;
        retire_volume(volume: &str, to: &str) -> Result<String, HostError>;
        is_volume_busy(volume: &str) -> bool;
        volume_moved_to(volume: &str) -> Result<Option<(String, u64)>, HostError>;
        install_shadow(id: &ShadowId) -> Result<(), HostError>;
        shadows() -> Vec<ShadowSeen>;
        shadow_moment(id: &ShadowId) -> Result<Option<service::Ms>, HostError>;
        drop_shadow(id: &ShadowId, keep_standby: bool) -> Result<(), HostError>;
        sweep_shadows() -> Result<(), HostError>;
        serve_volume(stream: UnixStream);
    }

    fn send_shadow(
        &self,
        job: &ShadowJob,
        stream: UnixStream,
        progress: &dyn Fn(u64, u64),
    ) -> Result<snapshot::shadow::Sent, HostError> {
        self.fail(Kind::MoveFailed).and_then(|()| self.real.send_shadow(job, stream, progress))
    }

    fn remove_volume(&self, volume: &str) -> Result<(), HostError> {
        match self.machine.containers().into_iter().find(|(_, it)| it.volume.as_deref() == Some(volume)) {
            Some((id, _)) => {
                Err(HostError::of(engine::volume::Error::InUse { name: volume.to_owned(), containers: id }))
            }
            None => self.real.remove_volume(volume),
        }
    }

    fn hold_volume(&self, volume: &str, to: Option<&str>) -> Result<bool, HostError> {
        Ok(self.real.hold_volume(volume, to)? || to.is_some() && self.machine.uses(volume))
    }
}

impl StandbyVolumes for Adapter {
    delegate! { real:
        standby_origin(volume: &str) -> Result<Option<service::StandbyOrigin>, HostError>;
        set_standby_origin(volume: &str, origin: service::StandbyOrigin) -> Result<(), HostError>;
    }

    fn set_aside(&self, old: &Superseded) -> Result<bool, HostError> {
        Ok(!self.machine.uses(&old.volume) && self.real.set_aside(old)?)
    }
}

impl Images for Adapter {
    delegate! { real:
        has_image(image: &str) -> bool;
        add_tag(image: &str, project: Option<&str>) -> Result<(), HostError>;
        resolve(image: &str) -> Result<Digest, HostError>;
        resolve_nearby(image: &str) -> Option<Digest>;
        tagged(image: &str) -> Result<Option<(Digest, u64)>, HostError>;
        resolve_public(image: &str) -> Result<Digest, HostError>;
        pull(image: &str, project: Option<&str>, progress: &dyn image::Progress, unwanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), StartError>;
        holds(image: &str) -> Option<String>;
        holds_for(image: &str, platform: &oci::Platform) -> Option<String>;
        protect_images(images: &BTreeSet<String>) -> Result<(), HostError>;
        evictable_images() -> Result<BTreeMap<String, BTreeSet<String>>, HostError>;
        evict_images(confirmed: &BTreeSet<String>) -> Result<(), HostError>;
        blob(digest: &Digest) -> Result<Option<File>, HostError>;
        remove_if_damaged(digest: &Digest) -> Result<bool, HostError>;
        fetch(fetch: &PeerFetch<'_>, peers: Arc<dyn Peers>, unwanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<image::peers::Traffic, HostError>;
        mirror(run: &MirrorRun<'_>, unwanted: &(dyn Fn() -> bool + Sync)) -> Result<Report, HostError>;
        use_mirrors(site: &str, policies: &[Policy]);
        is_mirrored_nearby(image: &str) -> bool;
    }
}

impl Network for Adapter {
    delegate! { idle:
        route(traffic: &Traffic) -> Result<(), HostError>;
        members(only: Option<&BTreeSet<String>>) -> Result<Vec<Member>, HostError>;
        record_member(member: &Member) -> Result<(), HostError>;
        namespace(container: &str) -> Result<PathBuf, HostError>;
        extra_host(container: &str, name: &str) -> Result<Option<IpAddr>, HostError>;
        sweep() -> Result<(), HostError>;
        keep_filters() -> Result<(), HostError>;
        filter_changes() -> Option<OwnedFd>;
        rest();
        unroute() -> Result<(), HostError>;
    }

    /// The command line reads this list.
    fn set_overlays(&self, overlays: Option<&[Overlay]>) -> Result<(), HostError> {
        let overlays = overlays.map(|networks| Overlays { networks: networks.to_vec(), ..Overlays::default() });
        self.engine.networks().set_overlays(overlays.as_ref()).map_err(HostError::of)
    }

    fn listen_for_joins(&self) -> Result<UnixListener, HostError> {
        let path = self.machine.roots.run.join("joins.sock");
        // An earlier node has left its socket.
        let _ = std::fs::remove_file(&path);
        UnixListener::bind(path).map_err(HostError::of)
    }

    fn check_connections(&self, _: &mut Census) -> Result<TableHealth, HostError> {
        let nearly_full = self.machine.has(Kind::ConntrackFull).then_some(65_536);
        let at_share = self.projects_with(Kind::ConnectionShareUsed).into_iter().map(|id| (id, 65_536)).collect();
        self.fail(Kind::ConnectionLimitsFailing).map(|()| TableHealth {
            nearly_full,
            at_share,
            ..TableHealth::default()
        })
    }

    fn tend(&self) -> Result<(), HostError> {
        self.fail(Kind::NetworkFailing)
    }

    // The model has neither a resolver nor iptables.
    fn has_containers(&self) -> bool {
        false
    }

    fn take_network_news(&self) -> bool {
        false
    }

    fn keep_network(&self) -> Vec<Advice> {
        let advice = |cause| Advice { cause, remedy: "wait for the repair".to_owned() };
        Vec::from_iter(self.complaint(Kind::HostNetworkConflict).map(advice))
    }

    /// Only a node with a subnet may hold a floating address.
    fn claim(&self, candidates: &[(Ipv4Net, Ipv6Net)]) -> Result<Option<(Ipv4Net, u64)>, HostError> {
        let path = self.machine.roots.data.join("subnet");
        let stored = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let claim = stored.or_else(|| Some((candidates.first().filter(|_| os::has_lan())?.0, kernel::time::now_ms())));
        if stored != claim {
            kernel::file::replace(&path, serde_json::json!(claim).to_string().as_bytes()).map_err(HostError::of)?;
        }
        Ok(claim)
    }

    fn tunnel(&self, config: Option<&TunnelConfig>) -> Result<TunnelStatus, HostError> {
        let peers = config.into_iter().flat_map(|config| &config.peers);
        let endpoints = peers.filter_map(|peer| Some((slot(peer.subnet), peer.endpoint?))).collect();
        Ok(TunnelStatus { endpoints, tap: None })
    }
}

impl Proxy for Adapter {
    delegate! { idle:
        running() -> Result<Vec<LocalContainer>, HostError>;
        watch_running(changed: Box<dyn Fn(bool) -> bool + Send>);
        offer_ports(all: &BTreeSet<u16>, releasable: &BTreeSet<u16>) -> Result<(), HostError>;
        requested_ports(ports: &BTreeSet<u16>) -> BTreeSet<u16>;
        set_backends(pid: u32, addresses: &BTreeSet<IpAddr>) -> Result<(), HostError>;
        hold_backends(absent: &BTreeSet<String>, recent: &BTreeSet<IpAddr>) -> Result<(), HostError>;
        set_routed(endpoints: &BTreeSet<Endpoint>);
    }

    /// Without a network, a route has no backends.
    fn proxy_folder(&self) -> Option<PathBuf> {
        self.real.proxy_folder().filter(|_| os::has_lan())
    }

    /// The node adopts the running proxy, and so never starts this.
    fn proxy_program(&self) -> Result<PathBuf, HostError> {
        Ok("/absent".into())
    }
}

impl Registrator for Adapter {
    delegate! { idle:
        plain_containers() -> Result<Vec<PlainContainer>, HostError>;
    }

    fn image_settings(&self, _: &str) -> Option<Settings> {
        Some(Settings::default())
    }
}
