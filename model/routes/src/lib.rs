//! HTTP routes as data. This crate does no I/O.
//!
//! `shoal route create`, `x-mesh.routes` and Traefik's labels all parse into a [`Route`]. The node
//! combines the routes with their backends and certificates in a [`Snapshot`], and the proxy
//! `shoal-edge` serves that snapshot.

pub mod control;
pub mod declared;
pub mod demand;
pub mod explain;
pub mod expression;
pub mod middleware;
pub mod options;
pub mod path;
pub mod route;
pub mod rule;
pub mod snapshot;
pub mod stats;
pub mod table;
pub mod traefik;
pub mod upstream;

pub use route::Route;
pub use rule::Rule;
pub use snapshot::Snapshot;
