//! The peer-to-peer layer: identity, admission, membership, a replicated table and peer calls.
//!
//! The modules `table`, `membership`, `sync`, `admission` and `node` do no I/O. They take the time
//! and random seeds as arguments and return outputs. `mesh`, `swarm` and `disk` connect them to
//! sockets, clocks and files.

pub mod address;
pub mod admission;
pub mod backup;
pub mod disk;
pub mod membership;
pub mod mesh;
pub mod node;
pub mod supervisor;
pub mod suspects;
pub mod swarm;
pub mod sync;
pub mod table;
pub mod wire;

pub use id::{ClusterId, NodeId};
pub use peers::{error, id};
pub use swarm::handle::Mesh;
