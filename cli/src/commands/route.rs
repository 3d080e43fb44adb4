//! `shoal route`: adds, lists, tests and observes the routes of the HTTP proxy.

pub(crate) mod cert;
pub(super) mod change;
mod flags;
pub(super) mod list;
pub(super) mod logs;
mod output;
pub(super) mod settings;
pub(super) mod stats;
mod stats_table;
pub(super) mod test;
