//! The endpoints for locks and consistent keys. They need a majority of the voters.

use crate::endpoint::endpoints;
use crate::payload::Binary;
use crate::view::{ConsistentKeyView, Done, LockAttempt, LockClaim, LockHolder, LockView};
use ::locks::{GroupStatus, RecoveredGroup};

endpoints! {
    list lock_endpoints;

    /// List the locks that are held, with the leases of services
    LockList: Viewer[*] GET "/v1/locks" => Vec<LockView>, {
        /// Answer without a majority, from a copy that may be old
        stale: bool,
    } where needs_all_rows: false;

    /// Take a lock
    ///
    /// Renew the lock before you rely on it, and count its TTL from when you sent the renewal.
    /// Repeating the request with one `id` is safe. Fails with 425 just after a recovery.
    LockAcquire(name): Developer[name] POST "/v1/locks/{*name}" (LockClaim) => LockAttempt, {
        /// Wait this long for a lock that is held, at most 30,000
        wait_ms: Option<u64>,
    } where
        needs_all_rows: false,
        example: r#"{"holder": "backup", "id": "8f14e45f-ceea-467f-a0e6-1c2d3b4a5f60", "ttl_ms": 15000}"#;

    /// Renew a lock; fails with 409 if it is lost
    LockRenew(name): Developer[name] POST "/v1/lock-renewals/{*name}" (LockHolder) => Done where
        needs_all_rows: false,
        example: r#"{"id": "8f14e45f-ceea-467f-a0e6-1c2d3b4a5f60"}"#;

    /// Release a lock; fails with 409 if it is lost
    LockRelease(name): Developer[name] POST "/v1/lock-releases/{*name}" (LockHolder) => Done where
        needs_all_rows: false,
        example: r#"{"id": "8f14e45f-ceea-467f-a0e6-1c2d3b4a5f60"}"#;

    /// Take a lock away from its holder
    ///
    /// The holder cannot renew the lock, which is free when it is released or its TTL is over.
    LockBreak(name): Developer[name] DELETE "/v1/locks/{*name}" => LockView, {
        /// Fail with 409 unless the lock has this fencing token
        token: Option<u64>,
        /// Free the lock at once, although its holder may still be running
        force: bool,
    } where needs_all_rows: false;

    /// Get the voters and the leader of the group for locks
    LockStatus: Reader GET "/v1/lock-group" => GroupStatus where needs_all_rows: false;

    /// Start the group for locks anew after a majority of its voters is lost for good
    ///
    /// Fails with 409 while a majority answers. All sessions and locks end.
    LockRecover: Operator POST "/v1/lock-group/recover" => RecoveredGroup, {
        /// Grant no lock for this long, instead of the longest lifetime of a session or lock
        wait_ms: Option<u64>,
        /// If no voter with a current copy answers, continue from an outdated copy or without keys
        accept_loss: bool,
    } where needs_all_rows: false;

    /// List consistent keys
    ConsistentList: Viewer[*] GET "/v1/consistent-kv" => Vec<ConsistentKeyView>, {
        /// Only keys with this prefix
        prefix: Option<String>,
        /// Answer without a majority, from a copy that may be old
        stale: bool,
    } where needs_all_rows: false;

    /// Get the value of a consistent key, as bytes
    ConsistentGet(key): Viewer[key] GET "/v1/consistent-kv/{*key}" => Binary, {
        /// Answer without a majority, from a copy that may be old
        stale: bool,
    } where needs_all_rows: false;

    /// Write the body as the value of a consistent key
    ConsistentPut(key): Developer[key] PUT "/v1/consistent-kv/{*key}" (Binary) => Done, {
        /// Fail with 409 unless the key has this `version`; 0 requires a new key
        over: Option<u64>,
    } where needs_all_rows: false, needs_body: false;

    /// Delete a consistent key
    ConsistentDelete(key): Developer[key] DELETE "/v1/consistent-kv/{*key}" => Done, {
        /// Fail with 409 unless the key has this `version`
        over: Option<u64>,
    } where needs_all_rows: false;
}
