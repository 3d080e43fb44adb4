//! The container's init process, from `clone` to `execve`.
//!
//! It applies the plan's steps in order, reports readiness or failure to the parent, waits for the
//! start signal and executes the program.

use std::convert::Infallible;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

use oci::spec::{Hooks, State, Status};

use super::super::cgroup::{CgroupMount, TaskFiles};
use super::super::procfs::Procfs;
use super::super::sys::clone::unshare;
use super::super::sys::{network, process as sys, schedule};
use super::super::{console, hooks, start, unsupported};
use super::become_process::{self, Labels};
use super::tree::cgroup_mount::Known;
use super::tree::{self, Tree};
use super::{parent, streams};
use crate::container::Container;
use crate::error::{During, Error, Result};
use crate::host::handshake::{Channel, FromChild, ToChild};
use crate::namespaces::{Kind, Namespaces};
use crate::plan::mount_options::Propagation;
use crate::plan::mounts::Mount;
use crate::plan::{Plan, Step};
use crate::trace::Trace;

/// The state that the init process inherits from its parent.
#[derive(Debug)]
pub struct Init<'a> {
    pub container: &'a Container,
    pub plan: &'a Plan,
    /// The channel to the parent.
    pub channel: Channel,
    /// The host's procfs.
    pub procfs: &'a Procfs,
    /// True if init must make itself non-dumpable right at its start, so that the container cannot
    /// inspect it. Set when a non-root user runs a container without a user namespace.
    pub hide: bool,
    /// If true, init sends its namespace descriptors to any `exec` command that asks while the
    /// container is created but not started. A non-root `exec` cannot open them through procfs,
    /// because init is non-dumpable.
    pub lends: bool,
    /// The parent's cgroup mounts. Set only if init's mount namespace is a copy of the parent's, so
    /// that they apply to init too.
    pub mounts: Option<&'a Vec<CgroupMount>>,
    /// The socket that receives the terminal master.
    pub console: Option<OwnedFd>,
    /// The listening socket on which init waits for the `start` command. `None` for `run`.
    pub listener: Option<OwnedFd>,
    /// The existing namespaces that init still has to join with setns(2), in the order of joining.
    pub joins: Vec<(Kind, OwnedFd)>,
    /// The open `tasks` files through which init moves itself into its v1 cgroups.
    pub tasks: TaskFiles,
    /// A detached mount of the rootfs, opened by the parent. It is used if init runs in a user
    /// namespace and lacks permission to open the rootfs by path.
    pub root: Option<OwnedFd>,
    /// Bind mount sources the parent has opened.
    pub sources: Vec<Option<OwnedFd>>,
    /// The OCI state document that hooks receive on stdin. Init replaces its `pid` with the pid as
    /// seen inside the container.
    pub state: State,
    /// Environment variables to add to the configured ones.
    pub env: Vec<String>,
    /// Number of extra descriptors, starting at 3, that the program inherits.
    pub preserved: u32,
    /// True if the parent allowed executing the program without waiting for a start message.
    pub starts_at_once: bool,
    /// The sink for debug messages about each setup step.
    pub trace: Trace,
}

/// Runs the init process. Returns an exit code only on failure, after reporting the error to the
/// parent or to `start`.
pub fn run(init: Init<'_>) -> i32 {
    // Never drop `init`. During setup, `close_host_fds` closes descriptors that `init` owns, so
    // dropping it would close them a second time.
    let mut init = ManuallyDrop::new(init);
    match set_up(&mut init).and_then(|labels| finish(&mut init, labels)) {
        Ok(never) => match never {},
        Err(error) => {
            // Send the error to the parent process. Ignore a failure to send, because it means that
            // the parent has exited and nobody is left to tell.
            let _ = init.channel.send(&FromChild::Failed(error));
            1
        }
    }
}

fn set_up<'a>(init: &mut Init<'a>) -> Result<Option<Labels<'a>>> {
    // Clear the umask, so that device nodes and directories get exactly the requested modes.
    sys::set_umask(0);
    // Start a new session, so that signals from the caller's terminal do not reach the container.
    nix::unistd::setsid().during(|| "start a session")?;
    if init.hide {
        parent::hide()?;
    }
    let labels = namespaces(init)?;
    let mut tree: Option<Tree> = None;
    let mut propagation = None;
    let count = init.plan.steps.len();
    for (index, step) in init.plan.steps.iter().enumerate() {
        init.trace.say(|| format!("step {} of {count}: {}", index + 1, step.describe()));
        apply(init, step, &mut tree, &mut propagation).map_err(|error| match error {
            Error::Failed { operation, errno } => {
                Error::Failed { operation: format!("{operation} (step {} of {count})", index + 1), errno }
            }
            other => other,
        })?;
    }
    Ok(labels)
}

/// Joins or creates the namespaces that `clone` could not set up. If the container has a user
/// namespace, also becomes root in it.
///
/// For a new user namespace, returns the open `/proc/self/attr` files for the AppArmor and SELinux
/// labels, because they cannot be opened later.
fn namespaces<'a>(init: &mut Init<'a>) -> Result<Option<Labels<'a>>> {
    let plan = init.plan;
    let wanted = &init.plan.namespaces;
    std::mem::take(&mut init.joins).iter().try_for_each(parent::enter)?;
    if wanted.creates(Kind::User) {
        init.channel.send(&FromChild::Unmapped)?;
        init.channel.expect(|message| matches!(message, ToChild::Mapped).then_some(()))?;
    }
    if wanted.creates(Kind::Time) && !wanted.intermediate() {
        parent::make_time(&parent::time_offsets(init.procfs)?, wanted)?;
    }
    if !wanted.has(Kind::User) {
        loopback(wanted, &init.channel)?;
        return Ok(None);
    }
    // In a new user namespace, open the `/proc/self/attr` files for the AppArmor and SELinux labels
    // now. This process becomes non-dumpable below, and only the host's root can open them after
    // that. If an existing user namespace was joined, the labels are already set.
    let labels = wanted.creates(Kind::User).then(|| Labels::open(&plan.process, init.procfs)).transpose()?;
    sys::setresgid(0).during(|| "become group 0 of the user namespace")?;
    sys::setresuid(0).during(|| "become user 0 of the user namespace")?;
    // Become non-dumpable, because our `/` is still the host's root directory. Otherwise any
    // process of the user who owns this user namespace could reach the host's files through
    // `/proc/PID/root`.
    parent::hide()?;
    loopback(wanted, &init.channel)?;
    Ok(labels)
}

/// Brings the loopback interface of a new network namespace up.
fn loopback(namespaces: &Namespaces, channel: &Channel) -> Result<()> {
    if !namespaces.creates(Kind::Network) {
        return Ok(());
    }
    match network::loopback_up() {
        // Only warn on EPERM. A runtime that itself runs in a container may be able to create a
        // network namespace but lack the CAP_NET_ADMIN needed to configure it.
        Err(nix::Error::EPERM) => channel.send(&FromChild::Warning(
            "the container has no 127.0.0.1: without CAP_NET_ADMIN its loopback interface stays down".into(),
        )),
        done => done.during(|| "bring the loopback interface up"),
    }
}

fn apply(
    init: &mut Init<'_>,
    step: &Step,
    tree: &mut Option<Tree>,
    propagation: &mut Option<Propagation>,
) -> Result<()> {
    if tree.is_none() && !matches!(step, Step::HostPropagation(_)) {
        let sources = std::mem::take(&mut init.sources);
        let usable = !init.plan.namespaces.has(Kind::User);
        let known = Known { mounts: init.mounts.cloned(), places: None, usable };
        let rootfs = &init.container.rootfs;
        let label = init.container.spec.linux.as_ref().and_then(|linux| linux.mount_label.as_ref());
        let begun = tree::begin(*propagation, rootfs, init.root.take(), sources, known)?;
        *tree = Some(begun.labelled(label)?.for_container(&init.plan.namespaces, rootfs));
    }
    let Some(tree) = tree else {
        if let Step::HostPropagation(host) = step {
            *propagation = Some(*host);
        }
        return Ok(());
    };
    match step {
        Step::HostPropagation(_) | Step::Rootfs { .. } => Ok(()),
        Step::Mount(wanted) => mount(&init.channel, tree, wanted),
        Step::Cgroup { namespace } => {
            init.starts_at_once = init.channel.expect(|message| match message {
                ToChild::Placed(_) => Some(false),
                ToChild::PlacedToStart(_) => Some(true),
                _ => None,
            })?;
            std::mem::take(&mut init.tasks).join()?;
            schedule::reset_affinity();
            if *namespace {
                tree.cgroups().places = places(init.plan, init.procfs);
                unshare(Kind::Cgroup.flag()).map_err(|errno| {
                    unsupported::namespaces(errno, Kind::Cgroup.flag(), "create a cgroup namespace")
                })?;
            }
            Ok(())
        }
        Step::Device(node) => tree.device(node),
        Step::Link { target, path, replace } => tree.link(target, path, *replace),
        Step::WorkingDirectory(path) => tree.working_directory(path),
        Step::Hostname(name) => nix::unistd::sethostname(name).during(|| format!("set the host name to {name:?}")),
        Step::Domainname(name) => {
            super::super::sys::process::set_domainname(name).during(|| format!("set the domain name to {name:?}"))
        }
        Step::Sysctl { key, value } => init.procfs.write(&format!("sys/{}", crate::plan::sysctl::path(key)), value),
        Step::Hooks => run_hooks(init, tree),
        Step::Console => {
            let (master, other) = console::open(tree.root_dir())?;
            console::cover_dev_console(tree.root_dir(), other.as_fd())?;
            let socket =
                init.console.take().ok_or_else(|| Error::Bug { what: "a terminal without a socket".into() })?;
            console::take(other.as_fd(), init.plan.process.console_size)?;
            console::send(socket.as_fd(), &master)
        }
        Step::ReadonlyMount(path) => tree.readonly_mount(path),
        Step::ReadonlyPath(path) => tree.readonly_path(path),
        Step::MaskedPath(path) => tree.masked_path(path),
        Step::ReadonlyRoot => tree.readonly_root(),
        Step::Enter(entry) => tree.enter(*entry),
        Step::RootPropagation(root) => super::super::sys::mount::setattr_path(b"/", root.attr(), root.recursive)
            .during(|| "set the propagation of the container's root"),
    }
}

/// Creates a mount. Only the parent has the privileges to map the ids of its source.
fn mount(channel: &Channel, tree: &mut Tree, wanted: &Mount) -> Result<()> {
    if let Some(source) = tree.open_unmapped(wanted)? {
        channel.send_with(&FromChild::UnmappedMount(wanted.index), &[source.as_raw_fd()])?;
        channel.expect(|message| matches!(message, ToChild::Mapped).then_some(()))?;
    }
    tree.mount(wanted)
}

/// Reads `/proc/self/cgroup` if the plan has a cgroup mount.
fn places(plan: &Plan, procfs: &Procfs) -> Option<String> {
    let wanted = plan.steps.iter().any(|step| matches!(step, Step::Mount(mount) if mount.is_cgroup()));
    // Ignore a read error. The cgroup paths in this file are needed only to bind-mount the host's
    // cgroup directories into the container. If they are unknown, the runtime mounts new cgroup
    // file systems instead.
    wanted.then(|| procfs.read("self/cgroup").ok()).flatten()
}

fn hook_lists(init: &Init<'_>) -> Hooks {
    init.container.spec.hooks.clone().unwrap_or_default()
}

fn run_hooks(init: &mut Init<'_>, tree: &Tree) -> Result<()> {
    let lists = hook_lists(init);
    if !lists.prestart.is_empty() || !lists.create_runtime.is_empty() {
        init.channel.send(&FromChild::Mounted)?;
        init.channel.expect(|message| matches!(message, ToChild::Hooked).then_some(()))?;
    }
    if lists.create_container.is_empty() {
        return Ok(());
    }
    // Hooks that run in the container's namespaces must receive the pid as seen inside the
    // container. See "State" in the runtime-spec's runtime.md.
    init.state.pid = nix::unistd::getpid().as_raw();
    nix::unistd::fchdir(tree.root_dir().root()).during(|| "enter the root file system for the hooks")?;
    hooks::run("createContainer", &lists.create_container, &init.state, hooks::Environment::Given(&[]))
}

/// Opens init's own namespaces, so that it can send the descriptors to a non-root `exec` command.
/// They are returned in the order in which they must be joined.
fn own_namespaces(init: &Init<'_>) -> Result<Vec<OwnedFd>> {
    let kinds = Kind::all().filter(|kind| init.lends && init.plan.namespaces.has(*kind));
    kinds.map(|kind| init.procfs.namespace("self", kind.proc_name())).collect()
}

/// Signals that terminate a container that is created but not yet started, as in runc.
const ENDS_THE_WAIT: [nix::libc::c_int; 5] =
    [nix::libc::SIGHUP, nix::libc::SIGINT, nix::libc::SIGQUIT, nix::libc::SIGABRT, nix::libc::SIGTERM];

fn finish<'a>(init: &mut Init<'a>, labels: Option<Labels<'a>>) -> Result<Infallible> {
    let process = &init.plan.process;
    // Replace any stdio stream that is the host's `/dev/null` with the container's `/dev/null`. Do
    // this before switching to the container's user.
    let streams = streams::own_null(init.procfs)?;
    match labels {
        Some(labels) => labels.apply()?,
        None if init.plan.namespaces.has(Kind::User) => {}
        None => Labels::open(process, init.procfs)?.apply()?,
    }
    become_process::join_keyring(process, init.container.id.as_str())?;
    become_process::prepare(process)?;
    become_process::reset_signals(init.procfs)?;
    if init.listener.is_some() {
        sys::end_on(&ENDS_THE_WAIT);
    }
    if !init.plan.namespaces.has(Kind::User) {
        // Become non-dumpable, so that the container cannot inspect this process. This was delayed
        // until now because a non-dumpable process may be unable to write to `/proc/self`.
        parent::hide()?;
    }
    become_process::set_limits(process, &init.channel)?;
    let listener = init.listener.as_ref().map(AsRawFd::as_raw_fd);
    let namespaces = own_namespaces(init)?;
    let lent = namespaces.iter().map(AsRawFd::as_raw_fd);
    let kept: Vec<_> = listener.into_iter().chain([init.channel.as_fd().as_raw_fd()]).chain(lent).collect();
    become_process::close_host_fds(init.preserved, &kept)?;
    let program = become_process::become_user_in(process, &init.channel, &streams)?;
    let env = become_process::environment(process, &init.env);
    become_process::finish(process, &init.channel)?;
    init.channel.send(&FromChild::Ready)?;
    let lists = hook_lists(init);
    let go = |init: &mut Init<'_>, stream: Option<&mut UnixStream>| -> Result<Infallible> {
        if !lists.start_container.is_empty() {
            init.state.status = Status::Created;
            init.state.pid = nix::unistd::getpid().as_raw();
            let environment = hooks::Environment::Process(&env, become_process::late_filter(process));
            hooks::run("startContainer", &lists.start_container, &init.state, environment)?;
        }
        stream.map(start::go_ahead);
        become_process::execute(process, &program, &env)
    };
    match init.listener.take() {
        None => {
            if !init.starts_at_once {
                init.channel.expect(|message| matches!(message, ToChild::Start).then_some(()))?;
            }
            go(init, None)
        }
        Some(listener) => {
            let (mut stream, _listener) = start::wait(listener, &namespaces)?;
            drop(namespaces);
            let failed = go(init, Some(&mut stream));
            if let Err(error) = &failed {
                start::report(&mut stream, error);
            }
            failed
        }
    }
}
