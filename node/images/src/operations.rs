//! The operations of this crate.

mod mirrors;
