//! The Docker Engine API, versions 1.24 to 1.50.
//!
//! [`Server`] reads requests from a unix socket and runs each handler on a thread of its own,
//! because the engine blocks. Containers, images and services are stored elsewhere, so killing the
//! process loses only its open connections. `docs/reference/docker-api.md` lists the endpoints.

#![recursion_limit = "256"]

mod archive;
mod connection;
mod containers;
mod context;
pub mod document;
mod endpoints;
mod error;
mod events;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod images;
mod json;
mod mesh_node;
mod networks;
pub mod overlays;
mod request;
mod response;
mod server;
mod socket;
mod streams;
mod swarm;
mod system;
mod version;
mod volumes;
mod watch;

pub use server::Server;
pub use socket::{Socket, SocketError, socket_path};
pub use version::Version;
