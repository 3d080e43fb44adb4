//! The error type of the image store.

use oci::Digest;
use oci::digest::DigestError;
use oci::manifest::ManifestError;
use oci::reference::ReferenceError;
use std::io;
use std::path::PathBuf;

/// An error from a store operation.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A system call failed.
    #[error("failed to {step} {path}", path = path.display())]
    Io {
        /// The operation that failed.
        step: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The disk is full.
    #[error("failed to {step} {path}: no space left on the disk; free some (shoal system df, shoal image prune), and the next attempt resumes", path = path.display())]
    NoSpace {
        /// The operation that failed.
        step: &'static str,
        path: PathBuf,
    },
    /// The directory is not an OCI image layout of a supported version.
    #[error("{path} is not an OCI image layout: {reason}", path = path.display())]
    NotALayout { path: PathBuf, reason: String },
    /// A JSON document is malformed.
    #[error("failed to read {what} {digest}")]
    Document {
        /// The kind of document, such as "the image config".
        what: &'static str,
        digest: String,
        source: serde_json::Error,
    },
    /// A manifest is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A digest is malformed.
    #[error(transparent)]
    Digest(#[from] DigestError),
    /// An image reference is malformed.
    #[error(transparent)]
    Reference(#[from] ReferenceError),
    /// The content is not in the store.
    #[error("blob {digest} is not in the image store {path}", path = path.display())]
    Missing { digest: Digest, path: PathBuf },
    /// The content does not match its digest.
    #[error("digest mismatch: expected {expected}, got {actual}; nothing was stored")]
    Mismatch { expected: String, actual: String },
    /// The directory of a built layer no longer gives the tar that was hashed.
    #[error("the files of layer {digest} were changed or lost in a crash; build or commit the image again")]
    Changed { digest: Digest },
    /// The content does not have the expected size.
    #[error("size mismatch for {name}: expected {expected} bytes, got {actual}{more}; nothing was stored", more = if *at_least { " or more" } else { "" })]
    Size {
        name: String,
        expected: u64,
        actual: u64,
        /// Set if reading stopped early, so that `actual` is a lower bound.
        at_least: bool,
    },
    /// A document is too large to read into memory.
    #[error("{name} has {bytes} bytes, more than the limit of {max}")]
    TooLarge { name: String, bytes: u64, max: u64 },
    /// No image has this name or id.
    #[error("no such image: {name}")]
    NoSuchImage { name: String },
    /// The reference pins a digest other than that of the image being tagged.
    #[error("cannot tag {digest} as {name}: the reference pins another digest")]
    Pinned { name: String, digest: String },
    /// An id prefix matches several images.
    #[error("image id {prefix} is ambiguous: it matches {count} images; give more digits")]
    Ambiguous { prefix: String, count: usize },
    /// The store has the image's index but no manifest for this platform.
    #[error("image {name} has no manifest for {platform} in the store")]
    NoPlatform { name: String, platform: String },
    /// The image was built for a different platform than requested.
    #[error("{name} is an image for {is}, not for {wanted}")]
    OtherPlatform {
        name: String,
        /// The platform that was asked for.
        wanted: String,
        /// The image's actual platform.
        is: String,
    },
    /// The manifest describes an artifact, not a container image.
    #[error("{name} is not a container image: its config has the media type {media_type}")]
    NotAnImage { name: String, media_type: String },
    /// A layer could not be read or unpacked.
    #[error("failed to unpack layer {digest}")]
    Layer { digest: String, source: Box<crate::layer::LayerError> },
    /// The image's manifest and config are inconsistent or invalid.
    #[error("image {name} is not valid: {reason}")]
    Invalid { name: String, reason: String },
    /// A container still uses the image.
    #[error("image {name} is in use by {by}")]
    InUse {
        name: String,
        /// The containers that use the image, separated by commas.
        by: String,
    },
    /// Garbage collection stopped because a manifest in use is unreadable.
    #[error(
        "failed to read manifest {digest}, so nothing is deleted; remove it (shoal rmi {digest}), or pull or load it again"
    )]
    Unknown { digest: Digest, source: Box<Self> },
    /// Garbage collection stopped because a manifest in the registry is unreadable.
    #[error(
        "failed to read the registry's manifest {repository}@{digest}, so nothing is deleted; push it again, or delete it from the registry"
    )]
    Pushed { repository: String, digest: Digest, source: Box<Self> },
    /// An archive cannot be read.
    #[error("failed to load the archive: {reason}")]
    Archive { reason: String },
}

impl StoreError {
    /// Returns a function that reports invalid JSON in the blob or file `name`.
    pub(crate) fn document(what: &'static str, name: impl ToString) -> impl FnOnce(serde_json::Error) -> Self {
        move |source| Self::Document { what, digest: name.to_string(), source }
    }

    /// Returns `true` if this error means that the blob exists but is not a manifest. Returns
    /// `false` for a missing blob or a digest mismatch.
    pub(crate) fn is_no_manifest(&self) -> bool {
        matches!(self, Self::Manifest(_) | Self::TooLarge { .. })
    }

    /// Returns a closure for `map_err` that wraps an I/O error with the failed operation `step` and
    /// its `path`. A disk-full error is converted to [`StoreError::NoSpace`].
    pub(crate) fn io(step: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace { step, path },
            _ => Self::Io { step, path, source },
        }
    }

    /// Like [`StoreError::io`], for an `Errno`.
    pub(crate) fn errno(step: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(rustix::io::Errno) -> Self {
        let io = Self::io(step, path);
        move |errno| io(errno.into())
    }
}
