//! The node's own HTTP API: JSON over HTTP/1.1 on a unix socket, and optionally over TLS.
//!
//! This crate only authenticates and translates. [`client::request`] declares the endpoints, and
//! [`operation`] carries them out. Each response has a request id, and errors are RFC 9457
//! problem details.

#![recursion_limit = "256"]

mod backend;
mod browser;
mod call;
mod foreign;
mod handlers;
mod openapi;
mod reply;
mod router;
mod served;
mod server;
pub mod standalone;
mod terminal;
mod tls;

pub use tls::{ApiListen, TlsError, tls_acceptor};

use base::journal::Journal;
use host::traits::Engine;
use node::{NodeError, Process};
use std::sync::Arc;

/// The reason why a node or its API cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Socket(#[from] client::socket::ListenError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// Starts a node that serves the API. The sockets are bound first, so that a second node on this
/// host fails before it touches the state of the first.
pub async fn start(
    options: cluster::Options,
    listen: Option<ApiListen>,
    engine: Arc<dyn Engine>,
    journal: Arc<Journal>,
) -> Result<Process, StartError> {
    let socket = client::socket::listen(&options.socket)?;
    let secure =
        listen.as_ref().map(|api| tls::open(&api.address, &api.folder, &options.mesh.name, &api.names)).transpose()?;
    let endpoint = secure.as_ref().map(|listener| (listener.address, listener.endpoint.clone()));
    let mut process = Process::start(options, endpoint, engine, journal).await?;
    let context = Arc::clone(process.context());
    let peers = operation::member_api::listen(&context).await.map_err(NodeError::from)?;
    process.spawn("API for members", server::serve_peers(peers, Arc::clone(&context)));
    if let Some((listener, listen)) = secure.zip(listen) {
        tracing::info!("the API is on {} as well; its key is {}", listener.endpoint.url, listener.endpoint.pin);
        process.spawn("API over TLS", tls::serve(listener, listen.command_arguments, Arc::clone(&context)));
    }
    process.spawn("API", server::serve_socket(socket, context));
    Ok(process)
}

// The tests share the node's fake engine, which imports these modules from the crate's root.
#[cfg(test)]
use host::error;
#[cfg(test)]
mod tests;
