//! The receiving side of a transfer.

use super::blocks::Sum;
use super::listing::{FileId, Incoming, Node, Summary};
use super::wire::{self, Frame, Wire, Word};
use super::{Error, Shadow};
use crate::ENTRIES_MAX;
use crate::entry::ENTRY_BYTES;
use std::collections::HashMap;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// The longest wait for a sender that is alive. It may be comparing or staging very large files.
const PATIENCE: Duration = Duration::from_secs(6 * 3600);

/// The files since the last commit, each with its [`Node::sum`].
type Received = HashMap<FileId, Option<Sum>>;

impl Shadow {
    /// Serves one call of [`super::send`]. If the transfer succeeds, `then` gets the shadow, and
    /// the sender waits for its result.
    pub fn receive(mut self, stream: &UnixStream, then: impl FnOnce(Self) -> Result<(), Error>) -> Result<(), Error> {
        wire::run(stream, PATIENCE, |wire| {
            self.load()?;
            if self.has_moment() {
                self.check()?;
            }
            self.files.resume()?;
            for node in self.nodes.iter().filter(|node| !self.damaged.contains(&node.id())) {
                node.file().map_or(Ok(()), |id| wire.queue(&Word::Has(id, node.entry.stamp)))?;
            }
            wire.say(&Word::Ready { has_moment: self.has_moment() })?;
            self.serve(wire)?;
            then(self)?;
            wire.say(&Word::Done)
        })
    }

    fn has_moment(&self) -> bool {
        self.summary.is_kept && self.summary.as_of_ms.is_some()
    }

    fn serve(&mut self, wire: &mut Wire<'_>) -> Result<(), Error> {
        let mut listing = Incoming::default();
        let mut received = Received::new();
        loop {
            let Frame::Word(word) = wire.hear()? else { return Err(Error::Protocol("expected a message")) };
            match word {
                Word::Sums(ids) => {
                    ids.into_iter().try_for_each(|(id, count)| wire.sums(self.files.sums(id)?, count))?
                }
                Word::File { id, size } if received.len() < ENTRIES_MAX => {
                    self.share.reach(received.len() * ENTRY_BYTES).map_err(Error::Memory)?;
                    received.insert(id, self.receive_file(wire, id, size)?);
                }
                Word::Node(node) => listing.push(*node, &self.share)?,
                Word::Commit { as_of_ms, is_kept } if as_of_ms.is_some() || !self.has_moment() => {
                    let mut nodes = std::mem::take(&mut listing).finish(self.summary.roots)?;
                    let bytes = self.expect_content(&mut nodes, &mut received)?;
                    let is_kept = is_kept || self.summary.is_kept;
                    let summary = Summary { as_of_ms, is_kept, bytes, ..self.summary.clone() };
                    self.commit(summary, nodes, &std::mem::take(&mut received).into_keys().collect())?;
                    wire.say(&Word::Done)?;
                }
                Word::End => return Ok(()),
                _ => return Err(Error::Protocol("unexpected message")),
            }
        }
    }

    fn receive_file(&self, wire: &mut Wire<'_>, id: FileId, size: u64) -> Result<Option<Sum>, Error> {
        let mut draft = self.files.begin(id, size)?;
        loop {
            match wire.hear()? {
                Frame::Block { index, sum, data } => draft.write(index, sum, data)?,
                Frame::Word(Word::Hole(index)) => draft.clear(index)?,
                Frame::Word(Word::Done) => return draft.finish(),
                _ => return Err(Error::Protocol("expected a block")),
            }
        }
    }

    /// Checks that each listed file has content, sets its checksum, and returns their size. Removes
    /// the files that are not listed from `received`.
    fn expect_content(&self, nodes: &mut [Node], received: &mut Received) -> Result<u64, Error> {
        let stored: Received = self.nodes.iter().filter_map(|node| Some((node.file()?, node.sum))).collect();
        let mut sizes = HashMap::new();
        for node in nodes {
            let Some(id) = node.file() else { continue };
            let sum = received.get(&id).or_else(|| stored.get(&id));
            node.sum = *sum.ok_or(Error::Protocol("the listing has a file that was not sent"))?;
            sizes.insert(id, node.entry.stamp.size);
        }
        received.retain(|id, _| sizes.contains_key(id));
        Ok(sizes.values().fold(0, |sum, size| sum.saturating_add(*size)))
    }
}
