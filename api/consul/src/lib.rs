//! Serves the HTTP API of Consul to its existing clients.
//!
//! A node serves it on the address of `mesh up --consul`, and inside each container that has the
//! grant. This crate only authenticates and translates. `router.rs` lists the endpoints.

#![recursion_limit = "256"]

mod agent;
mod answers;
mod auth;
mod blocking;
mod discovery;
mod document;
mod filter;
mod grants;
mod json;
mod kv;
mod query;
mod reply;
mod request;
mod router;
mod server;
mod session;
mod status;
mod store;
mod txn;

pub use server::bind;

use auth::Policy;
use container::consul::ConsulAccess;
use engine::{Engine, Roots};
use p2p::supervisor::Supervisor;
use request::Shared;
use serve::limiter::Party;
use server::{Budget, Listener};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::TlsAcceptor;
use web::origin::Site;

/// The pause before the node tries again to listen on an address that is taken or missing.
const BIND_AGAIN: Duration = Duration::from_secs(5);

/// The address of `mesh up --consul` with its settings.
#[expect(missing_debug_implementations, reason = "the acceptor has none")]
pub struct Listen {
    pub address: SocketAddr,
    /// The result of [`bind`], if the caller has tried. Without it, the node tries until it works.
    pub socket: Option<TcpListener>,
    pub tls: Option<TlsAcceptor>,
    /// The access of requests without a token.
    pub anonymous: ConsulAccess,
    /// The host names that such requests may use, besides addresses and `localhost`.
    pub names: Vec<String>,
}

/// Adds the API's tasks to a node whose containers are in `roots`.
pub fn start(
    context: Arc<::discovery::Context>,
    tasks: &mut Supervisor,
    roots: &Roots,
    listen: Option<Listen>,
) -> io::Result<()> {
    let shared = Arc::new(Shared { context, revocations: Default::default(), answers: Default::default() });
    let engine = Engine::open_existing(roots);
    let messages = engine.listen_for_grants()?;
    messages.set_nonblocking(true)?;
    let messages = tokio::net::UnixListener::from_std(messages)?;
    tasks.spawn("Consul's API in containers", grants::Grants::new(engine, Arc::clone(&shared)).run(messages));
    if let Some(listen) = listen {
        tasks.spawn("Consul's API", serve(listen, shared));
    }
    Ok(())
}

async fn serve(Listen { address, mut socket, tls, anonymous, names }: Listen, shared: Arc<Shared>) {
    let budget = Budget::new();
    let report = |error: Option<&str>| shared.context.report_consul_listener("--consul", error);
    let listener = loop {
        let opened = socket.take().map_or_else(|| bind(address), Ok);
        match opened.and_then(|socket| Listener::new(socket, budget.clone(), Party::Operators)) {
            Ok(listener) => break listener,
            Err(error) => report(Some(&format!("failed to listen on {address}: {error}"))),
        }
        tokio::time::sleep(BIND_AGAIN).await;
    };
    report(None);
    tracing::info!("Consul's API is on {address}; the access without a token is {anonymous}");
    let owner = catalog::registry::Owner::Operator;
    let policy =
        Policy { who: "anonymous".to_owned(), access: anonymous, project: None, owner, names: Site::Tls(names) };
    listener.serve(tls, policy, shared).await;
}
