//! Forwards the connections of a step to an ssh agent.
//!
//! The step gets a socket of its own, which can have any owner and mode. Key files are loaded into
//! an `ssh-agent` that ends with the step, so the step can use the keys but cannot read them.

use crate::error::BuildError;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

/// Maximum number of open connections of one mount. Each needs two threads.
const CONNECTIONS_MAX: usize = 64;

/// A listening socket whose connections lead to an agent. Dropping it closes them.
#[derive(Debug)]
pub(super) struct Forwarder {
    pub(super) socket: PathBuf,
    /// A second handle of the listening socket, for shutting it down.
    listener: UnixStream,
    thread: Option<JoinHandle<()>>,
    _agent: Option<Agent>,
}

/// An `ssh-agent` that is killed on drop.
#[derive(Debug)]
struct Agent(Child);

impl Forwarder {
    /// Listens in the new directory `private`. `paths` is the value of `--ssh` for `id`, relative
    /// to `base`.
    pub(super) fn start(id: &str, paths: &[PathBuf], base: &Path, private: &Path) -> Result<Self, BuildError> {
        let mut paths: Vec<PathBuf> = paths.iter().map(|path| base.join(path)).collect();
        if paths.is_empty() {
            let socket = std::env::var_os("SSH_AUTH_SOCK").filter(|path| !path.is_empty());
            paths.push(base.join(socket.ok_or_else(|| {
                BuildError::invalid(format!("--ssh {id}: SSH_AUTH_SOCK is not set"))
                    .with_hint(format!("start ssh-agent, or build with --ssh {id}=KEYFILE"))
            })?));
        }
        Self::listen(&paths, private).map_err(BuildError::failed(format!("forward the ssh agent {id}")))
    }

    fn listen(paths: &[PathBuf], private: &Path) -> io::Result<Self> {
        fs::create_dir(private)?;
        // A socket address has at most 107 bytes, so the directory is named by its descriptor.
        let directory = File::open(private)?;
        let short = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        let (agent, address) = match paths {
            [path] if fs::metadata(path)?.file_type().is_socket() => (None, path.clone()),
            keys => (Some(Agent::start(keys, private)?), short.join("agent")),
        };
        let listener = UnixListener::bind(short.join("socket"))?;
        let handle = UnixStream::from(std::os::fd::OwnedFd::from(listener.try_clone()?));
        let thread = thread::Builder::new().name("ssh".to_owned()).spawn(move || {
            serve(&listener, &address);
            drop(directory);
        })?;
        Ok(Self { socket: private.join("socket"), listener: handle, thread: Some(thread), _agent: agent })
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        if self.listener.shutdown(Shutdown::Both).is_ok() {
            self.thread.take().map(JoinHandle::join);
        }
    }
}

/// Forwards connections until the listener is shut down.
fn serve(listener: &UnixListener, agent: &Path) {
    let mut open: Vec<Arc<[UnixStream; 2]>> = Vec::new();
    while let Ok((client, _)) = listener.accept() {
        open.retain(|ends| Arc::strong_count(ends) > 1);
        let Some(Ok(server)) = (open.len() < CONNECTIONS_MAX).then(|| UnixStream::connect(agent)) else { continue };
        let ends = Arc::new([client, server]);
        for (from, to) in [(0, 1), (1, 0)] {
            let own = Arc::clone(&ends);
            let relay = move || {
                io::copy(&mut &own[from], &mut &own[to]).ok();
                own[to].shutdown(Shutdown::Write).ok();
            };
            if thread::Builder::new().name("ssh".to_owned()).spawn(relay).is_err() {
                close(&ends);
            }
        }
        open.push(ends);
    }
    open.iter().for_each(|ends| close(ends));
}

fn close(ends: &[UnixStream; 2]) {
    for end in ends {
        end.shutdown(Shutdown::Both).ok();
    }
}

impl Agent {
    /// Starts an agent with the socket `agent` in `directory`, and loads the keys.
    fn start(keys: &[PathBuf], directory: &Path) -> io::Result<Self> {
        let missing = |error: io::Error| io::Error::other(format!("key files need ssh-agent and ssh-add: {error}"));
        let mut command = Command::new("ssh-agent");
        command.args(["-D", "-s", "-a", "agent"]).current_dir(directory);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        kernel::child::no_new_privileges(&mut command);
        kernel::child::end_with_thread(&mut command);
        let mut agent = Self(command.spawn().map_err(missing)?);
        // The agent prints its address once it listens.
        if let Some(output) = agent.0.stdout.as_mut() {
            BufReader::new(output).read_line(&mut String::new())?;
        }
        for key in keys {
            // On standard input, ssh-add accepts a key whose file others can read.
            let input = File::open(key).map_err(|error| io::Error::other(format!("{}: {error}", key.display())))?;
            let mut command = Command::new("ssh-add");
            command.args(["-q", "-"]).current_dir(directory).stdin(input).env("SSH_AUTH_SOCK", "agent");
            let output = command.env("SSH_ASKPASS_REQUIRE", "force").env("SSH_ASKPASS", "false").output();
            if !output.map_err(missing)?.status.success() {
                return Err(io::Error::other(format!("{} is not a private key without a passphrase", key.display())));
            }
        }
        Ok(agent)
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}
