//! HTTP/1.1 (RFC 9112), towards clients and towards backends.
//!
//! The task of a client connection also drives the backend connection. A small request therefore
//! costs two reads and two writes, and wakes no other task. Each message is parsed and written
//! anew, so a backend never sees the framing that a client chose.

pub(crate) mod client;
mod decode;
mod encode;
mod exchange;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod parse;
mod repair;
mod server;
mod syntax;
mod wire;

pub(crate) use decode::may_trail;
pub(crate) use server::serve;
pub(crate) use syntax::FIELDS_MAX;
