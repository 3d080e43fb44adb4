//! Parses and evaluates PromQL with the semantics of Prometheus 3. This crate does no I/O.
//!
//! Parse a [`Query`], read the series for its [`Query::selections`], and pass them to
//! [`Query::evaluate`].

mod data;
mod error;
mod eval;
mod labels;
mod math;
mod parse;
mod pattern;
mod query;
pub mod selector;
pub mod series;
#[cfg(test)]
mod tests;
mod tree;

pub use data::{
    Answer, Downsampled, Input, Kind, LOOKBACK, Limits, MAX_STEPS, Number, Range, STALE, Selection, Value, is_stale,
};
pub use error::Error;
pub use labels::LabelSet;
pub use parse::scan::parse_duration;
pub use query::Query;
