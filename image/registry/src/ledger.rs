//! Tracks the unfinished pushes to projects that have a quota.
//!
//! The protocol has no notion of a push: a client sends blobs, and then a manifest. All requests of
//! one user with one token from one address to one repository therefore count as one push.

use crate::error::{Code, Refusal};
use kernel::sync::locked;
use oci::Digest;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Maximum number of unfinished pushes to one project.
const PUSHES_MAX: usize = 1024;
/// Maximum number of blobs and uploads in one push. An image has at most 127 layers.
const PARTS_MAX: usize = 4096;
/// Idle time after which a push loses its uploads and its space. Garbage collection removes its
/// blobs.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);
/// Idle time after which a refused push is taken back. A client sends several layers at once. If
/// the others vanished meanwhile, it would report their loss instead of the refusal.
const REFUSED_AFTER: Duration = Duration::from_secs(10);

/// The identity of a push.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Pusher {
    pub(crate) project: String,
    pub(crate) repository: String,
    pub(crate) user: String,
    pub(crate) address: IpAddr,
    pub(crate) token: Option<Digest>,
}

impl Pusher {
    /// Returns true if only the token may differ, as it does for a client that has renewed its own.
    fn resembles(&self, other: &Self) -> bool {
        self.repository == other.repository && self.user == other.user && self.address == other.address
    }
}

#[derive(Debug)]
struct Push {
    /// The sizes of the blobs that no manifest has claimed yet. A platform that waits for its
    /// index counts as an image, so it and its blobs have the size 0 here.
    blobs: HashMap<Digest, u64>,
    /// The blobs from before a refusal. They count for nothing, and wait to be taken back.
    refused_blobs: HashSet<Digest>,
    /// The received bytes of each unfinished upload.
    uploads: HashMap<String, u64>,
    active: Instant,
    is_refused: bool,
}

impl Push {
    fn parts(&self) -> usize {
        self.blobs.len() + self.refused_blobs.len() + self.uploads.len()
    }

    fn give_up_blobs(&mut self) {
        self.refused_blobs.extend(self.blobs.drain().map(|(digest, _)| digest));
    }
}

/// The unfinished pushes.
#[derive(Debug, Default)]
pub(crate) struct Ledger(Mutex<HashMap<Pusher, Push>>);

impl Ledger {
    fn update(&self, pusher: &Pusher, change: impl FnOnce(&mut Push)) -> Result<(), Refusal> {
        let mut pushes = locked(&self.0);
        let is_full = match pushes.get(pusher) {
            Some(push) => push.parts() >= PARTS_MAX,
            None => pushes.keys().filter(|other| other.project == pusher.project).count() >= PUSHES_MAX,
        };
        if is_full {
            return Err(Refusal::new(Code::TooManyRequests, "the project has too many unfinished pushes"));
        }
        let active = Instant::now();
        let new = || Push {
            blobs: HashMap::new(),
            refused_blobs: HashSet::new(),
            uploads: HashMap::new(),
            active,
            is_refused: false,
        };
        let push = pushes.entry(pusher.clone()).or_insert_with(new);
        push.active = active;
        change(push);
        Ok(())
    }

    /// Notes the length of an upload. Returns the bytes of all unfinished pushes to the project.
    pub(crate) fn receive(&self, pusher: &Pusher, upload: &str, length: u64) -> Result<u64, Refusal> {
        // The upload may have begun with another token.
        self.end_upload(upload);
        self.update(pusher, |push| {
            push.uploads.insert(upload.to_owned(), length);
        })?;
        let pushes = locked(&self.0);
        let own = pushes.iter().filter(|(other, _)| other.project == pusher.project);
        let lengths = own.flat_map(|(_, push)| push.uploads.values().chain(push.blobs.values()));
        Ok(lengths.fold(0, |total, length| length.saturating_add(total)))
    }

    /// Forgets an upload that has ended.
    pub(crate) fn end_upload(&self, upload: &str) {
        for push in locked(&self.0).values_mut() {
            push.uploads.remove(upload);
        }
    }

    /// Adds a blob to a push.
    pub(crate) fn reserve(&self, pusher: &Pusher, digest: Digest, size: u64) -> Result<(), Refusal> {
        // A repeated attempt has a new token, and its blobs must count once.
        self.discount(pusher, &[digest]);
        self.update(pusher, |push| {
            push.blobs.insert(digest, size);
        })
    }

    /// Stops counting blobs for the pushes that resemble `pusher`.
    fn discount(&self, pusher: &Pusher, blobs: &[Digest]) {
        for (_, push) in locked(&self.0).iter_mut().filter(|(other, _)| other.resembles(pusher)) {
            for digest in blobs {
                push.blobs.entry(*digest).and_modify(|size| *size = 0);
            }
        }
    }

    /// Keeps a manifest and its `parts` in a push until an index claims them. Returns false if the
    /// push cannot be told from others, or if the ledger needs its space for blobs.
    pub(crate) fn add_platform(&self, pusher: &Pusher, manifest: Digest, parts: &[Digest]) -> bool {
        let fits = {
            let pushes = locked(&self.0);
            pushes.get(pusher).is_none_or(|push| push.parts() < PARTS_MAX / 2)
                && pushes.keys().filter(|other| other.project == pusher.project).count() < PUSHES_MAX / 2
        };
        self.discount(pusher, parts);
        fits && pusher.token.is_some() && self.reserve(pusher, manifest, 0).is_ok()
    }

    /// Notes that a client has found a manifest, and may rely on it. It takes over the platform of
    /// a refused push. That of any other push stays for good.
    pub(crate) fn share_platform(&self, pusher: &Pusher, manifest: Digest) {
        let mut was_refused = false;
        for (other, push) in locked(&self.0).iter_mut() {
            if other != pusher && other.repository == pusher.repository {
                push.blobs.remove(&manifest);
                was_refused |= push.refused_blobs.remove(&manifest);
            }
        }
        if was_refused {
            self.add_platform(pusher, manifest, &[]);
        }
    }

    /// Removes a blob that could not be stored.
    pub(crate) fn release(&self, pusher: &Pusher, digest: &Digest) {
        if let Some(push) = locked(&self.0).get_mut(pusher) {
            push.blobs.remove(digest);
        }
    }

    /// Returns the blobs of the project's unfinished pushes.
    pub(crate) fn reserved(&self, project: &str) -> Vec<(Digest, u64)> {
        let pushes = locked(&self.0);
        let own = pushes.iter().filter(|(pusher, _)| pusher.project == project);
        own.flat_map(|(_, push)| push.blobs.clone()).collect()
    }

    /// Returns true if an unfinished push to `repository` has the blob.
    pub(crate) fn is_reserved(&self, repository: &str, digest: &Digest) -> bool {
        let has_blob = |push: &Push| push.blobs.contains_key(digest) || push.refused_blobs.contains(digest);
        locked(&self.0).iter().any(|(pusher, push)| pusher.repository == repository && has_blob(push))
    }

    /// Forgets the blobs that a stored manifest has claimed.
    pub(crate) fn finish(&self, pusher: &Pusher, claimed: &[Digest]) {
        locked(&self.0).retain(|other, push| {
            if other.repository == pusher.repository {
                for digest in claimed {
                    push.blobs.remove(digest);
                    push.refused_blobs.remove(digest);
                }
            }
            if other == pusher && std::mem::take(&mut push.is_refused) {
                // These layers of the earlier, refused attempt have arrived after its refusal.
                push.give_up_blobs();
            }
            push.is_refused || push.parts() > 0
        });
    }

    /// Marks a push as refused, and frees its space. Returns `false` if it already was refused.
    pub(crate) fn refuse(&self, pusher: &Pusher) -> bool {
        let mut is_first = true;
        // A push that the ledger cannot take has nothing in it to take back.
        let _ = self.update(pusher, |push| {
            is_first = !std::mem::replace(&mut push.is_refused, true);
            push.give_up_blobs();
        });
        // These may belong to the refused push. If not, the check of their manifest counts them.
        for (_, push) in locked(&self.0).iter_mut().filter(|(other, _)| other.resembles(pusher)) {
            push.blobs.values_mut().for_each(|size| *size = 0);
        }
        is_first
    }

    /// Returns the blobs that [`Self::take`] would return, or `None` if the push was resumed.
    pub(crate) fn peek(&self, pusher: &Pusher, now: Instant) -> Option<Vec<Digest>> {
        let pushes = locked(&self.0);
        let push = pushes.get(pusher).filter(|push| now.saturating_duration_since(push.active) >= REFUSED_AFTER)?;
        Some(push.blobs.keys().filter(|_| push.is_refused).chain(&push.refused_blobs).copied().collect())
    }

    /// Removes the blobs and the uploads that are to be taken back from a push, and returns them.
    pub(crate) fn take(&self, pusher: &Pusher) -> (Vec<Digest>, Vec<String>) {
        let mut pushes = locked(&self.0);
        let Some(push) = pushes.get_mut(pusher) else { return (Vec::new(), Vec::new()) };
        if push.is_refused {
            push.give_up_blobs();
        } else if !push.refused_blobs.is_empty() {
            // A manifest has followed the refusal, so all other parts belong to a later push.
            return (push.refused_blobs.drain().collect(), Vec::new());
        }
        (push.refused_blobs.drain().collect(), push.uploads.drain().map(|(id, _)| id).collect())
    }

    /// Forgets the pushes that have ended. Returns those that have left something to take back.
    pub(crate) fn expire(&self, now: Instant) -> Vec<Pusher> {
        let mut refused = Vec::new();
        locked(&self.0).retain(|pusher, push| {
            let is_empty = push.parts() == 0;
            let idle = now.saturating_duration_since(push.active);
            let has_refused_parts = if push.is_refused { !is_empty } else { !push.refused_blobs.is_empty() };
            if has_refused_parts && idle >= REFUSED_AFTER {
                refused.push(pusher.clone());
                return true;
            }
            if idle >= ABANDONED_AFTER && !push.uploads.is_empty() {
                // The uploads would stay for a day, and count for nothing.
                push.blobs.clear();
                refused.push(pusher.clone());
                return true;
            }
            idle < if is_empty { REFUSED_AFTER } else { ABANDONED_AFTER }
        });
        refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_refused_and_abandoned_pushes_are_taken_back() {
        let ledger = Ledger::default();
        let address = IpAddr::from([10, 0, 0, 1]);
        let [refused, slow] = ["a", "b"].map(|user| Pusher {
            project: "p".into(),
            repository: "p/r".into(),
            user: user.into(),
            address,
            token: None,
        });
        assert!(ledger.refuse(&refused) && !ledger.refuse(&refused));
        ledger.reserve(&refused, Digest::sha256(b"late"), 4).unwrap();
        ledger.reserve(&slow, Digest::sha256(b"slow"), 4).unwrap();
        assert_eq!(ledger.expire(Instant::now()), []);
        assert_eq!(ledger.expire(Instant::now() + REFUSED_AFTER), std::slice::from_ref(&refused));
        assert_eq!(ledger.take(&refused).0, [Digest::sha256(b"late")]);
        assert_eq!(ledger.reserved("p").len(), 1);
        ledger.receive(&slow, "upload", 1).unwrap();
        assert_eq!(ledger.expire(Instant::now() + ABANDONED_AFTER), std::slice::from_ref(&slow));
        assert_eq!(ledger.take(&slow), (Vec::new(), vec!["upload".to_owned()]));
        assert_eq!(ledger.expire(Instant::now() + ABANDONED_AFTER), []);
        assert!(locked(&ledger.0).is_empty());
    }

    #[test]
    fn a_good_push_after_a_refusal_keeps_only_its_own_blobs() {
        let ledger = Ledger::default();
        let address = IpAddr::from([10, 0, 0, 1]);
        let pusher = Pusher { project: "p".into(), repository: "p/r".into(), user: "a".into(), address, token: None };
        let [used, early, late, next] = ["used", "early", "late", "next"].map(|text| Digest::sha256(text.as_bytes()));
        ledger.reserve(&pusher, used, 1).unwrap();
        ledger.reserve(&pusher, early, 1).unwrap();
        ledger.refuse(&pusher);
        ledger.reserve(&pusher, late, 1).unwrap();
        ledger.finish(&pusher, &[used]);
        ledger.reserve(&pusher, next, 1).unwrap();
        ledger.receive(&pusher, "upload", 1).unwrap();

        assert_eq!(ledger.expire(Instant::now() + REFUSED_AFTER), std::slice::from_ref(&pusher));
        let (blobs, uploads) = ledger.take(&pusher);
        assert!(blobs.len() == 2 && blobs.contains(&early) && blobs.contains(&late) && uploads.is_empty());
        assert_eq!(ledger.reserved("p"), [(next, 1)]);
        assert_eq!(ledger.expire(Instant::now() + REFUSED_AFTER), []);
    }
}
