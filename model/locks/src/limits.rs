//! The bounds of the state. Every voter holds all of it in memory and sends it whole as a snapshot.
//!
//! Voters must agree on these numbers, because they decide whether a command is refused.

use std::time::Duration;

/// The size of one value, and of all values of one transaction. Consul has this limit too.
pub const MAX_VALUE: usize = 512 << 10;
/// The length of a key.
pub const MAX_KEY: usize = 1024;
/// The number of keys.
pub const MAX_KEYS: usize = 100_000;
/// The size of all keys and values together.
pub const MAX_BYTES: usize = 64 << 20;
/// The number of Consul's sessions, and of the locks of each kind. They are counted apart, so
/// that a client which leaks sessions cannot keep a service from its lease.
pub const MAX_SESSIONS: usize = 10_000;
/// The length of the name of a session, lock, node or check.
pub const MAX_NAME: usize = 256;
/// The number of checks of one session.
pub const MAX_CHECKS: usize = 16;
/// The number of operations in a transaction. Consul has this limit too.
pub const MAX_OPERATIONS: usize = 64;
/// The size of the entries that a transaction returns.
pub const MAX_RESULTS: usize = 4 << 20;
/// The size that an entry in a result counts beyond its key and value. `size_of` would differ
/// between builds.
pub(crate) const ENTRY_OVERHEAD: usize = 64;
/// The number of deleted keys whose index is kept. Dropping older ones wakes watchers once.
pub const MAX_TOMBSTONES: usize = 4096;
/// The number of recent requests whose repetition is recognised. A node retries for seconds, and
/// the group commits far fewer entries in that time.
pub const MAX_REMEMBERED: usize = 32_768;
/// The size of the largest outcome that is kept for a repeated request.
pub const MAX_REMEMBERED_OUTCOME: usize = 512;

/// Consul's shortest TTL.
pub const MIN_SESSION_TTL: Duration = Duration::from_secs(10);
/// The shortest TTL of a lock.
pub const MIN_LOCK_TTL: Duration = Duration::from_secs(1);
/// The longest TTL of a session or a lock.
pub const MAX_TTL: Duration = Duration::from_secs(24 * 3600);
/// A longer lock delay counts as this one, as in Consul.
pub const MAX_LOCK_DELAY: Duration = Duration::from_secs(60);
/// A shorter lock delay counts as none, because ending it would take longer than the delay.
/// Patroni asks for 1 ms, and its followers try to acquire the moment that the key is gone.
pub const MIN_LOCK_DELAY: Duration = Duration::from_millis(5);
