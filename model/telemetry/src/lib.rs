//! The answers to searches in logs and to queries of metrics.
//!
//! `observe` re-exports these types. They are apart from it, so that a client needs no engine.

pub mod answer;
pub mod cursor;
pub mod histogram;
pub mod line;
pub mod metrics;
