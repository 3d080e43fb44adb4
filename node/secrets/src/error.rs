//! Errors from storing and reading secrets and configs. No message contains a value or a key.

use client::{Problem, ProblemKind};
use service::{FileError, FileKind};
use std::path::PathBuf;
use thiserror::Error;

/// Failure of an operation on a secret, a config or the mesh's keys.
#[derive(Debug, Error)]
pub enum SecretError {
    #[error(transparent)]
    Name(#[from] FileError),
    #[error(transparent)]
    Render(#[from] scheduler::instance::RenderError),
    #[error("the value of {kind} {name} has {bytes} bytes; at most {} are allowed", kind.bytes_max())]
    TooLarge { kind: FileKind, name: String, bytes: usize },
    #[error("no {kind} {name}; `shoal {kind} ls` lists them")]
    NotFound { kind: FileKind, name: String },
    #[error("more than one {kind} has an id that begins with {prefix}")]
    Ambiguous { kind: FileKind, prefix: String },
    #[error("{kind} {name} exists; change it with `shoal {kind} update {name}`")]
    Exists { kind: FileKind, name: String },
    /// The rows of a version were removed, or have not reached this node yet.
    #[error(
        "this node does not have version {version} of {kind} {name}; select the current version with \
         `shoal service update --{kind}-rm {name} --{kind}-add {name} SERVICE`"
    )]
    NoVersion { kind: FileKind, name: String, version: String },
    #[error(
        "failed to decrypt {kind} {name}: no reachable node has its key; start a node that has the key, restore a \
         backup with its passphrase, or set the value again with `shoal {kind} update {name} FILE`"
    )]
    NoKey { kind: FileKind, name: String },
    #[error("failed to decrypt {kind} {name}: its rows are damaged, or a newer version of shoal wrote them")]
    Damaged { kind: FileKind, name: String },
    #[error("failed to get {kind} {name} from a member: {cause}")]
    NotHanded { kind: FileKind, name: String, cause: host::error::Cause },
    #[error("the secrets and configs of the replica exceed {mebibytes} MiB; put large files into a volume")]
    TotalTooLarge { mebibytes: usize },
    #[error("failed to load {kind} {name}: {cause}")]
    OverShare { kind: FileKind, name: String, cause: host::error::Cause },
    #[error("this node is a worker, so it has no access to the values of secrets and configs; use a member")]
    Worker,
    #[error("the mesh has reached the limit of {limit} keys for secrets")]
    TooManyKeys { limit: usize },
    #[error("failed to read {}: {cause}; move the file away to fetch the keys from other nodes", path.display())]
    ReadKeys { path: PathBuf, cause: std::io::Error },
    #[error("failed to write {}: {cause}", path.display())]
    WriteKeys { path: PathBuf, cause: std::io::Error },
    #[error("the passphrase must not be empty")]
    EmptyPassphrase,
    #[error("failed to decrypt the keys in the backup: the passphrase is wrong, or the backup is damaged")]
    WrongPassphrase,
    #[error("the backup contains secrets or configs that this mesh cannot decrypt without the backup's passphrase")]
    NoPassphrase,
    #[error("the keys in the backup have an unknown format; a newer version of shoal may have written them")]
    BackupFormat,
    #[error(transparent)]
    Mesh(#[from] p2p::mesh::Error),
}

impl From<SecretError> for Problem {
    fn from(error: SecretError) -> Self {
        let detail = error.to_string();
        match error {
            SecretError::Mesh(error) => error.into(),
            SecretError::NotFound { .. } => Self::not_found(detail),
            SecretError::Exists { .. } | SecretError::Ambiguous { .. } => Self::conflict(detail),
            SecretError::Worker => Self::forbidden(detail),
            SecretError::NoPassphrase => Self::new(ProblemKind::NeedsPassphrase, "passphrase required", detail),
            SecretError::ReadKeys { .. } | SecretError::WriteKeys { .. } => Self::failed(detail),
            SecretError::Name(_)
            | SecretError::Render(_)
            | SecretError::TooLarge { .. }
            | SecretError::TotalTooLarge { .. }
            | SecretError::OverShare { .. }
            | SecretError::NoVersion { .. }
            | SecretError::NoKey { .. }
            | SecretError::NotHanded { .. }
            | SecretError::Damaged { .. }
            | SecretError::TooManyKeys { .. }
            | SecretError::EmptyPassphrase
            | SecretError::WrongPassphrase
            | SecretError::BackupFormat => Self::refused(detail),
        }
    }
}
