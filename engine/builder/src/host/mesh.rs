//! Builds on a mesh: cached steps of other members, and RUN steps for another processor.
//!
//! A build opens a stream to a member, whose node connects it to a new process that runs
//! [`serve`]. The build is the only one that asks. The caller provides the streams, through
//! [`Members`], so this crate knows nothing else about the mesh.

mod peers;
mod server;
mod wire;

pub use peers::{Member, Members};
pub(super) use peers::{Peers, RemoteStep};
pub use server::serve;
