//! The protocol that transfers a volume's content. A client exports or imports a checksummed tar
//! stream, and a node starts the update of a shadow on another node.
//!
//! In its frames ([`text::frame`]), kind 0 is a [`Control`] as JSON, and kind 1 is content. The
//! side that opened the stream sends the first message.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};
use text::frame;

/// Maximum length of one frame's content, in bytes.
const FRAME_BYTES_MAX: usize = 256 * 1024;
/// Interval between [`Control::Busy`] keep-alives during long disk operations.
const BUSY_EVERY: Duration = Duration::from_secs(2);
/// After rejecting a transfer, the receiver reads and discards incoming data for at most this long
/// before it closes the connection.
const REFUSE_MAX: Duration = Duration::from_secs(10);
/// Idle timeout of a transfer, long enough for a slow disk to handle one frame.
pub const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A control message from one end to the other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Control {
    /// Asks the other side to send a volume's content as a tar archive.
    Export {
        volume: String,
    },
    /// Unpack the content that follows into a volume.
    Import {
        volume: String,
        /// True to import even while a container runs with the volume.
        force: bool,
    },
    /// Limits the export or import that follows to an existing volume of the project with this id.
    Owner(String),
    /// Asks the other node to update a shadow. After the answer [`Control::Ready`], the stream
    /// carries the protocol of [`snapshot::shadow`]. [`Control::Done`] says that it is installed.
    Shadow(ShadowRequest),
    Ready,
    /// A keep-alive message: the side that sends it is still busy with a long disk operation.
    Busy,
    /// The content is complete and has this length and hash.
    End(Sum),
    /// The request has succeeded.
    Done,
    /// The request has failed, for this reason.
    Failed(String),
}

/// The start of an update of a shadow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShadowRequest {
    /// The version of the shadow's protocol.
    pub v: u32,
    pub id: host::traits::ShadowId,
    /// The labels of each volume.
    pub labels: Vec<BTreeMap<String, String>>,
    /// Estimated size of the volumes on disk, or 0 if it was not measured.
    pub bytes: u64,
    /// The mark of each volume, if the shadow is to be installed after the update.
    pub install: Option<Vec<Arrival>>,
}

/// Records which transfer created a volume that was received from another node. The record is
/// removed when a container first uses the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    /// Id of the copy operation that created the volume.
    pub copy: String,
    /// Identifies the content by the hold on the source volume, or by the moment of a standby.
    pub sum: Sum,
}

/// The length of some content, and the BLAKE3 hash over it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum {
    /// Length in bytes.
    pub bytes: u64,
    /// The hash in hexadecimal digits.
    pub digest: String,
}

/// Computes the [`Sum`] of content piece by piece.
#[derive(Debug, Clone, Default)]
struct Adder {
    bytes: u64,
    hasher: blake3::Hasher,
}

impl Adder {
    /// Adds more content.
    fn add(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.hasher.update(bytes);
    }

    /// Returns the total length and the hash of all data added so far.
    fn sum(&self) -> Sum {
        Sum { bytes: self.bytes, digest: self.hasher.finalize().to_hex().to_string() }
    }
}

/// One end of a volume transfer connection.
#[derive(Debug)]
pub struct Transfer<S> {
    stream: S,
    last_sent: Instant,
}

/// A frame from the other end.
#[derive(Debug, PartialEq, Eq)]
enum Frame {
    Control(Control),
    Content(Vec<u8>),
}

fn bad(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

/// Reads the control message with which a stream begins, if it does. Also returns the bytes read.
pub async fn first_control(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> io::Result<(Vec<u8>, Option<Control>)> {
    use tokio::io::AsyncReadExt as _;
    loop {
        let kind = stream.read_u8().await?;
        if kind != 0 {
            return Ok((vec![kind], None));
        }
        let mut head = frame::Head::default();
        stream.read_exact(&mut head[1..]).await?;
        let (_, length) = frame::parse(head, FRAME_BYTES_MAX).map_err(bad)?;
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await?;
        let control: Option<Control> = serde_json::from_slice(&body).ok();
        if control != Some(Control::Busy) {
            return Ok(([&head[..], &body[..]].concat(), control));
        }
    }
}

/// Like [`Transfer::refuse`], without a thread.
pub(super) async fn refuse(stream: &mut impl serve::Stream, reason: String) -> io::Result<()> {
    use tokio::io::AsyncWriteExt as _;
    let mut talk = Transfer::new(io::Cursor::new(Vec::<u8>::new()));
    talk.say(&Control::Failed(reason))?;
    let frame = talk.stream.into_inner();
    let drain = async {
        stream.write_all(&frame).await?;
        stream.flush().await?;
        tokio::io::copy(&mut *stream, &mut tokio::io::sink()).await.map(drop)
    };
    tokio::time::timeout(REFUSE_MAX, drain).await?
}

impl<S: Read + Write> Transfer<S> {
    /// Starts the protocol on a stream.
    pub fn new(stream: S) -> Self {
        Self { stream, last_sent: Instant::now() }
    }

    fn frame(&mut self, kind: u8, body: &[u8]) -> io::Result<()> {
        self.stream.write_all(&frame::head(kind, body.len(), FRAME_BYTES_MAX).map_err(bad)?)?;
        self.stream.write_all(body)?;
        self.last_sent = Instant::now();
        Ok(())
    }

    /// Sends a control message.
    pub fn say(&mut self, word: &Control) -> io::Result<()> {
        self.frame(0, &serde_json::to_vec(word)?)?;
        self.stream.flush()
    }

    /// Sends a failure message, then drains incoming data. Closing a socket with unread data resets
    /// the connection, which could discard the message.
    pub fn refuse(mut self, reason: String) {
        let begun = Instant::now();
        let mut block = vec![0; FRAME_BYTES_MAX];
        // If the message cannot be sent, the other side has closed the stream and there is nothing
        // to drain.
        let mut open = self.say(&Control::Failed(reason)).is_ok();
        while open && begun.elapsed() < REFUSE_MAX {
            open = self.stream.read(&mut block).is_ok_and(|count| count > 0);
        }
    }

    /// Sends [`Control::Busy`] if this end has sent nothing for a few seconds.
    pub fn busy(&mut self) -> io::Result<()> {
        if self.last_sent.elapsed() < BUSY_EVERY { Ok(()) } else { self.say(&Control::Busy) }
    }

    fn hear(&mut self) -> io::Result<Frame> {
        loop {
            let mut head = frame::Head::default();
            self.stream.read_exact(&mut head)?;
            let (kind, length) = frame::parse(head, FRAME_BYTES_MAX).map_err(bad)?;
            let mut body = vec![0; length];
            self.stream.read_exact(&mut body)?;
            return Ok(match kind {
                0 => match serde_json::from_slice(&body)? {
                    Control::Busy => continue,
                    Control::Failed(reason) => return Err(io::Error::other(reason)),
                    word => Frame::Control(word),
                },
                1 => Frame::Content(body),
                kind => return Err(bad(format!("unknown frame kind {kind}"))),
            });
        }
    }

    /// Waits for the next control message. Returns an error for [`Control::Failed`].
    pub fn word(&mut self) -> io::Result<Control> {
        match self.hear()? {
            Frame::Control(word) => Ok(word),
            Frame::Content(_) => Err(bad("expected a control message, received content")),
        }
    }

    /// Waits for [`Control::Done`].
    pub fn done(&mut self) -> io::Result<()> {
        match self.word()? {
            Control::Done => Ok(()),
            word => Err(bad(format!("expected Done, received {word:?}"))),
        }
    }

    /// Returns a writer that sends an archive. Call [`Outgoing::end`] after the last byte.
    pub fn send(&mut self) -> Outgoing<'_, S> {
        Outgoing { talk: self, adder: Adder::default() }
    }

    /// Returns a reader for content from the other end.
    pub fn receive(&mut self) -> Incoming<'_, S> {
        Incoming { talk: self, block: Vec::new(), at: 0, adder: Adder::default(), has_ended: false }
    }
}

/// A writer that sends archive data to the other side of a transfer.
#[derive(Debug)]
pub struct Outgoing<'a, S> {
    talk: &'a mut Transfer<S>,
    adder: Adder,
}

impl<S: Read + Write> Outgoing<'_, S> {
    /// Ends the content and sends its length and hash.
    pub fn end(mut self) -> io::Result<()> {
        self.flush()?;
        let sum = self.adder.sum();
        self.talk.say(&Control::End(sum))
    }
}

impl<S: Read + Write> Write for Outgoing<'_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(FRAME_BYTES_MAX)];
        self.adder.add(part);
        self.talk.frame(1, part)?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.talk.stream.flush()
    }
}

/// A reader for the archive data that the other side sends. At the end of the data, it returns an
/// error instead of EOF if the checksum does not match.
#[derive(Debug)]
pub struct Incoming<'a, S> {
    talk: &'a mut Transfer<S>,
    block: Vec<u8>,
    at: usize,
    adder: Adder,
    has_ended: bool,
}

impl<S: Read + Write> Read for Incoming<'_, S> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.at == self.block.len() {
            if self.has_ended {
                return Ok(0);
            }
            match self.talk.hear()? {
                Frame::Content(bytes) => {
                    self.adder.add(&bytes);
                    (self.block, self.at) = (bytes, 0);
                }
                Frame::Control(Control::End(sum)) if sum == self.adder.sum() => self.has_ended = true,
                Frame::Control(Control::End(_)) => {
                    return Err(bad("checksum mismatch: the received content is not what was sent"));
                }
                Frame::Control(word) => return Err(bad(format!("expected content, received {word:?}"))),
            }
        }
        let count = out.len().min(self.block.len() - self.at);
        out[..count].copy_from_slice(&self.block[self.at..self.at + count]);
        self.at += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(bytes: &[u8]) -> Sum {
        let mut adder = Adder::default();
        adder.add(bytes);
        adder.sum()
    }

    #[test]
    fn content_that_spans_several_frames_arrives_whole() {
        let content: Vec<u8> = (0..=250).cycle().take(2 * FRAME_BYTES_MAX + 7).collect();
        let mut sender = Transfer::new(io::Cursor::new(Vec::new()));
        let mut out = sender.send();
        out.write_all(&content).unwrap();
        out.end().unwrap();
        let mut heard = Transfer::new(io::Cursor::new(sender.stream.into_inner()));
        let mut received = Vec::new();
        heard.receive().read_to_end(&mut received).unwrap();
        assert!(received == content);
    }

    #[test]
    fn content_with_a_wrong_digest_is_rejected() {
        let mut sender = Transfer::new(io::Cursor::new(Vec::new()));
        sender.frame(1, b"content").unwrap();
        sender.say(&Control::Busy).unwrap();
        sender.say(&Control::End(sum(b"other"))).unwrap();
        let mut heard = Transfer::new(io::Cursor::new(sender.stream.into_inner()));
        let mut text = Vec::new();
        let error = heard.receive().read_to_end(&mut text).unwrap_err();
        assert!(error.to_string().contains("not what was sent"));
        // Invalid frames are refused without waiting for more bytes.
        for bytes in [&[1, 255, 0, 0, 0][..], &[9, 0, 0, 0, 0], &[0, 0, 0, 0, 1, b'x']] {
            assert!(Transfer::new(io::Cursor::new(bytes.to_vec())).word().is_err(), "{bytes:?}");
        }
    }
}
