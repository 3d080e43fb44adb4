//! The sending side of a transfer.

use super::blocks::{self, BLOCK_BYTES, Reader, Sums, is_large};
use super::listing::{FileId, Node};
use super::wire::{self, Frame, Wire, Word};
use super::{At, Error};
use crate::{Captured, Content, ENTRIES_MAX, Entry, Kind, Moment, Opened, Stamp, Tree};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// The longest wait for a receiver that is alive. It may be checking an interrupted transfer.
const PATIENCE: Duration = Duration::from_secs(6 * 3600);
/// The same while the writers are stopped.
const STOPPED_PATIENCE: Duration = Duration::from_secs(600);
/// One request asks for the checksums of this many files, or of about this many bytes.
const BATCH_FILES: usize = 256;
const BATCH_BYTES: u64 = 16 << 30;
/// The sender looks for a failure of the receiver each time that it has read this many blocks.
const CHECK_EVERY_BLOCKS: u64 = 64;

/// The state of the writers during a transfer, and its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pass {
    /// The writers run, and the copy need not be consistent. If the receiver keeps a moment, this
    /// pass renews that moment instead of spoiling it.
    Live,
    /// The writers run, and the receiver keeps one moment.
    Moment,
    /// No process writes to the trees.
    Stopped,
}

/// The result of a transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    /// The moment that the receiver holds now, in Unix milliseconds.
    pub as_of_ms: Option<u64>,
    pub read_bytes: u64,
    pub sent_bytes: u64,
}

/// Tells whether the receiver has the content of an entry of the tree with this index.
pub type Has<'a> = &'a dyn Fn(usize, &Entry) -> bool;

/// The trees that a transfer sends.
pub struct Source<'a> {
    pub trees: &'a [Tree],
    /// The result of [`crate::has_reflinks`] for all trees.
    pub has_reflinks: bool,
    /// Calls [`crate::capture`] for the trees.
    pub capture: &'a mut dyn FnMut(Has<'_>) -> Result<Moment, Error>,
}

impl std::fmt::Debug for Source<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Source").field("trees", &self.trees).finish_non_exhaustive()
    }
}

/// Brings the [`super::Shadow`] at the other end of `stream` up to date. `progress` gets the bytes
/// that were compared, and the size of all changed files.
pub fn send(stream: &UnixStream, source: Source<'_>, pass: Pass, progress: &dyn Fn(u64, u64)) -> Result<Sent, Error> {
    let Source { trees, has_reflinks, capture } = source;
    wire::run(stream, if pass == Pass::Stopped { STOPPED_PATIENCE } else { PATIENCE }, |wire| {
        let device = |tree: &Tree| std::fs::metadata(tree.path()).map(|found| found.dev()).at("read", tree.path());
        let devices = trees.iter().map(device).collect::<Result<_, _>>()?;
        let (theirs, has_moment) = hear_files(wire)?;
        let sent = Sent::default();
        let mut sender = Sender { wire, trees, pass, devices, theirs, progress, done: 0, total: 0, sent };
        let began_ms = kernel::time::now_ms();
        if pass == Pass::Stopped || !has_moment {
            let nodes = sender.live()?;
            sender.commit(nodes, (pass == Pass::Stopped).then_some(began_ms), pass == Pass::Moment)?;
        } else if !has_reflinks {
            // The files that stay as they are from now on need no space for staging.
            sender.live()?;
        }
        if pass == Pass::Moment || (pass == Pass::Live && has_moment) {
            match capture(&|root, entry| sender.has(root, entry)) {
                // The next pass resumes from the blocks that have arrived.
                Err(error) if pass == Pass::Live => tracing::debug!("the shadow keeps its moment: {error}"),
                moment => sender.moment(moment?)?,
            }
        }
        sender.wire.say(&Word::End)?;
        sender.wire.done().map(|()| sender.sent)
    })
}

fn hear_files(wire: &mut Wire<'_>) -> Result<(HashMap<FileId, Stamp>, bool), Error> {
    let mut theirs = HashMap::new();
    loop {
        match wire.hear()? {
            Frame::Word(Word::Has(id, stamp)) if theirs.len() < ENTRIES_MAX => drop(theirs.insert(id, stamp)),
            Frame::Word(Word::Ready { has_moment }) => return Ok((theirs, has_moment)),
            _ => return Err(Error::Protocol("expected the receiver's files")),
        }
    }
}

struct Sender<'a, 'w> {
    wire: &'a mut Wire<'w>,
    trees: &'a [Tree],
    pass: Pass,
    /// The file system of each tree's root.
    devices: Vec<u64>,
    /// The content that the receiver has.
    theirs: HashMap<FileId, Stamp>,
    progress: &'a dyn Fn(u64, u64),
    done: u64,
    total: u64,
    sent: Sent,
}

impl Sender<'_, '_> {
    /// Returns the file system of an entry. It is 0 for that of the root, whose number may change
    /// at a reboot.
    fn filesystem(&self, root: usize, entry: &Entry) -> u64 {
        if entry.filesystem == self.devices[root] { 0 } else { entry.filesystem }
    }

    fn node(&self, root: usize, entry: Entry) -> Node {
        Node { root, entry: Entry { filesystem: self.filesystem(root, &entry), ..entry }, sum: None }
    }

    fn has(&self, root: usize, entry: &Entry) -> bool {
        let id = FileId(root, self.filesystem(root, entry), entry.stamp.inode);
        self.theirs.get(&id).is_some_and(|stamp| stamp.covers(entry))
    }

    /// Sends the changed files of the trees, and returns the listing.
    fn live(&mut self) -> Result<Vec<Node>, Error> {
        let Self { trees, pass, .. } = *self;
        let mut nodes = Vec::new();
        let mut changed = Vec::new();
        for (root, tree) in trees.iter().enumerate() {
            for entry in tree.list()? {
                changed.extend((entry.kind == Kind::File && !self.has(root, &entry)).then_some(nodes.len()));
                nodes.push(self.node(root, entry));
            }
        }
        let changed: Vec<&Node> = changed.into_iter().map(|at| &nodes[at]).collect();
        self.files(&changed, |node| match pass {
            // Writing back the dirty pages would only delay the start on the other node.
            Pass::Stopped => {
                let file = trees[node.root].open_file(&node.entry)?;
                let gone = || Err(std::io::ErrorKind::NotFound).at("open", node.entry.relative_path());
                file.map_or_else(gone, |file| Ok(Some(Opened { file, stamp: node.entry.stamp })))
            }
            // Another file may have taken the path since the listing.
            _ => Ok(trees[node.root].open(&node.entry)?.filter(|opened| opened.stamp.inode == node.entry.stamp.inode)),
        })?;
        nodes.retain_mut(|node| match node.file() {
            Some(id) => self.theirs.get(&id).map(|stamp| node.entry.stamp = *stamp).is_some(),
            None => true,
        });
        Ok(nodes)
    }

    fn moment(&mut self, mut moment: Moment) -> Result<(), Error> {
        let mut nodes = Vec::new();
        let mut staged = HashMap::<FileId, PathBuf>::new();
        for (root, entries) in std::mem::take(&mut moment.roots).into_iter().enumerate() {
            for Captured { entry, content } in entries {
                let node = self.node(root, entry);
                if let Content::Staged(path) = content {
                    staged.insert(node.id(), path);
                }
                nodes.push(node);
            }
        }
        let changed: Vec<&Node> = nodes.iter().filter(|node| staged.contains_key(&node.id())).collect();
        self.files(&changed, |node| {
            let path = &staged[&node.id()];
            Ok(Some(Opened { file: File::open(path).at("open", path)?, stamp: node.entry.stamp }))
        })?;
        self.commit(nodes, Some(moment.began_ms), true)
    }

    fn commit(&mut self, nodes: Vec<Node>, as_of_ms: Option<u64>, is_kept: bool) -> Result<(), Error> {
        let listed: HashSet<FileId> = nodes.iter().filter_map(Node::file).collect();
        self.theirs.retain(|id, _| listed.contains(id));
        nodes.into_iter().try_for_each(|node| self.wire.queue(&Word::Node(Box::new(node))))?;
        self.wire.say(&Word::Commit { as_of_ms, is_kept })?;
        self.sent.as_of_ms = as_of_ms;
        self.wire.done()
    }

    /// Sends the content of the `changed` files. `open` returns `None` for one that has vanished.
    fn files(&mut self, changed: &[&Node], open: impl Fn(&Node) -> Result<Option<Opened>, Error>) -> Result<(), Error> {
        let mut seen = HashSet::new();
        let changed: Vec<&Node> = changed.iter().copied().filter(|node| seen.insert(node.id())).collect();
        self.total = changed.iter().fold(self.total, |sum, node| sum.saturating_add(node.entry.stamp.size));
        let mut rest = changed.as_slice();
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(batch_length(rest));
            let mut sums = self.sums(batch)?;
            for node in batch {
                let end = self.done.saturating_add(node.entry.stamp.size);
                if let Some(opened) = open(node)? {
                    // The file may have grown since the listing.
                    let count = blocks::count(opened.stamp.size);
                    let theirs = match sums.remove(&node.id()) {
                        _ if !is_large(opened.stamp.size) => Sums::new(),
                        Some(theirs) if count <= blocks::count(node.entry.stamp.size) => theirs,
                        _ => self.ask_sums(&[(node.id(), count)])?.remove(&node.id()).unwrap_or_default(),
                    };
                    self.file(node, &opened, theirs)?;
                    if self.pass == Pass::Stopped {
                        expect_unchanged(node, &opened)?;
                    }
                }
                self.done = end;
                (self.progress)(self.done, self.total);
            }
            rest = later;
        }
        Ok(())
    }

    fn sums(&mut self, batch: &[&Node]) -> Result<HashMap<FileId, Sums>, Error> {
        self.wire.check()?;
        let large = batch.iter().filter(|node| is_large(node.entry.stamp.size));
        let large: Vec<_> = large.map(|node| (node.id(), blocks::count(node.entry.stamp.size))).collect();
        if large.is_empty() { Ok(HashMap::new()) } else { self.ask_sums(&large) }
    }

    /// Returns the receiver's checksums of these files, each up to a number of blocks.
    fn ask_sums(&mut self, files: &[(FileId, u64)]) -> Result<HashMap<FileId, Sums>, Error> {
        self.wire.say(&Word::Sums(files.to_vec()))?;
        files.iter().map(|(id, count)| Ok((*id, self.wire.hear_sums(*count)?))).collect()
    }

    /// Sends the blocks of a file that differ from `theirs`.
    fn file(&mut self, node: &Node, opened: &Opened, mut theirs: Sums) -> Result<(), Error> {
        let size = opened.stamp.size;
        self.wire.queue(&Word::File { id: node.id(), size })?;
        let mut reader = Reader::new(&opened.file, size);
        let mut count = 0_u64;
        while let Some((index, data)) = reader.next().at("read", node.entry.relative_path())? {
            let sum = blocks::sum(data);
            self.sent.read_bytes += data.len() as u64;
            if theirs.remove(&index) != Some(sum) {
                self.wire.block(index, &sum, data)?;
                self.sent.sent_bytes += data.len() as u64;
            }
            count += 1;
            if count.is_multiple_of(CHECK_EVERY_BLOCKS) {
                self.wire.check()?;
                (self.progress)(self.done.saturating_add(index * BLOCK_BYTES).min(self.total), self.total);
            }
        }
        theirs.range(..blocks::count(size)).try_for_each(|(index, _)| self.wire.queue(&Word::Hole(*index)))?;
        self.theirs.insert(node.id(), opened.stamp);
        self.wire.queue(&Word::Done)
    }
}

/// Fails if a process outside of the stopped containers has written the file since the listing.
fn expect_unchanged(node: &Node, opened: &Opened) -> Result<(), Error> {
    let path = node.entry.relative_path();
    if crate::tree::stamp(&opened.file).at("read", path)?.same_metadata(&opened.stamp) {
        return Ok(());
    }
    Err(std::io::Error::other("a process outside of the volume's containers is writing it")).at("send", path)
}

fn batch_length(nodes: &[&Node]) -> usize {
    let mut bytes: u64 = 0;
    let fits = |node: &&&Node| {
        let before = bytes;
        bytes = bytes.saturating_add(node.entry.stamp.size);
        before < BATCH_BYTES
    };
    nodes.iter().take(BATCH_FILES).take_while(fits).count()
}
