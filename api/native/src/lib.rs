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

pub use backend::Node;
pub use tls::{ApiListen, TlsError, tls_acceptor};

use client::view::ApiEndpoint;
use p2p::supervisor::Supervisor;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;

/// The reason why the API cannot listen.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(transparent)]
    Socket(#[from] client::socket::ListenError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The sockets of the API, before it serves them.
#[expect(missing_debug_implementations, reason = "it holds a private key")]
pub struct Listeners {
    socket: UnixListener,
    secure: Option<tls::Listener>,
}

impl Listeners {
    /// Binds the sockets of the node `name`. Do this before the node starts, so that a second node
    /// on this host fails before it touches the state of the first.
    pub fn bind(socket: &Path, name: &str, listen: Option<ApiListen>) -> Result<Self, BindError> {
        let socket = client::socket::listen(socket)?;
        let secure = listen.map(|api| tls::open(&api.address, &api.folder, name, &api.names)).transpose()?;
        Ok(Self { socket, secure })
    }

    /// Describes the TLS listener, if there is one.
    pub fn tls_endpoint(&self) -> Option<(SocketAddr, ApiEndpoint)> {
        self.secure.as_ref().map(|listener| (listener.address, listener.endpoint.clone()))
    }

    /// Answers each request on the unix socket with `problem`, until the future is dropped.
    pub async fn refuse(&self, problem: client::Problem) {
        if let Ok(listener) = self.socket.try_clone().and_then(tokio::net::UnixListener::from_std) {
            let refuse = move |_, _| std::future::ready(reply::problem(problem.clone(), "0"));
            serve::http1(listener, None, serve::Limits::new(server::CONNECTIONS_MAX), refuse).await;
        }
    }

    /// Adds the tasks that serve the API on these sockets, to the proxy and to other members. With
    /// `arguments`, this program serves one command of a remote client.
    pub async fn serve(
        self,
        node: Node,
        arguments: Vec<OsString>,
        tasks: &mut Supervisor,
    ) -> Result<(), p2p::mesh::Error> {
        let node = Arc::new(node);
        let arguments = handlers::ServerArguments(arguments.into());
        tasks.spawn("API for routes", tls::serve_routes(arguments.clone(), Arc::clone(&node)));
        let peers = operation::member_api::listen(&node.shared).await?;
        tasks.spawn("API for members", server::serve_peers(peers, Arc::clone(&node)));
        if let Some(listener) = self.secure {
            tracing::info!("the API is on {} as well; its key is {}", listener.endpoint.url, listener.endpoint.pin);
            tasks.spawn("API over TLS", tls::serve(listener, arguments, Arc::clone(&node)));
        }
        tasks.spawn("API", server::serve_socket(self.socket, node));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
