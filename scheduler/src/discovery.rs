//! Derives routes and DNS names from the replicated tables. After a network partition, routes and
//! names are therefore correct again as soon as the tables have converged.

pub mod addresses;
pub mod endpoint;
pub mod names;
pub mod parts;
pub mod probe;
pub mod table;
pub mod topology;
pub mod traffic;
