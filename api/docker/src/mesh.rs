//! A client for the API of the mesh node. The command line and Docker's cluster endpoints share it.

pub mod client;
pub mod logs;
