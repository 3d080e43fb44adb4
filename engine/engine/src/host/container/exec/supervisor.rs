//! The process that supervises the command of one exec instance.
//!
//! It is the command's parent and holds its pipes or terminal. The command therefore keeps running,
//! and its exit code is recorded, even if the process that serves the API is killed. Clients talk
//! to it in the monitor's protocol, of which it supports `Attach`, `Resize` and the data frames.

use super::instance::ExecInstance;
use super::pipes::{pipe, set_nonblocking};
use crate::container::Container;
use crate::error::EngineError;
use crate::host::container::Engine;
use crate::host::container::takeover::LOST_CODE;
use crate::host::monitor::connection::{Connection, Incoming};
use crate::monitor::core::ClientId;
use crate::monitor::protocol::{Kind, Reply, Request, SOCKET};
use kernel::file::{self, Unsynced};
use kernel::process::ProcessId;
use nix::poll::{PollFd, PollFlags};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Time limit for relaying output after the command has exited. It applies if a background process
/// keeps the pipes open. docker also waits two seconds.
const LINGER: Duration = Duration::from_secs(2);
/// Size of one read of the command's output.
const BLOCK_BYTES: usize = 32 * 1024;
/// Maximum number of reads from one stream after [`LINGER`]. They can empty a pipe of 1 MiB.
const LAST_READS_MAX: usize = 32;
/// While this many bytes wait to be written to the command's stdin, no more input is read.
const STDIN_WAITING_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of connections: the attached client and concurrent resize requests.
const CLIENTS_MAX: usize = 16;
/// The exit code of a command that could not be started for an unspecific reason.
const NOT_STARTED: u8 = 126;

impl Engine {
    /// Runs the supervisor of the exec instance `id` in a new background process. Descriptor 0 must
    /// be a socket connected to the client, and descriptor 1 the instance's lock. The calling
    /// process must have only one thread.
    pub fn supervise_exec(&self, id: &str) -> Result<(), EngineError> {
        let step = || EngineError::io(format!("supervise exec {id}"));
        let unknown = || EngineError::Invalid(format!("no such exec instance: {id}"));
        let mut instance = self.exec_instance(id)?.ok_or_else(unknown)?;
        let container = self.load(&instance.container)?;
        let folder = self.instance_folder(&instance);
        let (mut relay, _lock) = Relay::new(&folder).map_err(step())?;
        self.event(&container.record, &format!("exec_start: {}", instance.options.args.join(" ")), &[("execID", id)]);
        let started = self.start_command(&container, &instance, &folder, &mut relay);
        let (code, last) = match started.map_err(|error| super::explain_exit(&container, error)) {
            Ok(pid) => {
                instance.process = ProcessId::of(pid).unwrap_or(ProcessId { pid, start: 0 });
                self.save_instance(&instance).ok();
                relay.broadcast(&Reply::Started { pid });
                let code = relay.until_exit(pid).unwrap_or(LOST_CODE);
                (code, Reply::Exited { code, last: true })
            }
            Err(error) => {
                let code = if let EngineError::Start { code, .. } = error { code } else { NOT_STARTED };
                (i32::from(code), Reply::Failed { code, message: error.to_string() })
            }
        };
        // Save the exit code before the client's stream ends, because the client asks for it next.
        // Saving fails if the container has been removed, and nobody can ask then.
        instance.exit_code = Some(code);
        self.save_instance(&instance).ok();
        fs::remove_dir_all(&folder).ok();
        self.event(&container.record, "exec_die", &[("execID", id), ("exitCode", &code.to_string())]);
        relay.finish(&last).map_err(step())
    }

    /// Starts the command, connects its streams to `relay` and returns its PID.
    fn start_command(
        &self,
        container: &Container,
        instance: &ExecInstance,
        folder: &Path,
        relay: &mut Relay,
    ) -> Result<i32, EngineError> {
        let spec = file::load(&container.run.join("config.json"))?;
        let process = self.exec_process(container, &spec, &instance.options, instance.size)?;
        file::save_unsynced(&folder.join("process.json"), &process, Unsynced::UntilReboot)?;
        let mut command = self.exec_command(container, folder)?;
        command.current_dir(folder).args(["--detach", "--pid-file", "pid"]);
        let console = relay.connect(&mut command, instance).map_err(EngineError::io("create the command's streams"))?;
        let status = command.arg(container.id()).status().map_err(EngineError::io("execute the runtime"))?;
        if !status.success() {
            let failed = EngineError::Start { code: 0, message: String::new() };
            return Err(self.explain_exec(container, folder, &process, failed));
        }
        if let Some(console) = console {
            relay.receive_terminal(&console).map_err(EngineError::io("receive the terminal"))?;
        }
        super::read_pid(folder)
    }
}

/// The command's streams and the clients connected to them.
struct Relay {
    listener: UnixListener,
    clients: Vec<Connection>,
    terminal: Option<OwnedFd>,
    stdin: Option<File>,
    /// Input that has not been written to `stdin` yet.
    input: Vec<u8>,
    /// True if `stdin` is to be closed once `input` is written.
    is_input_over: bool,
    outputs: Vec<(Kind, File)>,
}

impl Relay {
    /// Moves this process to the background and listens in `folder`. Also returns the lock that it
    /// inherited.
    fn new(folder: &Path) -> io::Result<(Self, OwnedFd)> {
        let client = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let lock = io::stdout().as_fd().try_clone_to_owned()?;
        std::env::set_current_dir(folder)?;
        let listener = UnixListener::bind(SOCKET)?;
        listener.set_nonblocking(true)?;
        kernel::process::daemonize()?;
        kernel::descriptor::detach_streams(&kernel::descriptor::open_null()?)?;
        // The process was started as `/proc/self/exe`, so `top` would show it as `exe`.
        nix::sys::prctl::set_name(c"shoal-exec")?;
        // As a subreaper, this process becomes the command's parent when the runtime exits.
        nix::sys::prctl::set_child_subreaper(true)?;
        let relay = Self {
            listener,
            clients: vec![Connection::new(ClientId(0), client)?],
            terminal: None,
            stdin: None,
            input: Vec::new(),
            is_input_over: false,
            outputs: Vec::new(),
        };
        Ok((relay, lock))
    }

    /// Gives `command` a pipe for each attached stream. For a command with a terminal, returns the
    /// socket to which the runtime sends that terminal instead.
    fn connect(&mut self, command: &mut Command, instance: &ExecInstance) -> io::Result<Option<UnixListener>> {
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        if instance.options.tty {
            command.args(["--tty", "--console-socket", "console"]);
            return UnixListener::bind("console").map(Some);
        }
        if instance.options.detach {
            return Ok(None);
        }
        if instance.options.interactive {
            let (read, write) = pipe()?;
            set_nonblocking(&write)?;
            command.stdin(read);
            self.stdin = Some(write);
        }
        if instance.stdout {
            command.stdout(self.output(Kind::Stdout)?);
        }
        if instance.stderr {
            command.stderr(self.output(Kind::Stderr)?);
        }
        Ok(None)
    }

    /// Creates the pipe for one output stream and returns the command's end.
    fn output(&mut self, kind: Kind) -> io::Result<File> {
        let (read, write) = pipe()?;
        set_nonblocking(&read)?;
        self.outputs.push((kind, read));
        Ok(write)
    }

    fn receive_terminal(&mut self, console: &UnixListener) -> io::Result<()> {
        let terminal = kernel::descriptor::receive_descriptor(console.accept()?.0.as_fd())?;
        let terminal = File::from(terminal.ok_or_else(|| io::Error::other("the runtime sent no terminal"))?);
        set_nonblocking(&terminal)?;
        self.stdin = Some(terminal.try_clone()?);
        self.outputs.push((Kind::Stdout, terminal.try_clone()?));
        self.terminal = Some(terminal.into());
        Ok(())
    }

    fn broadcast(&mut self, reply: &Reply) {
        self.clients.iter_mut().for_each(|client| client.reply(reply));
    }

    /// Relays the streams until the process `pid` exits, and returns its exit code.
    fn until_exit(&mut self, pid: i32) -> io::Result<i32> {
        let process = kernel::process::pidfd_open(pid)?;
        loop {
            self.step(Some(&process), None)?;
            if let Some((_, code)) = kernel::process::wait_child(pid, libc::WNOHANG)? {
                return Ok(code);
            }
        }
    }

    /// Relays the remaining output, then sends `last` and waits until the client has read it all.
    fn finish(mut self, last: &Reply) -> io::Result<()> {
        self.stdin = None;
        if matches!(last, Reply::Failed { .. }) {
            // The pipes hold only the runtime's error message, which `last` repeats.
            self.outputs.clear();
        }
        let deadline = Instant::now() + LINGER;
        while !self.outputs.is_empty()
            && let Some(left) = deadline.checked_duration_since(Instant::now())
        {
            self.step(None, Some(left))?;
        }
        // A slow client may have kept us from reading what the command wrote before it exited.
        (0..LAST_READS_MAX).for_each(|_| self.read_output());
        self.outputs.clear();
        self.broadcast(last);
        loop {
            self.clients.retain_mut(|client| client.flush() && client.has_output());
            if self.clients.is_empty() {
                return Ok(());
            }
            self.step(None, None)?;
        }
    }

    /// Waits until a descriptor is ready or `process` exits, then does all I/O that cannot block.
    fn step(&mut self, process: Option<&OwnedFd>, timeout: Option<Duration>) -> io::Result<()> {
        let readable = self.wait(process, timeout)?;
        let mut clients = std::mem::take(&mut self.clients);
        let mut readable = readable.into_iter();
        clients.retain_mut(|client| {
            let is_open = readable.next() != Some(true) || self.read_client(client);
            self.is_input_over |= !is_open && client.stdin;
            is_open
        });
        self.clients = clients;
        if self.clients.len() < CLIENTS_MAX
            && let Ok((stream, _)) = self.listener.accept()
        {
            self.clients.extend(Connection::new(ClientId(0), stream));
        }
        self.write_input();
        if !self.clients.iter().any(Connection::is_full) {
            self.read_output();
        }
        for client in &mut self.clients {
            // If the client has disconnected, the next step reads that and removes it.
            client.flush();
        }
        Ok(())
    }

    /// Polls all descriptors, and returns for each client whether it can be read.
    fn wait(&self, process: Option<&OwnedFd>, timeout: Option<Duration>) -> io::Result<Vec<bool>> {
        let mut polled = Vec::new();
        for client in &self.clients {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::POLLIN, !client.stdin || self.input.len() < STDIN_WAITING_BYTES_MAX);
            flags.set(PollFlags::POLLOUT, client.has_output());
            polled.push(PollFd::new(client.stream.as_fd(), flags));
        }
        if self.clients.len() < CLIENTS_MAX {
            polled.push(PollFd::new(self.listener.as_fd(), PollFlags::POLLIN));
        }
        if !self.clients.iter().any(Connection::is_full) {
            polled.extend(self.outputs.iter().map(|(_, output)| PollFd::new(output.as_fd(), PollFlags::POLLIN)));
        }
        let stdin = self.stdin.as_ref().filter(|_| !self.input.is_empty());
        polled.extend(stdin.map(|stdin| PollFd::new(stdin.as_fd(), PollFlags::POLLOUT)));
        polled.extend(process.map(|process| PollFd::new(process.as_fd(), PollFlags::POLLIN)));
        kernel::poll::wait(&mut polled, timeout)?;
        let is_readable = |fd: &PollFd<'_>| fd.revents().is_some_and(|events| events.intersects(!PollFlags::POLLOUT));
        Ok(polled[..self.clients.len()].iter().map(is_readable).collect())
    }

    /// Reads and handles frames from a client. Returns false if it has disconnected.
    fn read_client(&mut self, client: &mut Connection) -> bool {
        let Ok(frames) = client.fill() else { return false };
        for frame in frames {
            match frame {
                Incoming::Stdin(bytes) => {
                    self.is_input_over |= bytes.is_empty();
                    self.input.extend_from_slice(&bytes);
                }
                Incoming::Request(Request::Attach { stdin: _, stdout, stderr }) => {
                    (client.stdout, client.stderr) = (stdout, stderr);
                }
                Incoming::Request(Request::Resize { rows, columns }) => {
                    if let Some(terminal) = &self.terminal {
                        kernel::terminal::set_window_size(terminal.as_fd(), rows, columns).ok();
                    }
                }
                Incoming::Request(_) => client.reply(&Reply::Refused { message: "not supported for an exec".into() }),
            }
        }
        true
    }

    fn write_input(&mut self) {
        if let Some(stdin) = self.stdin.as_mut().filter(|_| !self.input.is_empty()) {
            match stdin.write(&self.input) {
                Ok(count) => drop(self.input.drain(..count)),
                Err(error) if super::pipes::is_later(&error) => {}
                Err(_) => self.stdin = None,
            }
        }
        let is_hung_up = self.terminal.is_some() && self.outputs.is_empty();
        if self.stdin.is_none() || is_hung_up || (self.is_input_over && self.input.is_empty()) {
            self.stdin = None;
            self.input.clear();
        }
    }

    /// Reads one block from each output stream and queues it for the clients attached to it.
    fn read_output(&mut self) {
        let mut block = [0; BLOCK_BYTES];
        self.outputs.retain_mut(|(kind, output)| match output.read(&mut block) {
            Ok(0) => false,
            Ok(count) => {
                self.clients.iter_mut().for_each(|client| client.send_output(*kind, &block[..count]));
                true
            }
            // A terminal fails with EIO instead of reporting the end of the file.
            Err(error) => super::pipes::is_later(&error),
        });
    }
}
