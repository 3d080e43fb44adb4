//! Serves blobs, their deltas and the pieces of unfinished blobs on one stream.

use super::pieces::{Grid, Pieces};
use super::source::{Offer, Offered};
use super::wire::{self, ALIVE_EVERY, CHUNK_BYTES, Reply, Request};
use crate::deltas::{BASES_MAX, Bases, Delta, IMAGES_MAX, Layer, Whole};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use oci::Digest;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::BufReader;
use zstd::stream::write::Encoder;

/// Maximum number of open blobs of one stream. A transfer works on six at once.
const SLOTS_MAX: usize = 8;
/// Maximum number of waiting requests. Each slot needs one for each piece.
const READS_MAX: usize = SLOTS_MAX * u128::BITS as usize;
/// The time without a byte after which the other side counts as gone.
const SILENCE: Duration = Duration::from_secs(30);
/// The window above which chunks are not compressed: about 20 MB/s between sites.
const FAST_WINDOW: u64 = 4 << 20;
const ZSTD_LEVEL: i32 = 3;
/// The number of chunks that are sent as they are after one that did not shrink.
const SKIPPED_CHUNKS: u32 = 16;

/// The blobs that the other side of one stream may read.
pub trait Blobs: Send + Sync {
    /// Opens a blob. Fails if it is missing, or the other side has no right to it.
    fn open(&self, blob: Digest) -> BoxFuture<'_, io::Result<File>>;
    /// Makes the delta of files from [`Self::open`].
    fn delta(&self, digest: Digest, blob: File, bases: Bases) -> BoxFuture<'_, Result<Delta, Whole>>;
}

/// The result of opening a slot.
enum Opened {
    Blob(io::Result<File>),
    Delta(Result<Delta, Whole>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The store is being asked. If it lacks the blob and `may_come`, the slot follows the offers.
    Opening {
        may_come: bool,
    },
    Following,
    Whole,
}

struct Slot {
    blob: Layer,
    stage: Stage,
    file: Option<Arc<File>>,
    /// The pieces that were announced last.
    pieces: Option<Pieces>,
}

struct Server<'a> {
    blobs: &'a dyn Blobs,
    offered: Option<Offered>,
    slots: BTreeMap<u32, Slot>,
    opening: FuturesUnordered<BoxFuture<'a, (u32, Opened)>>,
    reads: VecDeque<(u32, Range<u64>)>,
    replies: Vec<Reply>,
    sent: u64,
    credit: u64,
    window: u64,
    encoder: Option<Encoder<'static, Vec<u8>>>,
    skips: u32,
}

/// Answers the untrusted requests on `stream` until it fails or is closed, and returns that cause.
/// The other side may read everything in `offered`.
pub async fn serve(stream: impl serve::Stream, blobs: &dyn Blobs, offered: Option<Offered>) -> io::Error {
    let mut server = Server {
        blobs,
        offered,
        slots: BTreeMap::new(),
        opening: FuturesUnordered::new(),
        reads: VecDeque::new(),
        replies: vec![Reply::Alive],
        sent: 0,
        credit: 0,
        window: 0,
        encoder: None,
        skips: 0,
    };
    let Err(error) = server.run(stream).await;
    error
}

impl Server<'_> {
    async fn run(&mut self, stream: impl serve::Stream) -> io::Result<std::convert::Infallible> {
        let (reader, mut writer) = tokio::io::split(stream);
        let next = |mut reader| async move { Some((wire::read(&mut reader, SILENCE).await, reader)) };
        let mut requests = std::pin::pin!(futures::stream::unfold(BufReader::new(reader), next));
        let mut alive = tokio::time::interval_at(tokio::time::Instant::now() + ALIVE_EVERY, ALIVE_EVERY);
        alive.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            if !self.replies.is_empty() {
                let frames = self.replies.drain(..).map(|reply| wire::message(&reply));
                let frames = frames.collect::<io::Result<Vec<_>>>()?.concat();
                wire::write(&mut writer, &frames).await?;
            }
            let due = self.due();
            tokio::select! {
                biased;
                _ = alive.tick() => self.replies.push(Reply::Alive),
                Some((slot, opened)) = self.opening.next() => self.opened(slot, opened),
                Some(frame) = requests.next() => self.handle(serde_json::from_slice(&frame?.1)?)?,
                Some(is_open) = changed(&mut self.offered) => {
                    self.offered.take_if(|_| !is_open);
                    self.follow();
                }
                Some(at) = std::future::ready(due) => {
                    let frame = self.chunk(at).await?;
                    wire::write(&mut writer, &frame).await?;
                }
            }
        }
    }

    fn handle(&mut self, request: Request) -> io::Result<()> {
        match request {
            Request::Alive => {}
            // Slots that were forgotten while they were being opened count too.
            Request::Want { .. } if self.slots.len() >= SLOTS_MAX || self.opening.len() >= 2 * SLOTS_MAX => {
                return Err(io::Error::other("it asked for too many blobs"));
            }
            Request::Want { slot, blob, bases } if bases.is_empty() => {
                let may_come = !matches!(self.offer(&blob.digest), Some(Offer::Ended));
                self.slots.insert(slot, Slot { blob, stage: Stage::Opening { may_come }, file: None, pieces: None });
                self.open(slot, blob.digest);
            }
            Request::Want { slot, blob, bases } => {
                let stage = Stage::Opening { may_come: false };
                self.slots.insert(slot, Slot { blob, stage, file: None, pieces: None });
                let blobs = self.blobs;
                self.opening.push(Box::pin(async move { (slot, Opened::Delta(delta(blobs, blob, bases).await)) }));
            }
            Request::Read { range, .. } if range.is_empty() || self.reads.len() >= READS_MAX => {
                return Err(io::Error::other("its requests are empty or too many"));
            }
            Request::Read { slot, range } => self.reads.push_back((slot, range)),
            Request::Forget { slot } => {
                self.slots.remove(&slot);
                self.reads.retain(|(other, _)| *other != slot);
            }
            Request::Credit { total, window } => {
                self.credit = self.credit.max(total);
                self.window = window;
            }
        }
        Ok(())
    }

    fn open(&mut self, slot: u32, digest: Digest) {
        let blobs = self.blobs;
        self.opening.push(Box::pin(async move { (slot, Opened::Blob(blobs.open(digest).await)) }));
    }

    /// Returns the offer of a blob, or `None` if the transfer has not reached it yet.
    fn offer(&self, blob: &Digest) -> Option<Offer> {
        self.offered.as_ref().map_or(Some(Offer::Ended), |offered| offered.0.borrow().get(blob).cloned())
    }

    fn opened(&mut self, number: u32, opened: Opened) {
        let Some(slot) = self.slots.get_mut(&number) else { return };
        let whole = |size| Pieces { held: Grid::new(size).all(), claimed: 0 };
        let (file, reply) = match opened {
            Opened::Delta(Ok(Delta { file, digest, size })) => {
                slot.blob = Layer { digest, size };
                (Some(file), Reply::Delta { slot: number, delta: Ok(slot.blob) })
            }
            Opened::Delta(Err(reason)) => (None, Reply::Delta { slot: number, delta: Err(reason) }),
            Opened::Blob(Ok(file)) if file.metadata().is_ok_and(|metadata| metadata.len() == slot.blob.size) => {
                (Some(Arc::new(file)), Reply::Has { slot: number, pieces: whole(slot.blob.size) })
            }
            Opened::Blob(Ok(_)) => (None, Reply::Lacks { slot: number, cause: "its copy has another size".to_owned() }),
            Opened::Blob(Err(_)) if slot.stage == (Stage::Opening { may_come: true }) => {
                slot.stage = Stage::Following;
                return self.follow();
            }
            Opened::Blob(Err(error)) => (None, Reply::Lacks { slot: number, cause: text::error::chain(&error) }),
        };
        *slot = Slot { blob: slot.blob, stage: Stage::Whole, file, pieces: Some(whole(slot.blob.size)) };
        self.replies.push(reply);
    }

    /// Announces the new pieces of unfinished blobs.
    fn follow(&mut self) {
        let following = self.slots.iter().filter(|(_, slot)| slot.stage == Stage::Following);
        for (number, offer) in Vec::from_iter(following.map(|(number, slot)| (*number, self.offer(&slot.blob.digest))))
        {
            let slot = self.slots.get_mut(&number).expect("the slot was listed");
            let is_same = |file| slot.file.as_ref().is_none_or(|own| Arc::ptr_eq(own, file));
            let pieces = match &offer {
                None => Pieces::default(),
                Some(Offer::Partial { file, size, pieces }) if *size == slot.blob.size && is_same(file) => {
                    slot.file = Some(Arc::clone(file));
                    *pieces
                }
                Some(Offer::Partial { .. } | Offer::Ended) => {
                    slot.stage = Stage::Opening { may_come: false };
                    let digest = slot.blob.digest;
                    self.open(number, digest);
                    continue;
                }
            };
            if slot.pieces.replace(pieces) != Some(pieces) {
                self.replies.push(Reply::Has { slot: number, pieces });
            }
        }
    }

    /// Returns the position of the first request that can be answered now.
    fn due(&self) -> Option<usize> {
        let is_held = |(slot, range): &(u32, Range<u64>)| {
            let Some(Slot { blob, file: Some(_), pieces: Some(pieces), .. }) = self.slots.get(slot) else {
                return false;
            };
            range.end <= blob.size && Grid::new(blob.size).touched(range) & !pieces.held == 0
        };
        (self.sent < self.credit).then(|| self.reads.iter().position(is_held)).flatten()
    }

    /// Returns the frame with the next bytes of the request at the position `at`.
    async fn chunk(&mut self, at: usize) -> io::Result<Vec<u8>> {
        let (slot, range) = &mut self.reads[at];
        let slot = *slot;
        let offset = range.start;
        // The other side grants credit for each chunk, and the window must not run empty meanwhile.
        let length = (self.window / 4).clamp(CHUNK_BYTES.start, CHUNK_BYTES.end).min(range.end - offset);
        range.start += length;
        if range.is_empty() {
            self.reads.remove(at);
        }
        let file = self.slots[&slot].file.clone().expect("the request is due");
        let compresses = self.window < FAST_WINDOW && self.skips == 0;
        self.skips = self.skips.saturating_sub(1);
        let mut encoder = self.encoder.take();
        let read = tokio::task::spawn_blocking(move || {
            let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
            file.read_exact_at(&mut bytes, offset)?;
            if compresses {
                bytes = compress(&mut encoder, &bytes)?;
            }
            Ok::<_, io::Error>((bytes, encoder))
        });
        let (bytes, encoder) = read.await??;
        self.encoder = encoder;
        self.sent += bytes.len() as u64 + wire::CHUNK_OVERHEAD;
        if compresses && bytes.len() as u64 > length - length / 16 {
            self.skips = SKIPPED_CHUNKS;
        }
        wire::chunk(if compresses { wire::COMPRESSED_CHUNK } else { wire::CHUNK }, slot, offset, &bytes)
    }
}

/// Waits for a change of the offers. Returns false if they have ended, and `None` without any.
async fn changed(offered: &mut Option<Offered>) -> Option<bool> {
    Some(offered.as_mut()?.0.changed().await.is_ok())
}

fn compress(encoder: &mut Option<Encoder<'static, Vec<u8>>>, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let encoder = match encoder {
        Some(encoder) => encoder,
        None => {
            let mut new = Encoder::new(Vec::new(), ZSTD_LEVEL)?;
            new.window_log(wire::WINDOW_LOG)?;
            encoder.insert(new)
        }
    };
    encoder.write_all(bytes)?;
    encoder.flush()?;
    Ok(std::mem::take(encoder.get_mut()))
}

/// Makes a delta from the first set of which the other side may read a base.
async fn delta(blobs: &dyn Blobs, blob: Layer, sets: Vec<Vec<Digest>>) -> Result<Delta, Whole> {
    let file = blobs.open(blob.digest).await.map_err(|_| Whole::BaseGone)?;
    for set in sets.into_iter().take(IMAGES_MAX) {
        let mut bases = Bases::new();
        for base in set.into_iter().take(BASES_MAX) {
            bases.extend(blobs.open(base).await.ok().map(|file| (base, file)));
        }
        if !bases.is_empty() {
            return blobs.delta(blob.digest, file, bases).await;
        }
    }
    Err(Whole::BaseGone)
}
