//! The operations of this crate.

mod alerts;
mod forwarding;
mod hosts;
mod notifications;
mod observe;
mod panels;
mod query;
pub mod silences;
