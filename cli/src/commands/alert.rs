//! `shoal alert`: current alerts, the rules that make them, and their delivery.

pub(crate) mod list;
pub(crate) mod receiver;
pub(crate) mod rules;
pub(crate) mod silence;
