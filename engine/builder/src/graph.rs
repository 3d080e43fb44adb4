//! The steps of a build for one platform, with all variables expanded.
//!
//! Each node yields a file tree. Instructions that only change the image configuration, such as ENV
//! and CMD, have no node.

use crate::error::{Diagnostic, Location};
use oci::config::ImageConfig;
use oci::{Descriptor, Digest, Platform};
use serde::Serialize;

/// The most layers of a stage. The work for a step grows with the number of layers below it.
pub const LAYERS_MAX: usize = 1000;

/// An index into [`Graph::nodes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct NodeId(pub usize);

/// The steps that a target needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Graph {
    /// Every node comes after its inputs.
    pub nodes: Vec<Node>,
    /// The node whose tree is the image's root file system.
    pub result: NodeId,
    /// The image's configuration and history. `rootfs.diff_ids` and the times of new history
    /// entries are left for the exporter. Every RUN, COPY and WORKDIR node adds exactly one layer,
    /// and has one history entry without `empty_layer`.
    pub config: ImageConfig,
    /// The names of the stages that the target does not need.
    pub skipped: Vec<String>,
    pub warnings: Vec<Diagnostic>,
}

/// One step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub op: Op,
    /// The name of the stage, or `stage-N`.
    pub stage: String,
    /// The position of the step in its stage, counted from 1, and the stage's number of steps.
    pub position: (usize, usize),
    /// The instruction for messages, such as `RUN make`. It has no values of build arguments.
    pub instruction: String,
    pub location: Location,
    /// Run the step even if the cache has a result.
    pub no_cache: bool,
}

/// The work of a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Op {
    /// An empty tree.
    Scratch,
    Image(BaseImage),
    /// The build context (`None`), or a named context that is not an image.
    Context(Option<String>),
    /// A tree with one downloaded file.
    Http(Http),
    Git(Git),
    Run(Run),
    Copy(Copy),
    Workdir(Workdir),
}

/// An image that FROM, `--from` or a named context refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BaseImage {
    /// The reference in canonical form, for messages and provenance.
    pub name: String,
    pub platform: Platform,
    pub manifest: Digest,
    /// Each layer's blob and diff id, base first.
    pub layers: Vec<(Descriptor, Digest)>,
}

/// A file that ADD downloads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Http {
    pub url: String,
    /// The name of the file in the node's tree.
    pub file_name: String,
    pub checksum: Option<Digest>,
}

/// A checkout that ADD makes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Git {
    /// The address as written, with `#ref:dir` or a query.
    pub url: String,
    /// The expected commit, or a prefix of it.
    pub checksum: Option<String>,
    pub keep_git_dir: bool,
}

/// A RUN instruction. It adds one layer to `base`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Run {
    pub base: NodeId,
    pub platform: Platform,
    pub argv: Vec<String>,
    /// ENV and the declared ARG values as `NAME=value`. Proxy variables that the Dockerfile does
    /// not declare are added at run time, so that they stay out of the cache key.
    pub env: Vec<String>,
    /// The value of USER; empty means root.
    pub user: String,
    pub working_dir: String,
    pub mounts: Vec<Mount>,
    pub network: Network,
    /// `--security=insecure`.
    pub insecure: bool,
    /// The CDI names of `--device`, each with its `required` option.
    pub devices: Vec<(String, bool)>,
}

/// The network of a RUN instruction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub enum Network {
    #[default]
    Default,
    None,
    Host,
}

/// A `RUN --mount`. `target` is absolute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Mount {
    /// A path of another node. With `writable`, changes are allowed and discarded.
    Bind {
        target: String,
        from: NodeId,
        source: String,
        writable: bool,
    },
    /// A directory that persists between builds. `seed` gives its first content.
    Cache {
        target: String,
        id: String,
        sharing: Sharing,
        seed: Option<(NodeId, String)>,
        read_only: bool,
        access: Access,
    },
    /// `size` is in bytes.
    Tmpfs {
        target: String,
        size: Option<u64>,
    },
    /// A secret as a file, as the variable `env`, or as both.
    Secret {
        target: Option<String>,
        env: Option<String>,
        id: String,
        required: bool,
        access: Access,
    },
    Ssh {
        target: String,
        id: String,
        required: bool,
        access: Access,
    },
    /// An executable heredoc that starts with `#!`.
    Script {
        target: String,
        content: String,
    },
}

/// The owner and permission bits of a mounted file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Access {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// The rule for steps that use one cache mount at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Sharing {
    Shared,
    Private,
    Locked,
}

/// A COPY or ADD instruction. It adds one layer to `base`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Copy {
    pub base: NodeId,
    pub sources: Vec<CopySource>,
    /// An absolute path. A trailing slash marks a directory.
    pub destination: String,
    /// `user[:group]`; names are looked up in `base`.
    pub chown: Option<String>,
    /// Octal, or symbolic such as `u=rwX`.
    pub chmod: Option<String>,
    pub exclude: Vec<String>,
    pub parents: bool,
    pub link: bool,
}

impl Copy {
    /// Returns true if the files are copied as if `base` were empty. BuildKit too ignores `--link`
    /// when `--chmod` is given.
    #[must_use]
    pub fn is_linked(&self) -> bool {
        self.link && self.chmod.is_none()
    }
}

/// One source of a COPY or ADD instruction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum CopySource {
    /// A path or wildcard pattern in another node. `unpack` extracts tar archives.
    Files {
        from: NodeId,
        pattern: String,
        unpack: bool,
    },
    Heredoc {
        name: String,
        content: String,
    },
}

/// A WORKDIR instruction. It adds one layer to `base`, which is empty if the directory exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Workdir {
    pub base: NodeId,
    pub path: String,
    /// The value of USER, which owns the new directories.
    pub user: String,
}
