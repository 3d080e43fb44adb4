//! Starts an additional process in a running container.
//!
//! The process enters the container's cgroup and joins its namespaces through the init process's
//! pidfd. It is non-dumpable until `execve`, so the container cannot inspect it (CVE-2016-9962). It
//! inherits only the intended descriptors (CVE-2024-21626).

use std::convert::Infallible;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::PathBuf;

use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use oci::ContainerId;
use oci::spec::{Hooks, Process as SpecProcess, Status};

use super::cgroup::{Cgroup, Entry, TaskFiles};
use super::launch::write_pid_file;
use super::procfs::Procfs;
use super::root_dir::RootDir;
use super::stage::become_process;
use super::stage::parent::{self, Join, Service, Spawned};
use super::state::{self, Record, Root};
use super::sys::clone::{pidfd_open, setns};
use super::sys::process as sys;
use super::sys::schedule;
use super::{console, launch, probe, start};
use crate::error::{During, Error, Result};
use crate::facts::HostFacts;
use crate::host::handshake::{self, Channel, FromChild, ToChild};
use crate::namespaces::{Kind, Namespaces};
use crate::plan::exec::Changes;
use crate::plan::process::{self, Process};

/// The source of the process configuration for `exec`.
#[derive(Debug, Clone)]
pub enum ProcessSource {
    /// The process configuration comes from the file given with `--process`. Some settings that the
    /// file omits are taken from the container's own process.
    Whole {
        process: Box<SpecProcess>,
        /// The file's `noNewPrivileges` value, if present.
        no_new_privileges: Option<bool>,
    },
    /// The container's own process configuration, with command-line overrides.
    Changed(Changes),
}

/// The parameters of an `exec` command.
#[derive(Debug, Clone)]
pub struct Request {
    /// The state directory.
    pub root: Root,
    pub id: ContainerId,
    pub what: ProcessSource,
    /// The socket that receives the terminal master.
    pub console_socket: Option<PathBuf>,
    /// The socket that receives a pidfd for the process.
    pub pidfd_socket: Option<PathBuf>,
    /// The file to write the pid to.
    pub pid_file: Option<PathBuf>,
    /// Number of extra descriptors, starting at 3, that the program inherits.
    pub preserve_fds: u32,
    /// The sub-cgroup to run in (`--cgroup`).
    pub cgroup: Option<String>,
    /// Allow `exec` in a paused container.
    pub ignore_paused: bool,
}

/// A validated `exec` request, ready for [`launch()`].
#[derive(Debug)]
pub struct Prepared {
    pub process: Process,
    /// Non-fatal problems found in the configuration.
    pub warnings: Vec<String>,
    namespaces: Namespaces,
    record: Record,
    first: OwnedFd,
    /// Namespace descriptors sent by the init process of a container that is created but not yet
    /// started. Until it starts, init is non-dumpable, so a non-root user cannot open its
    /// namespaces through procfs.
    lent: Vec<(Kind, OwnedFd)>,
    procfs: Procfs,
}

/// A process that is ready to execute its program.
#[derive(Debug)]
pub struct Launched {
    pub spawned: Spawned,
    /// Warnings about parts of the configuration that could not be applied.
    pub warnings: Vec<String>,
    channel: Channel,
}

impl Launched {
    /// Tells the new process to execute its program and waits until it has.
    ///
    /// On failure, this function kills and reaps the process. Otherwise the container engine would
    /// inherit it as a zombie, and a zombie keeps the container from finishing its exit. An engine
    /// that waits for the container before reaping the zombie would then deadlock.
    pub fn start(&self) -> Result<()> {
        let executed = self.channel.send(&ToChild::Start).and_then(|()| parent::until_executed(&self.channel));
        executed.inspect_err(|_| parent::discard(&self.spawned))
    }
}

/// Checks the container's status and compiles the process configuration.
pub fn prepare(request: &Request) -> Result<Prepared> {
    let directory = request.root.open(&request.id)?;
    let record = directory.record()?;
    let status = state::status(&request.root, &record);
    match status {
        Status::Stopped | Status::Creating => return Err(Error::state("cannot exec in a stopped container")),
        Status::Paused if !request.ignore_paused => {
            return Err(Error::state("cannot exec in a paused container (use --ignore-paused to override)"));
        }
        _ => {}
    }
    let first = pidfd_open(record.pid).during(|| "open the container's init process")?;
    if !state::is_alive(&record) {
        return Err(Error::state("cannot exec in a stopped container"));
    }
    let spec = directory.config()?;
    let namespaces = Namespaces::accept(&spec)?;
    let linux = spec.linux.unwrap_or_default();
    let mut warnings = Vec::new();
    let base = spec.process.unwrap_or_default();
    let wanted = match &request.what {
        ProcessSource::Whole { process, no_new_privileges } => {
            crate::plan::exec::complete((**process).clone(), *no_new_privileges, &base)
        }
        ProcessSource::Changed(changes) => changes.clone().apply(&base)?,
    };
    let process = process::compile(&wanted, &mut warnings)?.with_linux(&linux, true)?;
    let process = process.with_annotations(&spec.annotations)?;
    let lent = if status == Status::Created && probe::effective_uid() != 0 {
        start::borrow_namespaces(&directory, &namespaces)?
    } else {
        Vec::new()
    };
    Ok(Prepared { process, warnings, namespaces, record, first, lent, procfs: Procfs::open()? })
}

/// Creates the process, which then waits for [`Launched::start`].
pub fn launch(request: &Request, prepared: &Prepared, relay: Option<OwnedFd>) -> Result<Launched> {
    // In a PID namespace whose init exits, `fork` fails with ENOMEM and new processes are killed.
    // Both look like a lack of memory.
    create_process(request, prepared, relay).map_err(|error| match state::init_process(&prepared.record).is_ending() {
        true => Error::state("cannot exec in a stopped container"),
        false => error,
    })
}

fn create_process(request: &Request, prepared: &Prepared, relay: Option<OwnedFd>) -> Result<Launched> {
    let console = launch::console_for(prepared.process.terminal, request.console_socket.as_deref(), relay)?;
    let cgroup = prepared.record.cgroup.as_ref().map(Cgroup::open).transpose()?;
    // In a paused container, the process would freeze before it has joined all hierarchies.
    let entry = cgroup.as_ref().filter(|_| request.cgroup.is_none() && !request.ignore_paused).and_then(Cgroup::entry);
    let joins_itself = entry.as_ref().is_some_and(|entry| entry.unified.is_none());
    let Entry { unified: place, tasks } = entry.unwrap_or_default();
    let (ours, theirs) = handshake::pair()?;
    let kinds = Kind::all().filter(|kind| prepared.namespaces.has(*kind)).fold(0, |kinds, kind| kinds | kind.flag());
    let join =
        Join { target: prepared.first.as_fd(), kinds, lent: &prepared.lent, cgroup: place.as_ref().map(AsFd::as_fd) };
    // Check that the caller really passed the `--preserve-fds` descriptors. Unlike the init
    // process, an `exec` process gets nothing from `LISTEN_FDS` or `NOTIFY_SOCKET`.
    launch::inherits(request.preserve_fds)?;
    let mut ends = Some((theirs, console, tasks));
    // Write the OOM score and security label to `/proc/self` first, and only then become
    // non-dumpable. The procfs files of a non-dumpable process belong to the host's root, so the
    // writes could fail afterwards. Child processes inherit both settings.
    let conceal = || {
        become_process::describe(&prepared.process, &prepared.procfs)?;
        parent::hide()
    };
    let (spawned, placed) = parent::spawn_into(&join, conceal, |left| {
        let (channel, console, tasks) = ends.take().expect("only the child runs this, once");
        // In the child, close the inherited copy of the parent's end of the setup socket. While
        // that copy is open, the child would not see EOF if the parent dies.
        parent::close_parent_fds(&[ours.as_fd()]);
        let mut joiner =
            Joiner { prepared, channel, console, tasks, preserved: request.preserve_fds, id: request.id.as_str() };
        let code = joiner.run(left);
        // Do not drop `joiner`. `close_host_fds` may already have closed descriptors that it owns,
        // and dropping it would close them a second time.
        std::mem::forget(joiner);
        code
    })?;
    drop(ends);
    let served = (|| {
        if let Some(cgroup) = cgroup.filter(|_| !placed && !joins_itself) {
            cgroup.add_process(spawned.pid, request.cgroup.as_deref())?;
        }
        ours.send(&ToChild::Placed(spawned.pid)).or_else(|error| launch::explain(&ours, error))?;
        let service = Service {
            namespaces: &prepared.namespaces,
            facts: &HostFacts::default(),
            procfs: &prepared.procfs,
            hooks: &Hooks::default(),
            state: &state::state_of(&prepared.record, Status::Running),
            seccomp: prepared.process.seccomp.as_ref(),
            steps: &[],
            limits: &prepared.process.rlimits,
        };
        let warnings = service.until_ready(&ours, spawned.pid)?;
        if let Some(path) = &request.pid_file {
            write_pid_file(path, spawned.pid)?;
        }
        if let Some(path) = &request.pidfd_socket {
            console::send_named(console::connect(path, "the pidfd socket")?.as_fd(), b"pidfd", &spawned.pidfd)?;
        }
        Ok(warnings)
    })();
    match served {
        Ok(warnings) => Ok(Launched { spawned, warnings, channel: ours }),
        Err(error) => {
            parent::discard(&spawned);
            Err(error)
        }
    }
}

/// The state of the `exec` child while it joins the container.
struct Joiner<'a> {
    prepared: &'a Prepared,
    channel: Channel,
    console: Option<OwnedFd>,
    tasks: TaskFiles,
    preserved: u32,
    id: &'a str,
}

impl Joiner<'_> {
    /// Joins the container and executes the program. Returns an exit code only on failure.
    ///
    /// `left` holds the `CLONE_NEW*` flags of the namespaces that still have to be joined. If an
    /// earlier setup step failed, it holds that error, which is then sent to the parent.
    fn run(&mut self, left: Result<u64>) -> i32 {
        match left.and_then(|left| self.join_and_execute(left)) {
            Ok(never) => match never {},
            Err(error) => {
                // Send the error to the parent process. Ignore a failure to send, because it means
                // that the parent has exited and nobody is left to tell.
                let _ = self.channel.send(&FromChild::Failed(error));
                1
            }
        }
    }

    fn join_and_execute(&mut self, left: u64) -> Result<Infallible> {
        let process = &self.prepared.process;
        let procfs = &self.prepared.procfs;
        sys::set_umask(0);
        nix::unistd::setsid().during(|| "start a session")?;
        if let Some(mask) = &process.affinity.0 {
            schedule::set_affinity(mask).during(|| "set the CPU affinity (initial)")?;
        }
        // Enter the container's cgroups now, so that its limits apply to all following steps. If
        // `tasks` is empty, the parent has already placed this process.
        self.channel.expect(|message| matches!(message, ToChild::Placed(_)).then_some(()))?;
        std::mem::take(&mut self.tasks).join()?;
        match &process.affinity.1 {
            Some(mask) => schedule::set_affinity(mask).during(|| "set the CPU affinity (final)")?,
            None => schedule::reset_affinity(),
        }
        // Set rlimits and scheduling attributes before joining the container's remaining
        // namespaces. These calls may need host privileges, which the process still has at this
        // point.
        become_process::set_limits(process, &self.channel)?;
        become_process::prepare(process)?;
        become_process::reset_signals(procfs)?;
        if left != 0 {
            setns(self.prepared.first.as_fd(), left).during(|| "join the container's namespaces")?;
        }
        if self.prepared.namespaces.has(Kind::User) {
            sys::setresgid(0).during(|| "become group 0 of the user namespace")?;
            sys::setresuid(0).during(|| "become user 0 of the user namespace")?;
            // Become non-dumpable again, because changing the uid resets the dumpable flag to the
            // value of `fs.suid_dumpable`.
            parent::hide()?;
        }
        if !self.prepared.namespaces.has(Kind::Mount) {
            nix::unistd::chroot(self.prepared.record.rootfs.as_str()).during(|| "enter the root file system")?;
            nix::unistd::chdir("/").during(|| "enter /")?;
        }
        if process.terminal {
            self.take_terminal()?;
        }
        let streams = super::stage::streams::own_null(procfs)?;
        become_process::join_keyring(process, self.id)?;
        become_process::close_host_fds(self.preserved, &[self.channel.as_fd().as_raw_fd()])?;
        let program = become_process::become_user_in(process, &self.channel, &streams)?;
        let env = become_process::environment(process, &[]);
        become_process::finish(process, &self.channel)?;
        self.channel.send(&FromChild::Ready)?;
        self.channel.expect(|message| matches!(message, ToChild::Start).then_some(()))?;
        become_process::execute(process, &program, &env)
    }

    fn take_terminal(&mut self) -> Result<()> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let root = nix::fcntl::open("/", flags, Mode::empty()).during(|| "open the container's root")?;
        let (master, other) = console::open(&RootDir::new(root))?;
        let socket = self.console.take().ok_or_else(|| Error::Bug { what: "a terminal without a socket".into() })?;
        console::take(other.as_fd(), self.prepared.process.console_size)?;
        console::send(socket.as_fd(), &master)
    }
}
