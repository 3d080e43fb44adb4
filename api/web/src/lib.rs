//! The files of the web page, and the checks that a request from a browser must pass.
//!
//! The crate opens no socket and reads no clock. `api/native/src/browser.rs` applies it.

pub mod files;
pub mod origin;
pub mod policy;
pub mod session;
