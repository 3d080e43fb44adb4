//! Consul's API, its DNS names and templates, with the clients that use them.

mod access;
mod agent;
mod answers;
mod discovery;
mod dns;
mod keys;
mod registrator;
pub(crate) mod rig;
mod templates;
