//! Runs external commands with a timeout and captures their output.

use std::ffi::{OsStr, OsString};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Default timeout of a command, long enough for a busy two-core machine.
const DEADLINE: Duration = Duration::from_secs(120);
/// The number of last lines of each output that a timeout shows. CI's summary repeats 12 lines.
const TIMEOUT_LINES: usize = 5;

/// A command to run, with its arguments, environment, working directory, input and timeout.
#[derive(Debug, Clone)]
pub struct Cmd {
    program: OsString,
    args: Vec<OsString>,
    envs: Vec<(OsString, OsString)>,
    folder: Option<PathBuf>,
    input: Vec<u8>,
    deadline: Duration,
}

/// The exit status and output of a finished command.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The command line that was run, shown in assertion failure messages.
    pub line: String,
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

impl Cmd {
    /// Creates a command that runs `program`, which is a path or a name to look up in `PATH`.
    pub fn new(program: impl AsRef<OsStr>) -> Self {
        Self {
            program: program.as_ref().to_owned(),
            args: Vec::new(),
            envs: Vec::new(),
            folder: None,
            input: Vec::new(),
            deadline: DEADLINE,
        }
    }

    /// Adds one argument.
    #[must_use]
    pub fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.args.push(arg.as_ref().to_owned());
        self
    }

    /// Adds arguments.
    #[must_use]
    pub fn args<S: AsRef<OsStr>>(mut self, args: impl IntoIterator<Item = S>) -> Self {
        self.args.extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        self
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.envs.push((name.as_ref().to_owned(), value.as_ref().to_owned()));
        self
    }

    /// Sets the working directory.
    #[must_use]
    pub fn folder(mut self, folder: &Path) -> Self {
        self.folder = Some(folder.to_owned());
        self
    }

    /// Sets the bytes of standard input (default: none).
    #[must_use]
    pub fn input(mut self, input: impl Into<Vec<u8>>) -> Self {
        self.input = input.into();
        self
    }

    /// Sets the time after which the command is killed and the test fails.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Returns the program and its arguments, joined by spaces.
    pub fn line(&self) -> String {
        std::iter::once(&self.program)
            .chain(&self.args)
            .map(|word| word.to_string_lossy().into_owned())
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Returns an equivalent [`Command`], for tests that manage the child process themselves.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        // A test must never reach the mesh that the developer's shell points to.
        command.env_remove("SHOAL_HOST").env_remove("SHOAL_CONTEXT");
        command.args(&self.args).envs(self.envs.iter().map(|(name, value)| (name, value)));
        if let Some(folder) = &self.folder {
            command.current_dir(folder);
        }
        command
    }

    /// Runs the command to completion.
    ///
    /// # Panics
    /// Panics if the command cannot be started or times out. On timeout it is killed.
    pub fn run(&self) -> Outcome {
        self.attempt().unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like [`Cmd::run`], but returns an error instead of panicking. Use it in `Drop`, where a
    /// second panic would hide the test's failure or abort other tests.
    ///
    /// # Errors
    /// Fails if the command cannot be started or times out. On timeout it is killed.
    pub fn attempt(&self) -> Result<Outcome, String> {
        let line = self.line();
        let mut child = self
            .command()
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("failed to start {line}: {error}"))?;
        let mut stdin = child.stdin.take().expect("stdin is piped");
        let input = self.input.clone();
        let feeder = std::thread::spawn(move || {
            // Ignore write errors, because the program may close its stdin without reading all
            // input.
            let _ = stdin.write_all(&input);
        });
        let stdout = drain(child.stdout.take().expect("stdout is piped"));
        let stderr = drain(child.stderr.take().expect("stderr is piped"));
        let within = testkit::scaled(self.deadline);
        let status = wait(&mut child, within);
        let (stdout, stderr) = (finish(stdout), finish(stderr));
        let Some(status) = status else {
            let [stdout, stderr] = [&stdout, &stderr].map(|text| last_lines(text, TIMEOUT_LINES));
            return Err(format!("{line}: still running after {within:?}\nstdout: {stdout}\nstderr: {stderr}"));
        };
        feeder.join().expect("the feeder does not panic");
        Ok(Outcome { status, stdout, stderr, line })
    }

    /// Runs the command and returns its standard output.
    ///
    /// # Panics
    /// Panics if the command fails.
    pub fn ok(&self) -> String {
        self.run().expect_success().stdout
    }
}

impl Outcome {
    /// Asserts that the command succeeded.
    ///
    /// # Panics
    /// Panics with the command's output if it failed.
    #[must_use]
    pub fn expect_success(self) -> Self {
        assert!(
            self.status.success(),
            "{}\n{}\nstdout: {}\nstderr: {}",
            self.line,
            self.status,
            self.stdout,
            self.stderr
        );
        self
    }

    /// Asserts that the command exited with `code`.
    ///
    /// # Panics
    /// Panics on any other exit status.
    #[must_use]
    pub fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.status.code(), Some(code), "{}\nstdout: {}\nstderr: {}", self.line, self.stdout, self.stderr);
        self
    }

    /// Asserts that the command failed.
    ///
    /// # Panics
    /// Panics if it succeeded.
    #[must_use]
    pub fn expect_failure(self) -> Self {
        assert!(!self.status.success(), "{} succeeded\nstdout: {}\nstderr: {}", self.line, self.stdout, self.stderr);
        self
    }
}

/// A thread that collects a command's output from a pipe.
///
/// It stops at EOF, or when the command has exited and the pipe stays empty. Waiting for EOF alone
/// could hang, because a detached container inherits the pipe's write end and keeps it open.
struct Drain {
    ended: Arc<AtomicBool>,
    reader: std::thread::JoinHandle<Vec<u8>>,
}

/// How long the thread that reads a command's output waits for more data after the command has
/// exited.
///
/// The time is counted from when the thread notices the exit. If it were counted from the exit
/// itself, a thread that was scheduled late could give up before reading the remaining output.
const PIPE_GRACE: Duration = Duration::from_millis(300);

/// Maximum pipe capacity for an unprivileged process, in bytes.
const PIPE_LEN_MAX: usize = 1 << 20;

/// Interval at which the pipe-reading thread checks whether the command has exited, in
/// milliseconds.
const POLL_INTERVAL_MS: u16 = 20;

fn drain(mut pipe: impl Read + AsFd + Send + 'static) -> Drain {
    let ended = Arc::new(AtomicBool::new(false));
    let ended_flag = Arc::clone(&ended);
    let reader = std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let mut buffer = [0; 64 * 1024];
        let mut seen = None::<Instant>;
        let mut left = PIPE_LEN_MAX;
        loop {
            let is_over = seen.is_some_and(|seen| seen.elapsed() >= PIPE_GRACE);
            let ready = poll(&mut [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)], PollTimeout::from(POLL_INTERVAL_MS));
            match ready {
                Ok(0) if is_over => return bytes,
                Ok(0) | Err(_) => {}
                Ok(_) => match pipe.read(&mut buffer) {
                    Ok(0) | Err(_) => return bytes,
                    Ok(count) => {
                        bytes.extend_from_slice(&buffer[..count]);
                        // Once the command has exited, stop after reading one pipe buffer's worth
                        // of bytes; `left` is the remaining allowance. The command cannot have left
                        // more than that in the pipe. Any further output comes from a background
                        // process that inherited the pipe and might write forever.
                        left -= count.min(left) * usize::from(seen.is_some());
                        if left == 0 {
                            return bytes;
                        }
                    }
                },
            }
            if seen.is_none() && ended_flag.load(Ordering::Acquire) {
                seen = Some(Instant::now());
            }
        }
    });
    Drain { ended, reader }
}

fn finish(drain: Drain) -> String {
    drain.ended.store(true, Ordering::Release);
    String::from_utf8_lossy(&drain.reader.join().expect("a reader does not panic")).into_owned()
}

pub(crate) fn last_lines(text: &str, count: usize) -> String {
    let lines = Vec::from_iter(text.lines());
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Returns `None` if the child had to be killed.
fn wait(child: &mut Child, within: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + within;
    let mut pause = Duration::from_micros(200);
    loop {
        if let Some(status) = child.try_wait().expect("a child of ours can be waited for") {
            return Some(status);
        }
        if Instant::now() >= deadline {
            // Ignore errors, because the process may have exited by itself in the meantime.
            let _ = child.kill();
            let _ = child.wait();
            return None;
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(10));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_shows_how_far_the_command_got() {
        let command = Cmd::new("sh").args(["-c", "seq 9; seq 2 >&2; exec sleep 100"]);
        let error = command.deadline(Duration::from_secs(5)).attempt().unwrap_err();
        assert!(error.ends_with("\nstdout: 5\n6\n7\n8\n9\nstderr: 1\n2"), "{error}");
    }
}
