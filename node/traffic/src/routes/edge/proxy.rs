//! Starts, watches, upgrades and stops the process `shoal-edge`.

use base::poll::Attempts;
use routes::control::{self, Message, Request, Status};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use thiserror::Error;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// The file that receives the proxy's standard error.
const LOG: &str = "edge.log";
/// The log is emptied at a start if it is larger. It lies in memory, on the run directory's tmpfs.
const LOG_BYTES_MAX: u64 = 1 << 20;
/// The longest answer. The metrics of 10,000 backends fit.
const ANSWER_BYTES_MAX: u64 = 64 << 20;
/// The interval at which a proxy that has not answered is examined. The checks are counted, so a
/// pause of the node process or of the whole host does not make the proxy look frozen.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A proxy is frozen after this many checks at which none of its threads wanted to run.
const BLOCKED_CHECKS_MAX: u32 = 12;
/// A proxy that runs or waits for a CPU may only be overloaded, so it gets this many checks.
const CHECKS_MAX: usize = 40;
/// The longest wait for a new process to open its control socket.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(5);
/// The pause after a failed start, so that a broken program does not use up a CPU.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The pause after a failed upgrade. The old process serves meanwhile.
const UPGRADE_AGAIN_AFTER: Duration = Duration::from_secs(30);

/// A failure to run the proxy or to talk to it.
#[derive(Debug, Error)]
pub enum ProxyError {
    #[error("failed to connect to shoal-edge: {0}")]
    Connect(io::Error),
    #[error("failed to get an answer from shoal-edge: {0}")]
    Answer(io::Error),
    #[error("shoal-edge (process {pid}) does not answer")]
    Frozen { pid: i32 },
    #[error("shoal-edge (process {pid}) did not answer and was replaced")]
    Replaced { pid: i32 },
    #[error("shoal-edge refused the request: {0}")]
    Refused(String),
    #[error("failed to start {}: {cause}", program.display())]
    Start { program: PathBuf, cause: String },
    #[error("failed to write {}: {cause}", path.display())]
    Write { path: PathBuf, cause: io::Error },
}

/// Sends one request to the proxy in `folder` and returns its answer.
pub async fn ask<T: DeserializeOwned>(folder: &Path, request: Request) -> Result<T, ProxyError> {
    exchange(folder, request).await.map(|(answer, _)| answer)
}

/// Stops the proxy in `folder`, if one runs, and deletes its snapshot, which holds private keys.
/// Returns true if a proxy confirmed the request, or was frozen and has been killed.
pub async fn stop(folder: &Path) -> bool {
    let stopped = match ask::<Status>(folder, Request::Stop).await {
        Err(ProxyError::Frozen { pid }) => kill(pid),
        answer => answer.is_ok(),
    };
    let _ = std::fs::remove_file(folder.join(routes::snapshot::FILE));
    let _ = std::fs::remove_file(folder.join(routes::snapshot::PATCH_FILE));
    stopped
}

async fn exchange<T: DeserializeOwned>(folder: &Path, request: Request) -> Result<(T, UnixStream), ProxyError> {
    // The path through the open directory fits into a socket address, however long `folder` is.
    let open = std::fs::File::open(folder).map_err(ProxyError::Connect)?;
    let path = format!("/proc/self/fd/{}/{}", open.as_raw_fd(), control::SOCKET);
    let mut stream = UnixStream::connect(path).await.map_err(ProxyError::Connect)?;
    // The kernel names the process, so a compromised proxy cannot have another one killed.
    let pid = stream.peer_cred().map_err(ProxyError::Connect)?.pid().unwrap_or(0);
    let talk = async {
        let mut line = serde_json::to_vec(&Message { version: control::VERSION, request })?;
        line.push(b'\n');
        stream.write_all(&line).await?;
        line.clear();
        BufReader::new((&mut stream).take(ANSWER_BYTES_MAX)).read_until(b'\n', &mut line).await?;
        io::Result::Ok(serde_json::from_slice::<Result<T, String>>(&line)?)
    };
    let answer = tokio::select! {
        biased;
        answer = talk => answer,
        () = patience(pid) => return Err(ProxyError::Frozen { pid }),
    };
    Ok((answer.map_err(ProxyError::Answer)?.map_err(ProxyError::Refused)?, stream))
}

/// Returns when the process `pid` has had enough time to answer.
async fn patience(pid: i32) {
    let mut blocked = 0;
    let mut checks = Attempts::at_most(CHECKS_MAX + 1, CHECK_EVERY);
    while blocked < BLOCKED_CHECKS_MAX && checks.again().await {
        blocked += u32::from(!is_runnable(pid));
    }
}

/// Returns true if a thread of the process runs or waits for a CPU.
fn is_runnable(pid: i32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    states.any(|stat| stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('R')))
}

fn kill(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| kill_process(pid, Signal::KILL).is_ok())
}

/// The program and the options with which the proxy should run.
#[derive(Debug, Clone)]
pub(super) struct Launch {
    pub(super) program: PathBuf,
    pub(super) workers: Option<u16>,
}

/// The device and inode of a program's file.
type Identity = (u64, u64);

/// The proxy process of one directory, whether this node process started it or an earlier one.
#[derive(Debug)]
pub(super) struct Process {
    folder: PathBuf,
    /// The process id, and the connection that closes when the process exits or hands over.
    watch: Option<(u32, UnixStream)>,
    /// The children that are not reaped yet. An old proxy lives until its connections end.
    children: Vec<Child>,
    /// The process that was started last, and its program's file at that time.
    started: Option<(u32, Option<Identity>)>,
    /// The time and the cause of the last start, if it failed.
    retry: Option<(Instant, String)>,
}

impl Process {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self { folder, watch: None, children: Vec::new(), started: None, retry: None }
    }

    /// Waits until the proxy exits or hands over to another process.
    pub(super) async fn ended(&mut self) {
        match &mut self.watch {
            Some((_, stream)) => while stream.read(&mut [0; 64]).await.is_ok_and(|count| count > 0) {},
            None => std::future::pending().await,
        }
        self.watch = None;
    }

    /// Returns the process id of the proxy, if it runs.
    pub(super) fn pid(&self) -> Option<u32> {
        self.watch.as_ref().map(|(pid, _)| *pid)
    }

    /// Adopts the running proxy. Starts a new one if there is none, if it is frozen, or if it
    /// differs from `launch`.
    pub(super) async fn ensure(&mut self, launch: &Launch) -> Result<(), ProxyError> {
        self.reap();
        match exchange::<Status>(&self.folder, Request::Watch).await {
            Ok((status, stream)) => self.watch = Some((status.pid, stream)),
            // A frozen process holds the ports and cannot hand them over.
            Err(ProxyError::Frozen { pid }) if kill(pid) => {
                self.watch = None;
                return self.start_if_needed(launch).await.and(Err(ProxyError::Replaced { pid }));
            }
            Err(frozen @ ProxyError::Frozen { .. }) => return Err(frozen),
            Err(_) => {}
        }
        self.start_if_needed(launch).await
    }

    async fn start_if_needed(&mut self, launch: &Launch) -> Result<(), ProxyError> {
        if self.pid().is_some_and(|pid| self.is_current(pid, launch)) {
            return Ok(());
        }
        let failed = |cause| ProxyError::Start { program: launch.program.clone(), cause };
        if let Some((at, cause)) = &self.retry {
            let pause = if self.watch.is_some() { UPGRADE_AGAIN_AFTER } else { RETRY_AFTER };
            if at.elapsed() < pause {
                return Err(failed(cause.clone()));
            }
        }
        let started = self.start(launch).await.map_err(|error| error.to_string());
        self.retry = started.clone().err().map(|cause| (Instant::now(), cause));
        started.map_err(failed)
    }

    /// Stops the proxy. It finishes its open requests first.
    pub(super) async fn stop(&mut self) {
        stop(&self.folder).await;
        self.watch = None;
    }

    /// Collects the exit status of the children that have exited.
    pub(super) fn reap(&mut self) {
        self.children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    }

    /// Returns true if process `pid` runs the file that is on disk now, with the wanted options.
    fn is_current(&self, pid: u32, launch: &Launch) -> bool {
        let running = match self.started {
            Some((started, identity)) if started == pid => identity,
            _ => identity(format!("/proc/{pid}/exe").as_ref()),
        };
        let is_replaced = running.zip(identity(&launch.program)).is_some_and(|(running, stored)| running != stored);
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let workers = line.split('\0').skip_while(|word| *word != "--workers").nth(1);
        !is_replaced && (line.is_empty() || workers.and_then(|count| count.parse().ok()) == launch.workers)
    }

    /// Starts a process and waits until it answers on the control socket. It takes the listeners
    /// over from a running proxy, and it starts its own session.
    async fn start(&mut self, launch: &Launch) -> io::Result<()> {
        let path = self.folder.join(LOG);
        let log = std::fs::OpenOptions::new().create(true).append(true).mode(0o600).open(&path)?;
        if log.metadata()?.len() > LOG_BYTES_MAX {
            log.set_len(0)?;
        }
        let mut command = Command::new(&launch.program);
        command.arg("--dir").arg(&self.folder).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        command.args(launch.workers.iter().flat_map(|count| ["--workers".to_owned(), count.to_string()]));
        let identity = identity(&launch.program);
        let mut child = command.spawn()?;
        let answered = self.await_answer(&mut child).await;
        match answered {
            Ok(()) => self.started = Some((child.id(), identity)),
            Err(_) => drop(child.kill()),
        }
        self.children.push(child);
        answered.map_err(|error| io::Error::other(format!("{error}; its log is {}", path.display())))
    }

    async fn await_answer(&mut self, child: &mut Child) -> io::Result<()> {
        let mut attempts = Attempts::within(ANSWER_WITHIN, POLL);
        while attempts.next().await {
            if let Ok((status, stream)) = exchange::<Status>(&self.folder, Request::Watch).await
                && status.pid == child.id()
            {
                self.watch = Some((status.pid, stream));
                return Ok(());
            }
            if let Some(status) = child.try_wait()? {
                return Err(io::Error::other(format!("it ended with {status}")));
            }
        }
        Err(io::Error::other("it does not answer"))
    }
}

fn identity(program: &Path) -> Option<Identity> {
    std::fs::metadata(program).ok().map(|file| (file.dev(), file.ino()))
}
