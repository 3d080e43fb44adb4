//! The client side of `attach`. Relays this process's standard streams to and from a container,
//! through the Unix socket of the monitor process that supervises the container.

use super::stop::{CleanupGuard, connect_monitor, explain_exit};
use super::{Container, Engine, Launch, Streams};
use crate::container::ExecOptions;
use crate::container::detach::Keys;
use crate::error::EngineError;
use crate::host::monitor::client::{Client, Received};
use crate::host::terminal::{self, Raw};
use crate::monitor::protocol::{Kind, Reply, Request, SKIPPED};
use kernel::file;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;

/// Options for attaching to a container.
#[derive(Debug, Clone, Default)]
pub struct AttachOptions {
    /// Forward stdin to the container.
    pub stdin: bool,
    /// The container has a terminal, so use raw mode and forward window size changes.
    pub tty: bool,
    /// Forward signals received by this process to the container.
    pub signals: bool,
    /// The key sequence that detaches without stopping the container.
    pub detach_keys: Vec<u8>,
}

/// The reason why an attach session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachEnd {
    /// The container exited.
    Exited {
        code: i32,
        /// True if the container will not be restarted.
        last: bool,
    },
    /// The user pressed the detach keys.
    Detached,
    /// The container's monitor process closed the connection without reporting that the container
    /// exited.
    Lost,
}

/// Signals that are never forwarded to the container.
const OWN_SIGNALS: [Signal; 9] = [
    Signal::SIGCHLD,
    Signal::SIGPIPE,
    Signal::SIGURG,
    Signal::SIGSEGV,
    Signal::SIGBUS,
    Signal::SIGFPE,
    Signal::SIGILL,
    Signal::SIGTSTP,
    Signal::SIGCONT,
];

/// The client exits after this many SIGINT or SIGTERM signals, even if the container ignores them.
/// docker uses the same count.
const ENDINGS: u32 = 3;

/// The file in a container's streams directory that [`Engine::set_initial_size`] writes.
const INITIAL_SIZE: &str = "terminal-size";

impl Engine {
    /// Attaches to a running container.
    pub fn attach(&self, name: &str, streams: Streams) -> Result<Launch, EngineError> {
        let container = self.find(name)?;
        if !container.state.status.is_active() {
            return Err(container.state_error("is not running: start it first"));
        }
        let speak = || EngineError::io(format!("send a request to the monitor of {}", container.name()));
        let failed = |error: io::Error| explain_exit(&container, speak()(error));
        let mut client = connect_monitor(&container)?;
        let Streams { stdin, stdout, stderr, size } = streams;
        client.send(&Request::Attach { stdin, stdout, stderr }).map_err(failed)?;
        if let Some((rows, columns)) = size {
            client.send(&Request::Resize { rows, columns }).map_err(failed)?;
        }
        self.event(&container.record, "attach", &[]);
        Ok(Launch { container, client, warnings: Vec::new() })
    }

    /// Changes the size of a running container's terminal to (rows, columns).
    pub fn resize(&self, container: &Container, size: (u16, u16)) -> Result<(), EngineError> {
        connect_monitor(container)?
            .resize(size)
            .map_err(EngineError::io(format!("resize {}", container.name())))
            .map_err(|error| explain_exit(container, error))
    }

    /// Sets the (rows, columns) that the terminal of the container `id` has when it starts, unless
    /// the starting command has a terminal of its own. The setting is lost at a reboot.
    pub fn set_initial_size(&self, id: &str, size: (u16, u16)) -> Result<(), EngineError> {
        Ok(file::save_unsynced(&self.streams_folder(id)?.join(INITIAL_SIZE), &size, file::Unsynced::UntilReboot)?)
    }

    /// Returns the (rows, columns) with which a container's terminal starts, if they are known.
    pub(super) fn initial_size(&self, container: &Container, streams: Option<Streams>) -> Option<(u16, u16)> {
        let saved = || file::load(&self.roots.container_streams(container.id()).join(INITIAL_SIZE)).ok();
        streams.and_then(|streams| streams.size).or_else(|| container.record.config.tty.then(saved).flatten())
    }

    /// Cleans up after the container of a foreground `run` has exited: releases its resources and,
    /// with `--rm`, removes it. If this process is killed before it finishes, the container's
    /// monitor process does the cleanup instead.
    pub fn after_end(&self, launch: Launch) -> Result<(), EngineError> {
        let _promise = CleanupGuard(launch.client);
        let id = launch.container.id().to_owned();
        let container = self.with_state(&id, launch.container.record, true)?;
        // If another command has already started the container again, its resources are in use and
        // must not be released.
        if container.state.status.is_active() {
            return Ok(());
        }
        self.settle(&container);
        self.cleanup(&id)
    }
}

/// Relays data between this process's standard streams and a container until it exits or the user
/// detaches.
pub fn proxy(client: &mut Client, options: &AttachOptions) -> io::Result<AttachEnd> {
    let raw = if options.tty && options.stdin { Raw::enter()? } else { None };
    let mut mask = SigSet::all();
    for signal in OWN_SIGNALS {
        mask.remove(signal);
    }
    if !options.signals {
        for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT, Signal::SIGHUP] {
            mask.remove(signal);
        }
    }
    let before = mask.thread_swap_mask(nix::sys::signal::SigmaskHow::SIG_BLOCK)?;
    let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    let mut unread = None;
    let ended = carry(client, options, &signals, &mut unread);
    before.thread_set_mask()?;
    drop(raw);
    unread.map_or(ended, |error| Err(io::Error::other(format!("failed to read stdin: {error}"))))
}

/// A read error ends the input, and goes to `unread` if stdin is a regular file.
fn carry(
    client: &mut Client,
    options: &AttachOptions,
    signals: &SignalFd,
    unread: &mut Option<io::Error>,
) -> io::Result<AttachEnd> {
    let stdin = io::stdin();
    let mut endings = 0;
    let mut has_gap = false;
    let mut reading = options.stdin;
    // Detach keys apply only with a terminal. In a file or pipe, those bytes are ordinary data.
    let mut keys = Keys::new(if options.tty { &options.detach_keys } else { &[] });
    // Duplicate the descriptors to bypass std's line buffering, which would break raw terminal
    // output.
    let mut stdout = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut stderr = std::fs::File::from(io::stderr().as_fd().try_clone_to_owned()?);
    loop {
        while let Some(received) = client.buffered()? {
            match received {
                Received::Output(kind, bytes) => {
                    let out = if kind == Kind::Stderr { &mut stderr } else { &mut stdout };
                    // Ignore a broken pipe, as in `shoal attach NAME | head`: discard the output
                    // and stay attached to the container.
                    if let Err(error) = write_whole(out, &bytes)
                        && error.kind() != io::ErrorKind::BrokenPipe
                    {
                        return Err(error);
                    }
                }
                Received::Reply(Reply::Refused { message }) => has_gap |= message == SKIPPED,
                Received::Reply(Reply::Exited { code: 0, .. }) if has_gap => return Err(io::Error::other(SKIPPED)),
                Received::Reply(Reply::Exited { code, last }) => return Ok(AttachEnd::Exited { code, last }),
                Received::Reply(_) => {}
            }
        }
        tolerant(client.flush())?;
        let more = if client.is_waiting() { PollFlags::POLLOUT } else { PollFlags::empty() };
        let mut polled = vec![
            PollFd::new(client.stream().as_fd(), PollFlags::POLLIN | more),
            PollFd::new(signals.as_fd(), PollFlags::POLLIN),
        ];
        // Do not read more from stdin while earlier input is still waiting to be sent to the
        // container's monitor process. This keeps the queue small.
        let can_read = reading && !client.is_waiting();
        if can_read {
            polled.push(PollFd::new(stdin.as_fd(), PollFlags::POLLIN));
        }
        kernel::poll::wait(&mut polled, None)?;
        let is_readable = |fd: &PollFd<'_>| fd.revents().is_some_and(|events| events.intersects(!PollFlags::POLLOUT));
        let ready: Vec<bool> = polled.iter().map(is_readable).collect();
        drop(polled);
        if ready[1] {
            while let Ok(Some(info)) = signals.read_signal() {
                let Ok(signal) = i32::try_from(info.ssi_signo) else { continue };
                endings += u32::from(matches!(signal, libc::SIGINT | libc::SIGTERM));
                if endings >= ENDINGS {
                    let text = format!("got {endings} SIGINT/SIGTERM signals: detaching, the container keeps running");
                    return Err(io::Error::new(io::ErrorKind::Interrupted, text));
                }
                forward(client, options, signal);
            }
        }
        if can_read && ready[2] {
            let mut bytes = [0u8; 8 * 1024];
            match nix::unistd::read(&stdin, &mut bytes) {
                Err(nix::Error::EINTR | nix::Error::EAGAIN) => {}
                end @ (Ok(0) | Err(_)) => {
                    *unread = end.err().filter(|_| terminal::stdin_is_file()).map(io::Error::from);
                    reading = false;
                    let held = keys.rest();
                    if !held.is_empty() {
                        client.queue_stdin(held);
                    }
                    client.queue_stdin(b"");
                }
                Ok(count) => match keys.filter(&bytes[..count]) {
                    // There is nothing to forward yet. Do not send an empty message, because the
                    // monitor would treat it as the end of stdin.
                    Some(bytes) if bytes.is_empty() => {}
                    Some(bytes) => client.queue_stdin(&bytes),
                    None => return Ok(AttachEnd::Detached),
                },
            }
        }
        if ready[0] && !client.fill()? {
            return Ok(client.buffered()?.map_or(AttachEnd::Lost, |received| match received {
                Received::Reply(Reply::Exited { code, last }) => AttachEnd::Exited { code, last },
                _ => AttachEnd::Lost,
            }));
        }
    }
}

fn forward(client: &mut Client, options: &AttachOptions, signal: i32) {
    if signal == libc::SIGWINCH {
        if let (true, Some((rows, columns))) = (options.tty, terminal::size()) {
            client.queue(&Request::Resize { rows, columns });
        }
    } else if options.signals {
        client.queue(&Request::Signal { signal });
    }
}

/// Ignores the errors that a socket write returns after the container's monitor has exited. The
/// caller must carry on, because the socket may still hold unread output and the exit code.
fn tolerant(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => Ok(()),
        other => other,
    }
}

/// Writes all of `bytes`, even if the descriptor is non-blocking.
pub(super) fn write_whole(out: &mut std::fs::File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match out.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                poll(&mut [PollFd::new(out.as_fd(), PollFlags::POLLOUT)], PollTimeout::NONE)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Relays data between the user's terminal and the process started by `exec -t`. `other` is the
/// master side of that process's pty. Returns true if the user pressed the detach keys.
pub(super) fn terminal(
    other: std::os::fd::OwnedFd,
    ended: &std::os::fd::OwnedFd,
    options: &ExecOptions,
) -> io::Result<bool> {
    let raw = if options.interactive { Raw::enter()? } else { None };
    let resize = |other: &std::fs::File| {
        if let Some((rows, columns)) = terminal::size() {
            kernel::terminal::set_window_size(other.as_fd(), rows, columns).ok();
        }
    };
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGWINCH);
    mask.thread_block()?;
    let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
    let mut other = std::fs::File::from(other);
    // Make the pty non-blocking. A blocking write could deadlock, because the program may not read
    // more input until we have read its output.
    nix::fcntl::fcntl(&other, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK))?;
    let mut typed: Vec<u8> = Vec::new();
    resize(&other);
    let stdin = io::stdin();
    let mut stdout = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut reading = options.interactive;
    let mut keys = Keys::new(&options.detach_keys);
    let mut over = false;
    let left = loop {
        let mut polled = vec![
            PollFd::new(
                other.as_fd(),
                if typed.is_empty() { PollFlags::POLLIN } else { PollFlags::POLLIN | PollFlags::POLLOUT },
            ),
            PollFd::new(ended.as_fd(), PollFlags::POLLIN),
            PollFd::new(signals.as_fd(), PollFlags::POLLIN),
        ];
        let can_read = reading && typed.is_empty();
        if can_read {
            polled.push(PollFd::new(stdin.as_fd(), PollFlags::POLLIN));
        }
        // Once the process has exited (`over`), poll without blocking. We then only read the output
        // that is still buffered in the pty.
        kernel::poll::wait(&mut polled, over.then_some(std::time::Duration::ZERO))?;
        let ready: Vec<bool> = polled.iter().map(|fd| fd.any().unwrap_or(false)).collect();
        drop(polled);
        if ready[0] {
            let mut bytes = [0u8; 16 * 1024];
            match io::Read::read(&mut other, &mut bytes) {
                Ok(count) if count > 0 => write_whole(&mut stdout, &bytes[..count])?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !over => {}
                // The pty has no more output. Usually the read failed with EIO, which means that
                // the program has closed its terminal.
                _ => break false,
            }
            match other.write(&typed) {
                Ok(count) => drop(typed.drain(..count)),
                Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => {}
                Err(_) => break false,
            }
        } else if over {
            break false;
        }
        over |= ready[1];
        if ready[2] {
            while let Ok(Some(_)) = signals.read_signal() {
                resize(&other);
            }
        }
        if can_read && ready[3] {
            let mut bytes = [0u8; 8 * 1024];
            match nix::unistd::read(&stdin, &mut bytes) {
                Ok(0) => {
                    reading = false;
                    typed.extend_from_slice(keys.rest());
                    typed.push(4);
                }
                Ok(count) => match keys.filter(&bytes[..count]) {
                    Some(bytes) => typed.extend_from_slice(&bytes),
                    None => break true,
                },
                Err(nix::Error::EINTR | nix::Error::EAGAIN) => {}
                Err(_) => reading = false,
            }
        }
    };
    drop(raw);
    Ok(left)
}

/// Returns the [`Streams`] for attaching this process's stdout, stderr and optionally stdin.
pub fn own_streams(stdin: bool, tty: bool) -> Streams {
    Streams { stdin, stdout: true, stderr: true, size: if tty { terminal::size() } else { None } }
}

/// Returns true if stdin is a terminal.
pub fn stdin_is_terminal() -> bool {
    io::stdin().is_terminal()
}
