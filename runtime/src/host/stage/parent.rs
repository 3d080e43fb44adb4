//! The parent's side of container setup: clones the child into its namespaces and serves its
//! requests until it is ready.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use oci::spec::{ContainerProcessState, Hooks, OCI_VERSION, State};

use super::super::procfs::Procfs;
use super::super::sys::clone::{Side, clone3, exit_now, pidfd_open, setns, unshare};
use super::super::{console, hooks, idmap, source, unsupported};
use crate::error::{During, Error, Result};
use crate::facts::HostFacts;
use crate::host::handshake::{Channel, FromChild, ToChild};
use crate::namespaces::{Kind, Namespaces};
use crate::plan::process::Seccomp;
use crate::plan::{Step, capabilities, rlimits};

/// The namespaces that are created with unshare(2) after `clone` instead of by `clone` itself. A
/// cgroup namespace must be created after the process has joined its cgroup. A time namespace must
/// have its clock offsets written before any process enters it.
const LATER: [Kind; 2] = [Kind::Cgroup, Kind::Time];

/// A newly spawned child process.
#[derive(Debug)]
pub struct Spawned {
    /// The pid in the parent's pid namespace.
    pub pid: i32,
    pub pidfd: OwnedFd,
}

/// Opens the namespaces to join, in order.
pub fn open_joins(namespaces: &Namespaces) -> Result<Vec<(Kind, OwnedFd)>> {
    let open = |(kind, path): &(Kind, String)| {
        let flags = nix::fcntl::OFlag::O_RDONLY | nix::fcntl::OFlag::O_CLOEXEC;
        let fd = nix::fcntl::open(path.as_str(), flags, nix::sys::stat::Mode::empty())
            .during(|| format!("open the {} namespace {path}", kind.word()))?;
        Ok((*kind, fd))
    };
    namespaces.join.iter().map(open).collect()
}

/// If running as root, makes this process non-dumpable. Its children inherit that, so the container
/// cannot inspect them or their host descriptors before `execve` (CVE-2016-9962).
///
/// For a non-root user this function does nothing. The parent still has to write the child's
/// `uid_map`, and only root can do that for a non-dumpable child. In that case the child calls
/// [`hide`] itself as early as possible.
pub fn hide_children(euid: u32) -> Result<()> {
    if euid == 0 { hide() } else { Ok(()) }
}

/// Makes this process non-dumpable, so that the container cannot reach its root directory,
/// descriptors or memory.
pub fn hide() -> Result<()> {
    nix::sys::prctl::set_dumpable(false).during(|| "clear the dumpable flag")
}

/// Spawns the container's init process and runs the closure `child` in it. Also returns `true` if
/// the process was created directly in `cgroup`.
///
/// `child` receives the existing namespaces that it still has to join. A process cannot move itself
/// into a pid namespace, and in a new user namespace it lacks the privilege to join outside
/// namespaces. The parent therefore enters such namespaces before the clone and leaves them
/// afterwards.
///
/// Some configurations need an intermediate process. It calls `conceal` before it joins a user
/// namespace. That callback must finish all procfs writes and make the process non-dumpable, so
/// that root in the namespace cannot reach the host's files through `/proc/PID/root`.
pub fn spawn(
    namespaces: &Namespaces,
    joins: Vec<(Kind, OwnedFd)>,
    procfs: &Procfs,
    cgroup: Option<BorrowedFd<'_>>,
    conceal: impl FnOnce() -> Result<()>,
    child: impl FnOnce(Vec<(Kind, OwnedFd)>) -> i32,
) -> Result<(Spawned, bool)> {
    let around =
        |kind: Kind| kind == Kind::Pid || namespaces.creates(Kind::User) && !matches!(kind, Kind::Mount | Kind::User);
    let own: Vec<_> = joins
        .iter()
        .filter(|(kind, _)| around(*kind))
        .map(|(kind, _)| Ok((*kind, procfs.namespace("self", kind.proc_name())?)))
        .collect::<Result<_>>()?;
    // Normally this process enters some of the container's namespaces, clones the child, and then
    // returns to its original namespaces. Check that returning will be permitted, by calling
    // setns(2) on the namespaces that this process is already in. If the check fails, leave the
    // entering and cloning to a short-lived intermediate process.
    let returns = own.iter().all(|(kind, fd)| setns(fd.as_fd(), kind.flag()) != Err(Errno::EPERM));
    if namespaces.intermediate() || !returns {
        let spawn_child = || {
            let time = namespaces.creates(Kind::Time).then(|| time_offsets(procfs)).transpose()?;
            conceal()?;
            join(&joins)?;
            if let Some(file) = time {
                make_time(&file, namespaces)?;
            }
            let flags = flags(namespaces);
            let lacking = |errno| unsupported::namespaces(errno, flags, "create the container's process");
            clone3(flags, None, true).map_err(lacking)
        };
        return through_intermediate(cgroup, spawn_child, || child(Vec::new()));
    }
    let (outer, inner): (Vec<_>, Vec<_>) = joins.into_iter().partition(|(kind, _)| around(*kind));
    outer.iter().try_for_each(enter)?;
    let (side, placed) = clone_child(flags(namespaces), cgroup);
    if matches!(side, Ok(Side::Child)) {
        exit_now(child(inner));
    }
    for (kind, fd) in &own {
        setns(fd.as_fd(), kind.flag()).during(|| format!("leave the {} namespace", kind.word()))?;
    }
    match side? {
        Side::Parent { pid, pidfd } => Ok((Spawned { pid, pidfd }, placed)),
        Side::Child => Err(Error::Bug { what: "the child reached the parent's code".into() }),
    }
}

pub(super) fn enter((kind, fd): &(Kind, OwnedFd)) -> Result<()> {
    setns(fd.as_fd(), kind.flag()).during(|| format!("join the {} namespace", kind.word()))
}

/// Joins all given namespaces. The non-user namespaces are tried first, while this process still
/// has its original capabilities. Any that fail are retried after joining the user namespace,
/// because that may grant the missing capabilities.
fn join(joins: &[(Kind, OwnedFd)]) -> Result<()> {
    let (user, mut left): (Vec<_>, Vec<_>) = joins.iter().partition(|(kind, _)| *kind == Kind::User);
    left.retain(|one| enter(one).is_err());
    user.into_iter().chain(left).try_for_each(enter)
}

/// Opens this process's `timens_offsets` file for writing.
pub fn time_offsets(procfs: &Procfs) -> Result<OwnedFd> {
    procfs.to_write("self/timens_offsets").map_err(|errno| match errno {
        Errno::ENOENT => unsupported::namespaces(Errno::EINVAL, Kind::Time.flag(), "create a time namespace"),
        errno => Error::Failed { operation: "open /proc/self/timens_offsets".into(), errno: errno as i32 },
    })
}

/// Creates a time namespace for this process's children and sets its clock offsets. The kernel
/// accepts offsets only until the first process enters the namespace.
pub fn make_time(offsets: &OwnedFd, namespaces: &Namespaces) -> Result<()> {
    unshare(Kind::Time.flag())
        .map_err(|errno| unsupported::namespaces(errno, Kind::Time.flag(), "create a time namespace"))?;
    let lines = namespaces.time_offsets.concat();
    if !lines.is_empty() {
        let written = nix::unistd::write(offsets, lines.as_bytes());
        written.during(|| format!("write {:?} to /proc/self/timens_offsets", lines.trim_end()))?;
    }
    Ok(())
}

/// Clones a process, using `CLONE_INTO_CGROUP` if possible. The second return value is `true` if
/// the process was created in `cgroup`, and `false` if the caller still has to move it there.
fn clone_child(flags: u64, cgroup: Option<BorrowedFd<'_>>) -> (Result<Side>, bool) {
    let plain = || {
        let lacking = |errno| unsupported::namespaces(errno, flags, "create the container's process");
        clone3(flags, None, false).map_err(lacking)
    };
    let Some(cgroup) = cgroup else { return (plain(), false) };
    match clone3(flags, Some(cgroup), false) {
        // CLONE_INTO_CGROUP can fail on old kernels and for threaded or delegated cgroups. Clone
        // normally and let the caller move the process.
        Err(
            Errno::EBUSY
            | Errno::EACCES
            | Errno::ENOENT
            | Errno::ENOSYS
            | Errno::EPERM
            | Errno::EOPNOTSUPP
            | Errno::E2BIG
            // EAGAIN occurs if `pids.max` is reached. The limit prevents creating a process in the
            // cgroup, but not moving an existing process into it.
            | Errno::EAGAIN,
        ) => (plain(), false),
        side => (side.map_err(|errno| unsupported::namespaces(errno, flags, "create the container's process")), true),
    }
}

/// Sets a resource limit of the child, using the parent's privileges.
fn set_limit(pid: i32, limit: &rlimits::Limit) -> Result<()> {
    super::super::sys::process::set_limit(pid, limit.resource, limit.soft, limit.hard)
        .during(|| rlimits::describe(limit))
}

fn flags(namespaces: &Namespaces) -> u64 {
    namespaces.create.iter().filter(|kind| !LATER.contains(kind)).fold(0, |flags, kind| flags | kind.flag())
}

/// Spawns the container's process from a short-lived intermediate process, so that the runtime
/// itself stays in its own namespaces. The intermediate process calls `spawn_child`, which joins
/// the namespaces and clones with `CLONE_PARENT` to make the runtime the parent.
fn through_intermediate(
    cgroup: Option<BorrowedFd<'_>>,
    spawn_child: impl FnOnce() -> Result<Side>,
    child: impl FnOnce() -> i32,
) -> Result<(Spawned, bool)> {
    let (to_parent, from_intermediate) = crate::host::handshake::pair()?;
    let (side, placed) = clone_child(0, cgroup);
    let intermediate = match side? {
        Side::Child => {
            drop(from_intermediate);
            let code = match spawn_child() {
                Ok(Side::Child) => {
                    drop(to_parent);
                    child()
                }
                Ok(Side::Parent { pid, .. }) => i32::from(to_parent.send(&FromChild::Born(pid)).is_err()),
                Err(error) => {
                    // Send the error to the parent process. Ignore a failure to send, because it
                    // means that the parent has exited and nobody is left to tell.
                    let _ = to_parent.send(&FromChild::Failed(error));
                    1
                }
            };
            exit_now(code)
        }
        Side::Parent { pid, .. } => pid,
    };
    drop(to_parent);
    let answer = from_intermediate.receive()?;
    let _ = nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(intermediate), None);
    match answer {
        Some(FromChild::Born(pid)) => {
            let pidfd = pidfd_open(pid).during(|| "open the new process")?;
            Ok((Spawned { pid, pidfd }, placed))
        }
        // The intermediate process took the last slot of `pids.max`. Try again outside the cgroup,
        // and let the caller move the new process there.
        Some(FromChild::Failed(Error::Failed { errno: libc::EAGAIN, .. })) if placed => {
            drop(from_intermediate);
            through_intermediate(None, spawn_child, child)
        }
        Some(FromChild::Failed(error)) => Err(error),
        _ => Err(Error::state("unable to start container process: the intermediate process exited")),
    }
}

/// The namespaces and cgroup that an `exec` process joins.
#[derive(Debug)]
pub struct Join<'a> {
    /// A pidfd for the container's init process.
    pub target: BorrowedFd<'a>,
    /// The `CLONE_NEW*` flags of the namespaces to join.
    pub kinds: u64,
    /// Descriptors of the container's namespaces, received from its init process. They are used if
    /// setns(2) on the pidfd `target` is not permitted.
    pub lent: &'a [(Kind, OwnedFd)],
    /// The container's cgroup, if `CLONE_INTO_CGROUP` can be used.
    pub cgroup: Option<BorrowedFd<'a>>,
}

/// Spawns a process for an existing container. `child` receives the flags of the namespaces that it
/// still has to join.
///
/// Joining a pid namespace only affects later children. If the container has no user namespace, the
/// calling process joins the pid namespace itself, so it must not spawn anything else afterwards.
/// If the container has a user namespace, an intermediate process joins all namespaces and then
/// forks the new process.
///
/// `conceal` must make the new process non-dumpable. It runs before any namespace other than the
/// pid namespace is joined, so that the container cannot reach host descriptors (CVE-2016-9962).
/// When running as root, the process is non-dumpable from the start.
pub fn spawn_into(
    join: &Join<'_>,
    conceal: impl FnOnce() -> Result<()>,
    child: impl FnOnce(Result<u64>) -> i32,
) -> Result<(Spawned, bool)> {
    hide_children(super::super::probe::effective_uid())?;
    let pid_kind = join.kinds & Kind::Pid.flag();
    if join.kinds & Kind::User.flag() != 0 {
        return through_intermediate(
            join.cgroup,
            || {
                conceal()?;
                match join.lent {
                    [] => setns(join.target, join.kinds).during(|| "join the container's namespaces")?,
                    lent => lent.iter().try_for_each(enter)?,
                }
                clone3(0, None, true).during(|| "create the process")
            },
            || child(Ok(0)),
        );
    }
    if pid_kind != 0 {
        setns(join.target, pid_kind).during(|| "join the container's pid namespace")?;
    }
    let (side, placed) = clone_child(0, join.cgroup);
    match side? {
        Side::Child => exit_now(child(conceal().map(|()| join.kinds & !pid_kind))),
        Side::Parent { pid, pidfd } => Ok((Spawned { pid, pidfd }, placed)),
    }
}

/// Closes the child's inherited copies of descriptors that only the parent needs.
///
/// The child must never drop the Rust values that own these descriptors. That would close them
/// twice, and would release the state directory lock that the parent still relies on.
pub fn close_parent_fds(fds: &[BorrowedFd<'_>]) {
    for fd in fds {
        // Ignore the result, because closing a descriptor that was inherited open cannot fail.
        let _ = nix::unistd::close(fd.as_raw_fd());
    }
}

/// Kills and reaps a child process.
pub fn discard(spawned: &Spawned) {
    // Ignore errors from the kill and the wait, because the process may already have exited.
    let _ = super::super::sys::clone::pidfd_send_signal(spawned.pidfd.as_fd(), libc::SIGKILL);
    let _ = nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(spawned.pid), None);
}

/// The data that the parent needs to serve the child's requests during setup.
#[derive(Debug)]
pub struct Service<'a> {
    pub namespaces: &'a Namespaces,
    pub facts: &'a HostFacts,
    /// The host's procfs.
    pub procfs: &'a Procfs,
    pub hooks: &'a Hooks,
    /// The state passed to hooks.
    pub state: &'a State,
    pub steps: &'a [Step],
    pub limits: &'a [rlimits::Limit],
    pub seccomp: Option<&'a Seccomp>,
}

impl Service<'_> {
    /// If the container has a new user namespace, waits for the child to request its uid and gid
    /// maps and writes them. Also writes `oom_score_adj` now, because only root can write that file
    /// once the child is non-dumpable.
    pub fn map_ids(&self, channel: &Channel, pid: i32, oom_score_adj: Option<i32>) -> Result<()> {
        if !self.namespaces.creates(Kind::User) {
            return Ok(());
        }
        match channel.receive()? {
            Some(FromChild::Unmapped) => {}
            Some(FromChild::Failed(error)) => return Err(error),
            _ => return Err(died(pid)),
        }
        idmap::write(self.procfs, pid, self.namespaces, self.facts)?;
        if let Some(adjustment) = oom_score_adj {
            self.procfs.write(&format!("{pid}/oom_score_adj"), &adjustment.to_string())?;
        }
        channel.send(&ToChild::Mapped)
    }

    /// Maps the ids of `tree`, the source that the child has opened for `mounts[index]`.
    fn map_mount(&self, index: usize, tree: &OwnedFd) -> Result<()> {
        self.steps.iter().try_for_each(|step| match step {
            Step::Mount(wanted) if wanted.index == index => {
                source::map_ids(tree, wanted, self.namespaces, self.facts, self.procfs)
            }
            _ => Ok(()),
        })
    }

    /// Sends the seccomp notification descriptor and the container's state to the agent that
    /// listens on `listenerPath`. See "Seccomp" in the runtime-spec's config-linux.md.
    fn hand_over(&self, listener: &OwnedFd, pid: i32) -> Result<()> {
        let Some(seccomp) = self.seccomp else { return Err(Error::Bug { what: "a listener without a filter".into() }) };
        let state = ContainerProcessState {
            oci_version: OCI_VERSION.into(),
            fds: vec!["seccompFd".into()],
            pid,
            metadata: seccomp.listener_metadata.clone(),
            state: Some(State { pid, ..self.state.clone() }),
        };
        let text = serde_json::to_vec(&state).map_err(|cause| Error::Bug { what: cause.to_string() })?;
        let agent = console::connect(Path::new(&seccomp.listener_path), "the socket of the seccomp agent")?;
        console::send_named(agent.as_fd(), &text, listener)
    }

    /// Handles the child's setup requests, such as running hooks, until the child reports that it
    /// is ready to execute its program. Returns the warnings that the child sent.
    pub fn until_ready(&self, channel: &Channel, pid: i32) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        loop {
            match channel.receive_with()? {
                Some((FromChild::Ready, _)) => return Ok(warnings),
                Some((FromChild::Warning(text), _)) => warnings.push(text),
                Some((FromChild::NotAmbient(number), _)) => warnings.push(format!(
                    "can't raise ambient capability {}: it is not permitted and inheritable",
                    capabilities::describe(1 << number)
                )),
                Some((FromChild::Unlimited, _)) => {
                    self.limits.iter().try_for_each(|limit| set_limit(pid, limit))?;
                    channel.send(&ToChild::Limited)?;
                }
                Some((FromChild::UnmappedMount(index), Some(tree))) => {
                    self.map_mount(index, &tree)?;
                    channel.send(&ToChild::Mapped)?;
                }
                Some((FromChild::Mounted, _)) => {
                    let environment = hooks::Environment::Runtime;
                    hooks::run("prestart", &self.hooks.prestart, self.state, environment)?;
                    hooks::run("createRuntime", &self.hooks.create_runtime, self.state, environment)?;
                    channel.send(&ToChild::Hooked)?;
                }
                Some((FromChild::Listener, Some(listener))) => {
                    self.hand_over(&listener, pid)?;
                    channel.send(&ToChild::Listened)?;
                }
                Some((FromChild::Failed(error), _)) => return Err(error),
                Some((message, _)) => return Err(Error::Bug { what: format!("unexpected message {message:?}") }),
                None => return Err(died(pid)),
            }
        }
    }
}

/// Waits until the child has executed its program. The child's end of the channel is closed by
/// `execve`, so EOF without an error message means success.
pub fn until_executed(channel: &Channel) -> Result<()> {
    match channel.receive()? {
        None => Ok(()),
        Some(FromChild::Failed(error)) => Err(error),
        Some(message) => Err(Error::Bug { what: format!("unexpected message {message:?}") }),
    }
}

/// Builds the error for a child that exited without reporting why, using its wait status.
fn died(pid: i32) -> Error {
    let status = nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(pid), None);
    let how = match status {
        Ok(nix::sys::wait::WaitStatus::Signaled(_, signal, _)) => {
            format!("was killed by {signal}; the memory limit may be too low")
        }
        Ok(nix::sys::wait::WaitStatus::Exited(_, code)) => format!("exited with code {code}"),
        _ => "exited".into(),
    };
    Error::state(format!("unable to start container process: the new process {how}"))
}
