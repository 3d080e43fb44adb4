//! Tests of `shoal system service`, the Docker Engine API.
//!
//! With `SHOAL_API_SERVER=dockerd`, tests of standard behaviour run against Debian's dockerd.

#[path = "api/containers.rs"]
mod containers;
#[path = "api/migrate.rs"]
mod migrate;
#[path = "api/objects.rs"]
mod objects;
#[path = "api/rig.rs"]
mod rig;
#[path = "api/server.rs"]
mod server;
#[path = "api/streams.rs"]
mod streams;
#[path = "api/swarm.rs"]
mod swarm;
