//! The resources that all handlers share.

use engine::{Engine, ListCache};

/// The resources that all handlers share. Nothing in it needs to survive the process.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) engine: Engine,
    /// The JSON text of each container in the list of containers.
    pub(super) rows: ListCache<String>,
}

impl Context {
    pub(super) fn new(engine: Engine) -> Self {
        Self { engine, rows: ListCache::default() }
    }
}
