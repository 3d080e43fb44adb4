//! The in-memory file tree of one layer, from which its EROFS index is built.
//!
//! Later tar entries replace earlier ones, and whiteouts are converted to overlayfs form. Paths and
//! symlinks are resolved exactly as when unpacking to a directory.

use crate::layer::RootEntry;
use crate::layer::extract::{ExtractError, split};
use crate::layer::tar::{Entry, Extent, Kind};
use crate::layer::whiteout::{self, Name};
use std::cell::Cell;
use std::collections::BTreeMap;

/// Maximum number of nodes per layer, about 2 GiB of memory. Real layers have under a million.
const NODES_MAX: usize = 8 << 20;
/// Maximum number of symlinks followed in one path (the kernel's MAXSYMLINKS).
const LINKS_MAX: usize = 40;

/// Maximum number of path components resolved per layer. This bounds the CPU time that a malicious
/// layer with very deep paths can use.
const STEPS_MAX: u64 = 1 << 28;
/// Limit on the total path length, in bytes, of parent directories that have no tar entry of their
/// own. It bounds the memory used to list them.
const IMPLIED_BYTES_MAX: usize = 64 << 20;
/// The memory of such a directory without its path.
const IMPLIED_NODE_BYTES: usize = 512;

/// A file, directory or other inode in a layer's in-memory file tree.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) content: Content,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mtime: (i64, u32),
    pub(crate) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The hard link count. It is 0 if a later tar entry replaced this node.
    pub(crate) links: u32,
    /// Node id of the parent. Used only for directories.
    pub(crate) parent: usize,
    /// Set for a directory that hides the contents of lower layers.
    pub(crate) opaque: bool,
    /// Set for a parent directory that has no tar entry of its own.
    pub(crate) implied: bool,
}

/// The type and content of a node.
#[derive(Debug)]
pub(crate) enum Content {
    /// A directory, mapping names to node ids.
    Directory(BTreeMap<Box<[u8]>, usize>),
    /// A regular file. `offset` locates its data in the tar, and `extents` is set if it is sparse.
    File { size: u64, offset: u64, extents: Option<Vec<Extent>> },
    /// A symbolic link and its target.
    Symlink(Vec<u8>),
    /// A character device: major and minor number.
    Char(u32, u32),
    /// A block device: major and minor number.
    Block(u32, u32),
    /// A named pipe.
    Fifo,
    /// An overlayfs whiteout, which hides the same path in lower layers.
    Whiteout,
}

impl Node {
    pub(crate) fn new(content: Content, parent: usize) -> Self {
        Self {
            content,
            mode: 0o755,
            uid: 0,
            gid: 0,
            mtime: (0, 0),
            xattrs: Vec::new(),
            links: 1,
            parent,
            opaque: false,
            implied: false,
        }
    }
}

/// The in-memory file tree of one layer. `nodes[0]` is the root directory.
#[derive(Debug)]
pub(crate) struct Tree {
    pub(crate) nodes: Vec<Node>,
    pub(crate) root_entry: Option<RootEntry>,
    /// Cached parent directory of the previous entry.
    last: Option<(Vec<u8>, usize)>,
    /// Number of path components resolved so far.
    steps: Cell<u64>,
    /// Total path length of the implicitly created directories.
    implied_bytes: usize,
    /// The share for the directories without a tar entry. The reader counts the others.
    pub(crate) memory: kernel::memory::MemoryShare,
}

/// An error from adding a tar entry to a layer's in-memory file tree.
#[derive(Debug)]
pub(crate) enum TreeError {
    /// The entry is invalid or unsafe.
    Extract(ExtractError),
    /// The entry links to a path that this layer does not contain, so it needs the lower layers.
    Below(String),
}

impl Tree {
    pub(crate) fn new() -> Self {
        let mut root = Node::new(Content::Directory(BTreeMap::new()), 0);
        root.links = 2;
        Self {
            nodes: vec![root],
            root_entry: None,
            last: None,
            steps: Cell::new(0),
            implied_bytes: 0,
            memory: Default::default(),
        }
    }

    /// Adds a tar entry to the tree.
    pub(crate) fn add(&mut self, entry: &Entry) -> Result<(), TreeError> {
        if self.nodes.len() > NODES_MAX {
            return Err(refused(entry, "the layer has too many entries"));
        }
        let (directory, name) = split(&entry.path);
        if name.is_empty() {
            // dockerd skips a file without a name.
            if entry.kind == Kind::File {
                return Ok(());
            }
            if entry.kind != Kind::Directory {
                return Err(refused(entry, "the root can only be a directory"));
            }
            self.root_entry = Some(RootEntry::of(entry));
            self.set(0, entry);
            return Ok(());
        }
        let whiteout = whiteout::of(entry, name);
        if whiteout == Name::Reserved || (whiteout != Name::Plain && entry.kind == Kind::Directory) {
            return Ok(());
        }
        let parent = match &self.last {
            Some((path, node)) if path == directory => *node,
            _ => {
                let node = self.directory(directory, entry)?;
                self.last = Some((directory.to_vec(), node));
                node
            }
        };
        match whiteout {
            Name::Opaque => {
                self.nodes[parent].opaque = true;
                Ok(())
            }
            Name::Removes(target) => {
                self.white_out(parent, target);
                Ok(())
            }
            Name::Plain | Name::Reserved => self.make(parent, name, entry),
        }
    }

    fn make(&mut self, parent: usize, name: &[u8], entry: &Entry) -> Result<(), TreeError> {
        let content = match entry.kind {
            Kind::HardLink => return self.link(parent, name, entry),
            Kind::Directory => Content::Directory(BTreeMap::new()),
            Kind::File => Content::File { size: entry.size, offset: entry.data_offset, extents: entry.sparse.clone() },
            Kind::Symlink => Content::Symlink(entry.link.clone()),
            Kind::Char => Content::Char(entry.device.0, entry.device.1),
            Kind::Block => Content::Block(entry.device.0, entry.device.1),
            Kind::Fifo => Content::Fifo,
        };
        let existing = self.child(parent, name);
        if let Some(existing) = existing
            && entry.kind == Kind::Directory
            && matches!(self.nodes[existing].content, Content::Directory(_))
        {
            self.set(existing, entry);
            return Ok(());
        }
        let hides = existing.is_some_and(|existing| matches!(self.nodes[existing].content, Content::Whiteout));
        if let Some(existing) = existing {
            self.unlink(parent, name, existing);
        }
        let mut node = Node::new(content, parent);
        node.opaque = hides && entry.kind == Kind::Directory;
        let id = self.insert(parent, name, node);
        self.set(id, entry);
        Ok(())
    }

    fn link(&mut self, parent: usize, name: &[u8], entry: &Entry) -> Result<(), TreeError> {
        let (directory, target) = split(&entry.link);
        let found = self.resolve(0, directory, &mut 0, entry)?.and_then(|node| self.child(node, target));
        let Some(node) = found.filter(|node| !matches!(self.nodes[*node].content, Content::Whiteout)) else {
            return Err(below(entry, "it is a hard link to a file that this layer does not have"));
        };
        if matches!(self.nodes[node].content, Content::Directory(_)) {
            return Err(refused(entry, "a hard link to a directory"));
        }
        match self.child(parent, name) {
            Some(existing) if existing == node => return Ok(()),
            Some(existing) => self.unlink(parent, name, existing),
            None => {}
        }
        self.nodes[node].links += 1;
        self.name(parent, name, node);
        Ok(())
    }

    fn white_out(&mut self, parent: usize, target: &[u8]) {
        match self.child(parent, target) {
            Some(existing) => {
                // The whiteout names a path that this same layer provides. Whiteouts apply only to
                // lower layers, so keep the entry. If it is a directory, mark it opaque to hide the
                // lower layers' contents.
                if matches!(self.nodes[existing].content, Content::Directory(_)) {
                    self.nodes[existing].opaque = true;
                }
            }
            None => {
                let mut node = Node::new(Content::Whiteout, parent);
                node.mode = 0;
                self.insert(parent, target, node);
            }
        }
    }

    /// Returns the node id of the directory `path`. Missing directories along the path are created
    /// with owner root and mode 0755.
    fn directory(&mut self, path: &[u8], entry: &Entry) -> Result<usize, TreeError> {
        let mut end = 0;
        let mut at = 0;
        let mut followed = 0;
        for component in path.split(|b| *b == b'/').filter(|component| !component.is_empty()) {
            end += component.len() + usize::from(end > 0);
            if let Some(node) = self.resolve(at, component, &mut followed, entry)? {
                at = node;
                continue;
            }
            at = match self.child(at, component).map(|existing| (existing, &self.nodes[existing].content)) {
                Some((_, Content::Symlink(_))) => {
                    return Err(below(entry, "its parent is a symbolic link to a path that this layer does not have"));
                }
                Some((existing, Content::Whiteout)) => {
                    self.unlink(at, component, existing);
                    let mut node = Node::new(Content::Directory(BTreeMap::new()), at);
                    node.opaque = true;
                    self.insert(at, component, node)
                }
                Some(_) => return Err(refused(entry, "its parent is not a directory")),
                None => {
                    self.implied_bytes += end;
                    if self.implied_bytes > IMPLIED_BYTES_MAX {
                        return Err(refused(entry, "the layer has too many directories without a tar entry"));
                    }
                    self.memory.add(IMPLIED_NODE_BYTES + end).map_err(|error| refused(entry, &error.to_string()))?;
                    let mut node = Node::new(Content::Directory(BTreeMap::new()), at);
                    node.implied = true;
                    self.insert(at, component, node)
                }
            };
        }
        Ok(at)
    }

    /// Resolves `path` relative to the directory node `at` and returns the resulting directory's
    /// node id. Each symlink that is followed increments `followed`. Returns `None` if a component
    /// is missing or is not a directory.
    fn resolve(&self, at: usize, path: &[u8], followed: &mut usize, entry: &Entry) -> Result<Option<usize>, TreeError> {
        let mut todo: Vec<&[u8]> = path.split(|b| *b == b'/').rev().collect();
        let mut at = at;
        while let Some(component) = todo.pop() {
            self.steps.set(self.steps.get() + 1);
            if self.steps.get() > STEPS_MAX {
                return Err(refused(entry, "the layer's paths have too many components in total"));
            }
            at = match component {
                b"" | b"." => at,
                b".." => self.nodes[at].parent,
                name => match self.child(at, name) {
                    None => return Ok(None),
                    Some(child) => match &self.nodes[child].content {
                        Content::Directory(_) => child,
                        Content::Symlink(target) => {
                            *followed += 1;
                            if *followed > LINKS_MAX {
                                return Err(refused(entry, "its directory has too many symbolic links"));
                            }
                            todo.extend(target.split(|b| *b == b'/').rev());
                            if target.first() == Some(&b'/') { 0 } else { at }
                        }
                        _ => return Ok(None),
                    },
                },
            };
        }
        Ok(Some(at))
    }

    fn child(&self, parent: usize, name: &[u8]) -> Option<usize> {
        match &self.nodes[parent].content {
            Content::Directory(children) => children.get(name).copied(),
            _ => None,
        }
    }

    fn insert(&mut self, parent: usize, name: &[u8], node: Node) -> usize {
        let id = self.nodes.len();
        let is_directory = matches!(node.content, Content::Directory(_));
        self.nodes.push(node);
        if is_directory {
            self.nodes[id].links = 2;
            self.nodes[parent].links += 1;
        }
        self.name(parent, name, id);
        id
    }

    fn name(&mut self, parent: usize, name: &[u8], id: usize) {
        if let Content::Directory(children) = &mut self.nodes[parent].content {
            children.insert(name.into(), id);
        }
    }

    fn unlink(&mut self, parent: usize, name: &[u8], id: usize) {
        if let Content::Directory(children) = &mut self.nodes[parent].content {
            children.remove(name);
        }
        if matches!(self.nodes[id].content, Content::Directory(_)) {
            self.last = None;
            self.nodes[parent].links -= 1;
        }
        // Symlinks let a layer build a tree that is too deep for recursion.
        let mut removed = vec![id];
        while let Some(id) = removed.pop() {
            let node = &mut self.nodes[id];
            match &mut node.content {
                Content::Directory(children) => {
                    removed.extend(std::mem::take(children).into_values());
                    node.links = 0;
                }
                _ => node.links -= 1,
            }
        }
    }

    /// Returns the paths of directories that have no tar entry of their own. Together they can be
    /// far larger than the tree, so each is built on demand.
    pub(crate) fn implied(&self) -> impl Iterator<Item = Vec<u8>> {
        // The stack of directories to visit, as (node id, length of the parent's path, name).
        // Storing the length lets the loop truncate and reuse a single path buffer.
        let mut todo: Vec<(usize, usize, &[u8])> = vec![(0, 0, b"")];
        let mut path: Vec<u8> = Vec::new();
        std::iter::from_fn(move || {
            loop {
                let (id, before, name) = todo.pop()?;
                path.truncate(before);
                if !path.is_empty() {
                    path.push(b'/');
                }
                path.extend_from_slice(name);
                let Content::Directory(children) = &self.nodes[id].content else { continue };
                for (name, child) in children {
                    if matches!(self.nodes[*child].content, Content::Directory(_)) {
                        todo.push((*child, path.len(), name));
                    }
                }
                if self.nodes[id].implied {
                    return Some(path.clone());
                }
            }
        })
    }

    /// Copies the entry's metadata to a node.
    fn set(&mut self, id: usize, entry: &Entry) {
        let node = &mut self.nodes[id];
        node.implied = false;
        node.mode = entry.mode;
        node.uid = entry.uid;
        node.gid = entry.gid;
        node.mtime = entry.mtime;
        node.xattrs = entry.xattrs.iter().filter(|(name, _)| whiteout::is_kept_xattr(name)).cloned().collect();
    }
}

fn below(entry: &Entry, reason: &str) -> TreeError {
    TreeError::Below(format!("{}: {reason}", String::from_utf8_lossy(&entry.path)))
}

fn refused(entry: &Entry, reason: &str) -> TreeError {
    TreeError::Extract(crate::layer::extract::refused(entry, reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layer::tar::Reader;
    use crate::layer::write::Writer;

    /// Builds a file tree from a list of entries. `name/` creates a directory, `name -> target`
    /// creates a symlink, and any other string creates a regular file.
    fn tree(names: impl IntoIterator<Item = String>) -> Result<Tree, TreeError> {
        let mut tree = Tree::new();
        for name in names {
            let mut tar = Writer::new(Vec::new());
            tar.plain_file("x", 0, &mut &b""[..]).unwrap();
            let raw = tar.finish().unwrap();
            let mut entry = Reader::new(&raw[..]).next_entry().unwrap().unwrap();
            match name.split_once(" -> ") {
                Some((name, target)) => {
                    entry.kind = Kind::Symlink;
                    entry.path = name.as_bytes().to_vec();
                    entry.link = target.as_bytes().to_vec();
                }
                None => {
                    entry.kind = if name.ends_with('/') { Kind::Directory } else { Kind::File };
                    entry.path = name.trim_end_matches('/').as_bytes().to_vec();
                }
            }
            tree.add(&entry)?;
        }
        Ok(tree)
    }

    #[test]
    fn path_resolution_is_linear_in_the_number_of_components() {
        // Create 200 directories below a common path that is 2000 levels deep. Adding a directory
        // must look up each path component only once, which makes about 2000 steps per directory.
        let deep = "d/".repeat(2000);
        let tree = tree((0..200).map(|number| format!("{deep}{number}/file"))).unwrap();
        assert_eq!(tree.implied().count(), 2200);
        assert!(tree.steps.get() < 200 * 2010, "{} steps", tree.steps.get());
        assert_eq!(tree.implied().nth(1999).unwrap().len(), 2000 * 2 - 1);
    }

    #[test]
    fn symlinks_in_the_middle_of_a_path_are_followed() {
        let names =
            ["a/b/", "l -> a", "a/up -> ../c", "abs -> /a/b", "c/", "l/b/one", "l/up/two", "abs/three", "l/b/new/four"];
        let tree = tree(names.map(str::to_owned)).unwrap();
        let existing = |path: &str| {
            let node = path.split('/').try_fold(0, |at, name| tree.child(at, name.as_bytes()));
            assert!(node.is_some(), "{path}");
        };
        for path in ["a/b/one", "c/two", "a/b/three", "a/b/new/four"] {
            existing(path);
        }
        let implied = Vec::from_iter(tree.implied());
        assert_eq!(implied, [b"a".to_vec(), b"a/b/new".to_vec()]);
    }

    #[test]
    fn a_deep_tree_is_replaced_on_a_small_stack() {
        let replace = || tree([format!("{}file", "d/".repeat(2000)), "d".to_owned()]).is_ok();
        assert!(std::thread::Builder::new().stack_size(128 << 10).spawn(replace).unwrap().join().unwrap());
    }

    #[test]
    fn replacing_a_directory_unlinks_its_subdirectories() {
        let tree = tree(["a/", "a/b/", "a"].map(str::to_owned)).unwrap();
        let links: Vec<u32> = tree.nodes.iter().map(|node| node.links).collect();
        assert_eq!(links, [2, 0, 0, 1]);
    }

    #[test]
    fn too_many_implied_directories_are_refused() {
        let part = "d".repeat(255);
        let deep = [part.as_str(); 15].join("/");
        assert!(matches!(tree((0..20_000).map(|number| format!("{deep}/{number}/file"))), Err(TreeError::Extract(_))));
    }

    #[test]
    fn the_sparse_files_of_a_layer_share_one_bound() {
        let mut tree = Tree::new();
        for (name, fits) in [(b"a", true), (b"b", false)] {
            let sparse = Some(vec![Extent { offset: 512, length: 512 }]);
            tree.add(&Entry { path: name.to_vec(), size: 3 << 29, stored: 512, sparse, ..Entry::default() }).unwrap();
            assert_eq!(super::super::Plan::new(&tree, 4_096).is_ok(), fits);
        }
    }

    #[test]
    fn directories_without_an_entry_take_memory() {
        let folder = tempfile::tempdir().unwrap();
        let mut tree = Tree::new();
        tree.memory = kernel::memory::MemoryShare::new(folder.path().join("accounts"), "a", 100 << 10);
        assert!(tree.add(&Entry { path: ("a/".repeat(200) + "f").into_bytes(), ..Entry::default() }).is_err());
    }
}
