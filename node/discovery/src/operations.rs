//! The operations of this crate.

mod consistent;
mod locks;
pub mod registrations;
mod routine_audit;
