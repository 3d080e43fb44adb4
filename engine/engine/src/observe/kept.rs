//! The data that a container has handed over for archiving, and the description stored with it.

use container::overlay::{PROJECT_ID_LABEL, PROJECT_LABEL};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use text::time::Nanos;

/// The version of `container.json`.
pub const DESCRIPTION_VERSION: u32 = 1;
/// Maximum size of a description's labels. A log search loads thousands of descriptions.
const LABELS_BYTES_MAX: usize = 3 << 10;
/// The size that each label has besides its key and value.
const LABEL_OVERHEAD_BYTES: usize = 32;
/// The labels that tell the owner of logs and samples. They are kept first, in this order.
const OWNER_LABELS: [&str; 8] = [
    PROJECT_ID_LABEL,
    PROJECT_LABEL,
    "shoal.service",
    "shoal.instance",
    "com.docker.stack.namespace",
    "com.docker.compose.project",
    "com.docker.compose.service",
    "com.docker.compose.container-number",
];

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

impl Description {
    /// Returns a copy with only the labels that fit into [`LABELS_BYTES_MAX`].
    pub(crate) fn bounded(&self) -> Self {
        let owner = OWNER_LABELS.iter().filter_map(|key| self.labels.get_key_value(*key));
        let others = self.labels.iter().filter(|(key, _)| !OWNER_LABELS.contains(&key.as_str()));
        let mut labels = BTreeMap::new();
        let mut left = LABELS_BYTES_MAX;
        for (key, value) in owner.chain(others) {
            if let Some(rest) = left.checked_sub(LABEL_OVERHEAD_BYTES + key.len() + value.len()) {
                left = rest;
                labels.insert(key.clone(), value.clone());
            }
        }
        Self { labels, ..self.clone() }
    }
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
