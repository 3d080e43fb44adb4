//! The bodies for locks and consistent keys.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The field of a backup that says why the backup lacks the consistent keys.
pub const BACKUP_LACKS_CONSISTENT_KEYS: &str = "consistent_keys_missing";

/// A request for a lock.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LockClaim {
    /// A random UUID, chosen by the caller. It renews and releases the lock, and is never shown.
    pub id: String,
    /// Describes the holder to everybody who lists the locks.
    pub holder: String,
    /// The lock is free this long after its last renewal.
    pub ttl_ms: u64,
}

/// The proof of holding a lock.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LockHolder {
    /// The `id` with which the lock was taken.
    pub id: String,
}

/// The result of a request for a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct LockAttempt {
    /// False if somebody else holds the lock.
    pub acquired: bool,
    pub lock: LockView,
}

/// A lock that is held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct LockView {
    pub name: String,
    /// True for the lease of a `single` service.
    pub service: bool,
    /// The node through which the lock was taken.
    pub node: String,
    pub holder: String,
    /// The fencing token, which is higher for each later holder.
    pub token: u64,
    pub ttl_ms: u64,
    /// True if an operator broke the lock, and its holder may still be running.
    pub broken: bool,
}

/// A consistent key with its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ConsistentKeyView {
    pub key: String,
    /// The value when it is UTF-8, else absent.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub value: Option<String>,
    /// The size of the value.
    pub bytes: usize,
    /// The log index of the last change, which Consul calls `ModifyIndex`.
    pub version: u64,
    /// True if a Consul session holds the key.
    pub locked: bool,
}
