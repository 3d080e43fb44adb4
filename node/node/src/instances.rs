//! The instances of services on this node: their containers, checks and exec streams.

pub(crate) mod checks;
pub(crate) mod exec;
pub(crate) mod image_copies;
pub mod worker;
