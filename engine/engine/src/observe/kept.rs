//! The data that a container has handed over for archiving, and the description stored with it.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use text::time::Nanos;

/// The version of `container.json`.
pub const DESCRIPTION_VERSION: u32 = 1;

/// The description of a container in `container.json`. It leaves out the command and the
/// environment, because they may hold secrets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Description {
    /// The format version; see [`DESCRIPTION_VERSION`].
    pub version: u32,
    pub id: String,
    pub name: String,
    /// The image reference as the user typed it.
    pub image: String,
    /// The labels without those of the image, which must not pose as another service.
    pub labels: BTreeMap<String, String>,
    /// The log driver, which determines the format of the log files.
    pub log_driver: String,
    /// Lines before this time may be missing, because rotation or removal had to delete a file
    /// that it could not hand over. Zero if that never happened.
    pub lost_until: Nanos,
    /// Time of the creation. This and the following fields are set only for a removed container.
    pub created: Nanos,
    /// Time of the last start.
    pub started: Nanos,
    /// Time of the last exit.
    pub finished: Nanos,
    /// Time of the removal.
    pub removed: Nanos,
    pub exit_code: i32,
    pub oom_killed: bool,
    pub restart_count: u32,
}

/// A directory in `data/observe/removed` or `data/observe/rotated`.
///
/// Its log files and ring are complete and never change. Delete each one after archiving it, and
/// leave the description and the directory to `Engine::expire_kept`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kept {
    pub description: Description,
    pub folder: PathBuf,
}
