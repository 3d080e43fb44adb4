//! The times of a tag and the conditions on a write, which shoal's own registries support.

use crate::remote::transport::Request;
use oci::Digest;
use reqwest::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use text::time::Nanos;

/// The header with the time of a tag's last push, in nanoseconds since 1970.
pub const PUSHED: HeaderName = HeaderName::from_static("shoal-pushed");
/// The header with the time at which a missing tag was deleted, or 0 if no deletion is known.
pub const DELETED: HeaderName = HeaderName::from_static("shoal-deleted");

/// A registry's answer about a tag. Other products than shoal report no times.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TagState {
    pub(crate) digest: Option<Digest>,
    /// See [`PUSHED`]. A deleted tag has it too.
    pub(crate) pushed: Option<Nanos>,
    /// See [`DELETED`].
    pub(crate) deleted: Option<Nanos>,
}

/// The condition and the time of a write to a tag.
#[derive(Debug, Clone, Copy, Default)]
pub struct TagWrite {
    /// If set, the tag must still have this digest, or must still be missing.
    pub replaces: Option<Option<Digest>>,
    /// The time at which the tag counts as pushed, if that is not now.
    pub pushed: Option<Nanos>,
}

impl TagWrite {
    pub(super) fn add_to(self, request: Request) -> Request {
        let request = match self.replaces {
            Some(Some(digest)) => request.header(IF_MATCH, format!("\"{digest}\"")),
            Some(None) => request.header(IF_NONE_MATCH, "*"),
            None => request,
        };
        match self.pushed {
            Some(pushed) => request.header(PUSHED, pushed.to_string()),
            None => request,
        }
    }
}
