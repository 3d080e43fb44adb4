//! Tests of `shoal system service`, the Docker Engine API.
//!
//! With `SHOAL_API_SERVER=dockerd`, tests of standard behaviour run against Debian's dockerd.

mod containers;
mod migrate;
mod objects;
pub(crate) mod rig;
mod server;
mod streams;
mod swarm;
