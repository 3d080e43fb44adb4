//! A compose project as Rust types, with every short form expanded to its long form.
//!
//! Each field has the name of its key in the Compose specification, which documents it
//! (<https://github.com/compose-spec/compose-spec>). An empty string, an empty collection, zero and
//! `None` mean that the key is not set. Paths on the host are absolute.

mod autoscale;
mod backup;
mod build;
mod deploy;
mod mount;
mod port;
mod quantity;
mod resource;
mod service;
mod traffic;

pub use crate::read::Origin;
pub use autoscale::*;
pub use backup::*;
pub use build::*;
pub use deploy::*;
pub use mount::*;
pub use port::*;
pub use quantity::*;
pub use resource::*;
pub use service::*;
pub use traffic::*;

use crate::Environment;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The services of one application, and the networks, volumes, secrets and configs that they use.
/// Each map is keyed by the name in the compose file.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Project {
    pub name: String,
    /// The absolute path of the project directory.
    pub folder: PathBuf,
    /// The absolute paths of the compose files, without those that `include` or `extends` name.
    pub files: Vec<PathBuf>,
    /// The absolute paths of the files given with `--env-file`.
    pub env_files: Vec<PathBuf>,
    /// The user's environment, completed by `.env`.
    pub environment: Environment,
    /// The services that the command acts on.
    pub services: BTreeMap<String, Service>,
    /// The services that no active profile enables, or that [`Self::select`] left out.
    pub disabled: BTreeMap<String, Service>,
    pub networks: BTreeMap<String, Network>,
    pub volumes: BTreeMap<String, Volume>,
    pub secrets: BTreeMap<String, FileSource>,
    pub configs: BTreeMap<String, FileSource>,
    pub models: BTreeMap<String, Model>,
    /// The top-level key `x-mesh`.
    pub mesh: StackOptions,
    /// The top-level keys that start with `x-`.
    pub extensions: BTreeMap<String, yaml::Node>,
}
