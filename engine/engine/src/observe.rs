//! Samples of containers and of the host, and the data that outlives a container.
//!
//! Each monitor appends a [`Point`] to its container's ring file at every interval. One process
//! does the same for the host. `shoal system compact` moves the rings, and the logs that were
//! handed over, into long-term storage. This module holds the types and decisions. I/O is in
//! `host/observe`.

mod kept;
pub(crate) mod parse;
mod point;
pub(crate) mod ring;
pub(crate) mod schedule;
mod settings;

pub use kept::{DESCRIPTION_VERSION, Description, Kept};
pub use point::{ContainerField, ContainerPoint, Field, HostField, HostPoint, Point};
pub use ring::RING_SLOTS;
pub use settings::{SETTINGS_TABLE, Settings, SettingsError};

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The label that asks for a container's own metrics to be scraped, if its value is `true`.
pub const SCRAPE_LABEL: &str = "prometheus.io/scrape";

/// The settings and paths that a process needs to record metrics and hand over logs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Setup {
    pub settings: Settings,
    /// The engine's data directory.
    pub data: PathBuf,
    /// The engine's run directory.
    pub run: PathBuf,
    /// The start of a command line that runs `shoal` on these directories.
    pub shoal: Vec<String>,
}
