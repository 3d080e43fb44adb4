//! `shoal compose`: runs the services of a compose file as containers on this host.

pub(crate) mod config;
pub(crate) mod files;
