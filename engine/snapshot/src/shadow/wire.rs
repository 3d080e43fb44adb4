//! The frames between sender and receiver: a kind, a length of four bytes, and the body.

use super::Error;
use super::blocks::{self, SUM_BYTES, Sum, Sums};
use super::listing::{FileId, Node};
use crate::Stamp;
use rustix::io::ioctl_fionread;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};
use text::frame;

/// The largest frame is an entry with many extended attributes.
const FRAME_BYTES_MAX: usize = 16 << 20;
const BUFFER_BYTES: usize = 256 << 10;
/// Interval between keep-alives.
const BUSY_EVERY: Duration = Duration::from_secs(2);
/// A side that sends not even keep-alives for this long is gone. During the last pass of a move,
/// the replica is stopped meanwhile.
pub const SILENCE_MAX: Duration = Duration::from_secs(15);
/// The time for which a side that still sends keep-alives may read nothing, as on a slow disk.
const STALL_MAX: Duration = Duration::from_secs(60);
/// With this much unread input, the socket may be too full for further keep-alives.
const UNREAD_BYTES_MAX: u64 = 1_024;
/// After a failure, input is read for this long. Closing a socket with unread data would discard
/// the report of the failure.
const REFUSE_MAX: Duration = Duration::from_secs(10);
const SUMS_PER_FRAME: usize = 4096;

const WORD: u8 = 0;
const BLOCK: u8 = 1;
const SUMS: u8 = 2;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Word {
    /// Receiver: it has this content.
    Has(FileId, Stamp),
    /// Receiver: the list of its files has ended. `has_moment` is true if it must keep its listing
    /// until another consistent one replaces it.
    Ready {
        has_moment: bool,
    },
    /// Sender: asks for the checksums of these files, each up to a number of blocks. Those of each
    /// file end with `Done`.
    Sums(Vec<(FileId, u64)>),
    /// Sender: the changed blocks of a file follow, and then `Done`.
    File {
        id: FileId,
        size: u64,
    },
    /// Sender: the block with this index has become a hole.
    Hole(u64),
    /// Sender: the next entry of the listing.
    Node(Box<Node>),
    /// Sender: switch to the listing. The answer is `Done`.
    Commit {
        as_of_ms: Option<u64>,
        is_kept: bool,
    },
    /// Sender: nothing follows. The answer is `Done`.
    End,
    Done,
    Busy,
    Failed(String),
}

pub(super) enum Frame<'a> {
    Word(Word),
    Block { index: u64, sum: Sum, data: &'a [u8] },
    Sums(Sums),
}

type Output = Mutex<BufWriter<Sink>>;

/// A socket whose writes outlast their timeout while keep-alives arrive.
struct Sink {
    stream: UnixStream,
    /// The number of frames that were read. A read empties the socket while a write waits.
    frames: Arc<AtomicU64>,
}

impl Sink {
    /// Returns a test whether anything has arrived since this call.
    fn listen(&self) -> io::Result<impl Fn(&Self) -> io::Result<bool> + use<>> {
        let unread = ioctl_fionread(&self.stream)?.min(UNREAD_BYTES_MAX);
        let frames = self.frames.load(Ordering::Relaxed);
        Ok(
            move |sink: &Self| {
                Ok(ioctl_fionread(&sink.stream)? > unread || sink.frames.load(Ordering::Relaxed) > frames)
            },
        )
    }
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let began = Instant::now();
        loop {
            let is_heard = self.listen()?;
            match self.stream.write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if !is_heard(self)? || began.elapsed() >= STALL_MAX {
                        // Later writes must not wait again.
                        return self.stream.shutdown(Shutdown::Write).and(Err(error));
                    }
                }
                result => return result,
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct Wire<'a> {
    input: BufReader<&'a UnixStream>,
    output: &'a Output,
    body: Vec<u8>,
    frames: Arc<AtomicU64>,
    /// The longest wait for a side that sends only keep-alives, as when its disk hangs.
    patience: Duration,
}

/// Runs one side of a transfer, sends keep-alives meanwhile, and reports a failure to the other.
pub(super) fn run<T>(
    stream: &UnixStream,
    patience: Duration,
    work: impl FnOnce(&mut Wire<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    stream.set_read_timeout(Some(SILENCE_MAX)).map_err(Error::Link)?;
    stream.set_write_timeout(Some(SILENCE_MAX)).map_err(Error::Link)?;
    let frames = Arc::default();
    let sink = Sink { stream: stream.try_clone().map_err(Error::Link)?, frames: Arc::clone(&frames) };
    let output = &Mutex::new(BufWriter::with_capacity(BUFFER_BYTES, sink));
    let input = BufReader::with_capacity(BUFFER_BYTES, stream);
    let mut wire = Wire { input, output, body: Vec::new(), frames, patience };
    let result = std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(BUSY_EVERY) == Err(mpsc::RecvTimeoutError::Timeout)
                && say(output, &Word::Busy).is_ok()
            {}
        });
        work(&mut wire)
    });
    result.map_err(|error| wire.fail(error))
}

fn put(output: &Output, kind: u8, parts: &[&[u8]]) -> Result<(), Error> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let head = frame::head(kind, length, FRAME_BYTES_MAX).map_err(|_| Error::Protocol("a frame is too long"))?;
    let mut output = output.lock().expect("the lock is not poisoned");
    [&head[..]].iter().chain(parts).try_for_each(|part| output.write_all(part)).map_err(Error::Link)
}

fn queue(output: &Output, word: &Word) -> Result<(), Error> {
    put(output, WORD, &[&serde_json::to_vec(word).expect("the value serializes to JSON")])
}

fn say(output: &Output, word: &Word) -> Result<(), Error> {
    queue(output, word)?;
    output.lock().expect("the lock is not poisoned").flush().map_err(Error::Link)
}

impl Wire<'_> {
    /// Sends a word with the next [`Self::say`] at the latest.
    pub(super) fn queue(&self, word: &Word) -> Result<(), Error> {
        queue(self.output, word)
    }

    pub(super) fn say(&self, word: &Word) -> Result<(), Error> {
        say(self.output, word)
    }

    pub(super) fn block(&self, index: u64, sum: &Sum, data: &[u8]) -> Result<(), Error> {
        put(self.output, BLOCK, &[&index.to_be_bytes(), sum, data])
    }

    /// Sends the checksums of a file's first `count` blocks.
    pub(super) fn sums(&self, mut sums: Sums, count: u64) -> Result<(), Error> {
        sums.split_off(&count);
        let records = blocks::encode(&sums);
        records.chunks(SUMS_PER_FRAME * blocks::RECORD_BYTES).try_for_each(|part| put(self.output, SUMS, &[part]))?;
        self.say(&Word::Done)
    }

    /// Reads a frame into `body`. Returns its kind, and its word if it is one.
    fn read(&mut self) -> Result<(u8, Option<Word>), Error> {
        let mut head = frame::Head::default();
        self.input.read_exact(&mut head).map_err(Error::Link)?;
        let (kind, length) = frame::parse(head, FRAME_BYTES_MAX).map_err(|_| Error::Protocol("a frame is too long"))?;
        self.body.resize(length, 0);
        self.input.read_exact(&mut self.body).map_err(Error::Link)?;
        self.frames.fetch_add(1, Ordering::Relaxed);
        if kind != WORD {
            return Ok((kind, None));
        }
        match serde_json::from_slice(&self.body).map_err(|_| Error::Protocol("unknown message"))? {
            Word::Failed(reason) => Err(Error::Peer(reason)),
            word => Ok((WORD, Some(word))),
        }
    }

    pub(super) fn hear(&mut self) -> Result<Frame<'_>, Error> {
        let began = Instant::now();
        loop {
            return match self.read()? {
                (_, Some(Word::Busy)) if began.elapsed() < self.patience => continue,
                (_, Some(Word::Busy)) => Err(Error::Link(io::Error::other("that node makes no progress"))),
                (_, Some(word)) => Ok(Frame::Word(word)),
                (SUMS, None) => Ok(Frame::Sums(blocks::decode(&self.body))),
                (BLOCK, None) => block(&self.body).ok_or(Error::Protocol("a block is too short")),
                _ => Err(Error::Protocol("unknown kind of frame")),
            };
        }
    }

    /// Reads the checksums of a file's first `count` blocks. Each frame must continue the previous
    /// one, which bounds both memory and time.
    pub(super) fn hear_sums(&mut self, count: u64) -> Result<Sums, Error> {
        let mut sums = Sums::new();
        loop {
            let more = match self.hear()? {
                Frame::Sums(more) => more,
                Frame::Word(Word::Done) => return Ok(sums),
                _ => return Err(Error::Protocol("expected checksums")),
            };
            if more.keys().next() <= sums.keys().next_back() || more.range(count..).next().is_some() {
                return Err(Error::Protocol("received checksums that were not asked for"));
            }
            sums.extend(more);
        }
    }

    pub(super) fn done(&mut self) -> Result<(), Error> {
        match self.hear()? {
            Frame::Word(Word::Done) => Ok(()),
            _ => Err(Error::Protocol("expected a confirmation")),
        }
    }

    /// Fails if the other side has reported a failure. Does not wait.
    pub(super) fn check(&mut self) -> Result<(), Error> {
        while self.has_input().map_err(Error::Link)? {
            if !matches!(self.read()?, (_, Some(Word::Busy))) {
                return Err(Error::Protocol("unexpected message"));
            }
        }
        Ok(())
    }

    fn has_input(&mut self) -> io::Result<bool> {
        // The lock keeps the keep-alives off the socket while it does not block.
        let _output = self.output.lock().expect("the lock is not poisoned");
        self.input.get_ref().set_nonblocking(true)?;
        let is_empty = self.input.fill_buf().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        self.input.get_ref().set_nonblocking(false)?;
        Ok(!is_empty)
    }

    /// Reports a failure to the other side, and returns the error that explains it best.
    fn fail(&mut self, error: Error) -> Error {
        match error {
            Error::Peer(_) => error,
            Error::Link(_) => self.check().err().filter(|found| matches!(found, Error::Peer(_))).unwrap_or(error),
            _ => {
                let began = Instant::now();
                let _ = self.input.get_ref().set_read_timeout(Some(REFUSE_MAX));
                let mut is_open = self.say(&Word::Failed(error.to_string())).is_ok();
                while is_open && began.elapsed() < REFUSE_MAX {
                    is_open = self.read().is_ok();
                }
                error
            }
        }
    }
}

fn block(body: &[u8]) -> Option<Frame<'_>> {
    let (index, rest) = body.split_first_chunk::<8>()?;
    let (sum, data) = rest.split_first_chunk::<SUM_BYTES>()?;
    Some(Frame::Block { index: u64::from_be_bytes(*index), sum: *sum, data })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_counts_as_heard_after_another_thread_has_read_it() {
        let (near, far) = UnixStream::pair().unwrap();
        let heard = run(&near, SILENCE_MAX, |wire| {
            let is_heard = wire.output.lock().unwrap().get_ref().listen().unwrap();
            let ask = |wire: &Wire<'_>| is_heard(wire.output.lock().unwrap().get_ref()).unwrap();
            let before = ask(wire);
            run(&far, SILENCE_MAX, |wire| wire.say(&Word::Done))?;
            wire.hear()?;
            Ok((before, ask(wire)))
        });
        assert_eq!(heard.unwrap(), (false, true));
    }

    #[test]
    fn a_blocked_write_goes_on_only_while_the_peer_is_heard() {
        let (near, mut far) = UnixStream::pair().unwrap();
        near.set_write_timeout(Some(Duration::from_millis(10))).unwrap();
        let bytes = vec![0; 4 << 20];
        far.write_all(&[0; 2_000]).unwrap();
        let mut sink = Sink { stream: near, frames: Arc::default() };
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| sink.write_all(&bytes));
            // Its timeout passes several times.
            std::thread::sleep(Duration::from_millis(50));
            far.read_exact(&mut bytes.clone()).unwrap();
            writer.join().unwrap().unwrap();
        });
        sink.stream.read_exact(&mut [0; 2_000]).unwrap();
        assert_eq!(sink.write_all(&bytes).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert_eq!(sink.write_all(&bytes).unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
