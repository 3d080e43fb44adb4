//! References to layers in the store.

use oci::{Descriptor, Digest};

/// A reference to a layer in the store. Cache entries store it as JSON.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Layer {
    /// A layer of an image or of an imported cache, named by its blob.
    Blob(Box<Sealed>),
    /// A frozen draft, named by a random id. Sealing changes neither this id nor its path.
    Tree(Digest),
}

impl Layer {
    /// Refers to the layer that `blob` holds. `diff_id` is the digest of its uncompressed tar.
    #[must_use]
    pub fn blob(blob: Descriptor, diff_id: Digest) -> Self {
        Self::Blob(Box::new(Sealed { blob, diff_id }))
    }

    /// Returns the diff id of a blob, or the random id of a frozen draft.
    #[must_use]
    pub fn id(&self) -> Digest {
        match self {
            Self::Blob(sealed) => sealed.diff_id,
            Self::Tree(id) => *id,
        }
    }

    /// Returns the digests that garbage collection must keep for this layer.
    pub(crate) fn digests(&self) -> impl Iterator<Item = Digest> {
        let blob = match self {
            Self::Blob(sealed) => Some(sealed.blob.digest),
            Self::Tree(_) => None,
        };
        blob.into_iter().chain([self.id()])
    }
}

/// The entries of a layer in a manifest and in an image config.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Sealed {
    /// The blob. For a frozen draft it is the uncompressed tar, generated on demand.
    pub blob: Descriptor,
    /// The digest of the uncompressed tar.
    pub diff_id: Digest,
}
