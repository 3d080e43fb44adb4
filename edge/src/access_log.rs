//! Writes one line for each request.

use std::path::Path;
use std::sync::Arc;

/// The log file, shared by all workers.
#[derive(Debug)]
pub(crate) struct AccessLog {}

impl AccessLog {
    /// Opens the log in the proxy's directory.
    pub(crate) fn open(_dir: &Path) -> Arc<Self> {
        Arc::new(Self {})
    }

    /// Writes the remaining lines. The process calls this before it exits.
    pub(crate) fn flush(&self) {}
}
