//! The resources that all handlers share.

use engine::host::images::Images;
use engine::{Engine, ListCache};
use image::StoreError;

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

    /// Opens the image store for one request.
    pub(super) fn images(&self) -> Result<Images, StoreError> {
        Images::open(self.engine.roots())
    }
}
