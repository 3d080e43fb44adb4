//! One lock for each key, so that long work on one object holds up no other.

use kernel::sync::locked;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::OwnedMutexGuard;

type Lock = tokio::sync::Mutex<()>;

/// Keeps only the locks that are held or awaited.
#[derive(Debug)]
pub struct KeyedLocks<K>(Mutex<BTreeMap<K, Weak<Lock>>>);

impl<K> Default for KeyedLocks<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> KeyedLocks<K> {
    /// Waits for the lock of `key`.
    pub async fn lock(&self, key: K) -> OwnedMutexGuard<()> {
        self.of(key).lock_owned().await
    }

    /// Like [`Self::lock`], for a thread that may block. Panics in an async task.
    pub fn blocking_lock(&self, key: K) -> OwnedMutexGuard<()> {
        self.of(key).blocking_lock_owned()
    }

    fn of(&self, key: K) -> Arc<Lock> {
        let mut locks = locked(&self.0);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let entry = locks.entry(key).or_default();
        let lock = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&lock);
        lock
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn only_the_same_key_waits() {
        let locks = KeyedLocks::<u8>::default();
        let _held = locks.blocking_lock(0);
        assert!((1..100).all(|key| locks.lock(key).now_or_never().is_some()));
        assert!(locks.lock(0).now_or_never().is_none());
        assert_eq!(locked(&locks.0).len(), 1);
    }
}
