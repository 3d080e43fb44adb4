//! The messages of a stream between a node that fetches blobs and one that serves them.
//!
//! Each is a [frame](text::frame) of JSON, except for the bytes of a blob. A slot is the number by
//! which the fetching side names one blob.

use super::pieces::Pieces;
use crate::deltas::{Layer, Whole};
use oci::Digest;
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::Range;
use std::time::Duration;
use text::frame;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

/// The kind of a frame of JSON.
pub(super) const MESSAGE: u8 = 0;
/// The kind of a frame with a slot of 4 bytes, an offset of 8 bytes, both big-endian, and a chunk.
pub(super) const CHUNK: u8 = 1;
/// Like [`CHUNK`], but the chunk is the next part of the one zstd frame that the stream has.
pub(super) const COMPRESSED_CHUNK: u8 = 2;
/// The limits of a chunk. Only the last one of a range may be shorter.
pub(super) const CHUNK_BYTES: Range<u64> = 2 << 10..128 << 10;
/// The bytes that a chunk takes on the link besides its own, with the headers of Yamux and Noise.
pub(super) const CHUNK_OVERHEAD: u64 = 48;
/// Maximum length of a frame's body. It leaves space for a chunk that zstd has expanded.
const BODY_BYTES_MAX: usize = 132 << 10;
/// The window of the zstd frame, as a power of two.
pub(super) const WINDOW_LOG: u32 = 21;
/// The interval at which each side shows that it is alive.
pub(super) const ALIVE_EVERY: Duration = Duration::from_secs(2);
/// The time that the other side has to take one frame.
const WRITE_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Alive,
    /// Opens a slot for `blob`. With sets of `bases`, it is for the delta from the first known set.
    Want {
        slot: u32,
        blob: Layer,
        bases: Vec<Vec<Digest>>,
    },
    /// Asks for bytes. They are sent in the order of the requests, once the server has them.
    Read {
        slot: u32,
        range: Range<u64>,
    },
    /// Closes a slot, and cancels its reads.
    Forget {
        slot: u32,
    },
    /// Allows chunks until their frames have had `total` bytes. `window` is the link's capacity.
    Credit {
        total: u64,
        window: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Alive,
    /// Answers a `Want`, and follows each change.
    Has {
        slot: u32,
        pieces: Pieces,
    },
    Lacks {
        slot: u32,
        cause: String,
    },
    /// Answers a `Want` with bases.
    Delta {
        slot: u32,
        delta: Result<Layer, Whole>,
    },
}

/// Reads one frame, and returns its kind and body. Fails if no byte arrives for `silence`.
pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin), silence: Duration) -> io::Result<(u8, Vec<u8>)> {
    let mut head = frame::Head::default();
    fill(stream, &mut head, silence).await?;
    let (kind, length) = frame::parse(head, BODY_BYTES_MAX).map_err(io::Error::other)?;
    let mut body = vec![0; length];
    fill(stream, &mut body, silence).await?;
    Ok((kind, body))
}

async fn fill(stream: &mut (impl AsyncRead + Unpin), mut buffer: &mut [u8], silence: Duration) -> io::Result<()> {
    while !buffer.is_empty() {
        match timeout(silence, stream.read(buffer)).await.map_err(|_| silent(silence))?? {
            0 => return Err(io::Error::other("it closed the connection")),
            count => buffer = &mut buffer[count..],
        }
    }
    Ok(())
}

pub(super) fn silent(time: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("it was silent for {} s", time.as_secs()))
}

/// Returns the frame of a [`Request`] or a [`Reply`].
pub(super) fn message(message: &impl Serialize) -> io::Result<Vec<u8>> {
    frame::encode(MESSAGE, &serde_json::to_vec(message)?, BODY_BYTES_MAX).map_err(io::Error::other)
}

/// Returns the frame of a chunk.
pub(super) fn chunk(kind: u8, slot: u32, offset: u64, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let place = [&slot.to_be_bytes()[..], &offset.to_be_bytes()].concat();
    let head = frame::head(kind, place.len() + bytes.len(), BODY_BYTES_MAX).map_err(io::Error::other)?;
    Ok([&head[..], &place, bytes].concat())
}

/// Returns the slot, the offset and the bytes of a chunk's body.
pub(super) fn split_chunk(body: &[u8]) -> Option<(u32, u64, &[u8])> {
    let (slot, rest) = body.split_first_chunk()?;
    let (offset, bytes) = rest.split_first_chunk()?;
    Some((u32::from_be_bytes(*slot), u64::from_be_bytes(*offset), bytes))
}

pub(super) async fn write(stream: &mut (impl AsyncWrite + Unpin), frames: &[u8]) -> io::Result<()> {
    let write = async {
        stream.write_all(frames).await?;
        stream.flush().await
    };
    timeout(WRITE_WITHIN, write).await.map_err(|_| silent(WRITE_WITHIN))?
}
