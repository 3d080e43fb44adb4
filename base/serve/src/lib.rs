//! The accept loop, the TLS settings and the HTTP/1 client that shoal's APIs share.

pub mod blocking;
pub mod client;
mod server;
pub mod tls;

pub use hyper::{Request, Response};
pub use server::{Limits, Listener, Slot, Stream, WhenFull, accept, handshake, http1};
