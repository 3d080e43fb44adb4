//! The catalog of nodes, service instances and checks, in Consul's terms. No I/O.

mod builder;
pub mod definition;
mod entry;
pub mod external;
mod index;
mod parse;
pub mod registration;
pub mod registrator;
pub mod registry;
mod snapshot;
#[cfg(test)]
mod tests;

pub use builder::Builder;
pub use entry::{Check, Entry, Instance, NODE_CHECK, Node, Status, TaggedAddress, Weights};
pub use index::{Index, Topic, toggle_site};
pub use snapshot::{Catalog, Filter, Listing};
