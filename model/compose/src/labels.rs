//! The labels that mark containers, networks and volumes as parts of a project.
//!
//! They are docker compose's labels, so that other tools recognise the project. They are also the
//! only state that a project has on a host.

use crate::graph;
use crate::model::Project;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The version of docker compose whose files, flags and labels this crate follows.
pub const COMPATIBLE_VERSION: &str = "2.40.3";

/// The prefix of all label keys below.
pub const PREFIX: &str = "com.docker.compose.";
/// The name of the project.
pub const PROJECT: &str = "com.docker.compose.project";
/// The name of the service.
pub const SERVICE: &str = "com.docker.compose.service";
/// The replica number, from 1.
pub const NUMBER: &str = "com.docker.compose.container-number";
/// `True` for a container of `compose run`, and `False` for a replica.
pub const ONE_OFF: &str = "com.docker.compose.oneoff";
/// The random part of the name of a one-off container.
pub const SLUG: &str = "com.docker.compose.slug";
/// The hash of the settings that the object was created with.
pub const CONFIG_HASH: &str = "com.docker.compose.config-hash";
/// The id of the image.
pub const IMAGE: &str = "com.docker.compose.image";
/// The dependencies of the service, as `SERVICE:CONDITION:RESTART,…`.
pub const DEPENDS_ON: &str = "com.docker.compose.depends_on";
/// The paths of the compose files, separated by commas.
pub const CONFIG_FILES: &str = "com.docker.compose.project.config_files";
/// The key of a network in the compose file.
pub const NETWORK: &str = "com.docker.compose.network";
/// The key of a volume in the compose file.
pub const VOLUME: &str = "com.docker.compose.volume";
/// Always [`COMPATIBLE_VERSION`].
pub const VERSION: &str = "com.docker.compose.version";
/// The project directory.
pub const WORKING_DIR: &str = "com.docker.compose.project.working_dir";
/// The paths of the files given with `--env-file`, separated by commas.
pub const ENVIRONMENT_FILE: &str = "com.docker.compose.project.environment_file";

impl Project {
    /// Returns the labels that all containers of a service get and that depend only on the compose
    /// files.
    #[must_use]
    pub fn labels(&self, service: &str) -> BTreeMap<String, String> {
        let joined = |paths: &[PathBuf]| paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(",");
        let dependencies = self.services.get(service).map(graph::dependencies).unwrap_or_default();
        let mut labels = vec![
            (PROJECT, self.name.clone()),
            (SERVICE, service.to_owned()),
            (VERSION, COMPATIBLE_VERSION.to_owned()),
            (DEPENDS_ON, graph::to_label(&dependencies)),
            (CONFIG_FILES, joined(&self.files)),
            (WORKING_DIR, self.folder.to_string_lossy().into_owned()),
        ];
        if !self.env_files.is_empty() {
            labels.push((ENVIRONMENT_FILE, joined(&self.env_files)));
        }
        labels.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }
}
