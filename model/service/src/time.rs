//! The unit of all times and durations in rows.

/// A time or duration in milliseconds. Times from different nodes' clocks are not comparable.
pub type Ms = u64;
