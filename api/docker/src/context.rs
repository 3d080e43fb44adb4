//! The resources that all handlers share.

use engine::host::images::Images;
use engine::{Engine, ListCache};
use image::StoreError;

/// The resources that all handlers share. Nothing in it needs to survive the process.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) engine: Engine,
    /// The JSON text of each container in the list of containers.
    pub(crate) rows: ListCache<String>,
}

impl Context {
    pub(crate) fn new(engine: Engine) -> Self {
        Self { engine, rows: ListCache::default() }
    }

    /// Opens the image store for one request.
    pub(crate) fn images(&self) -> Result<Images, StoreError> {
        Images::open(self.engine.roots())
    }
}
