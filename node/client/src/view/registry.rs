//! The responses about the registry and its repositories.

use crate::permission::{Rights, Visible};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of the registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RegistryView {
    /// The host name of the mesh's registry. Without one, the repositories are those of this host.
    pub host: Option<String>,
    /// The earlier host names, under which services still find their images.
    #[serde(default)]
    pub former_hosts: Vec<String>,
    /// True if the members answer requests for `host`.
    pub is_enabled: bool,
    pub projects: Vec<RegistryUsage>,
    /// The share of each member. Only callers who see the whole mesh get it.
    pub nodes: Vec<RegistryHolder>,
    /// The number of blobs with too few copies on live members.
    pub under_replicated: usize,
    /// The number of blobs of which no live member has a copy.
    pub unavailable: usize,
}

/// The storage of one project's repositories.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RegistryUsage {
    /// The project, or an empty text for the repositories that no project owns.
    pub project: String,
    pub repositories: usize,
    /// The size of all blobs and manifests, each counted once.
    pub bytes: u64,
    pub quota_bytes: Option<u64>,
}

/// The blobs that one member stores for the registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RegistryHolder {
    pub node: String,
    pub is_alive: bool,
    pub blobs: usize,
    pub bytes: u64,
}

/// A repository of the registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RepositoryView {
    pub name: String,
    pub tags: usize,
    /// The size of all blobs and manifests, each counted once.
    pub bytes: u64,
    /// The time of the last push, in ms since 1970.
    pub pushed_ms: u64,
}

/// A tag of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct TagView {
    pub tag: String,
    pub digest: String,
    pub media_type: String,
    /// The size of the image with all of its platforms.
    pub bytes: u64,
    /// The time of the last push, in ms since 1970.
    pub pushed_ms: u64,
    /// True if a signature or another artifact refers to the image.
    pub has_artifacts: bool,
    pub is_immutable: bool,
    /// True if a service runs the image or can roll back to it.
    pub is_in_use: bool,
}

/// The names and architectures of the images that `shoal deploy` builds for a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct StackImages {
    /// The start of their names, such as `images.mesh/shop/shoal-builds/`. The service follows.
    pub prefix: String,
    /// The CPU architectures of the nodes, such as `amd64`.
    pub architectures: Vec<String>,
}

/// The result of a run of retention.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RetentionView {
    /// True if nothing was changed.
    pub dry_run: bool,
    pub deleted: Vec<RetentionEntry>,
}

/// A tag or a manifest that retention deletes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RetentionEntry {
    pub repository: String,
    /// The tag. Without one, the entry is about the manifest itself.
    pub tag: Option<String>,
    pub digest: String,
}

/// The result of a garbage collection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RegistryGarbage {
    /// The number of removed files, summed over all members.
    pub blobs: usize,
    pub bytes: u64,
    /// A message for each member that did not collect.
    pub warnings: Vec<String>,
}

impl Visible for RegistryView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { host: _, former_hosts: _, is_enabled: _, projects, nodes, under_replicated, unavailable } = self;
        nodes.clear();
        (*under_replicated, *unavailable) = (0, 0);
        projects.restrict(rights)
    }
}

impl Visible for RetentionView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        self.deleted.restrict(rights)
    }
}
