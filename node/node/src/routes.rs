//! HTTP routes: the proxy that serves them, and their TLS certificates.

pub mod certificates;
pub mod edge;
