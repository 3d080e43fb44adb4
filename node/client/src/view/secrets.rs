//! The request and response bodies for secrets, configs and backups of their keys.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::stack::StackRelease;
use std::collections::BTreeMap;

/// The field of a backup's JSON document that holds the encrypted keys for secrets and configs.
pub const BACKUP_KEYS: &str = "secret_keys";
/// The field of a backup's JSON document with one line for each kind of rows that it lacks.
pub const BACKUP_LEFT_OUT: &str = "left_out";
/// The field that a backup without keys has if the mesh may delete the keys that it needs.
pub const BACKUP_KEYS_MAY_EXPIRE: &str = "keys_may_expire";
/// The field that a backup has if its node's table is damaged.
pub const BACKUP_IS_INCOMPLETE: &str = "is_incomplete";

/// A secret or config, without its value.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct FileView {
    pub id: String,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Incremented on every change of the value or the labels.
    pub generation: u64,
    /// The id of the current version. It is not derived from the value.
    pub version: String,
    /// Creation time, in ms since 1970.
    pub created_ms: u64,
    /// Time of the last change, in ms since 1970.
    pub updated_ms: u64,
    /// The names of the services that use it.
    pub services: Vec<String>,
    /// True if the answering node has the key that decrypts the current version.
    pub has_key: bool,
    /// True if the value is a Go template, which is rendered for each instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub templated: bool,
}

/// The result of creating or updating a secret or config.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct FileChange {
    /// The secret or config after the change.
    pub file: FileView,
    /// False if the value and the labels were already as requested.
    pub changed: bool,
    /// The services outside stacks whose rolling update to the current version has started. A dry
    /// run also lists the services of stacks.
    pub updated_services: Vec<String>,
    /// The time of each of these updates in ms since 1970, by the name of the service. It
    /// identifies the update among the service's conflicts.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub written_ms: BTreeMap<String, u64>,
    /// The release that updates the services of each stack, by the name of the stack.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub releases: BTreeMap<String, StackRelease>,
    /// A message for each service or stack that could not be updated and keeps its version.
    pub failures: Vec<String>,
    /// Warnings about the updates of the services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// `replicated` if peers have confirmed the write, or `local`. Absent if nothing was written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub durability: Option<String>,
}

/// A request to create a secret or config.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the value must not be printed")]
pub struct FileCreate {
    pub name: String,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The value, as base64.
    pub data: String,
    /// True if the value is a Go template, which is rendered for each instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub templated: bool,
}

/// A request to change a secret or config. Absent fields stay unchanged.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the value must not be printed")]
pub struct FileUpdate {
    /// The labels, which replace all existing ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    /// The value, as base64. It becomes a new version if it differs from the current value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
}

/// A request for a backup that includes the keys for secrets and configs.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the passphrase must not be printed")]
pub struct BackupAsk {
    /// The passphrase that encrypts the keys.
    pub passphrase: String,
}
