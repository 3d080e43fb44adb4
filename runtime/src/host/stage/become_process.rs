//! Configures a container process right before `execve`: rlimits, AppArmor and SELinux labels,
//! user, capabilities and working directory. Used for both the init process and `exec` processes.
//!
//! The order of the steps matters, because many of them need a privilege that a later step drops.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ffi::CString;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;

use nix::errno::Errno;
use nix::unistd::AccessFlags;

use super::super::procfs::Procfs;
use super::super::sys::process::{self as sys, CapSets};
use super::super::sys::schedule;
use super::super::sys::seccomp::{avoid_brk, install as install_filter};
use super::streams::Streams;
use crate::error::{During, Error, Result};
use crate::host::handshake::{Channel, FromChild, ToChild};
use crate::host::unsupported::lacking;
use crate::plan::capabilities::{self, Capabilities};
use crate::plan::process::{Process, Seccomp};
use crate::plan::rlimits;
use crate::plan::seccomp::Filter;

/// Sets the resource limits. Asks the parent to set them if this process lacks permission, as in a
/// user namespace.
pub fn set_limits(process: &Process, channel: &Channel) -> Result<()> {
    for limit in &process.rlimits {
        match sys::set_limit(0, limit.resource, limit.soft, limit.hard) {
            Ok(()) => {}
            Err(Errno::EPERM) => {
                channel.send(&FromChild::Unlimited)?;
                return channel.expect(|message| matches!(message, ToChild::Limited).then_some(()));
            }
            Err(errno) => return Err(errno).during(|| rlimits::describe(limit)),
        }
    }
    Ok(())
}

/// Applies the scheduler, I/O priority, memory policy and personality. Must run before privileges
/// are dropped.
pub fn prepare(process: &Process) -> Result<()> {
    if let Some(attr) = process.scheduler {
        let set = schedule::set_attr(attr);
        set.during(|| match set {
            Err(Errno::EPERM) if attr.policy == libc::SCHED_DEADLINE.cast_unsigned() => {
                "set the scheduler (SCHED_DEADLINE needs CAP_SYS_NICE and all CPUs, so this process scheduler \
                 can't be used together with AllowedCPUs in linux.resources.cpu.cpus)"
            }
            _ => "set the scheduler",
        })?;
    }
    if let Some((class, priority)) = process.io_priority {
        schedule::set_io_priority(class, priority).during(|| "set the I/O priority")?;
    }
    if let Some(policy) = &process.memory_policy {
        let set = schedule::set_memory_policy(policy.mode, &policy.nodes);
        set.during(|| match set {
            Err(Errno::EINVAL) => {
                "set the memory policy (none of its nodes is available, or its flags do not fit its mode)"
            }
            _ => "set the memory policy",
        })?;
    }
    if let Some(domain) = process.personality {
        sys::personality(domain).during(|| "set the personality")?;
    }
    Ok(())
}

/// Writes the OOM score adjustment and the AppArmor or SELinux label to `/proc/self`. Child
/// processes inherit both. Call this before the process becomes non-dumpable, because those files
/// then belong to the host's root.
pub fn describe(process: &Process, procfs: &Procfs) -> Result<()> {
    if let Some(adjustment) = process.oom_score_adj {
        procfs.write("self/oom_score_adj", &adjustment.to_string())?;
    }
    Labels::open(process, procfs)?.apply()
}

/// The AppArmor and SELinux labels to apply, each with its open `/proc/self/attr` file.
///
/// Opening and writing are separate steps. The files must be opened before the process becomes
/// non-dumpable, because they then belong to the host's root. The labels are written only after the
/// OCI hooks have run, so that the hooks do not inherit them.
#[derive(Debug)]
pub struct Labels<'a>(Vec<Label<'a>>);

#[derive(Debug)]
struct Label<'a> {
    file: OwnedFd,
    name: &'static str,
    text: Cow<'a, str>,
    /// Parts of the error message to use if the kernel rejects the label: the missing host feature,
    /// the `config.json` field and its value.
    lack: (&'static str, &'static str, &'a str),
}

impl<'a> Labels<'a> {
    /// Opens the `/proc/self/attr` files needed to set the AppArmor profile or SELinux label of
    /// `process`.
    pub fn open(process: &'a Process, procfs: &Procfs) -> Result<Self> {
        let mut labels = Vec::new();
        let mut open = |name: &'static str, text: Cow<'a, str>, lack| match procfs.to_write(name) {
            Ok(file) => {
                labels.push(Label { file, name, text, lack });
                Ok(true)
            }
            Err(Errno::ENOENT) => Ok(false),
            Err(errno) => Err(errno).during(|| format!("open /proc/{name}")),
        };
        if let Some(profile) = &process.apparmor_profile {
            let lack = ("AppArmor with this profile", "apparmorProfile", profile.as_str());
            let text = format!("exec {profile}");
            if !open("self/attr/apparmor/exec", text.clone().into(), lack)?
                && !open("self/attr/exec", text.into(), lack)?
            {
                return Err(lacking(lack));
            }
        }
        if let Some(label) = &process.selinux_label {
            let lack = ("SELinux with this label", "selinuxLabel", label.as_str());
            if !open("self/attr/exec", label.into(), lack)? {
                return Err(lacking(lack));
            }
            if process.new_keyring {
                open("self/attr/keycreate", label.into(), lack)?;
            }
        }
        Ok(Self(labels))
    }

    /// Writes each AppArmor or SELinux label to its `/proc/self/attr` file.
    pub fn apply(self) -> Result<()> {
        self.0.iter().try_for_each(|Label { file, name, text, lack }| match nix::unistd::write(file, text.as_bytes()) {
            Err(Errno::ENOENT | Errno::EINVAL) => Err(lacking(*lack)),
            written => written.map(drop).during(|| format!("write {text:?} to /proc/{name}")),
        })
    }
}

/// Joins a per-container session keyring, so that the container cannot access the caller's keys.
pub fn join_keyring(process: &Process, id: &str) -> Result<()> {
    if !process.new_keyring {
        return Ok(());
    }
    let name = CString::new(format!("_ses.{id}")).expect("a container id has no NUL");
    let key = match sys::join_session_keyring(&name) {
        // Keep the inherited session keyring if a new one cannot be created, as other runtimes do.
        // These errors mean that keyrings are unsupported, blocked by seccomp or over quota.
        Err(Errno::ENOSYS | Errno::EPERM | Errno::EACCES | Errno::EDQUOT) => return Ok(()),
        joined => joined.during(|| "join a session keyring")?,
    };
    let described = sys::keyring_description(key).during(|| "describe the session keyring")?;
    let permissions = described.split(';').nth(3).and_then(|text| u32::from_str_radix(text, 16).ok());
    let Some(permissions) = permissions else { return Ok(()) };
    // Add user search permission (KEY_USR_SEARCH), so that the container can find the keyring.
    const USER_SEARCH: u32 = 0x0008_0000;
    sys::set_key_permissions(key, permissions | USER_SEARCH).during(|| "set the permissions of the session keyring")
}

/// Closes all descriptors except stdio, the `preserved` descriptors starting at 3, and those listed
/// in `kept`.
///
/// The next steps resolve paths that the container controls. Close-on-exec is not enough, because
/// such a path could reach a host descriptor through `/proc/self/fd` (CVE-2024-21626).
///
/// Rust values that own a closed descriptor must not be used or dropped afterwards. The process
/// must end in `execve` or exit without running their destructors.
pub fn close_host_fds(preserved: u32, kept: &[RawFd]) -> Result<()> {
    sys::close_all_but(3u32.saturating_add(preserved), kept).during(|| "close descriptors")
}

/// Switches to the user and working directory of `process`. Returns the path of the program to
/// execute.
pub fn become_user_in(process: &Process, channel: &Channel, streams: &Streams) -> Result<CString> {
    // Change the owner of the stdio streams first, while we still have CAP_CHOWN and no seccomp
    // filter is installed.
    give_streams(process, streams)?;
    sys::set_umask(process.umask);
    // Try to enter the working directory while still root, as runc does. If that is denied,
    // `enter_directory` tries again after the switch to the container's user.
    let entered = nix::unistd::chdir(process.cwd.as_str());
    // Without no_new_privs, installing a seccomp filter needs CAP_SYS_ADMIN. Install the filter now
    // in that case, because `become_user` below may drop that capability.
    if let Some(seccomp) = process.seccomp.as_ref().filter(|_| !process.no_new_privileges) {
        install(seccomp, channel)?;
    }
    for capability in become_user(process)? {
        channel.send(&FromChild::NotAmbient(capability))?;
    }
    enter_directory(&process.cwd, entered)?;
    find_program(process)
}

/// Makes the user of `process` the owner of the stdio streams, so that it can reopen `/dev/stdout`.
///
/// Like runc, this leaves the group unchanged and ignores failures, such as an unmapped owner or a
/// read-only file system. Unlike runc, it skips host devices such as `/dev/null` or the caller's
/// terminal.
fn give_streams(process: &Process, streams: &Streams) -> Result<()> {
    let input = std::io::stdin();
    let output = std::io::stdout();
    let errors = std::io::stderr();
    for (stream, found) in [input.as_fd(), output.as_fd(), errors.as_fd()].into_iter().zip(streams) {
        let found = (*found).during(|| "examine a standard stream")?;
        let device = matches!(found.st_mode & libc::S_IFMT, libc::S_IFCHR | libc::S_IFBLK);
        if found.st_uid != process.uid && (process.terminal || !device) {
            // Ignore a failed chown. The program can still use the inherited descriptor, and only
            // reopening it through a path such as `/dev/stdout` may fail.
            let _ = nix::unistd::fchown(stream, Some(process.uid.into()), None);
        }
    }
    Ok(())
}

/// Sets no_new_privs if the configuration requests it. In that case, also installs the seccomp
/// filter if the filter uses `SCMP_ACT_NOTIFY`.
pub fn finish(process: &Process, channel: &Channel) -> Result<()> {
    if process.no_new_privileges {
        nix::sys::prctl::set_no_new_privs().during(|| "set no_new_privs")?;
        // If the seccomp filter uses `SCMP_ACT_NOTIFY`, install it now instead of right before
        // `execve`. Installing such a filter returns a notification descriptor, which our parent
        // process has to pass on to the seccomp agent. By the time of `execve`, the parent may
        // already have exited.
        if let Some(seccomp) = process.seccomp.as_ref().filter(|seccomp| seccomp.filter.notify) {
            install(seccomp, channel)?;
        }
    }
    Ok(())
}

fn install(seccomp: &Seccomp, channel: &Channel) -> Result<()> {
    avoid_brk();
    let listener =
        install_filter(&seccomp.filter.program, seccomp.filter.flags).during(|| "install the seccomp filter")?;
    let Some(listener) = listener else { return Ok(()) };
    channel.send_with(&FromChild::Listener, &[listener.as_raw_fd()])?;
    channel.expect(|message| matches!(message, ToChild::Listened).then_some(()))
}

/// Switches to the user and capabilities of `process`. Returns the ambient capabilities that could
/// not be raised.
fn become_user(process: &Process) -> Result<Vec<u32>> {
    let capabilities = process.capabilities;
    // Reduce the bounding set first, because that needs CAP_SETPCAP and the steps below may drop
    // it.
    drop_bounding(capabilities.bounding)?;
    if process.uid != 0 {
        // Set PR_SET_KEEPCAPS, because switching to a non-root uid would otherwise clear the
        // capabilities that the container is meant to keep. `execve` resets this flag.
        nix::sys::prctl::set_keepcaps(true).during(|| "keep capabilities")?;
    }
    match sys::setgroups(&process.groups) {
        Ok(()) => {}
        // setgroups(2) is not permitted in a user namespace created by an unprivileged user. Ignore
        // the error if the configuration has no supplementary groups.
        Err(Errno::EPERM) if process.groups.is_empty() => {}
        Err(errno) => return Err(errno).during(|| "set the supplementary groups"),
    }
    sys::setresgid(process.gid).during(|| format!("become group {}", process.gid))?;
    sys::setresuid(process.uid).during(|| format!("become user {}", process.uid))?;
    set_capabilities(capabilities)
}

fn drop_bounding(keep: u64) -> Result<()> {
    for capability in 0..u64::BITS {
        if keep & 1 << capability != 0 {
            continue;
        }
        match sys::bounding_drop(capability) {
            Ok(()) => {}
            // EINVAL means that the kernel has no capability with this number, so all existing ones
            // have been handled.
            Err(Errno::EINVAL) => break,
            Err(errno) => return Err(errno).during(|| "drop capabilities from the bounding set"),
        }
    }
    Ok(())
}

fn set_capabilities(sets: Capabilities) -> Result<Vec<u32>> {
    let wanted = CapSets { effective: sets.effective, permitted: sets.permitted, inheritable: sets.inheritable };
    sys::capset(wanted).during(|| format!("set the capabilities{}", why_refused(sets)))?;
    if sets.permitted & sets.inheritable != 0 {
        // Clear any ambient capabilities inherited from the runtime's caller. The kernel keeps only
        // those that are both permitted and inheritable, so the call is needed only if these two
        // sets overlap.
        sys::ambient_clear().during(|| "empty the ambient capabilities")?;
    }
    // Raise the requested ambient capabilities and return those that fail. The kernel rejects any
    // capability that is not both permitted and inheritable.
    let wanted = (0..u64::BITS).filter(|capability| sets.ambient & 1 << capability != 0);
    Ok(wanted.filter(|capability| sys::ambient_raise(*capability).is_err()).collect())
}

/// Names the capabilities that make capset(2) refuse `sets`.
fn why_refused(sets: Capabilities) -> String {
    let held = caps::read(None, caps::CapSet::Permitted);
    let held: u64 = held.map_or(u64::MAX, |held| held.iter().map(caps::Capability::bitmask).sum());
    let causes = [
        (sets.effective & !sets.permitted, "effective but not permitted"),
        (sets.permitted & !held, "not held by the runtime"),
        (sets.inheritable & !sets.bounding, "inheritable but not in the bounding set"),
    ];
    let found = causes.into_iter().find(|(mask, _)| *mask != 0);
    found.map(|(mask, cause)| format!(" ({cause}: {})", capabilities::describe(mask))).unwrap_or_default()
}

/// Finishes changing to the working directory and verifies that it is inside the container's root.
/// `entered` is the result of an earlier `chdir` made as root. If that was denied, this function
/// retries as the container's user.
fn enter_directory(path: &str, entered: nix::Result<()>) -> Result<()> {
    let entered = match entered {
        Err(Errno::EACCES | Errno::EPERM) => nix::unistd::chdir(path),
        entered => entered,
    };
    entered.during(|| format!("chdir to cwd ({path:?}) set in config.json failed"))?;
    // Reject a working directory outside the container's root, such as one reached through a leaked
    // host descriptor (CVE-2024-21626). `getcwd` returns no absolute path for such a directory.
    match nix::unistd::getcwd() {
        Ok(here) if here.is_absolute() => Ok(()),
        _ => {
            Err(Error::refusal("process.cwd", "current working directory is outside of container mount namespace root"))
        }
    }
}

/// Resolves the program to execute, searching `PATH` unless the name contains a slash.
fn find_program(process: &Process) -> Result<CString> {
    let name = &process.args[0];
    let exec = |reason: &str| Error::Exec { program: name.clone(), reason: reason.to_owned() };
    if name.contains('/') {
        return match executable(name) {
            Ok(path) => Ok(path),
            Err(errno @ (Errno::EACCES | Errno::EISDIR)) => Err(exec(&crate::error::describe(errno as i32))),
            Err(errno) => Err(exec(&format!("stat {name}: {}", crate::error::describe(errno as i32)))),
        };
    }
    if name.is_empty() {
        return Err(exec("executable file not found in $PATH"));
    }
    let path = process.env.iter().rev().find_map(|pair| pair.strip_prefix("PATH=")).unwrap_or(DEFAULT_PATH);
    let mut denied = false;
    for directory in path.split(':') {
        let directory = if directory.is_empty() { "." } else { directory };
        match executable(&format!("{directory}/{name}")) {
            Ok(path) => return Ok(path),
            Err(Errno::EACCES) => denied = true,
            Err(_) => {}
        }
    }
    Err(exec(if denied { "permission denied" } else { "executable file not found in $PATH" }))
}

/// The search path used when the environment has no `PATH`.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

fn executable(path: &str) -> nix::Result<CString> {
    let found = nix::sys::stat::stat(path)?;
    if found.st_mode & libc::S_IFMT == libc::S_IFDIR {
        return Err(Errno::EISDIR);
    }
    match nix::unistd::faccessat(nix::fcntl::AT_FDCWD, path, AccessFlags::X_OK, nix::fcntl::AtFlags::AT_EACCESS) {
        // A seccomp filter may block `faccessat`. In that case, accept any file that has an execute
        // bit. `execve` does the full permission check later.
        Err(Errno::ENOSYS | Errno::EPERM) if found.st_mode & 0o111 != 0 => {}
        Err(Errno::ENOSYS | Errno::EPERM) => return Err(Errno::EACCES),
        answer => answer?,
    }
    CString::new(path).map_err(|_| Errno::EINVAL)
}

/// Returns the environment of `process`. A missing or empty `HOME` is taken from the container's
/// `/etc/passwd`.
pub fn environment(process: &Process, extra: &[String]) -> Vec<String> {
    let mut env = last_of_each(process.env.iter().chain(extra));
    if !env.iter().any(|pair| pair.strip_prefix("HOME=").is_some_and(|home| !home.is_empty())) {
        env.retain(|pair| pair != "HOME=");
        env.push(format!("HOME={}", home(process.uid)));
    }
    env
}

/// Removes duplicate environment variables and keeps the last value of each, like runc. If the
/// duplicates stayed, `getenv(3)` would return the first value instead.
fn last_of_each<'a>(pairs: impl DoubleEndedIterator<Item = &'a String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let name = |pair: &'a String| pair.split_once('=').map_or(pair.as_str(), |(name, _)| name);
    let mut last: Vec<String> = pairs.rev().filter(|pair| seen.insert(name(pair))).cloned().collect();
    last.reverse();
    last
}

/// Returns the home directory of `uid`, or `/` if it has none.
fn home(uid: u32) -> String {
    let passwd = accounts("/etc/passwd").unwrap_or_default();
    let line = |line: &str| {
        let mut fields = line.split(':');
        let own = fields.nth(2)?.parse::<u32>().ok()? == uid;
        own.then(|| fields.nth(2).map(str::to_owned)).flatten()
    };
    passwd.lines().find_map(line).filter(|home| !home.is_empty()).unwrap_or_else(|| "/".into())
}

/// Reads up to [`ACCOUNTS_LEN_MAX`] bytes of the container's `/etc/passwd`. The image is untrusted,
/// so anything but a regular file is treated as empty.
fn accounts(path: &str) -> std::io::Result<String> {
    let mut options = std::fs::OpenOptions::new();
    let file = options.read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
    if !file.metadata()?.is_file() {
        return Ok(String::new());
    }
    let mut text = Vec::new();
    file.take(ACCOUNTS_LEN_MAX).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Maximum number of bytes read from `/etc/passwd`, enough for about 10,000 accounts.
const ACCOUNTS_LEN_MAX: u64 = 1 << 20;

/// Resets ignored signals to their default action, so that the container does not inherit, for
/// example, an ignored SIGPIPE.
pub fn reset_signals(procfs: &Procfs) -> Result<()> {
    let status = procfs.read("self/status")?;
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    sys::reset_signals(ignored.unwrap_or(u64::MAX));
    Ok(())
}

/// Returns the seccomp filter if its installation can be delayed until right before `execve`. That
/// is possible when no_new_privs is set and the filter does not use `SCMP_ACT_NOTIFY`.
pub fn late_filter(process: &Process) -> Option<&Filter> {
    let filter = &process.seccomp.as_ref()?.filter;
    (process.no_new_privileges && !filter.notify).then_some(filter)
}

/// Executes `program`. Returns only on failure.
pub fn execute(process: &Process, program: &CString, env: &[String]) -> Result<Infallible> {
    let exec = |errno: Errno| Error::Execve { program: process.args[0].clone(), errno: errno as i32 };
    let args = sys::c_strings(&process.args).map_err(exec)?;
    let env = sys::c_strings(env).map_err(exec)?;
    // Apply Landlock only now, so that its rules cannot block the runtime's own file accesses
    // during setup.
    if let Some(wanted) = &process.landlock {
        super::confine::confine(wanted)?;
    }
    // Install the seccomp filter last, so that the profile does not have to allow the system calls
    // that the runtime makes during setup.
    if let Some(filter) = late_filter(process) {
        install_filter(&filter.program, filter.flags).during(|| "install the seccomp filter")?;
    }
    nix::unistd::execve(program, &args, &env).map_err(exec)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_variable_that_is_set_twice_has_its_last_value() {
        let pairs = ["A=1", "B=2", "A=3", "C"].map(str::to_owned);
        assert_eq!(super::last_of_each(pairs.iter()), ["B=2", "A=3", "C"]);
    }

    /// podman (`getOCIRuntimeError`) and the docker CLI (`toStatusError`) search for the cause at
    /// the end of these errors to choose exit code 126 or 127.
    #[test]
    fn program_lookup_errors_keep_runcs_wording() {
        let lookup = |program: &str| {
            let spec = oci::spec::Process {
                args: vec![program.to_owned()],
                env: vec!["PATH=/etc".to_owned()],
                cwd: "/".to_owned(),
                ..oci::spec::Process::default()
            };
            let process = crate::plan::process::compile(&spec, &mut Vec::new()).expect("valid");
            super::find_program(&process).expect_err("not executable").to_string()
        };
        insta::assert_snapshot!(
            lookup("nope"),
            @r#"unable to start container process: exec: "nope": executable file not found in $PATH"#
        );
        insta::assert_snapshot!(
            lookup("/nope"),
            @r#"unable to start container process: exec: "/nope": stat /nope: no such file or directory"#
        );
        insta::assert_snapshot!(
            lookup("passwd"),
            @r#"unable to start container process: exec: "passwd": permission denied"#
        );
        // docker searches this error for "is a directory" to choose its exit code, so that text
        // must not change.
        insta::assert_snapshot!(
            lookup("/etc"),
            @r#"unable to start container process: exec: "/etc": is a directory"#
        );
    }

    #[test]
    fn accounts_come_from_the_start_of_a_regular_file() {
        let path = format!("{}/shoal-accounts-{}", std::env::temp_dir().display(), std::process::id());
        std::fs::File::create(&path).and_then(|file| file.set_len(super::ACCOUNTS_LEN_MAX + 1)).expect("writable");
        let text = super::accounts(&path).expect("readable");
        std::fs::remove_file(&path).expect("ours");
        assert_eq!(text.len() as u64, super::ACCOUNTS_LEN_MAX);
        assert_eq!(super::accounts("/").expect("a directory is not read"), "");
    }
}
