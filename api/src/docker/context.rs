//! The resources that all handlers share.

use engine::Engine;

/// The resources that all handlers share. Nothing in it needs to survive the process.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) engine: Engine,
}

impl Context {
    pub(super) fn new(engine: Engine) -> Self {
        Self { engine }
    }
}
