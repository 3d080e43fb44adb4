//! Generates the tar of a layer's directory on a second thread, so that reading the files overlaps
//! with hashing or compressing them.

use crate::layer::diff::{self, Sink};
use crate::layer::tar::Entry;
use crate::layer::write::Writer;
use crate::store::StoreError;
use crate::store::layers::{LayerOnDisk, PLAIN_BYTES_MAX};
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, SyncSender};

/// Size of the chunks that pass between the threads. A chunk fits into the L2 cache.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of waiting chunks. They bridge a run of tiny files, which are slow to read.
const CHUNKS_MAX: usize = 16;
/// Stack size of the reading thread, enough for the deepest tree that [`diff`] accepts.
const STACK_BYTES: usize = 8 << 20;

enum Message {
    Chunk(Vec<u8>),
    /// The tar is complete, or failed. The flag tells whether an mtime was clamped.
    End(io::Result<bool>),
}

/// A reader of a directory's tar. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct Generated {
    messages: Receiver<Message>,
    /// Returns used chunks to the thread, which saves allocating them.
    spare: SyncSender<Vec<u8>>,
    chunk: Vec<u8>,
    consumed: usize,
    /// Set at the end of the tar: whether an mtime was clamped.
    clamped: Option<bool>,
}

impl LayerOnDisk {
    /// Starts generating the tar of this layer's directory, with no mtime later than `epoch`.
    pub(crate) fn generate(&self, epoch: Option<i64>) -> Result<Generated, StoreError> {
        let (sender, messages) = mpsc::sync_channel(CHUNKS_MAX);
        let (spare, used) = mpsc::sync_channel(CHUNKS_MAX);
        let root = self.tree();
        let work = move || {
            let ended = write(&root, epoch, Pipe { sender: &sender, used });
            // The reader may have lost interest.
            let _ = sender.send(Message::End(ended));
        };
        let thread = std::thread::Builder::new().name("tar".into()).stack_size(STACK_BYTES);
        thread.spawn(work).map_err(StoreError::io("start a thread to read", &self.path))?;
        Ok(Generated { messages, spare, chunk: Vec::new(), consumed: 0, clamped: None })
    }
}

impl Generated {
    /// Writes the rest of the tar to `out`. Returns its size, and whether an mtime was clamped.
    pub(crate) fn write_to(mut self, out: &mut impl Write) -> io::Result<(u64, bool)> {
        let mut size = 0;
        while self.fill()? {
            out.write_all(&self.chunk[self.consumed..])?;
            size += (self.chunk.len() - self.consumed) as u64;
            self.consumed = self.chunk.len();
        }
        Ok((size, self.clamped == Some(true)))
    }

    /// Waits for unread bytes. Returns `false` at the end of the tar.
    fn fill(&mut self) -> io::Result<bool> {
        while self.consumed == self.chunk.len() && self.clamped.is_none() {
            match self.messages.recv().map_err(|_| io::Error::other("the thread that reads the layer has ended"))? {
                Message::Chunk(chunk) => {
                    let _ = self.spare.try_send(std::mem::replace(&mut self.chunk, chunk));
                    self.consumed = 0;
                }
                Message::End(ended) => self.clamped = Some(ended?),
            }
        }
        Ok(self.clamped.is_none())
    }
}

impl Read for Generated {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill()?;
        let read = (&self.chunk[self.consumed..]).read(buffer)?;
        self.consumed += read;
        Ok(read)
    }
}

fn write(root: &Path, epoch: Option<i64>, pipe: Pipe<'_>) -> io::Result<bool> {
    let writer = Writer::new(BufWriter::with_capacity(CHUNK_BYTES, pipe));
    let mut clamp = Clamp { writer, epoch, has_clamped: false, bytes: 0 };
    diff::visit_changes(root, &diff::View::default(), &mut clamp)?;
    clamp.writer.finish()?;
    Ok(clamp.has_clamped)
}

/// A tar writer that limits mtimes to `epoch`, and refuses a layer that no store would unpack.
struct Clamp<W> {
    writer: Writer<W>,
    epoch: Option<i64>,
    has_clamped: bool,
    /// The sum of the sizes of the files so far.
    bytes: u64,
}

impl<W: Write> Sink for Clamp<W> {
    fn take(&mut self, mut entry: Entry, data: Option<File>) -> io::Result<()> {
        self.bytes = self.bytes.saturating_add(entry.size);
        if self.bytes > PLAIN_BYTES_MAX {
            return Err(io::Error::other("the layer has more than 1 TiB, counting the holes of sparse files"));
        }
        if let Some(epoch) = self.epoch
            && entry.mtime > (epoch, 0)
        {
            (entry.mtime, self.has_clamped) = ((epoch, 0), true);
        }
        self.writer.take(entry, data)
    }
}

struct Pipe<'a> {
    sender: &'a SyncSender<Message>,
    used: Receiver<Vec<u8>>,
}

impl Write for Pipe<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut chunk = self.used.try_recv().unwrap_or_default();
        chunk.clear();
        chunk.extend_from_slice(bytes);
        self.sender.send(Message::Chunk(chunk)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
