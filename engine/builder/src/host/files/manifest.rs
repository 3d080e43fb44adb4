//! The list of files that a COPY wrote, from which its next version takes hard links.

use super::entry::{Hash, Metadata, encode};
use super::selection::Selection;
use crate::graph::{self, CopySource};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::sync::Arc;

/// A COPY with fewer files and bytes than these takes no links. It is fast anyway, and programs can
/// tell a linked file by its link count.
const LINK_FILES_MIN: usize = 2000;
const LINK_BYTES_MIN: u64 = 64 << 20;

/// A hash of a file's path, bytes and attributes.
pub(super) type Fingerprint = [u8; 16];

/// The list of files that a COPY wrote. The next version of the COPY links to unchanged ones.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The name under which the manifest is stored, if it is worth storing.
    pub(super) name: Option<String>,
    /// The files that have a single name in the layer. A link keeps the path, so two files of the
    /// next layer never share an inode.
    pub(super) files: HashSet<Fingerprint>,
}

/// Returns the name that all versions of a COPY share, or `None` if the COPY is small.
pub(super) fn name(step: &graph::Copy, selections: &[Arc<Selection>]) -> Option<String> {
    let hashed = selections.iter().flat_map(|selection| selection.entries()).filter(|entry| entry.content.is_some());
    let (files, bytes) =
        hashed.fold((0, 0_u64), |(files, bytes), entry| (files + 1, bytes.saturating_add(entry.stamp.size)));
    if files < LINK_FILES_MIN && bytes < LINK_BYTES_MIN {
        return None;
    }
    let patterns = step.sources.iter().map(|source| match source {
        CopySource::Files { pattern, .. } => pattern,
        CopySource::Heredoc { name, .. } => name,
    });
    let origins = selections.iter().map(|selection| &selection.origin);
    let mut out = Vec::new();
    for part in origins.chain(patterns).chain([&step.destination]).chain(&step.chown).chain(&step.chmod) {
        encode(part.as_bytes(), &mut out);
    }
    Some(format!("copy-{}", &blake3::hash(&out).to_hex()[..32]))
}

pub(super) fn fingerprint(path: &[u8], content: &Hash, metadata: &Metadata) -> Fingerprint {
    let mut out = content.to_vec();
    encode(path, &mut out);
    metadata.encode(&mut out);
    out.extend(metadata.mtime.0.to_le_bytes());
    out.extend(metadata.mtime.1.to_le_bytes());
    let hash = blake3::hash(&out);
    std::array::from_fn(|index| hash.as_bytes()[index])
}
