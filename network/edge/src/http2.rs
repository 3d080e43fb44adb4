//! HTTP/2 (RFC 9113), towards clients and towards backends.
//!
//! The `h2` crate handles frames, HPACK and stream states. HTTP/3 has the same rules for fields
//! and streams, and so shares `activity`, `fields` and `interim`.

mod body;
pub(crate) mod client;
mod counts;
pub(crate) mod fields;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
pub(crate) mod interim;
mod server;
mod websocket;
mod wire;

pub(crate) use server::serve;
