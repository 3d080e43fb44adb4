//! The files of a repository, which are encrypted and never change, and the places that keep them.

mod directory;
mod socket;

pub use directory::Directory;
pub use socket::{CONNECTIONS_MAX, Socket, serve};

use crate::{Error, ErrorKind};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum size of a file. restic's largest packs have 128 MiB and one more blob.
pub const FILE_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of files of one kind, which allows for about 16 TB.
pub const FILES_MAX: usize = 1_000_000;

/// The kinds of files in restic's layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Config,
    Key,
    Lock,
    Snapshot,
    Index,
    Pack,
}

impl Kind {
    /// Every kind. `Config` comes first, because it alone is a file and not a folder.
    pub const ALL: [Self; 6] = [Self::Config, Self::Key, Self::Lock, Self::Snapshot, Self::Index, Self::Pack];

    /// Returns the name of this kind's entry at the top of a repository.
    pub fn entry(self) -> &'static str {
        match self {
            Self::Config => "config",
            Self::Key => "keys",
            Self::Lock => "locks",
            Self::Snapshot => "snapshots",
            Self::Index => "index",
            Self::Pack => "data",
        }
    }
}

/// The SHA-256 of a file, as 64 hexadecimal digits. The configuration has the id of all zeros.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Id(pub [u8; 32]);

impl Id {
    /// Computes the id of a file with this content.
    pub fn of(bytes: &[u8]) -> Self {
        Self(<sha2::Sha256 as sha2::Digest>::digest(bytes).into())
    }

    /// Parses exactly 64 hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let mut id = Self::default();
        hex::decode_to_slice(text, &mut id.0).ok().map(|()| id)
    }
}

impl TryFrom<String> for Id {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("an id must have 64 hexadecimal digits")
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        hex::encode(id.0)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(&String::from(*self))
    }
}

/// The name of a file. It is displayed as its path in the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name(pub Kind, pub Id);

impl Name {
    /// The name of the repository's configuration.
    pub const CONFIG: Self = Self(Kind::Config, Id([0; 32]));
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(kind, id) = self;
        match kind {
            Kind::Config => out.write_str(kind.entry()),
            Kind::Pack => write!(out, "{}/{id:.2}/{id}", kind.entry()),
            _ => write!(out, "{}/{id}", kind.entry()),
        }
    }
}

/// A part of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub offset: u32,
    pub length: u32,
}

/// The start of the name of a store whose host has left its mesh. A number follows. The folder of a
/// new repository may contain such a store.
pub const FORMER_STORE: &str = "backup-store.old-";

/// Called whenever a store has moved some bytes, so that a slow target is told from a silent one.
pub type Pulse = std::sync::Arc<dyn Fn() + Send + Sync>;

/// A place that keeps the files of one repository.
pub trait Store: Send + Sync {
    /// Prepares the place for a new repository. Fails if it holds other files.
    fn create(&self) -> Result<(), Error>;
    /// Lists the files of a kind with their sizes. A place that does not exist has none.
    fn list(&self, kind: Kind) -> Result<Vec<(Id, u32)>, Error>;
    /// Reads a file or a part of it. The result is short if the file ends early.
    fn read(&self, name: Name, range: Option<Range>) -> Result<Vec<u8>, Error>;
    /// Writes a file durably and atomically. It never replaces the configuration, but fails with
    /// `ErrorKind::Exists`.
    fn write(&self, name: Name, bytes: &[u8]) -> Result<(), Error>;
    /// Removes a file, if it exists.
    fn remove(&self, name: Name) -> Result<(), Error>;
}

/// Returns the error for a place that holds `entry`, which belongs to no repository.
pub fn foreign(entry: &str) -> Error {
    let message = format!("it holds {entry:?} but no repository: choose an empty or new place");
    Error::new(ErrorKind::Invalid, message)
}
