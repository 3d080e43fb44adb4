//! The result of solving a graph, which the exporters receive.

use crate::graph::Graph;
use crate::record::Record;
use oci::{Descriptor, Digest, Platform};
use std::path::PathBuf;

/// The result of a build for one platform. The lease of the build's store protects all of it.
#[derive(Debug)]
pub(crate) struct Solved {
    pub(crate) platform: Platform,
    pub(crate) graph: Graph,
    /// The layers of the image, base first. It is empty if the request needs no image and no cache
    /// export, so that such a build hashes nothing.
    pub(crate) layers: Vec<SolvedLayer>,
    /// The directories of the layers, base first, in the format of overlayfs. It is empty unless
    /// the request has a `local` or `tar` output or asks for an SBOM.
    pub(crate) directories: Vec<PathBuf>,
    /// The records of all steps and selections, if the request exports a cache. Each comes with the
    /// blob of its layer if that is in `layers`, or if some export has `mode=max`.
    pub(crate) records: Vec<(Record, Option<Descriptor>)>,
}

/// A layer of the image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SolvedLayer {
    /// A blob that the store has, or creates on demand.
    pub(crate) blob: Descriptor,
    pub(crate) diff_id: Digest,
    /// The time in seconds since 1970 at which the step ran, which a cached step keeps. It is
    /// `None` for the layers of the base image.
    pub(crate) created: Option<i64>,
}
