//! The poll loop of the monitor, the process that supervises one container. It feeds events to the
//! lifecycle state machine ([`Core`]) and executes the actions that it returns.
//!
//! Other work bypasses the state machine: relaying standard streams, running exec processes
//! ([`execs`]), proxying ports, sampling, and watching DNS resolvers and other monitors.

mod deliver;
mod execs;
mod lease;
mod probe;
mod probe_scope;
mod ready;
mod streams;

use super::child::{self, Child, StartError};
use super::connection::{Connection, Delivery, Incoming};
use super::filters::Filters;
use super::forward::{self, FORWARDS_MAX, ProxyThread};
use super::guard::Guard;
use super::oom::Oom;
use super::resolvers::Resolvers;
use super::ring::Ring;
use super::sampler::{self, Sampler};
use crate::container::lease::ENDED;
use crate::container::record::{STATE_VERSION, State};
use crate::host::events;
use crate::host::log::Writer;
use crate::log::{Origin, Stream};
use crate::monitor::core::{Action, ClientId, Config, Core, Durable, Event, Now};
use crate::monitor::protocol::{Reply, Request, SOCKET};
use crate::monitor::{PLAN_VERSION, Plan};
use execs::Execs;
use kernel::descriptor::{detach_streams, open_null};
use kernel::file;
use kernel::process::ProcessId;
use kernel::time::now;
use network::Attachment;
use network::host::{Reservation, reserve, reserve_except};
use probe::{Leftovers, Probe};
use ready::PollSource;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use streams::Streams;

/// Maximum number of clients connected to one monitor at a time. Further clients wait in the
/// socket's listen backlog.
const CLIENTS_MAX: usize = 256;

/// An error during monitor startup.
#[derive(Debug, thiserror::Error)]
pub enum MonitorError {
    /// The command-line arguments are invalid.
    #[error("usage: shoal-monitor RUN-FOLDER (internal: started by shoal, not meant to be run by hand)")]
    Usage,
    /// A system call failed.
    #[error("{step}: {source}")]
    Io {
        /// The operation that failed.
        step: &'static str,
        source: io::Error,
    },
    /// `monitor.json` or `state.json` cannot be read.
    #[error(transparent)]
    Plan(#[from] kernel::file::FileError),
    /// `monitor.json` has an unsupported version.
    #[error("monitor.json has version {version}, this shoal-monitor supports {PLAN_VERSION}")]
    Version { version: u32 },
}

fn step(step: &'static str) -> impl FnOnce(io::Error) -> MonitorError {
    move |source| MonitorError::Io { step, source }
}

/// Runs the monitor process. File descriptor 0 must be a socket connected to the shoal command that
/// launched it. File descriptor 1 must be the already locked `monitor.lock` file (see
/// [`super::lock`]).
pub fn main(arguments: &[std::ffi::OsString]) -> Result<(), MonitorError> {
    let [folder] = arguments else { return Err(MonitorError::Usage) };
    kernel::descriptor::close_inherited();
    std::env::set_current_dir(folder).map_err(step("enter the run folder"))?;
    let plan: Plan = file::load(Path::new("monitor.json"))?;
    if plan.version != PLAN_VERSION {
        return Err(MonitorError::Version { version: plan.version });
    }
    let launcher = io::stdin().as_fd().try_clone_to_owned().map_err(step("take descriptor 0"))?;
    // Descriptor 1 is the locked `monitor.lock`, which tells other commands that this monitor is
    // alive. Duplicate it as a close-on-exec descriptor. A child that inherited it would keep the
    // lock held after the monitor has exited.
    let lock = io::stdout().as_fd().try_clone_to_owned().map_err(step("take descriptor 1"))?;
    kernel::process::daemonize().map_err(step("start a new session"))?;
    open_null().and_then(|null| detach_streams(&null)).map_err(step("close the standard streams"))?;
    nix::sys::prctl::set_child_subreaper(true).map_err(io::Error::from).map_err(step("adopt orphans"))?;
    fs::remove_file(SOCKET).ok();
    let listener = UnixListener::bind(SOCKET).map_err(step("listen"))?;
    listener.set_nonblocking(true).map_err(step("listen"))?;
    let cleanup = Monitor::new(plan, listener, UnixStream::from(launcher))?.run(lock);
    if let Some((program, arguments)) = cleanup.as_deref().and_then(<[String]>::split_first) {
        // The monitor has nothing left to do, so replace this process with the cleanup command
        // instead of spawning a child.
        return Err(step("execute the cleanup")(Command::new(program).args(arguments).exec()));
    }
    Ok(())
}

/// The monitor's state and open resources.
struct Monitor {
    plan: Plan,
    core: Core,
    listener: UnixListener,
    connections: Vec<Connection>,
    /// The id for the next client.
    next_client: u64,
    /// The container's log. `None` until the container is first started.
    log: Option<Writer>,
    child: Option<Child>,
    guard: Option<Guard>,
    streams: Streams,
    probe: Option<Probe>,
    probe_remains: Option<Leftovers>,
    /// Becomes readable when a child process exits.
    children: BorrowedFd<'static>,
    /// True if some adopted child processes may have exited and not been reaped yet.
    orphans: bool,
    oom: Option<Oom>,
    /// The sockets that reserve the container's published host ports, and the threads that proxy
    /// some of them. They are held from the container's first start until its final exit.
    ports: Option<(Reservation, Vec<ProxyThread>)>,
    names: Resolvers,
    ring: Ring,
    filters: Filters,
    execs: Execs,
    sampler: Sampler,
    backups: super::backups::Backups,
}

impl Monitor {
    fn new(plan: Plan, listener: UnixListener, launcher: UnixStream) -> Result<Self, MonitorError> {
        let former = if plan.takes_over { State::load(&plan.data, Path::new("."))? } else { State::default() };
        let boot_id = kernel::boot::id().unwrap_or_default().to_owned();
        let earlier_oom_kills = plan.earlier_oom_kills;
        let state = State { version: STATE_VERSION, monitor: ProcessId::own(), boot_id, earlier_oom_kills, ..former };
        let config = Config {
            restart: plan.restart,
            stop_signal: plan.stop_signal,
            timeout: (plan.timeout > 0).then(|| Duration::from_secs(plan.timeout)),
            health: plan.health.clone().filter(|check| check.argv(&plan.shell).is_some()),
            takes_over: plan.takes_over,
        };
        let mut monitor = Self {
            plan,
            core: Core::new(config, state),
            listener,
            connections: Vec::new(),
            next_client: 0,
            log: None,
            child: None,
            guard: None,
            streams: Streams::default(),
            probe: None,
            probe_remains: None,
            children: kernel::process::ended_children().map_err(step("watch for child exits"))?,
            orphans: false,
            oom: None,
            ports: None,
            names: Resolvers::default(),
            ring: Ring::default(),
            filters: Filters::default(),
            execs: Execs::default(),
            sampler: Sampler::default(),
            backups: Default::default(),
        };
        monitor.connect(launcher).map_err(step("connect to the launching command"))?;
        Ok(monitor)
    }

    /// Runs until the container has exited and will not be restarted. Returns the command line that
    /// releases the container's resources, or `None` if that cleanup has already been handled.
    fn run(mut self, lock: OwnedFd) -> Option<Vec<String>> {
        while !self.core.is_over() {
            self.wait();
        }
        let Self { connections, filters, listener, log, ports, plan, ring, sampler, .. } = self;
        // Close the control socket, the log and the published ports before telling clients that the
        // container has exited. A client may start the container again at once, and the new monitor
        // needs the same ports.
        fs::remove_file(SOCKET).ok();
        drop((filters, listener, log, ports, sampler));
        drop(lock);
        // Container monitors form a ring in which each one watches the next, to detect if it is
        // killed. This monitor cannot watch while it sends the remaining output to its clients, and
        // that can take long. So if any clients are connected, leave the ring now. The monitor that
        // was watching this one then watches the next one instead.
        let notified = if connections.is_empty() { None } else { ring.leave(&plan) };
        let clean_up = || {
            // Spawn the cleanup command and ignore errors. If it does not run, a later `start` or
            // `rm` releases the container's resources.
            let mut words = plan.cleanup.iter();
            drop(words.next().map(|program| Command::new(program).args(words).spawn()));
        };
        let is_mine = deliver::deliver(connections, deliver::CLEANUP_TIMEOUT, clean_up);
        drop(notified);
        is_mine.then_some(plan.cleanup)
    }

    /// Runs one loop iteration: polls, then handles ready descriptors and expired timers.
    fn wait(&mut self) {
        let ready = self.poll();
        if ready.contains(&PollSource::Guard) {
            self.guard_exited();
        }
        if ready.contains(&PollSource::Listener) {
            self.accept();
        }
        self.serve(&ready);
        for source in &ready {
            match source {
                PollSource::Stdin => self.feed(),
                PollSource::Stdout => _ = self.pump(Stream::Stdout),
                PollSource::Stderr => _ = self.pump(Stream::Stderr),
                PollSource::Probe => self.probe_progress(),
                PollSource::Oom => self.check_oom(true),
                PollSource::Names => self.names.ended(),
                PollSource::Filters => self.filters.notified(),
                PollSource::Neighbours => self.ring.changed(),
                PollSource::Answered => self.ring.answered(),
                PollSource::Exec => self.execs_progress(false),
                PollSource::Exited => self.exited(),
                PollSource::Guard | PollSource::Listener | PollSource::Client(_) | PollSource::Children => {}
            }
        }
        self.reap_orphans(ready.contains(&PollSource::Children));
        self.timers();
        if !self.core.is_over() {
            // After the container's final exit, `deliver` sends the remaining output instead.
            self.flush_clients();
        }
    }

    /// Writes queued output to the clients, and drops those that have disconnected.
    fn flush_clients(&mut self) {
        let gone = self.connections.iter_mut().filter_map(|client| (!client.flush()).then_some(client.id)).collect();
        self.connections.iter_mut().for_each(|client| client.check_stall(Instant::now()));
        self.disconnect(gone);
    }

    /// Passes an event to the lifecycle state machine and executes the resulting actions.
    fn dispatch(&mut self, event: Event) {
        let now = || Now { clock: Instant::now(), time: now() };
        self.core.handle(now(), event);
        while let Some(action) = self.core.poll_action() {
            if let Some(outcome) = self.carry_out(action) {
                self.core.handle(now(), outcome);
            }
        }
    }

    /// Executes one action of the lifecycle state machine. Returns an event if the state machine
    /// needs to know the outcome.
    fn carry_out(&mut self, action: Action) -> Option<Event> {
        match action {
            Action::Start => return Some(self.start()),
            Action::Signal(signal) => {
                if let Some(child) = &self.child {
                    // Ignore a failure to signal the container's process, because it may have just
                    // exited.
                    kernel::process::pidfd_send_signal(child.handle.as_fd(), signal).ok();
                }
            }
            Action::Thaw => return child::resume(&self.plan).then_some(Event::Thawed),
            Action::StartProbe => return self.start_probe(),
            Action::KillProbe => {
                if let Some(probe) = &mut self.probe {
                    probe.kill();
                }
            }
            Action::Save(durable) => {
                let unsynced = match durable {
                    _ if self.plan.is_ephemeral => Some(file::Unsynced::ShortLived),
                    Durable::No => Some(file::Unsynced::UntilReboot),
                    Durable::Yes => None,
                };
                let state = self.core.state();
                if state.status.is_active() {
                    self.ring.join();
                }
                // The monitor's working directory (`.`) is the container's run directory. A failed
                // save is not fatal, because connected clients still receive the exit code over the
                // socket.
                let saved = state.save_with(&self.plan.data, Path::new("."), unsynced);
                return saved.err().map(|error| Event::WriteFailed { message: error.to_string() });
            }
            Action::Emit { action, attributes } => self.event(&action, &attributes),
            Action::Reply(client, reply) => {
                if let Some(connection) = self.connections.iter_mut().find(|connection| connection.id == client) {
                    connection.reply(&reply);
                }
            }
            Action::Broadcast(reply) => self.connections.iter_mut().for_each(|connection| connection.reply(&reply)),
        }
        None
    }

    fn connect(&mut self, stream: UnixStream) -> io::Result<()> {
        let mut connection = Connection::new(ClientId(self.next_client), stream)?;
        if self.core.state().started > 0 {
            connection.delivery = Delivery::Observing { due: None };
        }
        self.connections.push(connection);
        self.next_client += 1;
        Ok(())
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            // Register the accepted connection as a client. Ignore errors, because the client may
            // already have disconnected.
            self.connect(stream).ok();
            if self.connections.len() >= CLIENTS_MAX {
                break;
            }
        }
    }

    fn serve(&mut self, ready: &[PollSource]) {
        let mut gone = Vec::new();
        for source in ready {
            let PollSource::Client(at) = *source else { continue };
            match self.connections[at].fill() {
                Ok(frames) => frames.into_iter().for_each(|frame| self.handle(at, frame)),
                Err(_) => gone.push(self.connections[at].id),
            }
        }
        self.disconnect(gone);
    }

    /// Removes disconnected clients.
    fn disconnect(&mut self, gone: Vec<ClientId>) {
        for client in gone {
            let Some(at) = self.connections.iter().position(|connection| connection.id == client) else { continue };
            let left = self.connections.remove(at);
            self.dispatch(Event::ClientLeft { client, remaining: self.connections.len() });
            // For a foreground `run -i`, close the container's stdin once no connected client is
            // sending input any more. If the container has a terminal, keep stdin open, because the
            // user may attach again.
            if left.stdin
                && self.plan.stdin_once
                && !self.plan.tty
                && !self.connections.iter().any(|connection| connection.stdin)
            {
                self.streams.is_stdin_closing = true;
                self.feed();
            }
        }
    }

    fn handle(&mut self, at: usize, frame: Incoming) {
        let request = match frame {
            // Discard the input, because this client is not attached to the container's stdin.
            Incoming::Stdin(_) if !self.connections[at].stdin => return,
            Incoming::Stdin(bytes) if bytes.is_empty() => {
                // An empty frame ends this client's input. Close the container's stdin only if
                // `stdin_once` is set; otherwise it stays open for other clients.
                self.streams.is_stdin_closing |= self.plan.stdin_once;
                return self.feed();
            }
            Incoming::Stdin(bytes) => {
                self.streams.stdin.extend_from_slice(&bytes);
                return self.feed();
            }
            Incoming::Request(request) => request,
        };
        let client = self.connections[at].id;
        let event = match request {
            // Nothing to do here. `Hello` is handled in `Connection::fill`. `Cleaned` matters only
            // during monitor shutdown, where `deliver` handles it.
            Request::Hello { .. } | Request::Cleaned => return,
            Request::Start => {
                // The clients that have waited for this start get all output.
                self.accept();
                self.connections.iter_mut().for_each(|client| client.delivery = Delivery::Complete);
                Event::Launch
            }
            Request::Signal { signal } => Event::Signal { client, signal },
            Request::Stop { signal, timeout_ms } => {
                Event::Stop { client, signal, grace: timeout_ms.map(Duration::from_millis) }
            }
            Request::ThawAfterMe => Event::Freeze { client },
            Request::Paused { paused: true } => Event::Paused { client },
            Request::Paused { paused: false } => Event::Resumed { client },
            Request::Probe => Event::Probe { client },
            Request::Restart { policy } => {
                self.connections[at].reply(&Reply::Done);
                Event::Policy(policy)
            }
            Request::Attach { stdin, stdout, stderr } => {
                let connection = &mut self.connections[at];
                (connection.stdout, connection.stderr) = (stdout, stderr);
                connection.stdin = stdin && self.plan.stdin;
                return;
            }
            Request::CleanupIsMine => {
                self.connections[at].cleans_up = true;
                return;
            }
            Request::Resize { rows, columns } => return self.resize(rows, columns),
            Request::NetworksChanged => {
                self.names.schedule_refresh();
                let errors = self.rebind_ports();
                let reply = errors.first().map_or(Reply::Done, |error| Reply::Refused { message: error.to_string() });
                return self.connections[at].reply(&reply);
            }
            Request::NeighboursChanged => {
                self.ring.joined(&self.plan);
                return self.connections[at].reply(&Reply::Done);
            }
            Request::Rename { name } => {
                self.plan.name = name;
                return self.connections[at].reply(&Reply::Done);
            }
            Request::Exec { folder, id, tty } => {
                match self.exec(&folder, &id, tty) {
                    Ok(()) => self.connections[at].exec = Some(id),
                    Err(error) => self.connections[at].reply(&Reply::Refused { message: error.to_string() }),
                }
                return;
            }
        };
        self.dispatch(event);
    }

    /// Starts the container and returns `Started` or `NotStarted`.
    fn start(&mut self) -> Event {
        match self.try_start() {
            Ok(child) => {
                let process = child.process;
                self.child = Some(child);
                self.oom = Oom::watch(&self.plan.cgroup);
                self.refresh_helpers();
                self.sampler.started(&self.plan, self.core.state().earlier_oom_kills);
                self.backups.started(&self.plan);
                self.feed();
                Event::Started(process)
            }
            Err(StartError { code, message }) => {
                self.streams.is_stdin_closing = false;
                if self.has_lost_lease() {
                    // The state machine answers this event with no action.
                    self.core.handle(Now { clock: Instant::now(), time: now() }, Event::Fenced { reason: ENDED });
                    return Event::NotStarted { code: 125, message: ENDED.to_owned() };
                }
                Event::NotStarted { code, message }
            }
        }
    }

    fn try_start(&mut self) -> Result<Child, StartError> {
        let refused = |message| StartError { code: 125, message };
        if self.log.is_none() {
            // If the log cannot be opened, fail the start, because the container's output would be
            // lost.
            self.log = Some(self.open_log().map_err(refused)?);
        }
        if self.ports.is_none() {
            self.ports = Some(self.hold_ports().map_err(|error| refused(error.to_string()))?);
        }
        // On a restart, look up the namespaces shared with other containers again. For the first
        // start, the command that launched this monitor has already done so.
        if self.core.state().started > 0 {
            child::rejoin_namespaces(&self.plan)?;
        }
        let child = child::start(&self.plan)?;
        if self.plan.lease.is_some() { self.start_guarded(child) } else { Ok(child) }
    }

    fn open_log(&self) -> Result<Writer, String> {
        let Plan { id, name, image, log, log_attributes, data, .. } = &self.plan;
        let id = id.clone();
        let name = name.clone();
        let image = image.clone();
        let origin = Origin { id, name, image, attributes: log_attributes.clone() };
        Writer::open(log, data, &origin, sampler::rotated_logs(&self.plan))
            .map_err(|error| format!("initialize the log driver {}: {error}", log.driver()))
    }

    /// Starts proxies for the ports that need them, and reserves the other published ports so that
    /// no host program binds them.
    fn hold_ports(&self) -> Result<(Reservation, Vec<ProxyThread>), network::Error> {
        let carrying = forward::lead(&self.plan.forwards, self.plan.is_rootless.then_some(Path::new("netns")))?;
        let led = &self.plan.forwards[..self.plan.forwards.len().min(FORWARDS_MAX)];
        let held = reserve_except(&self.plan.ports, |address, port| {
            let listen = std::net::SocketAddr::new(address, port.host_port);
            led.iter().any(|forward| forward.listen == listen && forward.protocol == port.protocol)
        })?;
        Ok((held, carrying))
    }

    /// Restarts the container's resolvers and its pasta or slirp4netns, if they have died.
    fn refresh_helpers(&mut self) {
        // slirp4netns can share a UDP port with a proxy only if it binds the port first.
        let must_yield = self.plan.is_rootless
            && self.plan.forwards.iter().any(|forward| forward.beside)
            && !network::host::usernet::runs(Path::new("."));
        if must_yield {
            self.ports = None;
        }
        self.names.refresh(&self.plan);
        if self.ports.is_none() {
            self.ports = self.hold_ports().inspect_err(|_| self.names.retry_later()).ok();
        }
    }

    /// Updates port reservations and proxies after a network change. Leaves out the ports that a
    /// host program has taken, and returns their errors.
    fn rebind_ports(&mut self) -> Vec<network::Error> {
        let attachments: Vec<Attachment> = file::load(&self.plan.data.join("network.json")).unwrap_or_default();
        let former = (self.plan.ports.clone(), self.plan.forwards.clone());
        self.plan.take_ports(&attachments);
        let mut errors = Vec::new();
        if (&self.plan.ports, &self.plan.forwards) == (&former.0, &former.1) || self.ports.take().is_none() {
            return errors;
        }
        let Plan { ports, forwards, .. } = &mut self.plan;
        ports.retain(|port| {
            let Err(error) = reserve(std::slice::from_ref(port)) else { return true };
            forwards.retain(|forward| (forward.listen.port(), forward.protocol) != (port.host_port, port.protocol));
            errors.push(error);
            false
        });
        self.ports = Some(self.hold_ports().map_err(|error| errors.push(error)).unwrap_or_default());
        errors
    }

    /// Handles the exit of the container's process: drains its output, reaps it and deletes its
    /// runtime state.
    fn exited(&mut self) {
        let Some(child) = &mut self.child else { return };
        let process = child.process;
        // Close our copy of the pty slave so that the master reports end of file.
        child.io.peer = None;
        self.drain();
        let code = child::reap(process);
        self.child = None;
        self.finish_streams();
        self.probe_remains = None;
        if let Some(probe) = self.probe.take() {
            probe.end();
        }
        self.check_oom(false);
        if self.core.state().oom_killed {
            self.dispatch(Event::OomKillsCounted(crate::host::cgroup::oom_kills(&self.plan.cgroup)));
        }
        self.oom = None;
        self.sampler.exited();
        child::force_delete(&self.plan);
        self.dismiss_guard();
        self.execs_progress(true);
        self.orphans = !child::reap_orphans(&[]);
        self.dispatch(Event::Exited { code });
    }

    /// Checks for a new OOM kill in the container and reports it to the lifecycle state machine.
    fn check_oom(&mut self, woken: bool) {
        let happened = match &mut self.oom {
            Some(oom) => oom.happened(&self.plan.cgroup, woken),
            None => !self.core.state().oom_killed && crate::host::cgroup::oom_kills(&self.plan.cgroup) > 0,
        };
        if happened {
            self.dispatch(Event::OomKill);
        }
    }

    fn timers(&mut self) {
        let at = Instant::now();
        let is_due = |due: Option<Instant>| due.is_some_and(|due| due <= at);
        if self.child.is_some() && is_due(self.names.due) {
            self.refresh_helpers();
        }
        if is_due(self.ring.due) {
            self.ring.refresh(&self.plan);
            self.filters.ring_changed(&self.plan);
        }
        if is_due(self.filters.due()) {
            self.filters.tick(&self.plan);
        }
        if is_due(self.probe_remains.as_ref().map(|remains| remains.due)) {
            self.end_remains();
        }
        if is_due(self.oom.as_ref().and_then(Oom::due)) {
            self.check_oom(false);
        }
        if is_due(self.sampler.due()) {
            self.sampler.tick(&self.plan, self.child.as_ref().map(|child| child.process.pid));
        }
        if is_due(self.backups.due) {
            self.backups.tick(&self.plan);
        }
        if is_due(self.core.poll_timeout()) {
            self.dispatch(Event::Tick);
        }
    }

    /// Reaps the orphaned processes that the monitor has adopted as a subreaper. They include DNS
    /// resolvers, processes of a `--pid host` container and processes left by health probes.
    ///
    /// Zombies would count against the container's PID limit. They would also keep the container
    /// from exiting, because an init process cannot finish exiting until every process in its PID
    /// namespace is reaped.
    fn reap_orphans(&mut self, woken: bool) {
        if woken {
            nix::unistd::read(self.children, &mut [0; 8]).ok();
            self.orphans = true;
        }
        if self.orphans && !self.execs.is_any_starting() {
            let first = self.child.as_ref().map(|child| child.process.pid);
            let probe = self.probe.as_ref().and_then(|probe| i32::try_from(probe.child.id()).ok());
            let keep: Vec<i32> = first.into_iter().chain(probe).chain(self.execs.pids()).collect();
            self.orphans = !child::reap_orphans(&keep);
        }
    }

    /// Appends an event of the container to the events file.
    fn event(&self, action: &str, more: &[(&'static str, String)]) {
        let mut attributes = self.plan.labels.clone();
        attributes.insert("name".into(), self.plan.name.clone());
        attributes.insert("image".into(), self.plan.image.clone());
        attributes.extend(more.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
        let event = crate::event::Event {
            version: crate::event::VERSION,
            time: now(),
            kind: "container".into(),
            action: action.into(),
            id: self.plan.id.clone(),
            attributes,
        };
        // Ignore errors, because a failure to write the event log must not affect the container.
        events::append(&self.plan.events, &event).ok();
    }
}
