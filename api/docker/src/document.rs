//! Docker's JSON documents. The API sends them, and the command line prints them.

pub mod catalog;
pub mod container;
pub mod event;
pub mod image;
pub mod info;
pub mod model;
pub mod network;
pub mod node;
pub mod secret;
pub mod service;
pub(crate) mod spelling;
pub(crate) mod stats;
pub mod task;
pub mod volume;
