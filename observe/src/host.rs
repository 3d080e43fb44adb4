//! The handle to the metrics and logs of this host.

use crate::actions::Actions;
use crate::logs::Listings;
use crate::store::Cache;
use engine::{Engine, EngineError, Roots};
use std::sync::{Mutex, OnceLock};

/// The metrics and logs of this host. Every method that reads them blocks.
///
/// Any number of processes may hold a `Host` of the same directories.
#[derive(Debug)]
pub struct Host {
    engine: Engine,
    pub(crate) actions: Mutex<Actions>,
    pub(crate) listings: Mutex<Listings>,
    pub(crate) cache: Cache,
    pub(crate) facts: OnceLock<crate::exposition::Facts>,
}

impl Host {
    /// Opens the host whose state is in `roots`.
    ///
    /// # Errors
    /// [`EngineError`] if the engine's directories or settings cannot be read.
    pub fn open(roots: &Roots) -> Result<Self, EngineError> {
        Engine::open(roots).map(Self::new)
    }

    /// Opens the host without creating its directories; see [`Engine::open_existing`].
    pub fn open_existing(roots: &Roots) -> Self {
        Self::new(Engine::open_existing(roots))
    }

    fn new(engine: Engine) -> Self {
        Self {
            engine,
            actions: Mutex::default(),
            listings: Mutex::default(),
            cache: Cache::default(),
            facts: OnceLock::new(),
        }
    }

    /// Returns the engine that runs this host's containers.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }
}
