//! Calls between nodes.
//!
//! [`peer_calls!`](crate::peer_calls) declares each call as a type, with its reply and its
//! [`Channel`]. [`call`] sends it, and [`Handlers`] answers it after checking the caller's role and
//! the request's size. [`open`] and [`serve_streams`] do that for streams. All of them reach other
//! nodes only through a [`Transport`].

mod caller;
mod declaration;
mod error;
mod handlers;
mod streams;
pub mod testing;
mod transport;

pub use caller::{call, call_all, call_as, take_slot};
pub use declaration::{Bytes, Channel, PeerCall, Reply, encode};
pub use error::{CallError, SILENCE_HINT};
pub use handlers::Handlers;
pub use streams::{accept, call_on_stream, open, read_frame, serve_streams, write_frame};
pub use transport::{Incoming, PeerStream, Transport};
