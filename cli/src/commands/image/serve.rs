//! `shoal image serve`.

mod cache;
mod metrics;

use super::registry_args::block_on;
use crate::commands::Global;
use crate::commands::connection::local_client;
use crate::error::Error;
use client::{Client, request};
use identity::Identity;
use image::repositories::Storage;
use registry::users::Users;
use registry::{Accounts as _, Push, Registry, serve};
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Run an OCI registry (distribution spec 1.1) backed by the local image store
///
/// It serves everybody until this host has a first user or project, and then checks their rights.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Address to listen on; port 0 selects a free port and prints it
    #[arg(
        long,
        value_name = "ADDRESS:PORT",
        default_value = "127.0.0.1:4701",
        env = "SHOAL_REGISTRY_LISTEN",
        hide_env_values = true
    )]
    listen: SocketAddr,
    /// Serve TLS with this certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of the TLS certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Require authentication, and let the users of this file (`htpasswd -B`) do everything
    #[arg(long, value_name = "FILE")]
    htpasswd: Option<PathBuf>,
    /// Reject pushes that would change an existing tag
    #[arg(long)]
    immutable_tags: bool,
    /// Log each write request as a JSON line to this file (`-` for stderr)
    #[arg(long, value_name = "FILE")]
    access_log: Option<PathBuf>,
    /// Reject pushes and deletions
    #[arg(long)]
    read_only: bool,
    /// Take the client's address from X-Forwarded-For if a request comes from this address
    #[arg(long, value_name = "ADDRESS")]
    trusted_proxy: Vec<IpAddr>,
    /// Let webhooks reach this loopback or link-local address
    #[arg(long, value_name = "ADDRESS")]
    webhook_allow: Vec<IpAddr>,
    #[command(flatten)]
    cache: cache::CacheArgs,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let _log = global.log.begin_server()?;
    let store = super::open_store(global)?;
    let folder = store.path().join("registry");
    let storage = Storage::open(&folder, Arc::new(store))
        .map_err(|error| Error::new(format!("failed to open the registry at {}: {error}", folder.display())))?;
    let roots = engine::Roots::from_option(global.root.as_deref())?;
    let identity = Arc::new(Identity::of_host(&roots.data));
    let users = match &args.htpasswd {
        Some(path) => Some(
            Users::open(path)
                .map_err(|error| Error::new(format!("failed to read the users of {}: {error}", path.display())))?
                .beside(identity.clone()),
        ),
        None => None,
    };
    let tls = match (&args.tls_cert, &args.tls_key) {
        (Some(certificate), Some(key)) => Some(serve::tls(certificate, key)?),
        _ => None,
    };
    if (users.is_some() || !identity.is_empty()) && tls.is_none() && !args.listen.ip().is_loopback() {
        eprintln!("shoal: passwords are sent unencrypted: add --tls-cert and --tls-key");
    }
    let scheme = if tls.is_some() { "https" } else { "http" };
    let registry = match users {
        Some(users) => Registry::new(storage, Some(users), args.read_only),
        None => Registry::new(storage, None, args.read_only).with_accounts(identity).open_without_accounts(),
    };
    let proxies = args.trusted_proxy.clone();
    let mut registry = registry
        .fixed_tags(args.immutable_tags)
        .trusting(move |peer| proxies.contains(&peer))
        .allowing_webhooks_to(args.webhook_allow.clone())
        .with_cluster(teams::operations::registry::host_cluster(roots.clone()));
    registry.set_cache(args.cache.open(&folder.with_file_name("cache"))?);
    if let Some(path) = &args.access_log {
        registry = registry.logging(access_log(path)?);
    }
    let client = local_client(global)?;
    let (sender, pushes) = mpsc::channel(PUSHES_MAX);
    std::thread::spawn(move || report_pushes(&client, pushes));
    let registry = Arc::new(registry.announcing(sender));
    block_on(async {
        let listener = tokio::net::TcpListener::bind(args.listen)
            .await
            .map_err(|error| Error::new(format!("failed to listen on {}: {error}", args.listen)))?;
        let _reporter = metrics::Reporter::start(&roots, listener.local_addr()?, Arc::clone(&registry));
        println!("listening on {scheme}://{}/v2/", listener.local_addr()?);
        serve::serve(registry, listener, tls, stopped()).await;
        Ok(())
    })?
}

/// Maximum number of "image was pushed" notifications waiting to be sent to the local mesh node.
/// Further notifications are dropped. That only delays mirroring, because mirrors also poll the
/// registry.
const PUSHES_MAX: usize = 64;

/// Notifies the local mesh node of each image pushed to this registry, so that mirrors of the
/// repository can copy the image without waiting for their next poll.
fn report_pushes(client: &Client, mut pushes: mpsc::Receiver<Push>) {
    while let Some(push) = pushes.blocking_recv() {
        // Ignore errors: if no node is running, there are no mirrors to notify.
        let _ = client.call(&request::Pushed { repository: push.repository });
    }
}

/// Opens the access log and returns a function that appends a line. Write errors are printed to
/// stderr and do not stop the registry.
fn access_log(path: &Path) -> Result<impl Fn(&str) + Send + Sync + use<>, Error> {
    let file = if path.as_os_str() == "-" {
        None
    } else {
        let file = std::fs::File::options().create(true).append(true).open(path);
        Some(file.map_err(Error::io("open", path))?)
    };
    Ok(move |line: &str| {
        let now = kernel::time::now() / 1_000_000_000;
        // Insert a `time` field (Unix seconds) at the start of the JSON object.
        let line = format!("{{\"time\":{now},{}\n", line.strip_prefix('{').unwrap_or(line));
        let written = match file.as_ref() {
            Some(mut file) => file.write_all(line.as_bytes()),
            None => std::io::stderr().write_all(line.as_bytes()),
        };
        if let Err(error) = written {
            eprintln!("shoal: registry: failed to write the access log: {error}");
        }
    })
}

/// Catches SIGINT and SIGTERM from now on, and returns a future that waits for one of them.
pub(crate) fn stop_signal() -> Result<impl Future<Output = ()>, Error> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Waits for SIGINT or SIGTERM.
pub(crate) async fn stopped() {
    let Ok(signal) = stop_signal() else { return std::future::pending().await };
    signal.await;
}
