//! The accept loop, the TLS settings, the limiter and the HTTP/1 client that shoal's APIs share.

pub mod blocking;
pub mod client;
pub mod limiter;
mod server;
pub mod tls;
pub mod unsent;

pub use hyper::{Request, Response};
pub use server::{Connection, Limits, Listener, Slot, Stream, WhenFull, accept, handshake, http1, linger, lingering};
