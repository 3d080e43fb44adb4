//! The HTTP proxy of a node. It runs as the process `shoal-edge` and outlives the node process.
//!
//! The proxy serves an [`routes::Snapshot`], which it reads from a file. Each worker thread has a
//! single-threaded runtime. The servers in `http1`, `http2` and `http3` turn connections into
//! `message::Request`s. `proxy` finds the route and applies its middlewares, and `upstream` sends
//! the request to the backend that `balance` chooses.

mod accept;
mod access_log;
mod activity;
mod balance;
mod clients;
mod config;
mod demand;
mod forwarded;
mod http1;
mod http2;
mod http3;
mod login;
mod message;
mod middleware;
mod pace;
mod process;
mod proxy;
mod record;
mod report;
mod stats;
mod timer;
mod tls;
mod upstream;

pub use process::{Error, Options, run};

/// Entry points for the targets in `tests/fuzz`.
#[cfg(feature = "fuzz")]
pub mod fuzz {
    pub use crate::http1::fuzz::{Message, requests, response};
    pub use crate::http2::fuzz::follow;
    pub use crate::http3::fuzz::request_stream;
}
