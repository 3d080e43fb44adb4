//! `start`: prepares a container's resources, spawns its monitor and waits for the result.

use super::early_attach::WaitingClients;
use super::prepare::Prepared;
use super::takeover::LOST_CODE;
use super::{Container, Engine, Locked};
use crate::container::record::{State, Status};
use crate::container::stop::stop_signal;
use crate::container::{lease, mounts};
use crate::error::EngineError;
use crate::host::lease::{Lease, Leases};
use crate::host::monitor::client::Client;
use crate::host::monitor::lock;
use crate::monitor::protocol::{Reply, Request};
use crate::monitor::{Join, PLAN_VERSION, Plan};
use container::overlay::{Membership, Memberships, is_on_mesh_alone};
use container::{ContainerConfig, LogConfig, Setting};
use kernel::file::{self, Unsynced};
use kernel::process::ProcessId;
use kernel::trace;
use network::host::netns;
use network::host::resolver::embedded;
use network::host::{loopback, reserve, settle, usernet};
use network::usernet::{Wanted, attachment};
use network::{Attach, Attachment, Mode, Network};
use oci::spec::Spec;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A marker file in a container's run directory. Another container has joined its network
/// namespace, which may therefore outlive it.
pub(super) const JOINED: &str = "joined";

/// A container that has just been started, with the connection to its monitor.
#[derive(Debug)]
pub struct Launch {
    pub container: Container,
    /// The connection to the monitor. It carries the container's output if attached.
    pub client: Client,
    pub warnings: Vec<String>,
}

/// The container streams that a client attaches to.
#[derive(Debug, Clone, Copy, Default)]
pub struct Streams {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// The size of the client's terminal as (rows, columns).
    pub size: Option<(u16, u16)>,
}

impl Engine {
    /// Starts a container in the background and returns warnings. Does nothing if it is already
    /// running.
    pub fn start(&self, name: &str) -> Result<Vec<String>, EngineError> {
        self.start_if_stopped(name).map(Option::unwrap_or_default)
    }

    /// Like [`Self::start`], but returns `None` if the container is already running.
    pub fn start_if_stopped(&self, name: &str) -> Result<Option<Vec<String>>, EngineError> {
        let Some(locked) = self.lock_monitored(name)? else { return Ok(Some(Vec::new())) };
        if matches!(locked.container.state.status, Status::Running | Status::Restarting) {
            return Ok(None);
        }
        self.launch(locked, None).map(|launch| Some(launch.warnings))
    }

    /// Like [`Self::start`], but forgets an earlier `stop` even if the start fails.
    pub(crate) fn start_at_boot(&self, id: &str) -> Result<Vec<String>, EngineError> {
        let Some(mut locked) = self.lock_monitored(id)?.filter(|locked| !locked.is_active()) else {
            return Ok(Vec::new());
        };
        locked.container.state.stopped_by_hand = false;
        self.launch(locked, None).map(|launch| launch.warnings)
    }

    /// Locks a container so that the caller can start it.
    ///
    /// If the container is still running although its monitor process has died, it is first stopped
    /// and its restart policy is applied. Returns `None` if that policy restarts it, because the
    /// caller then has nothing to start.
    fn lock_monitored(&self, name: &str) -> Result<Option<Locked>, EngineError> {
        let locked = self.lock(name)?;
        let alone = locked.container.abandoned && locked.container.state.status.is_active();
        if alone { self.take_over(locked) } else { Ok(Some(locked)) }
    }

    /// Starts a container and stays attached to it.
    pub fn start_attached(&self, name: &str, streams: Streams) -> Result<Launch, EngineError> {
        let Some(locked) = self.lock_monitored(name)? else {
            return Err(self
                .find(name)?
                .state_error("is already running: its monitor was killed, and it was started again"));
        };
        if locked.is_active() {
            return Err(locked.container.state_error("is already running"));
        }
        self.event(&locked.container.record, "attach", &[]);
        self.launch(locked, Some(streams))
    }

    /// Starts a locked, stopped container.
    pub(super) fn launch(&self, mut locked: Locked, streams: Option<Streams>) -> Result<Launch, EngineError> {
        if locked.container.state.status == Status::Paused {
            return Err(locked.container.state_error("is paused: unpause it first"));
        }
        if locked.container.state.status == Status::Removing {
            return Err(locked.container.state_error("is being removed"));
        }
        if locked.container.monitored {
            return Err(locked.container.state_error("is being started by another command"));
        }
        if self.has_lost_lease(&locked.container) {
            return Err(locked.container.state_error(format!("cannot start: {}", lease::ENDED)));
        }
        // Release any mounts and network addresses that the previous run left behind, for example
        // after a killed monitor process, a reboot or a failed start.
        let Container { state, data, run, .. } = &locked.container;
        let has_run = state.status != Status::Created || run.exists() || data.join("network.json").exists();
        let released = if has_run { self.release_resources(&locked.container) } else { Ok(()) };
        let former = locked.container.state.clone();
        let mut warnings = Vec::new();
        let waiting = self.waiting_clients(&locked.container);
        let started = released
            .and_then(|()| self.prepare(&locked.container, streams, &mut warnings))
            .and_then(|spec| self.spawn_monitor(&locked.container, &spec, streams, waiting));
        match started {
            Ok(client) => {
                let id = locked.container.id().to_owned();
                locked.container = self.with_state(&id, locked.container.record, true)?;
                Ok(Launch { container: locked.unlock(), client, warnings })
            }
            Err(error) => {
                self.settle(&locked.container);
                // Ignore a cleanup failure, so that the user sees why the start failed. A later
                // command retries the cleanup.
                self.release_resources(&locked.container).ok();
                // Record the failed start. A container that has never run keeps the status
                // `created`. Any other gets `exited`, so that its restart policy still applies at
                // the next boot.
                let mut former = if former.started == 0 { State::created() } else { former };
                let mut status = if former.started == 0 { Status::Created } else { Status::Exited };
                // A failed restart stays pending while the restart policy allows another attempt.
                let policy = locked.container.record.config.restart_policy;
                if former.status == Status::Restarting
                    && former.backoff.after_exit(policy, LOST_CODE, 0, false).is_some()
                {
                    status = Status::Restarting;
                    // The process that retries waits, so the next monitor must not wait again.
                    former.backoff.clear_pause();
                }
                let exit_code = match &error {
                    EngineError::Start { code, .. } => i32::from(*code),
                    _ => 128,
                };
                let process = ProcessId::default();
                let monitor = ProcessId::default();
                locked.container.state =
                    State { status, error: error.to_string(), exit_code, process, monitor, ..former };
                locked.save_state()?;
                Err(error)
            }
        }
    }

    fn lease_file(&self, container: &Container) -> Result<Option<PathBuf>, EngineError> {
        let path = container.record.lease().map(|name| Leases::of(&self.roots).path(name));
        path.transpose().map_err(EngineError::io("find the lease"))
    }

    /// Returns true if the container has a lease that no longer lets it start.
    pub fn has_lost_lease(&self, container: &Container) -> bool {
        self.lease_file(container).map_or(true, |path| path.is_some_and(|path| !Lease::is_held(&path)))
    }

    /// Sets up the rootfs, network and mounts, and writes `config.json` and `monitor.json`.
    fn prepare(
        &self,
        container: &Container,
        streams: Option<Streams>,
        warnings: &mut Vec<String>,
    ) -> Result<Spec, EngineError> {
        let run = &container.run;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(run)
            .map_err(EngineError::io(format!("create {}", run.display())))?;
        self.claim_categories(container)?;
        self.hint_at_confinement(&container.record.config, warnings);
        let labels = self.labels(container)?;
        let rootfs = self.rootfs(container)?;
        if container.record.config.rootfs {
            self.label_mount(&labels, &super::labels::root_mount(&container.record.image), &rootfs)?;
        }
        let mode = Mode::parse(&container.record.config.networks)?;
        let netns = trace::timed("network", || self.connect(container, &mode, warnings))?;
        let attachments = self.attachments(container);
        self.update_links_to(container);
        let links = self.links(container, &attachments)?;
        let granted = self.open_grant(container, warnings)?;
        let env = links.iter().flat_map(|link| link.variables(container.name())).chain(granted).collect();
        let mut mounts = self.generated_files(container, &mode, &attachments, &links)?;
        self.label_own(&labels, &mounts)?;
        mounts.extend(self.mounts(container, &rootfs, &labels)?);
        for (at, text) in container.record.config.secrets.iter().enumerate() {
            let mut secret = secret_mount(text)?;
            self.label_secret(&labels, &mut secret, &run.join(format!("secret-{at}")))?;
            mounts.push(secret);
        }
        if self.mapped_from(container) > 0 {
            // The container has its own user namespace, in which files owned by the host's root
            // would be inaccessible. Use id-mapped mounts for secrets and for shoal's own files, so
            // that they appear owned by the container's root. The user's bind mounts stay unmapped.
            let (uids, gids) = self.id_mappings(container)?;
            let roots = [&self.roots.data, &self.roots.run];
            let own = |source: &String| roots.iter().any(|root| Path::new(source).starts_with(root));
            for mount in mounts.iter_mut().filter(|mount| {
                mount.source.as_ref().is_some_and(own) || mount.destination.starts_with("/run/secrets/")
            }) {
                (mount.uid_mappings, mount.gid_mappings) = (uids.clone(), gids.clone());
            }
        }
        let prepared = Prepared { rootfs: rootfs.to_string_lossy().into_owned(), netns, mounts, labels, env };
        let mut spec = self.spec(container, &prepared)?;
        if let Some(process) = &spec.process {
            super::user_namespace::check_ids(&container.record.config, &process.user)?;
        }
        self.apply_network_settings(container, &prepared, &mut spec)?;
        self.apply_namespace_owner(container, &mut spec)?;
        self.mount_for_other_runtime(container, &mut spec)?;
        if let (Some(process), Some(size)) = (spec.process.as_mut(), self.initial_size(container, streams)) {
            // Set the terminal size up front so that the program sees it from the start.
            process.console_size = process.terminal.then(|| console_size(size));
        }
        file::save_unsynced(&run.join("config.json"), &spec, Unsynced::UntilReboot)?;
        file::save_unsynced(
            &run.join("monitor.json"),
            &self.plan(container, streams, &attachments)?,
            Unsynced::UntilReboot,
        )?;
        Ok(spec)
    }

    /// Creates or joins the network namespace and connects it. Returns its path, or `None` for host
    /// networking.
    pub(super) fn connect(
        &self,
        container: &Container,
        mode: &Mode,
        warnings: &mut Vec<String>,
    ) -> Result<Option<String>, EngineError> {
        let config = &container.record.config;
        let names = match mode {
            Mode::Host => return Ok(None),
            Mode::Container(name) => {
                let other = self.find(name)?;
                if !other.state.status.is_active() {
                    return Err(other.state_error("is not running: its network cannot be joined"));
                }
                let file = other.run.join("netns");
                if file.exists() {
                    let mark = other.run.join(JOINED);
                    fs::write(&mark, "").map_err(EngineError::io(format!("write {}", mark.display())))?;
                    return Ok(Some(file.to_string_lossy().into_owned()));
                }
                return Ok(match Mode::parse(&other.record.config.networks)? {
                    Mode::Host => None,
                    _ => {
                        let file = container.run.join("ns-net");
                        let failed = EngineError::io(format!("pin the network namespace of {}", other.name()));
                        if !netns::pin_of(other.state.process, "net", &file).map_err(failed)? {
                            return Err(other.state_error("is not running: its network cannot be joined"));
                        }
                        Some(file.to_string_lossy().into_owned())
                    }
                });
            }
            Mode::None => &Vec::new(),
            Mode::Networks(names) => names,
        };
        network::host::ProxyPorts::request(&self.roots.run, &self.ports(container).unwrap_or_default());
        let file = container.run.join("netns");
        let others = super::prepare::is_in_user_namespace() || !self.id_mappings(container)?.0.is_empty();
        let groups = others.then(|| super::prepare::ids_known("gid_map"));
        netns::pin(&file, groups).map_err(EngineError::io("create a network namespace"))?;
        let by_process = usernet::wanted(&config.networks)?;
        // Bring up the loopback interface if the container joins no bridge network. Otherwise
        // `networks.attach` does it below.
        if names.is_empty() || by_process.is_some() {
            loopback(&file)?;
        }
        if let Some(wanted) = by_process {
            self.connect_by_process(container, &wanted, &file)?;
            return Ok(Some(file.to_string_lossy().into_owned()));
        }
        let networks = self.networks();
        let mut found = names.iter().map(|name| networks.find(name)).collect::<Result<Vec<_>, _>>()?;
        let first_id = found.first().map(|network| network.id.clone());
        found.sort_by_key(|network| std::cmp::Reverse(config.gw_priority(&network.name)));
        let overlays = merge_overlays(&mut found, config, first_id.as_deref())?;
        let outward = outward(found.iter().map(|network| network.internal));
        let mut attachments: Vec<Attachment> = Vec::new();
        for (at, network) in found.iter().enumerate() {
            let first = first_id.as_ref() == Some(&network.id);
            // Only one network provides the container's default route and published ports: the
            // first that is not internal. If all networks are internal, pick the first one anyway.
            // Attaching to it then warns the user that `-p` has no effect.
            let leads_out = outward.unwrap_or(0) == at;
            let own = config.endpoint(&network.name, first)?;
            let request = Attach {
                container: container.record.id.clone(),
                name: container.record.name.clone(),
                hostname: container.record.hostname(),
                netns: file.clone(),
                ip: own.ip,
                ip6: own.ip6,
                mac: own.mac.as_ref().map(Setting::checked).transpose()?.map(|mac| mac.0),
                interface: container::InterfaceSettings::of(&own)?,
                reserved_names: config.interface_names(),
                aliases: own.aliases,
                links: config
                    .links
                    .iter()
                    .filter(|link| !own.links.contains(link))
                    .chain(&own.links)
                    .cloned()
                    .collect(),
                domain: config.domainname.clone(),
                project: network::Project::of(config),
                confined_to: container::overlay::confined_to(config),
                owner_id: container::overlay::owner_id(config),
                dns: config.dns.iter().filter_map(|text| text.parse().ok()).collect(),
                default_route: leads_out,
                ports: if leads_out { network.bound(self.ports(container)?) } else { Vec::new() },
                overlays: if network.is_of_mesh() { overlays.clone() } else { Memberships::new() },
            };
            let mut attachment = self.retry_after_cleanups(|| networks.attach(network, &request))?;
            warnings.append(&mut attachment.warnings);
            self.attachment_event(&attachment, "connect");
            attachments.push(attachment);
            self.save_attachments(container, &attachments)?;
        }
        if let Some(redirect) = network::resolv::Redirect::of(&attachments) {
            trace::timed("dns", || embedded::set(&file, Some(redirect)))?;
        }
        Ok(Some(file.to_string_lossy().into_owned()))
    }

    /// Connects the container to the default rootless network. That network is provided by a pasta
    /// or slirp4netns process instead of a bridge.
    fn connect_by_process(&self, container: &Container, wanted: &Wanted, netns: &Path) -> Result<(), EngineError> {
        let config = &container.record.config;
        let mappings = self.ports(container)?;
        let ports = self.retry_after_cleanups(|| settle(&mappings, container.id()))?;
        // Bind the published host ports and release them right away. This reports a port that
        // another program uses before the rootless network helper is started.
        drop(self.retry_after_cleanups(|| reserve(&ports))?);
        let connected = usernet::start(wanted, &container.run, netns, &ports)?;
        let mut attachment = attachment(container.id(), connected, ports);
        attachment.links.clone_from(&config.links);
        if !config.dns.is_empty() {
            // With `--dns`, the container queries the given servers directly, so remove the DNS
            // forwarder of pasta or slirp4netns from its name servers.
            attachment.nameservers.clear();
        }
        self.save_attachments(container, &[attachment])
    }

    /// Returns the port mappings requested with `-p` and `-P`.
    pub(super) fn ports(&self, container: &Container) -> Result<Vec<network::PortMapping>, EngineError> {
        let config = &container.record.config;
        let image = &container.record.defaults;
        let invalid = |error: network::PortError| EngineError::Invalid(error.to_string());
        let mut ports = Vec::new();
        for range in &config.publish {
            ports.extend(range.checked().map_err(invalid)?.mappings());
        }
        if config.publish_all {
            for range in config.expose.iter().chain(&image.exposed) {
                for (container_port, protocol) in range.checked().map_err(invalid)?.ports() {
                    let same = |port: &network::PortMapping| {
                        port.container_port == container_port && port.protocol == protocol
                    };
                    if !ports.iter().any(same) {
                        ports.push(network::PortMapping { host_ip: None, host_ports: None, container_port, protocol });
                    }
                }
            }
        }
        network::publish::unique(ports).map_err(invalid)
    }

    /// Returns the container's current network attachments.
    pub fn attachments(&self, container: &Container) -> Vec<Attachment> {
        file::load(&container.data.join("network.json")).unwrap_or_default()
    }

    /// Like [`Self::attachments`], but with an entry for each overlay network, as users know them.
    pub fn endpoints(&self, container: &Container) -> Vec<Attachment> {
        self.attachments(container).into_iter().flat_map(|attachment| self.split(attachment)).collect()
    }

    pub(super) fn split(&self, attachment: Attachment) -> Vec<Attachment> {
        if attachment.overlays.is_empty() { vec![attachment] } else { self.networks().overlays().split(attachment) }
    }

    /// Stores the container's network attachments in `network.json`.
    pub(crate) fn save_attachments(
        &self,
        container: &Container,
        attachments: &[Attachment],
    ) -> Result<(), EngineError> {
        Ok(file::save_unsynced(&container.data.join("network.json"), &attachments, Unsynced::UntilReboot)?)
    }

    /// Returns the start of a command line that runs this program on the same directories.
    pub(super) fn own_command(&self) -> Result<Vec<String>, EngineError> {
        let own = crate::host::program::shoal().map_err(EngineError::io("find this program"))?;
        let mut words = vec![own.to_string_lossy().into_owned()];
        if let Some(root) = self.roots.root() {
            words.extend(["--root".to_owned(), root.to_string_lossy().into_owned()]);
        }
        Ok(words)
    }

    fn plan(
        &self,
        container: &Container,
        streams: Option<Streams>,
        attachments: &[Attachment],
    ) -> Result<Plan, EngineError> {
        let record = &container.record;
        let config = &record.config;
        let own = self.own_command()?;
        let command = |verb: &str| [&own[..], &["container", verb, &record.id].map(str::to_owned)].concat();
        let has_backups = config.annotations.contains_key(container::BACKUP_ANNOTATION);
        let mut plan = Plan {
            version: PLAN_VERSION,
            id: record.id.clone(),
            name: record.name.clone(),
            image: record.image.clone(),
            labels: record.labels(),
            own_labels: config.labels.clone(),
            runtime: self.runtime()?,
            runtime_root: self.roots.runtime(),
            data: container.data.clone(),
            events: crate::host::events::file(&self.roots.run),
            cgroup: self.cgroup_of(record),
            earlier_oom_kills: container.state.earlier_oom_kills,
            shares_network: super::stats::shares_network(container),
            tty: config.tty,
            size: self.initial_size(container, streams),
            stdin: config.interactive,
            stdin_once: config.interactive && !config.detach,
            log: numeric(&config.logging)?,
            log_attributes: match config.logging.driver() {
                "gelf" => crate::host::log::gelf::fields(record)?,
                _ => record.log_attributes(),
            },
            restart: config.restart_policy,
            health: record.health(),
            shell: record.defaults.shell.clone(),
            stop_signal: stop_signal(container)?,
            timeout: config.timeout,
            lease: self.lease_file(container)?,
            ports: Vec::new(),
            forwards: Vec::new(),
            is_ephemeral: record.is_ephemeral(),
            is_rootless: kernel::user::rootless().is_some(),
            networks: self.roots.run.join("networks"),
            bridges: self.networks().rootless_netns().unwrap_or_default(),
            network_flags: config.networks.clone(),
            joins: self.joins(config)?,
            takes_over: container.state.status == Status::Restarting,
            cleanup: command("cleanup"),
            backup: if has_backups { command("backup") } else { Vec::new() },
            observe: self.observe_setup(),
        };
        plan.take_ports(attachments);
        Ok(plan)
    }

    /// Returns the containers named in `--pid container:NAME` and `--ipc container:NAME`. The
    /// monitor process needs them to join their namespaces again when it restarts this container.
    fn joins(&self, config: &ContainerConfig) -> Result<Vec<Join>, EngineError> {
        let mut joins = Vec::new();
        for (kind, mode) in [("pid", &config.pid), ("ipc", &config.ipc)] {
            let Some(name) = mode.container() else { continue };
            joins.push(Join { kind: kind.to_owned(), state: self.find(name)?.data.join("state.json") });
        }
        Ok(joins)
    }

    /// Spawns `shoal-monitor` and waits until the container has started or failed to start.
    fn spawn_monitor(
        &self,
        container: &Container,
        spec: &Spec,
        streams: Option<Streams>,
        waiting: WaitingClients,
    ) -> Result<Client, EngineError> {
        let program = self.monitor()?;
        let (ours, theirs) = UnixStream::pair().map_err(EngineError::io("create a socket pair"))?;
        fs::create_dir_all(self.roots.runtime()).map_err(EngineError::io("create the runtime's state directory"))?;
        let mut client = Client::over(ours).map_err(EngineError::io("connect to the monitor"))?;
        let mut send_request =
            |request: &Request| client.send(request).map_err(EngineError::io("send a request to the monitor"));
        if let Some(streams) = streams {
            send_request(&Request::Attach { stdin: streams.stdin, stdout: streams.stdout, stderr: streams.stderr })?;
            send_request(&Request::CleanupIsMine)?;
        }
        if waiting.is_empty() {
            send_request(&Request::Start)?;
        }
        // A container counts as monitored while its `monitor.lock` is held. Take that lock now and
        // let the new monitor process inherit it. The lock is then held during the monitor's
        // startup, even if this command is killed.
        let lock = lock::take(&container.run)
            .map_err(EngineError::io("take the monitor's lock"))?
            .ok_or_else(|| container.state_error("has a monitor already"))?;
        // A monitor that fails at once closes its socket, so its exit status is not needed.
        let spawned = Command::new(&program).arg(&container.run).stdin(OwnedFd::from(theirs)).stdout(lock).spawn();
        spawned.map_err(EngineError::io(format!("execute {}", program.display())))?.wait().ok();
        let gone = || EngineError::Runtime {
            step: "start the monitor".to_owned(),
            message: "it exited before the container started".to_owned(),
        };
        if !waiting.is_empty() {
            waiting.attach_and_start(&mut client).map_err(|_| gone())?;
        }
        let answer = start_reply(&mut client).map_err(EngineError::io("read the monitor's reply"))?;
        match answer {
            // `Exited { last: false }` also counts as success. It means that the container is
            // waiting for a restart, and the new monitor will start it after the restart delay.
            Some(Reply::Started { .. } | Reply::Exited { last: false, .. }) => Ok(client),
            Some(Reply::Failed { code, message }) => {
                // The start failed, and our caller releases the container's resources. Send
                // `Cleaned` so that the monitor does not release them too.
                client.send(&Request::Cleaned).ok();
                let code = if code == 0 { self.start_code(spec) } else { code };
                Err(EngineError::Start { code, message })
            }
            _ => Err(gone()),
        }
    }
}

/// Converts (rows, columns) to the runtime spec's console size.
pub(super) fn console_size((rows, columns): (u16, u16)) -> oci::spec::ConsoleSize {
    oci::spec::ConsoleSize { height: rows, width: columns }
}

/// Keeps only the first of the overlay networks, because they share one interface. Returns the
/// container's place on all of them, unless it is on `mesh` alone.
fn merge_overlays(
    networks: &mut Vec<Network>,
    config: &ContainerConfig,
    first_id: Option<&str>,
) -> Result<Memberships, EngineError> {
    let mut overlays = Memberships::new();
    let mut is_internal = true;
    for network in networks.iter().filter(|network| network.is_of_mesh()) {
        let own = config.endpoint(&network.name, first_id == Some(&network.id))?;
        overlays.insert(network.name.clone(), Membership::from(&own));
        is_internal &= network.internal;
    }
    let mut is_first = true;
    networks.retain(|network| !network.is_of_mesh() || std::mem::take(&mut is_first));
    networks.iter_mut().filter(|network| network.is_of_mesh()).for_each(|network| network.internal = is_internal);
    Ok(if is_on_mesh_alone(&overlays) { Memberships::new() } else { overlays })
}

/// Selects the network that provides a container's default route and published ports: the first one
/// that is not internal. Returns its index.
pub(super) fn outward(internal: impl Iterator<Item = bool>) -> Option<usize> {
    internal.into_iter().position(|internal| !internal)
}

/// Waits for the monitor to report the result of the start, skipping replies to earlier requests.
fn start_reply(client: &mut Client) -> io::Result<Option<Reply>> {
    loop {
        match client.reply() {
            Ok(Some(Reply::Done | Reply::Refused { .. })) => {}
            // The monitor has exited without reading the requests.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            other => return other,
        }
    }
}

/// Returns a copy of the logging configuration in which the server's host name is replaced by its
/// IP address. The monitor process, which writes the log, cannot do DNS lookups.
fn numeric(config: &LogConfig) -> Result<LogConfig, EngineError> {
    let mut config = config.clone();
    for option in ["syslog-address", "gelf-address"] {
        let Some(address) = config.options.get_mut(option) else { continue };
        let Some((scheme @ ("udp" | "tcp"), target)) = address.split_once("://") else { continue };
        let port = if target.ends_with(']') || !target.contains(':') { ":514" } else { "" };
        let target = format!("{target}{port}");
        let resolve = |_| {
            let (host, port) = target.rsplit_once(':').unwrap_or_default();
            let port = port.parse().map_err(|_| io::Error::other("invalid port"))?;
            crate::host::nss::address(host).map(|ip| std::net::SocketAddr::new(ip, port))
        };
        let failed = |error| EngineError::Invalid(format!("{option}: cannot resolve {target}: {error}"));
        let found = target.parse().or_else(resolve).map_err(failed)?;
        *address = format!("{scheme}://{found}");
    }
    Ok(config)
}

/// Returns the read-only bind mount for `--secret SOURCE[:TARGET]`, by default in `/run/secrets`.
fn secret_mount(text: &str) -> Result<oci::spec::Mount, EngineError> {
    let (source, target) = text.split_once(':').unwrap_or((text, ""));
    let path = Path::new(source);
    if !path.is_file() {
        return Err(EngineError::Invalid(format!("--secret {text:?}: {source} is not a file")));
    }
    let name = if target.is_empty() { path.file_name().unwrap_or_default() } else { std::ffi::OsStr::new(target) };
    let target = Path::new("/run/secrets").join(name);
    Ok(mounts::entry(&target.to_string_lossy(), "bind", source, &["bind", "ro", "nosuid", "nodev", "noexec"]))
}
