//! Progress reporting for long operations.
//!
//! Operations send [`Event`]s to a [`Progress`]. The CLI renders them as bars, lines or JSON.

use oci::Digest;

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
