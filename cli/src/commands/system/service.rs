//! `shoal system service`: serves the Docker Engine API.

use crate::commands::Global;
use crate::commands::container::open;
use crate::commands::image::serve::stopped;
use crate::error::Error;
use docker::{Server, Socket, SocketError, socket_path};
use engine::Roots;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Serve docker's HTTP API on a unix socket, for tools that were written for docker
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Socket to create [default: the socket from systemd, or unix:///run/docker.sock]
    #[arg(long, value_name = "unix://PATH", value_parser = socket_path)]
    listen: Option<PathBuf>,
    /// Let this group connect too. Its members gain all rights of the user who runs the service
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// Exit when no client was connected for this long, such as 60s [default: never]
    #[arg(long, value_name = "DURATION", value_parser = text::quantity::parse_duration_ms)]
    idle: Option<u64>,
    /// Only check that no other program listens on the socket, and exit
    #[arg(long)]
    check: bool,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let activated = if args.check { None } else { Socket::activated()? };
    if activated.is_some() && (args.listen.is_some() || args.group.is_some()) {
        return Err(Error::new("--listen and --group do not apply to a socket from systemd")
            .hint("set ListenStream= and SocketGroup= in the socket unit")
            .code(2));
    }
    if args.group.is_some() && kernel::user::rootless().is_some() {
        return Err(Error::new("--group needs root: the host's groups do not exist in a user namespace").code(2));
    }
    let _log = global.log.begin_server()?;
    let engine = open(global)?;
    let path = args.listen.clone().unwrap_or_else(|| default_path(engine.roots()));
    let explain = |error| explain(error, "--listen");
    if args.check {
        return Socket::check(&path).map_err(explain);
    }
    let socket = activated.map_or_else(|| Socket::bind(&path, args.group.as_deref()), Ok).map_err(explain)?;
    eprintln!("Serving the Docker API. Clients use DOCKER_HOST=unix://{}", socket.path().display());
    let idle = args.idle.filter(|ms| *ms > 0).map(Duration::from_millis);
    Server::new(engine, socket).run(idle, stopped())?;
    Ok(())
}

/// Creates the socket for `mesh up --docker-api`, and returns a task that serves it until the task
/// is dropped.
pub(crate) fn node_task(global: &Global, address: &str) -> Result<impl Future<Output = ()> + use<>, Error> {
    let path = socket_path(address).map_err(|error| Error::from(error).code(2))?;
    let server = Server::new(open(global)?, Socket::bind(&path, None).map_err(|error| explain(error, "--docker-api"))?);
    Ok(async move {
        let (_alive, dropped) = tokio::sync::oneshot::channel::<()>();
        let outcome = tokio::task::spawn_blocking(move || server.run(None, async { drop(dropped.await) })).await;
        if let Ok(Err(error)) = outcome {
            tracing::error!("failed to serve the Docker API: {error}");
        }
    })
}

/// Returns the path at which docker's clients look first: `/run/docker.sock` for root, and
/// `$XDG_RUNTIME_DIR/docker.sock` for other users. With `--root DIR` it is `DIR/run/docker.sock`.
pub(crate) fn default_path(roots: &Roots) -> PathBuf {
    let session = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let is_usual = |folder: &&Path| *folder == Path::new("/run") || Some(*folder) == session.as_deref();
    let parent = roots.run.parent().filter(|folder| roots.root().is_none() && is_usual(folder));
    parent.unwrap_or(&roots.run).join("docker.sock")
}

/// Adds a hint to an error. `flag` is the flag that selects the socket.
fn explain(error: SocketError, flag: &str) -> Error {
    let hint = match &error {
        SocketError::InUse { .. } | SocketError::NotASocket { .. } => Some(format!(
            "choose another socket with `{flag} unix:///run/shoal/docker.sock`, and point DOCKER_HOST at it"
        )),
        SocketError::Group { name } => Some(format!("create it with `groupadd {name}`")),
        SocketError::Address { .. } | SocketError::Io { .. } | SocketError::Activation => None,
    };
    Error::from(error).maybe_hint(hint)
}
