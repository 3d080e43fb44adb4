//! Cancels builds when the process receives SIGINT or SIGTERM, or when docker asks its plugin to.

use crate::error::INTERRUPTED;
use builder::progress::Cancel;
use kernel::process::Interrupts;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A signal that comes this long after the first one ends the process at once. Earlier ones are
/// copies: `timeout` and docker's command line signal both the process and its group.
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// A thread that waits for the signals. They have their earlier effect again once it has ended.
pub(super) struct Watcher {
    _interrupts: Interrupts,
    alive: PipeWriter,
    thread: JoinHandle<bool>,
}

impl Watcher {
    pub(super) fn start(cancel: Cancel) -> io::Result<Self> {
        let (ended, alive) = io::pipe()?;
        let (_interrupts, signals) = Interrupts::catch()?;
        let docker = connect_to_docker();
        Ok(Self {
            _interrupts,
            alive,
            thread: std::thread::Builder::new().spawn(move || watch(signals, docker.as_ref(), &ended, &cancel))?,
        })
    }

    /// Ends the thread, and returns true if there was a signal.
    pub(super) fn finish(self) -> bool {
        drop(self.alive);
        self.thread.join().unwrap_or(false)
    }
}

/// Connects to docker's command line if this process is its plugin. Docker does not pass signals
/// on, but closes this connection.
fn connect_to_docker() -> Option<UnixStream> {
    let name = std::env::var("DOCKER_CLI_PLUGIN_SOCKET").ok()?;
    UnixStream::connect_addr(&SocketAddr::from_abstract_name(name.strip_prefix('@')?).ok()?).ok()
}

fn watch(signals: BorrowedFd<'_>, docker: Option<&UnixStream>, ended: &PipeReader, cancel: &Cancel) -> bool {
    let mut first = None;
    loop {
        let descriptors = [signals, ended.as_fd()].into_iter();
        let descriptors = descriptors.chain(docker.filter(|_| first.is_none()).map(AsFd::as_fd));
        let mut waiting: Vec<_> = descriptors.map(|descriptor| PollFd::new(descriptor, PollFlags::POLLIN)).collect();
        let polled = poll(&mut waiting, PollTimeout::NONE);
        if waiting.get(2).is_some_and(|docker| docker.any() == Some(true)) {
            cancel.cancel();
            first = Some(Instant::now());
        }
        if nix::unistd::read(signals, &mut [0; 8]).is_ok() {
            cancel.cancel();
            if first.get_or_insert_with(Instant::now).elapsed() >= REPEAT_AFTER {
                #[expect(clippy::disallowed_methods, reason = "the main thread does not react to the cancellation")]
                std::process::exit(INTERRUPTED.into());
            }
        }
        if waiting[1].any() == Some(true) || polled.is_err_and(|error| error != nix::Error::EINTR) {
            return first.is_some();
        }
    }
}
