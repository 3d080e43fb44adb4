//! Derives routes and DNS names from the replicated rows. After a partition heals, they are correct
//! as soon as the rows have converged.

pub mod endpoint;
pub mod names;
pub mod probe;
pub mod table;
