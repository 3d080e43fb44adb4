//! The definition of a stack, and the changes that deploy or remove it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use compose::stack::{Stack, StackFile, StackFileSource};
use container::overlay::Overlay;
use scheduler::disruption::Effect;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::stack::{Dependencies, OnFailure, StackRelease};
use service::{FileKind, ServiceSpec};
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

/// The services, networks, secrets and configs that a stack should have.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the values of secrets must not be printed")]
pub struct StackDefinition {
    /// The services, with their full names. Each gets the label of the stack.
    pub services: Vec<ServiceSpec>,
    /// The stack's own networks. Each gets the label of the stack. All others must exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Overlay>,
    #[serde(default)]
    pub files: Vec<FileDefinition>,
    #[serde(default)]
    pub resolve_image: ResolveImage,
    /// The stack's new quota. Without it, the stored quota stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<service::Quota>,
    /// For each service, the services of the stack that it waits for.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: BTreeMap<String, Dependencies>,
    /// The reaction to a failure of the release. The default is `stop`.
    #[serde(default)]
    pub on_failure: OnFailure,
    /// The git commit of the stack's files, for its history. It ends in `-dirty` if they differ
    /// from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
}

/// The files of a compose project.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the files may hold secrets")]
pub struct ProjectFiles {
    /// The name of the stack. The default is the `name` in the compose file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Each file as base64, by its path in the project's folder: `compose.yaml`, `.env` with the
    /// variables, and every file that they name.
    pub files: BTreeMap<String, String>,
    #[serde(default)]
    pub resolve_image: ResolveImage,
}

/// The stack that a compose project describes, and the steps of its deploy.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct UploadedStack {
    pub name: String,
    pub change: StackChange,
}

/// A secret or config of a stack.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the value must not be printed")]
pub struct FileDefinition {
    pub kind: FileKind,
    pub name: String,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The value, as base64. Without it, the secret or config is external and must exist.
    pub data: Option<String>,
    /// True if the value is a Go template.
    #[serde(default)]
    pub templated: bool,
}

/// The occasions on which a deploy resolves image tags to digests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ResolveImage {
    /// On every deploy.
    #[default]
    Always,
    /// If the image's name or tag has changed.
    Changed,
    /// Never.
    Never,
}

/// The steps that a deploy or removal took, or would take in a dry run.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct StackChange {
    pub steps: Vec<StackStep>,
    pub warnings: Vec<String>,
    /// In the dry run of a removal: the effects of removing the services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub effects: Vec<Effect>,
    /// The release that was stored. Absent in a dry run, and if the stack is unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<StackRelease>,
}

/// The treatment of one service, network, secret or config.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StackStep {
    pub action: StackAction,
    /// The kind of a secret or config. A service or network has none.
    pub kind: Option<FileKind>,
    /// True for a network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_network: bool,
    pub name: String,
    /// The services that this service waits for.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub after: Dependencies,
    /// The time of the service's change in ms since 1970, if the request has written one. It
    /// identifies the change among the service's conflicts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_ms: Option<u64>,
    /// In a dry run: one line for each field of a service that would change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<String>,
}

/// The action of one step of a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum StackAction {
    /// The object is new.
    Create,
    /// The object differs from its definition.
    Update,
    /// The object equals its definition.
    Unchanged,
    /// The object is no longer wanted.
    Remove,
}

/// The releases of a stack, and the progress of the latest one.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true, "x-owner" = "/name"))]
pub struct StackView {
    pub name: String,
    /// The releases, oldest first. The last is the current one.
    pub releases: Vec<StackRelease>,
    /// The name of the node that carries out the current release, while that runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver: Option<String>,
    /// True until a node has merged the releases of two sides of a partition. Meanwhile `releases`
    /// has those of one side, which may be the loser.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub merging: bool,
    /// One line about each service of the current release. Empty once that has succeeded.
    pub progress: BTreeMap<String, String>,
}

impl StackDefinition {
    /// Converts the stack of a compose project. `read` returns the value of the secret or config
    /// with the given name from a file.
    pub fn of<E>(stack: Stack, mut read: impl FnMut(FileKind, &str, &Path) -> Result<Vec<u8>, E>) -> Result<Self, E> {
        let Stack { name: _, services, networks, depends_on, on_failure, quota, files: sources } = stack;
        let mut files = Vec::new();
        for StackFile { kind, name, labels, source, templated } in sources {
            let data = match source {
                StackFileSource::External => None,
                StackFileSource::Value(value) => Some(BASE64.encode(value)),
                StackFileSource::Path(path) => Some(BASE64.encode(read(kind, &name, &path)?)),
            };
            files.push(FileDefinition { kind, name, labels, data, templated });
        }
        let resolve_image = ResolveImage::default();
        Ok(Self { services, networks, files, resolve_image, quota, depends_on, on_failure, commit: None })
    }
}

impl StackStep {
    /// Returns the step of a service that waits for no other.
    pub fn new(action: StackAction, name: String) -> Self {
        let after = Dependencies::new();
        Self { action, kind: None, is_network: false, name, after, written_ms: None, changes: Vec::new() }
    }

    /// Returns the name of a service, or the kind and name of another object.
    pub fn subject(&self) -> String {
        match self.kind {
            Some(kind) => format!("{kind} {}", self.name),
            None if self.is_network => format!("network {}", self.name),
            None => self.name.clone(),
        }
    }
}

impl fmt::Display for StackStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:9} {}", format!("{:?}", self.action).to_lowercase(), self.subject())?;
        let after: Vec<String> =
            self.after.iter().map(|(name, dependency)| format!("{name} {}", dependency.condition)).collect();
        if after.is_empty() { Ok(()) } else { write!(f, " (after {})", after.join(", ")) }
    }
}
