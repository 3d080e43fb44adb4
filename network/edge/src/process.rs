//! The life of the proxy process: start, new snapshots, upgrade and exit.
//!
//! To upgrade, start a second process on the same directory. It receives the listening sockets and
//! replaces the control socket. The first process then stops accepting, keeps following the
//! snapshot, and exits when its last connection has ended.

mod confine;
mod control;
mod listeners;
mod source;
mod workers;

use crate::access_log::AccessLog;
use crate::config::Config;
use crate::{demand, report};
use control::{Control, Owner};
use listeners::Listeners;
use routes::Snapshot;
use routes::control::{Request, Status};
use source::Source;
use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroUsize;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};
use workers::Workers;

/// The path of the proxy's directory. It is the working directory, because only root may enter the
/// directories above it.
const DIR: &str = ".";
/// The interval at which the process retries ports that were taken, and checks whether to exit.
const TICK: Duration = Duration::from_secs(1);
/// The time that open requests get after a stop.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// After an upgrade, the old process asks its clients to reconnect once this time has passed. It
/// does so between requests, and it never ends a tunnel.
const RETIREMENT: Duration = Duration::from_secs(3_600);
/// The default number of workers on large machines. One thread accepts for all of them.
const WORKERS_DEFAULT_MAX: usize = 16;
/// The most control requests that wait for the main loop.
const REQUESTS_MAX: usize = 64;

/// The arguments of the process.
#[derive(Debug, Clone)]
pub struct Options {
    /// The directory with the snapshot, the control socket and the access log.
    pub dir: PathBuf,
    /// The number of threads that serve connections. The default is one for each CPU, up to 16.
    pub workers: Option<NonZeroUsize>,
}

/// A reason why the proxy cannot start, or cannot use a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to use the directory {path}: {source}")]
    Directory { path: PathBuf, source: io::Error },
    #[error("failed to read the snapshot {path}: {source}")]
    Snapshot { path: PathBuf, source: io::Error },
    #[error("failed to take over from the running proxy, which keeps serving: {0}")]
    TakeOver(#[source] io::Error),
    #[error("failed to drop the privileges of the proxy: {0}")]
    Confine(#[source] io::Error),
    #[error("failed to start a worker thread: {0}")]
    Thread(#[source] io::Error),
}

/// Runs the proxy until it is stopped, or until it has been replaced and has no connections left.
///
/// # Errors
/// Fails if the directory or its snapshot is unusable. A proxy that already runs is not affected.
pub fn run(options: &Options) -> Result<(), Error> {
    // Leave the node's session, so that its terminal's signals do not end the proxy. The call fails
    // if a shell started this process as a job, which then stays in the foreground.
    let _ = rustix::process::setsid();
    let unusable = |source| Error::Directory { path: options.dir.clone(), source };
    let starting = lock(&options.dir).map_err(unusable)?;
    std::env::set_current_dir(&options.dir).map_err(unusable)?;
    let connections_max = listeners::raise_connection_limit();
    confine::apply(Path::new(DIR)).map_err(Error::Confine)?;
    let runtime = runtime()?;
    let result = runtime.block_on(async {
        let process = Process::start(options, connections_max).await?;
        drop(starting);
        process.run().await
    });
    // A slow password hash or DNS lookup must not delay the exit.
    runtime.shutdown_background();
    result
}

fn runtime() -> Result<tokio::runtime::LocalRuntime, Error> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build_local(tokio::runtime::LocalOptions::default()).map_err(Error::Thread)
}

enum Phase {
    Serving(Control),
    /// Another process took over at this time.
    Retired(Instant),
    /// The process was told to stop at this time.
    Stopping(Instant),
}

struct Process {
    phase: Phase,
    source: Source,
    /// The reason why the snapshot on disk is not in use.
    error: Option<String>,
    workers: Rc<Workers>,
    listeners: Listeners,
    log: Arc<AccessLog>,
    /// Set when the process leaves [`Phase::Serving`], which ends the connections of watchers.
    left: watch::Sender<bool>,
}

impl Process {
    async fn start(options: &Options, connections_max: usize) -> Result<Self, Error> {
        let dir = Path::new(DIR);
        let unusable = |source| Error::Directory { path: options.dir.clone(), source };
        let mut source = Source::new(dir);
        let config = source.load(None).await.transpose()?;
        let config = config.unwrap_or_else(|| Arc::new(Config::new(Snapshot::default(), None)));
        let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get().min(WORKERS_DEFAULT_MAX));
        let log = AccessLog::open(dir);
        let workers =
            Rc::new(Workers::start(options.workers.map_or(cpus, NonZeroUsize::get), connections_max, &config, &log)?);
        let mut listeners = Listeners::new(workers.clone(), dir.to_owned(), connections_max);
        let inherited = control::take_sockets(dir).map_err(Error::TakeOver)?;
        listeners.apply(&config.snapshot.entry_points, inherited).await;
        let phase = Phase::Serving(Control::open(dir).map_err(unusable)?);
        info!("process {} serves {} routes", std::process::id(), config.routes.len());
        Ok(Self { phase, source, error: None, workers, listeners, log, left: watch::Sender::new(false) })
    }

    async fn run(mut self) -> Result<(), Error> {
        let mut terminate = signal(SignalKind::terminate()).map_err(Error::Thread)?;
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (sender, mut requests) = mpsc::channel(REQUESTS_MAX);
        let mut reported = None;
        while !self.is_finished().await {
            tokio::select! {
                () = self.source.changed() => self.refresh().await,
                _ = ticks.tick() => {
                    self.refresh().await;
                    if matches!(self.phase, Phase::Retired(_)) {
                        demand::report_changes(&self.workers.first.config(), &mut reported);
                    }
                }
                _ = terminate.recv() => self.stop().await,
                mut stream = self.control_client() => {
                    let sender = sender.clone();
                    tokio::task::spawn_local(async move {
                        let request = control::read(&mut stream).await?;
                        sender.send((request, stream)).await.ok()
                    });
                }
                Some((request, stream)) = requests.recv() => self.answer(request, stream).await,
            }
        }
        self.log.flush();
        Ok(())
    }

    async fn control_client(&self) -> UnixStream {
        if let Phase::Serving(control) = &self.phase
            && let Ok((stream, _)) = control.listener.accept().await
        {
            return stream;
        }
        // After an error, such as too many open files, the next tick tries again.
        std::future::pending().await
    }

    async fn is_finished(&self) -> bool {
        let is_idle = self.workers.connections() == 0;
        match self.phase {
            Phase::Serving(_) => false,
            Phase::Retired(since) => {
                if since.elapsed() > RETIREMENT {
                    self.workers.close().await;
                }
                is_idle
            }
            Phase::Stopping(since) => is_idle || since.elapsed() > STOP_GRACE,
        }
    }

    /// Applies a new snapshot, notices a successor, and retries ports that were taken.
    async fn refresh(&mut self) {
        if matches!(self.phase, Phase::Stopping(_)) {
            return;
        }
        match self.source.load(Some(self.workers.first.config())).await {
            None => {}
            Some(Ok(config)) => {
                self.error = None;
                self.workers.configure(config).await;
            }
            Some(Err(error)) => {
                warn!("{error}; the previous routes stay");
                self.error = Some(error.to_string());
            }
        }
        let Phase::Serving(control) = &self.phase else { return };
        match control.owner() {
            Owner::ThisProcess => {
                let config = self.workers.first.config();
                self.listeners.apply(&config.snapshot.entry_points, BTreeMap::new()).await;
            }
            Owner::Successor => {
                info!("process {} was replaced and serves its open connections", std::process::id());
                self.leave(Phase::Retired(Instant::now())).await;
            }
            Owner::Nobody => self.stop().await,
        }
    }

    async fn stop(&mut self) {
        if !matches!(self.phase, Phase::Stopping(_)) {
            self.workers.close().await;
            self.leave(Phase::Stopping(Instant::now())).await;
        }
    }

    async fn leave(&mut self, next: Phase) {
        self.listeners.apply(&[], BTreeMap::new()).await;
        if let Phase::Serving(control) = std::mem::replace(&mut self.phase, next) {
            control.remove();
        }
        self.left.send_replace(true);
    }

    async fn answer(&mut self, request: Request, mut stream: UnixStream) {
        let is_watch = request == Request::Watch;
        let config = self.workers.first.config();
        let totals = self.workers.first.totals.clone();
        let line = match request {
            Request::Stats => control::line_of(&Ok(report::stats(&config, &totals, &self.log, |_| true))),
            Request::StatsOf(routes) => {
                control::line_of(&Ok(report::stats(&config, &totals, &self.log, |name| routes.contains(name))))
            }
            Request::Answers => control::line_of(&Ok(report::answers(&config))),
            Request::Demand(services) => control::line_of(&Ok(demand::read(&config, |name| services.contains(name)))),
            Request::Metrics => control::line_of(&Ok(report::metrics(&config, &totals, &self.log))),
            Request::Explain(question) => control::line_of(&report::explain(&config, &question)),
            Request::Status | Request::Watch => {
                self.refresh().await;
                // The node replaces a proxy that does not answer, also if only one worker is stuck.
                self.workers.ping().await;
                control::line_of(&Ok(self.status()))
            }
            Request::Stop => {
                self.stop().await;
                // The process may exit next, so no other task can send this answer.
                return control::write(&mut stream, &control::line_of(&Ok(self.status()))).await;
            }
            Request::TakeOver => {
                // The successor answers the node before this process notices that it is replaced.
                demand::report_changes(&config, &mut None);
                let (addresses, sockets) = self.listeners.sockets();
                match control::send_sockets(&stream, &addresses, &sockets) {
                    Ok(()) => return,
                    Err(error) => control::line_of(&Err::<(), _>(error.to_string())),
                }
            }
        };
        let mut left = self.left.subscribe();
        tokio::task::spawn_local(async move {
            control::write(&mut stream, &line).await;
            if is_watch {
                tokio::select! {
                    _ = left.wait_for(|left| *left) => {}
                    _ = tokio::io::AsyncReadExt::read_u8(&mut stream) => {}
                }
            }
        });
    }

    fn status(&self) -> Status {
        Status {
            pid: std::process::id(),
            generation: self.workers.first.config().snapshot.generation,
            error: self.error.clone(),
            listeners: self.listeners.status(),
        }
    }
}

/// Creates the directory and locks it, so that two new processes take over one after the other.
fn lock(dir: &Path) -> io::Result<std::fs::File> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let file = std::fs::File::create(dir.join("start.lock"))?;
    file.lock()?;
    Ok(file)
}
