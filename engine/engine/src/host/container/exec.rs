//! `exec`: starts an additional process in a running container.
//!
//! A foreground `exec` calls the OCI runtime directly. `exec --detach` asks the container's monitor
//! process to call it. Docker's API uses exec instances instead; see `exec/instance.rs`.

mod hook;
mod instance;
mod pipes;
mod supervisor;

pub use instance::ExecInstance;

use super::stop::explain_exit;
use super::{Container, Engine, attach};
use crate::container::ExecOptions;
use crate::container::account;
use crate::container::record::Status;
use crate::error::EngineError;
use crate::host::monitor::client::{Client, ReplyOutcome};
use crate::host::rootfs::{Program, Rootfs};
use crate::host::terminal::holder::Holder;
use crate::monitor::protocol::{Reply, Request};
use kernel::random;
use oci::spec::{Process, Spec};
use std::fs;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

impl Engine {
    /// Runs a process in a container, connected to this process's standard streams. Returns its
    /// exit code, or 0 immediately if detached.
    pub fn exec(&self, name: &str, options: &ExecOptions) -> Result<i32, EngineError> {
        let container = self.find(name)?;
        match container.state.status {
            Status::Running => {}
            Status::Paused => return Err(container.state_error("is paused: unpause it first")),
            _ => return Err(container.state_error("is not running")),
        }
        self.exec_in(&container, options).map_err(|error| explain_exit(&container, error))
    }

    fn exec_in(&self, container: &Container, options: &ExecOptions) -> Result<i32, EngineError> {
        let spec: Spec = kernel::file::load(&container.run.join("config.json"))?;
        let size = crate::host::terminal::size().filter(|_| !options.detach);
        let process = self.exec_process(container, &spec, options, size)?;
        let exec_id = random::new_id();
        let happened = |action: &str, more: &[(&str, &str)]| {
            let more: Vec<_> = [("execID", exec_id.as_str())].into_iter().chain(more.iter().copied()).collect();
            self.event(&container.record, action, &more);
        };
        let command = options.args.join(" ");
        happened(&format!("exec_create: {command}"), &[]);
        happened(&format!("exec_start: {command}"), &[]);
        let (folder, _held) = exec_folder(&container.run).map_err(EngineError::io("create the exec directory"))?;
        let ended =
            kernel::file::save_unsynced(&folder.join("process.json"), &process, kernel::file::Unsynced::UntilReboot)
                .map_err(EngineError::from)
                .and_then(|()| {
                    if options.tty {
                        self.exec_tty(container, &folder, options, &exec_id)
                    } else if options.detach {
                        self.exec_detached(container, &folder, false, &exec_id).map(|()| 0)
                    } else {
                        self.exec_pipes(container, &folder, options)
                    }
                });
        let code = match ended {
            Ok(code) => Ok(code),
            // In a foreground exec without a terminal, the runtime has already printed its error to
            // stderr. Return only the exit code in that case, so that the error is not printed
            // twice.
            Err(error) => match self.explain_exec(container, &folder, &process, error) {
                EngineError::Start { code, .. }
                    if !options.tty
                        && !options.detach
                        && last_error(&folder).is_some()
                        && !container.state.process.is_ending() =>
                {
                    Ok(i32::from(code))
                }
                error => Err(error),
            },
        };
        fs::remove_dir_all(&folder).ok();
        // Emit the `exec_die` event only for a foreground process. For a detached process, the
        // container's monitor emits it.
        if let Ok(code) = &code
            && !options.detach
        {
            happened("exec_die", &[("exitCode", &code.to_string())]);
        }
        code
    }

    /// Builds the process spec from the container's process and the exec options. `size` is the
    /// initial size of the terminal as (rows, columns).
    fn exec_process(
        &self,
        container: &Container,
        spec: &Spec,
        options: &ExecOptions,
        size: Option<(u16, u16)>,
    ) -> Result<Process, EngineError> {
        let size = size.filter(|_| options.tty);
        let own = spec.process.clone().unwrap_or_default();
        let mut process = options.process(own, size.map(super::launch::console_size))?;
        if !options.user.is_empty() {
            let root = self.root_of(container)?;
            let read = |path: &str| root.text(path).map_err(EngineError::io(format!("read the container's {path}")));
            let groups = &container.record.config.group_add;
            let account = account::resolve(&options.user, groups, &read("/etc/passwd")?, &read("/etc/group")?)
                .map_err(|error| EngineError::Start { code: 126, message: error.to_string() })?;
            process.user = oci::spec::User { umask: process.user.umask, ..account.user };
            super::prepare::own_groups(&mut process.user);
            let record = &container.record;
            let given = [&record.defaults.env, &record.config.env, &options.env];
            if !given.into_iter().flatten().any(|entry| entry.starts_with("HOME=")) {
                // Neither the image nor the user set `HOME`, so its value is the home directory of
                // the container's default user. Replace it with the home directory of the user
                // given with `exec --user`.
                process.env.retain(|entry| !entry.starts_with("HOME="));
                process.env.push(format!("HOME={}", account.home));
            }
        }
        options.grant(&mut process)?;
        if let Some(capabilities) = process.capabilities.as_mut().filter(|_| options.privileged) {
            super::prepare::within_bound(capabilities);
        }
        Ok(process)
    }

    /// Opens the root file system as the container's init process sees it.
    fn root_of(&self, container: &Container) -> Result<Rootfs, EngineError> {
        let path = format!("/proc/{}/root", container.state.process.pid);
        Rootfs::open(Path::new(&path)).map_err(EngineError::io(format!("open the root of {}", container.name())))
    }

    fn exec_command(&self, container: &Container, folder: &Path) -> Result<Command, EngineError> {
        let mut command = self.runtime_process()?;
        command.arg("--log").arg(folder.join("log")).args(["--log-format", "json"]);
        command.args(["exec", "--process"]).arg(folder.join("process.json"));
        command.args(crate::host::monitor::freeze::exec_arguments(&container.run));
        command.current_dir(&container.run);
        Ok(command)
    }

    /// Asks the container's monitor process to start a background `exec` process and to report its
    /// exit. If the monitor is unreachable, starts the process directly, and its exit is not
    /// reported.
    ///
    /// With `tty`, the runtime sends the pty master to the Unix socket `console` in `folder`.
    fn exec_detached(&self, container: &Container, folder: &Path, tty: bool, id: &str) -> Result<(), EngineError> {
        let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let response = Client::connect(&container.run).and_then(|mut client| {
            client.send(&Request::Exec { folder: name, id: id.to_owned(), tty })?;
            client.reply_within(EXEC_ANSWER)
        });
        match response {
            Ok(ReplyOutcome::Received(Reply::Done)) => Ok(()),
            Ok(ReplyOutcome::Received(Reply::Failed { .. })) => {
                Err(EngineError::Start { code: 0, message: String::new() })
            }
            // The monitor did not answer in time. Fail instead of starting the process ourselves:
            // the monitor may still act on the request later, and the process would then run twice.
            Ok(ReplyOutcome::TimedOut) => {
                Err(container.state_error("cannot start a process: its monitor does not answer"))
            }
            _ => self.exec_unwatched(container, folder, tty),
        }
    }

    /// Starts a background process by calling the OCI runtime directly instead of through the
    /// container's monitor. When the runtime exits, the process is reparented to the nearest
    /// subreaper.
    fn exec_unwatched(&self, container: &Container, folder: &Path, tty: bool) -> Result<(), EngineError> {
        let mut command = self.exec_command(container, folder)?;
        command.arg("--detach");
        if tty {
            let name = folder.file_name().map(PathBuf::from).unwrap_or_default();
            command.args(["--tty", "--console-socket"]).arg(name.join("console"));
        }
        command.arg("--pid-file").arg(folder.join("pid")).arg(container.id());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let status = command.status().map_err(EngineError::io("execute the runtime"))?;
        if status.success() { Ok(()) } else { Err(EngineError::Start { code: 0, message: String::new() }) }
    }

    /// Runs the process without a terminal, connected through pipes.
    fn exec_pipes(&self, container: &Container, folder: &Path, options: &ExecOptions) -> Result<i32, EngineError> {
        let mut command = self.exec_command(container, folder)?;
        command.arg("--pid-file").arg(folder.join("pid")).arg(container.id());
        let pipes = pipes::Pipes::lay(&mut command, options.interactive).map_err(EngineError::io("create pipes"))?;
        let mut child = command.spawn().map_err(EngineError::io("execute the runtime"))?;
        // `command` still owns the pipe ends that the child inherited. Drop it to close them, so
        // that we see end of file when the child exits.
        drop(command);
        let status = pipes.carry(&mut child).map_err(EngineError::io("forward the program's output or input"))?;
        use std::os::unix::process::ExitStatusExt;
        let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(255);
        // `rm -f` kills the process and then deletes the file with its PID.
        if ![0, 128 + libc::SIGKILL].contains(&code) && !folder.join("pid").exists() {
            return Err(EngineError::Start { code: 0, message: String::new() });
        }
        Ok(code)
    }

    /// Runs the exec process on a pty. The calling shoal process makes itself a subreaper, so that
    /// it becomes the parent of the exec process and can collect its exit code.
    fn exec_tty(
        &self,
        container: &Container,
        folder: &Path,
        options: &ExecOptions,
        id: &str,
    ) -> Result<i32, EngineError> {
        nix::sys::prctl::set_child_subreaper(true)
            .map_err(io::Error::from)
            .map_err(EngineError::io("adopt the process"))?;
        let handle = fs::File::open(folder).map_err(EngineError::io("open the exec directory"))?;
        let short = format!("/proc/self/fd/{}/console", std::os::fd::AsRawFd::as_raw_fd(&handle));
        let listener = UnixListener::bind(short).map_err(EngineError::io("listen for the terminal"))?;
        let holder = Holder::spawn(&self.monitor()?, listener).map_err(EngineError::io("hold the terminal"))?;
        let receive = || holder.receive().map_err(EngineError::io("receive the terminal"));
        if options.detach {
            self.exec_detached(container, folder, true, id)?;
            return receive().map(|_| 0);
        }
        self.exec_unwatched(container, folder, true)?;
        let pid = read_pid(folder)?;
        let ended = kernel::process::pidfd_open(pid).map_err(EngineError::io("watch the process"))?;
        let terminal = receive()?;
        let detached = attach::terminal(terminal, &ended, options).map_err(EngineError::io("relay terminal data"))?;
        if detached {
            return Ok(0);
        }
        kernel::poll::readable(ended.as_fd(), None);
        Ok(kernel::process::wait_child(pid, 0).ok().flatten().map_or(255, |(_, code)| code))
    }

    /// Adds a message and an exit code to the error of an exec that failed to start. The message
    /// comes from the runtime's log. The exit code is 127 if the program was not found, and 126
    /// otherwise.
    fn explain_exec(&self, container: &Container, folder: &Path, process: &Process, error: EngineError) -> EngineError {
        let EngineError::Start { .. } = error else { return error };
        let last = last_error(folder);
        let errno = last.as_ref().and_then(|line| line["errno"].as_i64()).and_then(|errno| i32::try_from(errno).ok());
        let message = last
            .as_ref()
            .and_then(|line| line["msg"].as_str())
            .unwrap_or("the runtime failed without an error message")
            .to_owned();
        let path = process.env.iter().rev().find_map(|entry| entry.strip_prefix("PATH=")).unwrap_or("/usr/bin:/bin");
        let program = process.args.first().map_or("", String::as_str);
        let found = self.root_of(container).map(|root| root.program(program, &process.cwd, path));
        let code = match (errno, found) {
            (Some(errno), _) if crate::host::monitor::code_of_errno(errno) != 125 => {
                crate::host::monitor::code_of_errno(errno)
            }
            (_, Ok(Program::Missing)) => 127,
            _ => 126,
        };
        EngineError::Start { code, message }
    }
}

/// How long to wait for the container's monitor to start a detached exec process. The value is
/// generous to allow for a heavily loaded host.
const EXEC_ANSWER: Duration = Duration::from_secs(30);

/// Name prefix of the temporary directory that each `exec` creates in the container's run
/// directory.
const FOLDER: &str = "exec-";

/// Creates and locks a directory for this exec, and removes those left by killed commands.
fn exec_folder(run: &Path) -> io::Result<(PathBuf, fs::File)> {
    super::copy::sweep_unlocked(run, FOLDER);
    let name = format!("{FOLDER}{:08x}", u32::from_be_bytes(random::bytes()));
    // Create the directory under a temporary name, lock it, and only then rename it. A concurrent
    // `exec` deletes any unlocked `exec-*` directory as a leftover.
    let draft = run.join(format!(".{name}"));
    let folder = run.join(&name);
    fs::create_dir(&draft)?;
    let held = fs::File::open(&draft)?;
    held.lock()?;
    fs::rename(&draft, &folder)?;
    Ok((folder, held))
}

/// Reads the PID of the started process from the file that the runtime wrote in `folder`.
fn read_pid(folder: &Path) -> Result<i32, EngineError> {
    let pid = fs::read_to_string(folder.join("pid")).ok().and_then(|text| text.trim().parse().ok());
    pid.ok_or_else(|| EngineError::Runtime { step: "exec".into(), message: "the runtime wrote no PID".into() })
}

/// Returns the last error entry in the runtime's log.
fn last_error(folder: &Path) -> Option<serde_json::Value> {
    let mut text = String::new();
    fs::File::open(folder.join("log")).and_then(|file| file.take(64 * 1024).read_to_string(&mut text)).ok();
    text.lines().rev().find_map(|line| {
        let line: serde_json::Value = serde_json::from_str(line).ok()?;
        (line["level"] == "error").then_some(line)
    })
}
