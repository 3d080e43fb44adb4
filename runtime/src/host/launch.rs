//! Creates a container from a bundle, for `create` and `run`.
//!
//! Validation and planning finish before anything on the host changes. A later failure rolls back
//! all changes. After a crash, the stored record lets `delete --force` clean up.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use oci::ContainerId;
use oci::spec::{LinuxResources, Spec, Status};

use super::cgroup::resctrl::{self, Group};
use super::cgroup::{self, Cgroup, CgroupMount, Layout, Manager};
use super::probe::{self, Rootless};
use super::procfs::{Procfs, real_path};
use super::stage::become_process;
use super::stage::init::{self, Init};
use super::stage::parent::{self, Service, Spawned};
use super::state::{Directory, NOTIFY_SOCKET, Record, Root, VERSION, state_of};
use super::{console, delete, net_device, notify};
use crate::container::Container;
use crate::error::{During, Error, Result};
use crate::facts::HostFacts;
use crate::host::handshake::{self, Channel, FromChild, ToChild};
use crate::namespaces::{Kind, linux_of, outside};
use crate::plan::{self, Options, Plan};
use crate::trace::Trace;

/// The parameters of a `create` or `run` command.
#[derive(Debug, Clone)]
pub struct Request {
    /// The state directory.
    pub root: Root,
    pub id: ContainerId,
    /// The absolute path of the bundle.
    pub bundle: PathBuf,
    /// The socket that receives the terminal master.
    pub console_socket: Option<PathBuf>,
    /// The socket that receives a pidfd for the init process.
    pub pidfd_socket: Option<PathBuf>,
    /// The file to write the pid to.
    pub pid_file: Option<PathBuf>,
    pub options: Options,
    /// Number of descriptors that the program inherits in addition to stdio and `LISTEN_FDS`.
    pub preserve_fds: u32,
    /// The host's sd_notify socket (`NOTIFY_SOCKET`).
    pub notify: Option<String>,
    pub rootless: Rootless,
    pub cgroup_manager: Manager,
    /// The sink for debug messages about each setup phase.
    pub trace: Trace,
}

/// A validated bundle together with its computed setup steps, ready for [`launch()`].
#[derive(Debug)]
pub struct Prepared {
    pub container: Container,
    /// The raw contents of `config.json`.
    pub config: Vec<u8>,
    pub facts: HostFacts,
    pub plan: Plan,
    /// The planned cgroup, not yet created.
    pub(super) cgroup: Cgroup,
    /// The cgroup mounts that this process sees.
    mounts: Vec<CgroupMount>,
    procfs: Procfs,
}

impl Prepared {
    /// Returns true if the annotation `shoal.transient` is `true`. SIGTERM to a foreground `run`
    /// kills such a container, and its `config.json` is stored only if hooks need it.
    pub fn is_transient(&self) -> bool {
        self.container.spec.annotations.get("shoal.transient").is_some_and(|value| value == "true")
    }
}

/// A container whose init process is ready to execute its program.
#[derive(Debug)]
pub struct Launched {
    /// The locked state directory.
    pub directory: Directory,
    pub record: Record,
    /// The init process.
    pub spawned: Spawned,
    /// Warnings about parts of the configuration that could not be applied.
    pub warnings: Vec<String>,
    channel: Channel,
    /// True if the init process executes its program without waiting for a start message.
    starts_at_once: bool,
}

/// Maximum size of `config.json`, to bound memory use on hostile input.
const CONFIG_LEN_MAX: u64 = 16 << 20;

/// Reads and validates a bundle and computes its setup steps, without changing anything on the
/// host.
pub fn prepare(request: &Request) -> Result<Prepared> {
    let (mut container, config) = read_bundle(request)?;
    container.rootfs =
        real_path(&container.rootfs).during(|| format!("open the root file system {}", container.rootfs.display()))?;
    let procfs = Procfs::open()?;
    container.namespaces.hosts = probe::hosts(&procfs, &container.namespaces)?;
    let mut facts = probe::facts(&procfs, request.rootless)?;
    if request.notify.is_some() && container.namespaces.has(Kind::Mount) {
        let directory = std::path::absolute(request.root.path().join(request.id.as_str()));
        let directory = directory.during(|| "find the directory of the notification socket")?;
        facts.notify_socket = Some(notify::folder(&directory).display().to_string());
    }
    let plan = plan::plan(&container, &facts, request.options)?;
    let (cgroup, mounts) = plan_cgroup(&container, &facts, request.cgroup_manager)?;
    Ok(Prepared { container, config, facts, plan, cgroup, mounts, procfs })
}

/// Reads and validates `config.json`. Also returns its raw contents.
fn read_bundle(request: &Request) -> Result<(Container, Vec<u8>)> {
    let path = request.bundle.join("config.json");
    request.trace.say(|| format!("read {}", path.display()));
    let config = match std::fs::File::open(&path) {
        Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => {
            return Err(Error::state(format!("JSON specification file {} not found", path.display())));
        }
        file => {
            let operation = || format!("read {}", path.display());
            let mut text = Vec::with_capacity(16 * 1024);
            let mut file = std::io::Read::take(file.during(operation)?, CONFIG_LEN_MAX + 1);
            std::io::Read::read_to_end(&mut file, &mut text).during(operation)?;
            text
        }
    };
    if config.len() as u64 > CONFIG_LEN_MAX {
        return Err(Error::refusal("config.json", format!("is larger than {CONFIG_LEN_MAX} bytes")));
    }
    let spec = Spec::parse(&config).map_err(|error| Error::Refusal {
        field: format!("config.json: {}", error.place),
        reason: error.cause.to_string(),
    })?;
    Ok((Container::accept(request.id.clone(), &request.bundle, spec)?, config))
}

fn plan_cgroup(container: &Container, facts: &HostFacts, manager: Manager) -> Result<(Cgroup, Vec<CgroupMount>)> {
    let linux = container.spec.linux.as_ref();
    let annotations: Vec<(String, String)> = container.spec.annotations.clone().into_iter().collect();
    let namespaces = &container.namespaces;
    // If the container gets both a new user namespace and a new cgroup namespace, make its root
    // user the owner of its cgroup. The container can then manage its own sub-cgroups.
    let own = namespaces.creates(Kind::User) && namespaces.creates(Kind::Cgroup);
    let owner = own.then(|| outside(&namespaces.uid_mappings, 0)).flatten();
    let request = cgroup::Request {
        cgroups_path: linux.and_then(|linux| linux.cgroups_path.as_deref()),
        id: container.id.as_str(),
        manager,
        rootless: facts.rootless,
        resources: linux.and_then(|linux| linux.resources.as_ref()),
        annotations: &annotations,
        owner,
    };
    let (layout, mounts) = Layout::read()?;
    Ok((Cgroup::plan(&request, &layout)?, mounts))
}

/// Creates the container. Its init process then waits for the `start` command if `wait_for_start`
/// is set. Otherwise the caller must call [`Launched::start`].
pub fn launch(
    request: &Request,
    prepared: &Prepared,
    console: Option<OwnedFd>,
    wait_for_start: bool,
) -> Result<Launched> {
    let console = console_for(prepared.plan.process.terminal, request.console_socket.as_deref(), console)?;
    let at_once = !wait_for_start && console.is_none() && can_exec_immediately(request, prepared);
    let directory = request.root.create(&request.id)?;
    let mut record = record_of(prepared);
    record.notify = request.notify.clone().filter(|_| prepared.facts.notify_socket.is_some());
    let mut warnings = Vec::new();
    let start = if wait_for_start { Start::ByCommand } else { Start::ByUs { at_once } };
    let made = build(request, prepared, console, start, &directory, &mut record, &mut warnings);
    match made {
        Ok((spawned, channel)) => {
            Ok(Launched { directory, record, spawned, warnings, channel, starts_at_once: at_once })
        }
        Err(error) => {
            // Roll back the partly created container. Ignore a rollback error, because the creation
            // error is the one to report. `delete --force` can remove whatever is left.
            let _ = delete::roll_back(directory, &record);
            Err(error)
        }
    }
}

/// Returns the socket over which the container sends its pseudoterminal master. This is a
/// connection to `--console-socket` if given. Otherwise it is `relay`, the runtime's own socket in
/// foreground mode. Returns `None` if the process has no terminal.
pub fn console_for(terminal: bool, socket: Option<&Path>, relay: Option<OwnedFd>) -> Result<Option<OwnedFd>> {
    match (terminal, socket, relay) {
        (true, Some(path), _) => console::connect(path, "the console socket").map(Some),
        (true, None, Some(relay)) => Ok(Some(relay)),
        (true, None, None) => {
            Err(Error::state("cannot allocate tty if runtime will detach without setting console socket"))
        }
        (false, Some(_), _) => {
            Err(Error::state("cannot use console socket if runtime will not detach or allocate tty"))
        }
        (false, None, _) => Ok(None),
    }
}

pub(super) fn record_of(prepared: &Prepared) -> Record {
    let spec = &prepared.container.spec;
    let has = |list: fn(&oci::spec::Hooks) -> &Vec<oci::spec::Hook>| {
        spec.hooks.as_ref().is_some_and(|hooks| !list(hooks).is_empty())
    };
    Record {
        version: VERSION,
        id: prepared.container.id.to_string(),
        oci_version: spec.oci_version.clone(),
        bundle: prepared.container.bundle.display().to_string(),
        rootfs: prepared.container.rootfs.display().to_string(),
        created: text::time::timestamp(kernel::time::now()).to_string(),
        owner: prepared.facts.euid,
        annotations: spec.annotations.clone(),
        own_pids: prepared.plan.namespaces.creates(Kind::Pid),
        poststart: has(|hooks| &hooks.poststart),
        poststop: has(|hooks| &hooks.poststop),
        ..Record::default()
    }
}

fn build(
    request: &Request,
    prepared: &Prepared,
    console: Option<OwnedFd>,
    start: Start,
    directory: &Directory,
    record: &mut Record,
    warnings: &mut Vec<String>,
) -> Result<(Spawned, Channel)> {
    let Prepared { container, config, facts, plan, procfs, .. } = prepared;
    let mut cgroup = prepared.cgroup.clone();
    let trace = &request.trace;
    // The environment of a transient container may hold secrets, which must not reach a disk.
    if !prepared.is_transient() || record.poststart || record.poststop {
        directory.save_config(config)?;
    }
    // Record the cgroup before creating it, so that it can be cleaned up after a crash.
    record.cgroup = Some(cgroup.planned_state());
    directory.save_planned(record)?;
    trace.say(|| format!("create the cgroup {}", cgroup_path(&cgroup)));
    if let Err(refused) = cgroup.create() {
        // Clear the cgroup from the record so that rollback does not touch it. `cgroup.create()`
        // has already removed the directories that it created, and any others belong to someone
        // else.
        record.cgroup = None;
        return Err(refused.into());
    }
    record.cgroup = Some(cgroup.state());
    let unlimited = LinuxResources::default();
    let resources = linux_of(&container.spec).resources.as_ref().unwrap_or(&unlimited);
    let early = request.cgroup_manager != Manager::Systemd;
    if early {
        warnings.extend(cgroup.apply(resources)?);
    }
    let entry = cgroup.entry();
    let joins_itself = entry.as_ref().is_some_and(|entry| entry.unified.is_none());
    let cgroup::Entry { unified: place, tasks } = entry.unwrap_or_default();
    trace.say(|| {
        let words = |kinds: &[Kind]| kinds.iter().map(|kind| kind.word()).collect::<Vec<_>>().join(", ");
        format!("create the init process with new namespaces: {}", words(&plan.namespaces.create))
    });
    let joins = parent::open_joins(&plan.namespaces)?;
    let listener = if start == Start::ByCommand { Some(super::start::listen(directory)?) } else { None };
    let (ours, theirs) = handshake::pair()?;
    let (mut env, preserved) = passed(request.preserve_fds)?;
    if record.notify.is_some() {
        notify::make(directory)?;
        env.push(format!("NOTIFY_SOCKET={}/{}", plan::NOTIFY_FOLDER, NOTIFY_SOCKET));
    }
    let state = state_of(record, Status::Creating);
    parent::hide_children(facts.euid)?;
    let sources = super::source::open(plan, facts, &container.rootfs, procfs)?;
    let root = super::source::root(plan, facts, &container.rootfs)?;
    let listener: Option<OwnedFd> = listener.map(Into::into);
    let mut ends = Some((theirs, listener, console, root, sources, env, tasks));
    let conceal = || {
        become_process::describe(&plan.process, procfs)?;
        parent::hide()
    };
    let cgroup_fd = place.as_ref().map(AsFd::as_fd);
    let (spawned, placed) = parent::spawn(&plan.namespaces, joins, procfs, cgroup_fd, conceal, |joins| {
        let (channel, listener, console, root, sources, env, tasks) =
            ends.take().expect("only the child runs this, once");
        // In the child, close the inherited copies of the parent's setup socket and of the locked
        // state directory. If the parent died while they were open, the child would never see EOF
        // on the socket, and the container would stay locked.
        parent::close_parent_fds(&[ours.as_fd(), directory.as_fd()]);
        if let Some(place) = &place {
            parent::close_parent_fds(&[place.as_fd()]);
        }
        init::run(Init {
            container,
            plan,
            channel,
            procfs,
            hide: facts.euid != 0 && !plan.namespaces.has(Kind::User) && !facts.in_user_namespace,
            lends: facts.euid != 0 && start == Start::ByCommand,
            mounts: plan.namespaces.creates(Kind::Mount).then_some(&prepared.mounts),
            console,
            listener,
            joins,
            tasks,
            root,
            sources,
            state: state.clone(),
            env,
            preserved,
            starts_at_once: false,
            trace: trace.clone(),
        })
    })?;
    drop(ends);
    trace.say(|| format!("process {} was created; wait until it is set up", spawned.pid));
    record.pid = spawned.pid;
    record.start_time = kernel::process::ProcessId::of(spawned.pid).map_or(0, |init| init.start);
    let hooks = container.spec.hooks.clone().unwrap_or_default();
    let state = state_of(record, Status::Creating);
    let limits = &plan.process.rlimits;
    let service = Service {
        namespaces: &plan.namespaces,
        facts,
        procfs,
        hooks: &hooks,
        state: &state,
        steps: &plan.steps,
        limits,
        seccomp: plan.process.seccomp.as_ref(),
    };
    let enter = |record: &mut Record| -> Result<Vec<String>> {
        let devices = container.spec.linux.as_ref().map(|linux| &linux.net_devices);
        let mut devices: Vec<_> = devices.into_iter().flatten().collect();
        // A template must not take the fixed name of another device.
        devices.sort_by_key(|(_, device)| device.name.as_ref().is_some_and(|name| name.contains("%d")));
        for (name, device) in devices {
            let inside = device.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(name);
            let target = net_device::target(&plan.namespaces, procfs, spawned.pid)?;
            net_device::move_to(name, inside, &target, procfs)?;
        }
        if let Some(rdt) = container.spec.linux.as_ref().and_then(|linux| linux.intel_rdt.as_ref()) {
            let mount = resctrl::mount_point(&super::procfs::read_file("/proc/self/mountinfo")?);
            let class = Group::create(mount.as_deref(), container.id.as_str(), rdt)?;
            record.rdt = Some(class.clone());
            class.attach(spawned.pid)?;
        }
        if !placed && !joins_itself {
            let attached = cgroup.attach(spawned.pid);
            record.cgroup = Some(cgroup.state());
            attached?;
        }
        Ok(if early { Vec::new() } else { cgroup.apply(resources)? })
    };
    let at_once = start == Start::ByUs { at_once: true };
    let served =
        serve(&service, &ours, &spawned, plan, directory, record, at_once, enter).map(|more| warnings.extend(more));
    if let Err(error) = served {
        parent::discard(&spawned);
        return Err(error);
    }
    trace.say(|| format!("process {} is set up and waits for its start", spawned.pid));
    if let Some(path) = &request.pid_file {
        write_pid_file(path, spawned.pid)?;
    }
    if let Some(path) = &request.pidfd_socket {
        let socket = console::connect(path, "the pidfd socket")?;
        console::send_named(socket.as_fd(), b"pidfd", &spawned.pidfd)?;
    }
    Ok((spawned, ours))
}

fn cgroup_path(cgroup: &Cgroup) -> String {
    cgroup.paths().first().map_or_else(|| "of the caller".to_owned(), |(_, path)| path.display().to_string())
}

/// The event that makes the container's init process execute its program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Start {
    /// The init process waits until a separate `start` command is run.
    ByCommand,
    /// The current runtime process starts the container itself, as in `run`.
    ByUs {
        /// If true, init executes its program right after setup instead of waiting for a `Start`
        /// message.
        at_once: bool,
    },
}

/// Returns `true` if init can execute its program right after setup, without waiting for the
/// parent. This is possible only if the parent has no work to do in between, such as running hooks,
/// setting rlimits or writing a pid file.
fn can_exec_immediately(request: &Request, prepared: &Prepared) -> bool {
    let plan = &prepared.plan;
    let facts = &prepared.facts;
    let files = request.pid_file.is_none() && request.pidfd_socket.is_none() && request.notify.is_none();
    let hooks = prepared.container.spec.hooks.as_ref().is_some_and(|hooks| *hooks != oci::spec::Hooks::default());
    let is_in_user_namespace = plan.namespaces.has(Kind::User) || facts.rootless || facts.in_user_namespace;
    let notifies = plan.process.seccomp.as_ref().is_some_and(|seccomp| seccomp.filter.notify);
    files && !hooks && !is_in_user_namespace && !notifies && !plan.process.terminal
}

#[expect(clippy::too_many_arguments, reason = "the arguments need separate borrows")]
fn serve(
    service: &Service<'_>,
    channel: &Channel,
    spawned: &Spawned,
    plan: &Plan,
    directory: &Directory,
    record: &mut Record,
    at_once: bool,
    enter: impl FnOnce(&mut Record) -> Result<Vec<String>>,
) -> Result<Vec<String>> {
    service.map_ids(channel, spawned.pid, plan.process.oom_score_adj)?;
    let mut warnings = enter(record)?;
    // Save init's pid in `state.json`. If the runtime crashes before this point, init is not left
    // running: it sees EOF on its socket to the runtime and exits.
    directory.save(record)?;
    // Set `oom_score_adj` here only if the container has no user namespace. With a user namespace,
    // init is already non-dumpable and the file may no longer be writable. The value was therefore
    // set earlier, by `map_ids` or by the `conceal` callback.
    if let Some(adjustment) = plan.process.oom_score_adj.filter(|_| !plan.namespaces.has(Kind::User)) {
        service.procfs.write(&format!("{}/oom_score_adj", spawned.pid), &adjustment.to_string())?;
    }
    let placed = if at_once { ToChild::PlacedToStart(spawned.pid) } else { ToChild::Placed(spawned.pid) };
    channel.send(&placed).or_else(|error| explain(channel, error))?;
    warnings.extend(service.until_ready(channel, spawned.pid)?);
    Ok(warnings)
}

/// Picks the most useful error after sending to the child failed. Returns the setup error that the
/// child reported before it exited, if there is one. Otherwise returns the send error.
pub(super) fn explain(channel: &Channel, error: Error) -> Result<()> {
    match channel.receive() {
        Ok(Some(FromChild::Failed(reason))) => Err(reason),
        _ => Err(error),
    }
}

/// Returns the container's socket activation variables (sd_listen_fds(3)) and the total number of
/// extra descriptors to inherit. `LISTEN_FDS` counts only if `LISTEN_PID` is this process.
fn passed(preserve_fds: u32) -> Result<(Vec<String>, u32)> {
    let variable = |name: &str| std::env::var(name).ok();
    let ours = variable("LISTEN_PID").is_some_and(|pid| pid.parse() == Ok(std::process::id()));
    let listen: u32 = variable("LISTEN_FDS").filter(|_| ours).and_then(|count| count.parse().ok()).unwrap_or(0);
    let mut env = Vec::new();
    if listen > 0 {
        env.extend([format!("LISTEN_FDS={listen}"), "LISTEN_PID=1".to_owned()]);
        env.extend(variable("LISTEN_FDNAMES").map(|names| format!("LISTEN_FDNAMES={names}")));
    }
    let count = preserve_fds.saturating_add(listen);
    inherits(count)?;
    Ok((env, count))
}

/// Checks that the runtime's caller really passed `count` open descriptors, starting at 3. If one
/// were missing, a file that the runtime opened could have that number and leak into the container.
pub(super) fn inherits(count: u32) -> Result<()> {
    let missing = (3..).zip(0..count).map(|(fd, _)| fd).find(|fd| !super::sys::process::is_inherited(*fd));
    match missing {
        None => Ok(()),
        Some(fd) => Err(Error::refusal(
            "--preserve-fds",
            format!("descriptor {fd} of {count} to preserve (LISTEN_FDS counts too) is not open"),
        )),
    }
}

/// Writes the pid file atomically. An existing symlink is replaced instead of followed, because
/// other users may be able to write to the directory.
pub fn write_pid_file(path: &Path, pid: i32) -> Result<()> {
    kernel::file::replace_unsynced(path, pid.to_string().as_bytes(), kernel::file::Unsynced::UntilReboot)
        .during(|| format!("write the pid file {}", path.display()))
}

impl Launched {
    /// Lets the init process execute its program, then runs the [`poststart`] hooks. Used by the
    /// `run` command.
    pub fn start(&self) -> Result<Vec<Error>> {
        if !self.starts_at_once {
            self.channel.send(&ToChild::Start)?;
        }
        parent::until_executed(&self.channel)?;
        super::start::poststart(&self.directory, &self.record)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    #[test]
    fn a_descriptor_of_the_runtime_is_not_preserved() {
        let own = std::fs::File::open("/dev/null").expect("it is there");
        assert!(super::inherits(0).is_ok());
        assert!(super::inherits(own.as_raw_fd().unsigned_abs() - 2).is_err());
    }

    #[test]
    fn a_pid_file_is_replaced_and_not_written_to() {
        let path = std::env::temp_dir().join(format!("shoal-pid-file-{}", std::process::id()));
        std::fs::write(&path, "marker").expect("writable");
        let old = std::fs::File::open(&path).expect("it is there");
        super::write_pid_file(&path, 7).expect("written");
        assert_eq!(std::io::read_to_string(old).expect("readable"), "marker");
        assert_eq!(std::fs::read_to_string(&path).expect("readable"), "7");
        std::fs::remove_file(&path).expect("ours");
    }
}
