//! The listing of a shadow. It is stored as lines of JSON: a [`Summary`], then one line per entry.

use super::blocks::Sum;
use super::{At, Error, VERSION};
use crate::{ENTRIES_MAX, Entry, Kind};
use kernel::memory::MemoryShare;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::Path;

/// The bound on the paths, link targets and attributes of a listing.
const BYTES_MAX: usize = 2 << 30;

/// Identifies a regular file by its tree, file system and inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct FileId(pub(super) usize, pub(super) u64, pub(super) u64);

impl FileId {
    pub(super) fn name(self) -> String {
        format!("{}-{}-{}", self.0, self.1, self.2)
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split(['-', '.']);
        Some(Self(parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
    }
}

/// An entry of one of the trees. Its stamp describes the content that the shadow has.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) root: usize,
    pub(super) entry: Entry,
    /// The checksum of a file of one block. The receiver sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) sum: Option<Sum>,
}

impl Node {
    pub(super) fn id(&self) -> FileId {
        FileId(self.root, self.entry.filesystem, self.entry.stamp.inode)
    }

    pub(super) fn file(&self) -> Option<FileId> {
        (self.entry.kind == Kind::File).then(|| self.id())
    }

    pub(super) fn key(&self) -> (usize, &[u8]) {
        (self.root, &self.entry.path)
    }

    /// Returns the path of the directory that holds the entry, and the entry's name.
    pub(super) fn split(&self) -> (&[u8], &[u8]) {
        let path = self.entry.path.as_slice();
        path.iter().rposition(|byte| *byte == b'/').map_or((&[], path), |at| (&path[..at], &path[at + 1..]))
    }
}

/// The state of a shadow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub(super) v: u32,
    /// The owner's description of the shadow.
    pub about: serde_json::Value,
    /// The number of trees.
    pub roots: usize,
    /// The moment that the shadow holds, in Unix milliseconds by the sender's clock. `None` if its
    /// files were read at different times.
    pub as_of_ms: Option<u64>,
    /// True once a sender has asked for the shadow to outlast its transfer.
    pub is_kept: bool,
    /// The size of the files.
    pub bytes: u64,
}

/// A listing that is being received.
#[derive(Default)]
pub(super) struct Incoming {
    nodes: Vec<Node>,
    bytes: usize,
    cost: usize,
}

impl Incoming {
    pub(super) fn push(&mut self, node: Node, memory: &MemoryShare) -> Result<(), Error> {
        self.bytes += node.entry.variable_bytes();
        self.cost += node.entry.cost();
        memory.reach(self.cost).map_err(Error::Memory)?;
        self.nodes.push(node);
        if self.nodes.len() > ENTRIES_MAX || self.bytes > BYTES_MAX {
            return Err(Error::Protocol("the volumes have too many files"));
        }
        Ok(())
    }

    /// Returns the listing if it describes `roots` trees. No path in it is repeated, leaves its
    /// tree or leads through anything but a directory that is listed before it.
    pub(super) fn finish(self, roots: usize) -> Result<Vec<Node>, Error> {
        let mut is_directory = HashMap::new();
        for node in &self.nodes {
            let (parent, name) = node.split();
            let is_placed = match node.entry.path.first() {
                None => node.root < roots && node.entry.kind == Kind::Directory,
                Some(b'/') => false,
                Some(_) => {
                    !matches!(name, b"" | b"." | b"..")
                        && !name.contains(&0)
                        && is_directory.get(&(node.root, parent)) == Some(&true)
                }
            };
            if !is_placed || is_directory.insert(node.key(), node.entry.kind == Kind::Directory).is_some() {
                return Err(Error::Protocol("the listing has an invalid path"));
            }
        }
        if !(0..roots).all(|root| is_directory.contains_key(&(root, &[][..]))) {
            return Err(Error::Protocol("the listing lacks a volume"));
        }
        Ok(self.nodes)
    }
}

/// Replaces the file at `path` durably.
pub(super) fn save(path: &Path, summary: &Summary, nodes: &[Node]) -> Result<(), Error> {
    let write = || {
        let draft = path.with_file_name("draft");
        let mut out = BufWriter::new(File::create(&draft)?);
        serde_json::to_writer(&mut out, summary)?;
        for node in nodes {
            out.write_all(b"\n")?;
            serde_json::to_writer(&mut out, node)?;
        }
        out.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
        std::fs::rename(&draft, path)?;
        kernel::file::sync_folder(path.parent().unwrap_or(path))
    };
    write().at("write", path)
}

/// Reads the summary, and returns it with the entries, which are read on demand.
pub(super) fn load(path: &Path) -> io::Result<(Summary, impl Iterator<Item = io::Result<Node>> + use<>)> {
    let mut lines = BufReader::new(File::open(path)?).lines();
    let summary: Summary = serde_json::from_str(&lines.next().transpose()?.unwrap_or_default())?;
    if summary.v != VERSION {
        return Err(io::Error::other("a newer version of shoal has written it"));
    }
    Ok((summary, lines.map(|line| Ok(serde_json::from_str(&line?)?))))
}
