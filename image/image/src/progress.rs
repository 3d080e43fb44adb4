//! Progress reporting for long operations.
//!
//! Operations send [`Event`]s to a [`Progress`]. The CLI renders them as bars, lines or JSON.

use kernel::sync::locked;
use oci::Digest;
use std::collections::HashMap;
use std::sync::Mutex;

/// The kind of content that an event refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Content {
    /// A manifest or an index.
    Manifest,
    Config,
    Layer,
    /// Any other blob, such as an artifact or a signature.
    Other,
}

/// A progress update, usually for one blob. Sizes are in bytes.
#[derive(Debug, Clone)]
pub enum Event<'a> {
    /// The blob is queued for transfer.
    Queued { digest: &'a Digest, content: Content, size: u64 },
    /// The destination already has the blob.
    Exists { digest: &'a Digest },
    /// More bytes were transferred. `done` may decrease after a failure.
    Moved {
        digest: &'a Digest,
        /// Bytes transferred so far, including those from an earlier run.
        done: u64,
        /// Total size of the blob.
        size: u64,
    },
    /// The blob travels as a delta of `size` bytes, which [`Event::Moved`] then counts.
    Delta { digest: &'a Digest, size: u64 },
    /// A delta was tried, but all `size` bytes of the blob travel.
    Whole {
        digest: &'a Digest,
        size: u64,
        /// A clause that can follow "because".
        reason: &'a str,
    },
    /// An attempt failed and will be retried.
    Retry {
        digest: &'a Digest,
        /// A one-line description of the error.
        cause: &'a str,
        /// Milliseconds until the next attempt.
        wait_ms: u64,
    },
    /// A layer is being unpacked.
    Unpacking {
        /// Digest of the layer blob.
        digest: &'a Digest,
        /// Bytes of the blob read so far.
        done: u64,
        /// Total size of the blob.
        size: u64,
    },
    /// The content is complete and verified.
    Done { digest: &'a Digest },
    /// A human-readable status line.
    Message(&'a str),
}

/// A receiver of progress events. It is called from several threads and must not block for long.
pub trait Progress: Send + Sync {
    /// Handles one event.
    fn event(&self, event: Event<'_>);
}

/// A [`Progress`] that discards all events.
#[derive(Debug, Clone, Copy, Default)]
pub struct Silent;

impl Progress for Silent {
    fn event(&self, _event: Event<'_>) {}
}

/// A [`Progress`] that adds up the bytes of all blobs.
#[derive(Debug, Default)]
pub struct Tally(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    moved: u64,
    /// The size of each unfinished blob, and its bytes so far once they are known.
    blobs: HashMap<Digest, (u64, Option<u64>)>,
}

impl Tally {
    /// Returns the bytes that have moved, and those that remain of the unfinished blobs.
    pub fn bytes(&self) -> [u64; 2] {
        let counts = locked(&self.0);
        let left = counts.blobs.values().map(|(size, done)| size.saturating_sub(done.unwrap_or(0)));
        [counts.moved, left.fold(0, u64::saturating_add)]
    }
}

impl Progress for Tally {
    fn event(&self, event: Event<'_>) {
        let mut counts = locked(&self.0);
        match event {
            Event::Queued { digest, size, .. } | Event::Delta { digest, size } | Event::Whole { digest, size, .. } => {
                counts.blobs.insert(*digest, (size, None));
            }
            Event::Moved { digest, done, size } => {
                // The first count may include the bytes of an earlier run.
                let before = counts.blobs.insert(*digest, (size, Some(done))).and_then(|(_, before)| before);
                counts.moved += done.saturating_sub(before.unwrap_or(done));
            }
            Event::Exists { digest } | Event::Done { digest } => drop(counts.blobs.remove(digest)),
            Event::Retry { .. } | Event::Unpacking { .. } | Event::Message(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tally_counts_only_the_bytes_that_move_in_this_run() {
        let digest = &Digest::sha256(b"");
        let tally = Tally::default();
        let after = |event| {
            tally.event(event);
            tally.bytes()
        };
        assert_eq!(after(Event::Queued { digest, content: Content::Layer, size: 900 }), [0, 900]);
        assert_eq!(after(Event::Delta { digest, size: 90 }), [0, 90]);
        assert_eq!(after(Event::Moved { digest, done: 50, size: 90 }), [0, 40]);
        assert_eq!(after(Event::Moved { digest, done: 70, size: 90 }), [20, 20]);
        assert_eq!(after(Event::Done { digest }), [20, 0]);
    }
}
