//! The definition of a stack, and the changes that deploy or remove it.

use container::overlay::Overlay;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{FileKind, ServiceSpec};
use std::collections::BTreeMap;
use std::fmt;

/// The services, networks, secrets and configs that a stack should have.
#[derive(Serialize, Deserialize, JsonSchema)]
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
}

/// A secret or config of a stack.
#[derive(Serialize, Deserialize, JsonSchema)]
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
}

/// The treatment of one service, network, secret or config.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct StackStep {
    pub action: StackAction,
    /// The kind of a secret or config. A service or network has none.
    pub kind: Option<FileKind>,
    /// True for a network. Older clients would fail to read a further `kind`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_network: bool,
    pub name: String,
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

impl StackStep {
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
        write!(f, "{:9} {}", format!("{:?}", self.action).to_lowercase(), self.subject())
    }
}
