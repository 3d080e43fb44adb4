//! The nodes of a mesh: their status, their departures, and the work of workers.

pub mod operations;
pub mod workers;
