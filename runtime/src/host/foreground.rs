//! Foreground mode of `run` and `exec`: forwards signals, relays the terminal and waits for the
//! process to exit.
//!
//! A single poll loop watches a signalfd, the pidfd and the terminal. It needs no timeouts, because
//! the pidfd also reports an exit that happened before the loop started.

use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use nix::sys::termios::{self, OutputFlags, SetArg, Termios};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid, waitpid};
use nix::unistd::Pid;

use super::notify;
use super::stage::parent::Spawned;
use super::sys::clone::pidfd_send_signal;
use crate::error::{During, Result};

/// A signalfd for signals to forward, opened before the container starts so that none is lost.
#[derive(Debug)]
pub struct Signals {
    descriptor: SignalFd,
    /// Forward SIGTERM as SIGKILL.
    pub term_kills: bool,
}

impl Signals {
    /// Blocks all signals and opens a signalfd that receives them instead. Signals that indicate a
    /// crash, such as SIGSEGV, stay unblocked.
    pub fn take() -> Result<Self> {
        let mut all = SigSet::all();
        // Leave fault signals unblocked, so that a crash terminates the runtime.
        for fault in [Signal::SIGSEGV, Signal::SIGBUS, Signal::SIGFPE, Signal::SIGILL, Signal::SIGABRT] {
            all.remove(fault);
        }
        sigprocmask(SigmaskHow::SIG_SETMASK, Some(&all), None)
            .during(|| "block signals to forward to the container")?;
        let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
        let descriptor = SignalFd::with_flags(&all, flags).during(|| "create a signalfd")?;
        Ok(Self { descriptor, term_kills: false })
    }
}

/// The socket on which a foreground command receives the container's terminal.
#[derive(Debug)]
pub struct Relay {
    socket: OwnedFd,
}

/// Creates the socket pair over which the container's process sends its terminal master.
pub fn relay() -> Result<(Relay, OwnedFd)> {
    let pair = socketpair(AddressFamily::Unix, SockType::Stream, None, SockFlag::SOCK_CLOEXEC);
    let (ours, theirs) = pair.during(|| "create the socket pair for the terminal")?;
    Ok((Relay { socket: ours }, theirs))
}

/// A guard that puts the caller's terminal in raw mode and restores it on drop.
struct Raw {
    before: Option<Termios>,
}

impl Raw {
    fn enter() -> Self {
        let stdin = std::io::stdin();
        let before = termios::tcgetattr(&stdin).ok();
        if let Some(before) = &before {
            let mut raw = before.clone();
            termios::cfmakeraw(&mut raw);
            // Keep output processing enabled on the caller's terminal. It has to translate `\n` to
            // `\r\n`, because that translation is disabled on the container's terminal.
            raw.output_flags.insert(OutputFlags::OPOST);
            // Ignore a failure to enter raw mode. The terminal remains usable, with line-buffered
            // input.
            let _ = termios::tcsetattr(&stdin, SetArg::TCSANOW, &raw);
        }
        Self { before }
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            let _ = termios::tcsetattr(std::io::stdin(), SetArg::TCSANOW, before);
        }
    }
}

/// A terminal relayed between the caller and the container.
struct Session {
    master: OwnedFd,
    /// The slave end of the pseudoterminal, kept open but never used. Without it, `poll` on the
    /// master would spin on POLLHUP whenever the container closes its own copies of the slave.
    _other: OwnedFd,
    stdin_open: bool,
    /// Input from the caller that has not been written to the terminal yet.
    typed: Vec<u8>,
    _raw: Raw,
}

impl Session {
    fn begin(relay: &Relay) -> Result<Self> {
        let master = super::console::receive(relay.socket.as_fd()).during(|| "receive the container's terminal")?;
        let operation = || "relay the container's terminal";
        let other = kernel::terminal::terminal_peer(master.as_fd()).during(operation)?;
        // Make the pseudoterminal master non-blocking. The container's I/O stays blocking, because
        // it uses the slave end.
        fcntl(&master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).during(operation)?;
        resize(master.as_fd());
        // Turn off the `\n` to `\r\n` translation on the container's terminal, as runc does. If our
        // stdout is redirected to a file, the file then contains exactly what the program wrote.
        if let Ok(mut modes) = termios::tcgetattr(&other) {
            modes.output_flags.remove(OutputFlags::ONLCR);
            termios::tcsetattr(&other, SetArg::TCSANOW, &modes).during(operation)?;
        }
        Ok(Self { master, _other: other, stdin_open: true, typed: Vec::new(), _raw: Raw::enter() })
    }
}

/// Maximum number of bytes to read from the container's terminal after its main process exits.
/// Without a limit, a background process that keeps writing would stop the runtime from exiting.
/// The value exceeds the terminal's buffer size, so no output of the main process is lost.
const DRAIN_BYTES_MAX: usize = 256 * 1024;

/// Calls `start`, then forwards signals and terminal I/O until the process exits. Returns its exit
/// code, or 128 + N if signal N killed it.
pub fn supervise(
    spawned: &Spawned,
    signals: &Signals,
    relay: Option<&Relay>,
    notify: Option<&notify::Relay>,
    start: impl FnOnce() -> Result<()>,
) -> Result<i32> {
    let mut session = relay.map(Session::begin).transpose()?;
    start()?;
    loop {
        let mut waited = vec![
            PollFd::new(spawned.pidfd.as_fd(), PollFlags::POLLIN),
            PollFd::new(signals.descriptor.as_fd(), PollFlags::POLLIN),
        ];
        let stdin = std::io::stdin();
        if let Some(session) = &session {
            let writable = if session.typed.is_empty() { PollFlags::empty() } else { PollFlags::POLLOUT };
            waited.push(PollFd::new(session.master.as_fd(), PollFlags::POLLIN | writable));
            // Backpressure: read stdin only after the container has accepted the previous input.
            if session.stdin_open && session.typed.is_empty() {
                waited.push(PollFd::new(stdin.as_fd(), PollFlags::POLLIN));
            }
        }
        let notified = waited.len();
        if let Some(notify) = notify {
            waited.push(PollFd::new(notify.as_fd(), PollFlags::POLLIN));
        }
        match poll(&mut waited, PollTimeout::NONE) {
            Err(nix::Error::EINTR) => continue,
            answer => answer.during(|| "wait for the container's process")?,
        };
        let ready = |index: usize| waited.get(index).and_then(PollFd::revents).is_some_and(|events| !events.is_empty());
        let is_notify = |index: usize| notify.is_some() && index == notified;
        let ended = ready(0);
        let signalled = ready(1);
        let output = ready(2) && !is_notify(2);
        let input = ready(3) && !is_notify(3);
        if let Some(notify) = notify.filter(|_| ended || ready(notified)) {
            // Ignore errors from forwarding sd_notify messages, so that the container keeps running
            // even if systemd is unreachable.
            let _ = notify.pass_on();
        }
        if signalled {
            forward(signals, spawned, session.as_ref());
        }
        if let Some(session) = &mut session {
            if output {
                copy(session.master.as_fd(), &mut std::io::stdout());
                session.type_in();
            }
            if input {
                session.take_in();
            }
        }
        if ended {
            if let Some(session) = &session {
                let mut left = DRAIN_BYTES_MAX;
                while left > 0 {
                    match copy(session.master.as_fd(), &mut std::io::stdout()) {
                        0 => break,
                        length => left = left.saturating_sub(length),
                    }
                }
            }
            return reap(spawned.pid);
        }
    }
}

impl Session {
    /// Reads input from stdin. Bypasses std's buffer, because poll cannot see data held there.
    fn take_in(&mut self) {
        let mut bytes = [0; 4096];
        match nix::unistd::read(std::io::stdin().as_fd(), &mut bytes) {
            Err(nix::Error::EINTR | nix::Error::EAGAIN) => {}
            Ok(0) | Err(_) => self.stdin_open = false,
            Ok(length) => {
                self.typed.extend_from_slice(&bytes[..length]);
                self.type_in();
            }
        }
    }

    /// Writes as much pending input to the terminal as it accepts.
    fn type_in(&mut self) {
        while !self.typed.is_empty() {
            match nix::unistd::write(&self.master, &self.typed) {
                Ok(length @ 1..) => drop(self.typed.drain(..length)),
                Err(nix::Error::EINTR) => {}
                // The terminal's input buffer is full. Keep the remaining input in `typed` and
                // write it when the terminal is writable again.
                Ok(0) | Err(nix::Error::EAGAIN) => return,
                Err(_) => self.typed.clear(),
            }
        }
    }
}

/// Performs one read, writes the data to `to` and returns the number of bytes.
fn copy(from: BorrowedFd<'_>, to: &mut impl Write) -> usize {
    let mut bytes = [0; 4096];
    let length = nix::unistd::read(from, &mut bytes).unwrap_or(0);
    // Ignore write errors: a closed stdout must not stop the container.
    let _ = to.write_all(&bytes[..length]).and_then(|()| to.flush());
    length
}

fn forward(signals: &Signals, spawned: &Spawned, session: Option<&Session>) {
    while let Ok(Some(info)) = signals.descriptor.read_signal() {
        let signal = i32::try_from(info.ssi_signo).unwrap_or(0);
        match signal {
            libc::SIGCHLD => reap_others(spawned.pid),
            libc::SIGURG | libc::SIGPIPE => {}
            libc::SIGTERM if signals.term_kills => drop(pidfd_send_signal(spawned.pidfd.as_fd(), libc::SIGKILL)),
            libc::SIGWINCH => {
                if let Some(session) = session {
                    resize(session.master.as_fd());
                }
            }
            // Forward the signal to the container's process. Ignore a failure: if the process has
            // exited, the next `poll` on its pidfd reports that.
            signal => drop(pidfd_send_signal(spawned.pidfd.as_fd(), signal)),
        }
    }
}

/// Reaps all exited children, except the container's main process, whose pid is passed as `but`.
/// The other children are orphans that the runtime adopted because the container has no pid
/// namespace of its own.
fn reap_others(but: i32) {
    let dead = || waitid(Id::All, WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT);
    while let Some(pid) = dead().ok().and_then(|status| status.pid()).filter(|pid| pid.as_raw() != but) {
        if waitpid(pid, Some(WaitPidFlag::WNOHANG)).is_err() {
            return;
        }
    }
}

/// Resizes the container's terminal to match the terminal on the runtime's stdin.
fn resize(master: BorrowedFd<'_>) {
    if let Ok((rows, columns)) = kernel::terminal::window_size(std::io::stdin().as_fd()) {
        let _ = kernel::terminal::set_window_size(master, rows, columns);
    }
}

/// Makes this process a subreaper, so that it adopts the container's orphans, as runc does.
pub fn become_subreaper() -> Result<()> {
    nix::sys::prctl::set_child_subreaper(true).during(|| "become a subreaper")
}

/// Waits for a child and returns its exit code, or 128 + N if signal N killed it.
pub fn reap(pid: i32) -> Result<i32> {
    loop {
        match waitpid(Pid::from_raw(pid), None) {
            Ok(WaitStatus::Exited(_, code)) => return Ok(code),
            Ok(WaitStatus::Signaled(_, signal, _)) => return Ok(128 + signal as i32),
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(errno) => return Err(errno).during(|| "reap the container's process"),
        }
    }
}
