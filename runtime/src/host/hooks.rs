//! Runs OCI hooks with the container state on stdin, and kills them at their timeout.
//!
//! [`run`] stops at the first failure. [`run_all`] continues and returns the failures for logging.
//! See runtime-spec config.md, "POSIX-platform Hooks", and runtime.md, "Lifecycle".

use std::io::{ErrorKind, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use oci::spec::{Hook, State};

use super::sys::clone::pidfd_open;
use super::sys::seccomp::install_in;
use crate::error::{Error, Result};
use crate::plan::seccomp::Filter;

/// Maximum number of bytes of a hook's stderr to include in the error.
const STDERR_LEN_MAX: usize = 8 * 1024;

/// The environment of a hook whose configuration has no `env`.
#[derive(Debug, Clone, Copy)]
pub enum Environment<'a> {
    /// Inherit the runtime's environment. Used for hooks on the host, whose scripts need `PATH`.
    Runtime,
    /// Use exactly these variables.
    Given(&'a [String]),
    /// Run the hook with the environment variables and seccomp filter of the container's process.
    /// If the hook has its own `env`, only the filter is used.
    Process(&'a [String], Option<&'a Filter>),
}

/// Runs `hooks` in order, stopping at the first failure.
pub fn run(list: &str, hooks: &[Hook], state: &State, environment: Environment<'_>) -> Result<()> {
    hooks.iter().enumerate().try_for_each(|(index, hook)| {
        run_one(hook, state, environment).map_err(|reason| Error::Hook {
            list: list.to_owned(),
            index,
            path: hook.path.clone(),
            reason,
        })
    })
}

/// Runs all `hooks`, even after a failure, and returns their errors.
pub fn run_all(list: &str, hooks: &[Hook], state: &State) -> Vec<Error> {
    let failed = hooks.iter().enumerate().filter_map(|(index, hook)| {
        let reason = run_one(hook, state, Environment::Runtime).err()?;
        Some(Error::Hook { list: list.to_owned(), index, path: hook.path.clone(), reason })
    });
    failed.collect()
}

fn run_one(hook: &Hook, state: &State, environment: Environment<'_>) -> Result<(), String> {
    if !hook.path.starts_with('/') {
        return Err("path must be absolute".into());
    }
    let text = serde_json::to_vec(state).map_err(|cause| cause.to_string())?;
    let words = |cause: std::io::Error| crate::error::describe(cause.raw_os_error().unwrap_or(0));
    let (name, args) = hook.args.split_first().map_or((&hook.path, &[][..]), |(name, args)| (name, args));
    // Create the pipe for the hook's stdin. This process keeps its own copy of the read end open.
    // Otherwise writing to a hook that has exited without reading would raise SIGPIPE.
    let (theirs, ours) = std::io::pipe().map_err(words)?;
    let mut command = Command::new(&hook.path);
    command.arg0(name).args(args);
    let env = match environment {
        _ if !hook.env.is_empty() => Some(hook.env.as_slice()),
        Environment::Given(env) | Environment::Process(env, _) => Some(env),
        Environment::Runtime => None,
    };
    if let Some(env) = env {
        command.env_clear().envs(env.iter().filter_map(|pair| pair.split_once('=')));
    }
    if let Environment::Process(_, Some(filter)) = environment {
        install_in(&mut command, filter.program.clone(), filter.flags);
    }
    command.stdin(theirs.try_clone().map_err(words)?).stdout(Stdio::null()).stderr(Stdio::piped()).process_group(0);
    let deadline = hook.timeout.filter(|seconds| *seconds > 0);
    let deadline = deadline.map(|seconds| Instant::now() + Duration::from_secs(seconds.unsigned_abs()));
    let mut child = command.spawn().map_err(words)?;
    let mut streams = Streams { input: Some(ours), rest: &text, errors: child.stderr.take(), words: Vec::new() };
    let status = supervise(&mut child, deadline, &mut streams)?;
    if status.success() {
        return Ok(());
    }
    Err(format!("{status}, stderr: {}", String::from_utf8_lossy(&streams.words).trim()))
}

/// The pipes to a running hook.
struct Streams<'a> {
    /// The hook's stdin. It is closed once the container state JSON has been written completely.
    input: Option<PipeWriter>,
    /// The part of the container state JSON that has not been written to the hook yet.
    rest: &'a [u8],
    /// The hook's stderr, or `None` after EOF.
    errors: Option<ChildStderr>,
    /// The first [`STDERR_LEN_MAX`] bytes of stderr.
    words: Vec<u8>,
}

impl Streams<'_> {
    /// Makes both pipes non-blocking, because a hook may ignore stdin or flood stderr.
    fn never_wait(&self) {
        let ends = [self.input.as_ref().map(AsFd::as_fd), self.errors.as_ref().map(AsFd::as_fd)];
        for end in ends.into_iter().flatten() {
            // Ignore the result, because F_SETFL cannot fail on an open pipe.
            let _ = fcntl(end, FcntlArg::F_SETFL(OFlag::O_NONBLOCK));
        }
    }

    fn write(&mut self) {
        let Some(input) = &mut self.input else { return };
        match input.write(self.rest) {
            Ok(length) => self.rest = &self.rest[length..],
            Err(cause) if matches!(cause.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return,
            Err(_) => self.rest = &[],
        }
        if self.rest.is_empty() {
            self.input = None;
        }
    }

    /// Reads from stderr once, discarding data beyond the limit. Returns `false` if no data was
    /// available.
    fn read(&mut self) -> bool {
        let Some(errors) = &mut self.errors else { return false };
        let mut bytes = [0; 4096];
        match errors.read(&mut bytes) {
            Ok(0) => self.errors = None,
            Ok(length) => {
                let remaining = STDERR_LEN_MAX.saturating_sub(self.words.len());
                self.words.extend_from_slice(&bytes[..length.min(remaining)]);
                return true;
            }
            Err(cause) if matches!(cause.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(_) => self.errors = None,
        }
        false
    }
}

/// Writes the container state to the hook's stdin and reads its stderr until the hook exits. If
/// `deadline` passes first, kills the hook's process group.
fn supervise(child: &mut Child, deadline: Option<Instant>, streams: &mut Streams<'_>) -> Result<ExitStatus, String> {
    let text = |cause: std::io::Error| cause.to_string();
    let pid = i32::try_from(child.id()).map_err(|cause| cause.to_string())?;
    let pidfd = pidfd_open(pid).map_err(|errno| errno.desc().to_owned())?;
    streams.never_wait();
    loop {
        let mut waited = vec![PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
        let input = streams.input.as_ref().map(|input| PollFd::new(input.as_fd(), PollFlags::POLLOUT));
        let errors = streams.errors.as_ref().map(|errors| PollFd::new(errors.as_fd(), PollFlags::POLLIN));
        let writes = input.is_some();
        waited.extend(input.into_iter().chain(errors));
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let timeout = left.map_or(PollTimeout::NONE, |left| PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX));
        match poll(&mut waited, timeout) {
            Ok(0) if deadline.is_some_and(|deadline| Instant::now() >= deadline) => {
                let _ = nix::sys::signal::killpg(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL);
                child.wait().map_err(text)?;
                return Err("timed out and was killed".into());
            }
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(errno) => return Err(errno.desc().to_owned()),
        }
        let ready = |index: usize| waited.get(index).and_then(PollFd::any).unwrap_or(false);
        let ended = ready(0);
        let writable = writes && ready(1);
        let readable = ready(1 + usize::from(writes));
        if ended {
            // The hook has exited, so collect the rest of its stderr. Read only what is already in
            // the pipe. Waiting for EOF could block forever if a child of the hook still has the
            // pipe open.
            while streams.words.len() < STDERR_LEN_MAX && streams.read() {}
            return child.wait().map_err(text);
        }
        if writable {
            streams.write();
        }
        if readable {
            streams.read();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `script` as a hook with a five-second timeout. `annotation` is the length in bytes of a
    /// dummy annotation that pads the state JSON on the hook's stdin.
    fn shell(script: &str, annotation: usize) -> Result<(), String> {
        let hook = Hook {
            path: "/bin/sh".into(),
            args: vec!["sh".into(), "-c".into(), script.into()],
            timeout: Some(5),
            ..Hook::default()
        };
        let annotations = std::iter::once(("long".to_owned(), "x".repeat(annotation))).collect();
        let state = State { id: "c1".into(), annotations, ..State::default() };
        run_one(&hook, &state, Environment::Runtime)
    }

    #[test]
    fn a_hook_without_env_uses_the_default_environment() {
        let hook = |env: &[&str]| Hook {
            path: "/bin/sh".into(),
            args: ["sh", "-c", "test \"$A\" = 1 && test -z \"$CARGO_MANIFEST_DIR\""].map(String::from).to_vec(),
            env: env.iter().map(|pair| (*pair).to_owned()).collect(),
            ..Hook::default()
        };
        let given = ["A=1".to_owned()];
        assert_eq!(run_one(&hook(&[]), &State::default(), Environment::Given(&given)), Ok(()));
        assert_eq!(run_one(&hook(&["A=1"]), &State::default(), Environment::Runtime), Ok(()));
        assert!(run_one(&hook(&["A=2"]), &State::default(), Environment::Given(&given)).is_err());
        assert!(run_one(&hook(&[]), &State::default(), Environment::Runtime).is_err(), "inherits cargo's environment");
    }

    #[test]
    fn a_hook_may_write_more_than_a_pipe_holds() {
        let error = shell("head -c 300000 /dev/zero | tr '\\0' x >&2; exit 3", 1).unwrap_err();
        assert!(error.contains("xxx") && !error.contains("timed out"), "{error:.200}");
        assert!(error.len() < STDERR_LEN_MAX + 100);
    }

    #[test]
    fn a_hook_need_not_read_a_state_that_is_longer_than_a_pipe() {
        assert_eq!(shell("exit 0", 300_000), Ok(()));
        assert_eq!(shell("exec <&-; sleep 0.05", 300_000), Ok(()));
    }

    #[test]
    fn a_hook_gets_all_of_a_long_state() {
        assert_eq!(shell("test $(wc -c) -gt 300000", 300_000), Ok(()));
    }

    #[test]
    fn a_background_child_holding_stderr_does_not_block() {
        let begun = Instant::now();
        assert!(shell("sleep 30 & echo why >&2; exit 1", 1).unwrap_err().contains("why"));
        assert!(begun.elapsed() < Duration::from_secs(20));
    }
}
