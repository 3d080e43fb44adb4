//! The client side of a remote command: connects, then carries input, output and signals.

use super::endpoint::Endpoint;
use crate::error::Error;
use client::remote::protocol::{self, BODY_BYTES_MAX, GREETING, Kind, PING_AFTER, Request, STDIN_WINDOW, Terminal};
use client::remote::{RelayError, relay};
use engine::host::terminal::{self, Raw};
use kernel::sync::locked;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::termios::{self, OutputFlags, SetArg};
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;

/// The signals that a terminal sends to `ssh` as well. `ssh` starts with them blocked, so that
/// Ctrl-C reaches the remote command and does not end the connection.
const FROM_KEYBOARD: [Signal; 2] = [Signal::SIGINT, Signal::SIGQUIT];
/// The other signals that are forwarded.
const OTHERS: [Signal; 5] = [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGWINCH];
/// The client disconnects at this many SIGINT or SIGTERM signals, as a local `attach` does.
const ENDINGS: u32 = 3;
/// The connection counts as lost after this many missed pings.
const MISSED_PINGS_MAX: u32 = 8;

/// A function that writes the command's input.
pub(crate) type Input = Box<dyn FnOnce(&mut dyn Write) -> Result<(), Error> + Send>;

/// The destinations of a command's results.
pub(crate) struct Outputs<'a> {
    pub(crate) stdout: &'a mut dyn Write,
    /// Receives the content of `--cidfile` or `--digestfile`.
    pub(crate) id_file: &'a dyn Fn(&[u8]) -> Result<(), Error>,
}

/// A connection to a host that is ready to run one command.
pub(crate) struct Connection {
    url: String,
    /// The command's name, such as `volume prune`.
    name: String,
    shared: Arc<Shared>,
    carrier: Option<Carrier>,
}

/// The process or thread that carries the bytes of the connection's socket to the server.
enum Carrier {
    Ssh(Child),
    Https(JoinHandle<Result<(), RelayError>>),
}

/// The state that the threads of a connection share.
struct Shared {
    socket: UnixStream,
    /// Held while a frame is written.
    writing: Mutex<()>,
    /// True once the request has been sent.
    started: AtomicBool,
    /// The reason why this side has closed the connection.
    aborted: OnceLock<Error>,
}

impl Shared {
    fn send(&self, kind: Kind, body: &[u8]) -> io::Result<()> {
        let _writing = locked(&self.writing);
        protocol::write(&mut &self.socket, kind, body)
    }

    fn abort(&self, reason: Error) {
        self.aborted.get_or_init(|| reason);
        self.socket.shutdown(Shutdown::Both).ok();
    }
}

impl Connection {
    /// Connects for the command called `name`. Must be called before any thread is started, because
    /// it blocks signals in order to forward them.
    pub(crate) fn open(url: String, endpoint: Endpoint, name: &str) -> Result<Self, Error> {
        let (socket, far) = UnixStream::pair()?;
        let signals: SigSet = FROM_KEYBOARD.into_iter().chain(OTHERS).collect();
        SigSet::from_iter(FROM_KEYBOARD).thread_block()?;
        let carrier = match endpoint {
            Endpoint::Ssh(ssh) => {
                let input = OwnedFd::from(far.try_clone()?);
                let output = OwnedFd::from(far);
                let child = Command::new("ssh").args(ssh.arguments()).stdin(input).stdout(output).spawn();
                signals.thread_block()?;
                Carrier::Ssh(child.map_err(|error| Error::from(error).context("failed to start ssh"))?)
            }
            Endpoint::Https(target) => {
                signals.thread_block()?;
                let name = name.to_owned();
                Carrier::Https(std::thread::spawn(move || relay(&target, &name, far)))
            }
        };
        let shared = Shared { socket, writing: Mutex::new(()), started: false.into(), aborted: OnceLock::new() };
        let mut connection = Self { url, name: name.to_owned(), shared: Arc::new(shared), carrier: Some(carrier) };
        let shared = Arc::clone(&connection.shared);
        std::thread::spawn(move || forward_signals(&signals, &shared));
        let mut greeting = [0; GREETING.len()];
        if let Err(error) = (&connection.shared.socket).read_exact(&mut greeting) {
            return Err(connection.failure("failed to connect to", error));
        }
        if greeting != GREETING.as_bytes() {
            let text = String::from_utf8_lossy(&greeting);
            return Err(Error::new(format!("{} answered {text:?} instead of {GREETING:?}", connection.url))
                .hint("install the same version of shoal on both hosts, and let the login shell print nothing"));
        }
        Ok(connection)
    }

    /// Runs the command and returns its exit code. Without `input`, its stdin is empty.
    pub(crate) fn run(mut self, request: &Request, input: Option<Input>, outputs: Outputs<'_>) -> Result<u8, Error> {
        let _raw = enter_raw_mode(request.terminal)?;
        self.shared.socket.set_read_timeout(Some(PING_AFTER * MISSED_PINGS_MAX))?;
        if let Err(error) = self.shared.send(Kind::Request, &serde_json::to_vec(request)?) {
            return Err(self.failure("failed to send the command to", error));
        }
        self.shared.started.store(true, Ordering::Release);
        let (window, acknowledged) = mpsc::sync_channel(STDIN_WINDOW);
        let writer = InputWriter { shared: Arc::clone(&self.shared), window, is_closed: false };
        std::thread::spawn(move || writer.send_all(input));
        let mut is_stdout_open = true;
        loop {
            let frame = protocol::read(&mut &self.shared.socket);
            let (kind, body) = frame.map_err(|error| self.failure("lost the connection to", error))?;
            match (kind, body.as_slice()) {
                (Kind::Stdout, _) if !is_stdout_open => {}
                (Kind::Stdout, _) => match outputs.stdout.write_all(&body).and_then(|()| outputs.stdout.flush()) {
                    Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                        is_stdout_open = false;
                        self.shared.send(Kind::StdoutClosed, &[]).ok();
                    }
                    written => written.map_err(|error| Error::from(error).context("failed to write the output"))?,
                },
                (Kind::Stderr, _) => drop(io::stderr().write_all(&body)),
                (Kind::Terminal, _) => drop(write_to_terminal(request.terminal, &body)),
                (Kind::Acknowledge, _) => drop(acknowledged.try_recv().ok()),
                (Kind::IdFile, _) => (outputs.id_file)(&body)?,
                (Kind::Ping, _) => {}
                (Kind::Exit, [code]) => return Ok(*code),
                _ => return Err(self.failure("lost the connection to", protocol::invalid())),
            }
        }
    }

    /// Explains why the socket failed with `error`. `step` is the start of the message.
    fn failure(&mut self, step: &str, error: io::Error) -> Error {
        if let Some(reason) = self.shared.aborted.get() {
            return reason.clone();
        }
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof, WouldBlock};
        let is_closed = matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe);
        self.shared.socket.shutdown(Shutdown::Both).ok();
        let cause = match self.carrier.take_if(|_| is_closed) {
            Some(Carrier::Ssh(child)) => ssh_failure(child),
            Some(Carrier::Https(thread)) => match thread.join() {
                Ok(Err(RelayError::Refused { status: 403, detail })) => return refusal(&self.name, &self.url, detail),
                outcome => https_failure(outcome),
            },
            None if error.kind() == WouldBlock => Error::new("the host stopped answering"),
            None => error.into(),
        };
        cause.context(format!("{step} {}", self.url))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.socket.shutdown(Shutdown::Both).ok();
        if let Some(Carrier::Ssh(mut child)) = self.carrier.take() {
            // SIGTERM lets `ssh` restore the terminal if it is asking for a password. Once the
            // command has started, SIGKILL spares the user a message about the signal.
            let signal = if self.shared.started.load(Ordering::Acquire) { Signal::SIGKILL } else { Signal::SIGTERM };
            kernel::process::send_signal(child.id().cast_signed(), signal as i32).ok();
            child.wait().ok();
        }
    }
}

fn ssh_failure(mut child: Child) -> Error {
    match child.wait() {
        Ok(status) => Error::new(format!("ssh ended with {status}")).maybe_hint(
            matches!(status.code(), Some(2 | 127))
                .then(|| "the host needs a current version of shoal in the PATH of ssh commands".to_owned()),
        ),
        Err(error) => error.into(),
    }
}

const LOCAL_HINT: &str = "to run the command on this machine instead, put `--context default` after `shoal`";

/// Explains that the node at `url` does not run the command `name` for this caller.
fn refusal(name: &str, url: &str, detail: String) -> Error {
    let error = Error::new(detail).context(format!("you may not run `shoal {name}` on {url}"));
    match name.split(' ').next().unwrap_or_default() {
        "network" if matches!(name, "network connect" | "network disconnect") => {
            error.hint("for a service, use `shoal service update` with --network-add or --network-rm")
        }
        "volume" | "network" | "mesh" => error.hint("ask an operator to run it; `shoal whoami` shows your roles"),
        "ui" => error.hint(format!("for the page of your projects, open {url} in a browser")).hint(LOCAL_HINT),
        "version" => error.hint("`shoal --version` prints the version of this client"),
        "compose" => error.hint("a project deploys a compose file with `shoal stack deploy`").hint(LOCAL_HINT),
        _ if matches!(name, "events" | "system events") => {
            error.hint("for the events of a project, use `shoal mesh events`").hint(LOCAL_HINT)
        }
        _ if matches!(name, "stats" | "container stats") => {
            error.hint("for the containers of a project, use `shoal service stats`").hint(LOCAL_HINT)
        }
        "container" | "ps" | "logs" | "exec" | "inspect" | "top" => error
            .hint("for the containers of a project, use `shoal service ps`, `service logs` or `service exec`")
            .hint(LOCAL_HINT),
        _ => error.hint(LOCAL_HINT),
    }
}

fn https_failure(outcome: std::thread::Result<Result<(), RelayError>>) -> Error {
    match outcome {
        Ok(Err(error @ RelayError::Refused { status: 401, .. })) => {
            Error::from(error).hint("log in again with `shoal context login`, or replace the token").hint(LOCAL_HINT)
        }
        Ok(Err(error)) => error.into(),
        Ok(Ok(())) | Err(_) => Error::new("the node closed the connection"),
    }
}

/// Sends this process's signals to the command. Before the command has started, they end the
/// connection instead.
fn forward_signals(signals: &SigSet, shared: &Arc<Shared>) {
    /// The number of signals that may wait for a stalled connection. Further ones are dropped.
    const QUEUED_MAX: usize = 16;
    // Another thread sends the frames, so that repeated Ctrl-C also ends a stalled connection.
    let (frames, queue) = mpsc::sync_channel::<(Kind, Vec<u8>)>(QUEUED_MAX);
    let sender = Arc::clone(shared);
    std::thread::spawn(move || queue.into_iter().try_for_each(|(kind, body)| sender.send(kind, &body)));
    let mut endings = 0;
    while let Ok(signal) = signals.wait() {
        let is_started = shared.started.load(Ordering::Acquire);
        endings += u32::from(matches!(signal, Signal::SIGINT | Signal::SIGTERM));
        if signal == Signal::SIGWINCH {
            if let Some((rows, columns)) = terminal::size().filter(|_| is_started) {
                frames.try_send((Kind::Resize, [rows.to_be_bytes(), columns.to_be_bytes()].concat())).ok();
            }
        } else if is_started && endings < ENDINGS {
            frames.try_send((Kind::Signal, signal.as_str().into())).ok();
        } else {
            shared.abort(Error::new(format!("got {signal}: disconnected")).code(128 + signal as u8));
        }
    }
}

/// Puts the terminal into raw mode if it is the command's input. The server's terminal then handles
/// echo, line editing and Ctrl-C.
fn enter_raw_mode(streams: Terminal) -> io::Result<Option<Raw>> {
    let raw = if streams.stdin { Raw::enter()? } else { None };
    if raw.is_some() && !streams.is_translated_by_server() {
        // Another program in the pipeline may print to this terminal and needs its line ends.
        let mut mode = termios::tcgetattr(io::stdin())?;
        mode.output_flags.insert(OutputFlags::OPOST);
        termios::tcsetattr(io::stdin(), SetArg::TCSANOW, &mode)?;
    }
    Ok(raw)
}

fn write_to_terminal(streams: Terminal, bytes: &[u8]) -> io::Result<()> {
    let terminal = match streams {
        Terminal { stdout: true, .. } => io::stdout().as_fd().try_clone_to_owned(),
        Terminal { stderr: true, .. } => io::stderr().as_fd().try_clone_to_owned(),
        Terminal { stdin: true, .. } => io::stdin().as_fd().try_clone_to_owned(),
        _ => return Ok(()),
    };
    File::from(terminal?).write_all(bytes)
}

/// Sends bytes as [`Kind::Stdin`] frames, and waits while too many are unacknowledged.
struct InputWriter {
    shared: Arc<Shared>,
    /// Holds one element for each unacknowledged frame.
    window: SyncSender<()>,
    is_closed: bool,
}

impl InputWriter {
    /// Sends all input. If reading it fails, the connection is closed, so that the command does not
    /// take a part of its input for the whole.
    fn send_all(mut self, input: Option<Input>) {
        let mut buffered = BufWriter::with_capacity(BODY_BYTES_MAX, &mut self);
        let sent = input.map_or(Ok(()), |input| input(&mut buffered)).and_then(|()| Ok(buffered.flush()?));
        drop(buffered);
        match sent {
            Ok(()) => drop(self.send(&[])),
            Err(_) if self.is_closed => {}
            Err(error) => self.shared.abort(error),
        }
    }

    fn send(&mut self, body: &[u8]) -> io::Result<()> {
        let sent = self.window.send(()).map_err(io::Error::other).and_then(|()| self.shared.send(Kind::Stdin, body));
        self.is_closed |= sent.is_err();
        sent
    }
}

impl Write for InputWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(body) = bytes.chunks(BODY_BYTES_MAX).next() else { return Ok(0) };
        self.send(body).map(|()| body.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns an input that sends the bytes of `source` as soon as they can be read.
pub(crate) fn input_from(mut source: impl Read + Send + 'static) -> Input {
    Box::new(move |out| {
        let mut block = vec![0; BODY_BYTES_MAX];
        loop {
            match source.read(&mut block) {
                Ok(0) => return Ok(()),
                Ok(count) => out.write_all(&block[..count]).and_then(|()| out.flush())?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(Error::from(error).context("failed to read the input")),
            }
        }
    })
}
