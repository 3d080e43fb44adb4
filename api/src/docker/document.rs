//! Docker's JSON documents. The API sends them, and the command line prints them.

pub mod event;
pub mod container;
pub(crate) mod stats;
pub mod catalog;
pub mod event;
pub mod node;
pub mod secret;
pub mod service;
pub mod task;
