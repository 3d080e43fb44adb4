//! The protocol between `shoal-backup` and a repository on another node.
//!
//! A message is two frames of [`text::frame`], both of kind 0: a JSON head and a body.
//! The client sends a [`Call`], and the server answers each with a `Result`.
//! The body holds a file or, in the answer to `List`, 36 bytes for each id and size.

use super::{Directory, FILE_BYTES_MAX, Id, Kind, Name, Pulse, Range, Store};
use crate::{Error, ErrorKind};
use kernel::sync::locked;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, PoisonError};
use text::frame;

const VERSION: u32 = 2;
/// Maximum number of connections of one client.
pub const CONNECTIONS_MAX: usize = 4;
const HEAD_BYTES_MAX: u64 = 16 << 10;
/// A body moves in pieces of this size, each of which proves that the other side is alive.
const PIECE_BYTES: usize = 256 << 10;
const LISTED_BYTES: usize = 36;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Call {
    Create,
    List(Kind),
    Read(Name, Option<Range>),
    Write(Name),
    Remove(Name),
}

#[derive(Debug, Serialize, Deserialize)]
struct Head<T> {
    version: u32,
    content: T,
}

fn send(stream: &mut impl Write, content: impl Serialize, body: &[u8], pulse: &dyn Fn()) -> io::Result<()> {
    let head = serde_json::to_vec(&Head { version: VERSION, content })?;
    let mut start = frame::encode(0, &head, usize::MAX).map_err(io::Error::other)?;
    start.extend(frame::head(0, body.len(), usize::MAX).map_err(io::Error::other)?);
    stream.write_all(&start)?;
    body.chunks(PIECE_BYTES).try_for_each(|piece| stream.write_all(piece).map(|()| pulse()))?;
    stream.flush()
}

/// Returns `None` if the stream ends before a message.
fn receive<T: DeserializeOwned>(stream: &mut impl Read, pulse: &dyn Fn()) -> io::Result<Option<(T, Vec<u8>)>> {
    let mut start = frame::Head::default();
    match stream.read_exact(&mut start) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    }
    let head = read_body(stream, start, HEAD_BYTES_MAX, pulse)?;
    let Head::<serde_json::Value> { version, content } = serde_json::from_slice(&head)?;
    if version != VERSION {
        return Err(io::Error::other(format!("the other side speaks version {version}, not {VERSION}")));
    }
    let content = serde_json::from_value(content)?;
    stream.read_exact(&mut start)?;
    Ok(Some((content, read_body(stream, start, FILE_BYTES_MAX, pulse)?)))
}

/// Reads the rest of the frame that begins with `start`.
fn read_body(stream: &mut impl Read, start: frame::Head, max: u64, pulse: &dyn Fn()) -> io::Result<Vec<u8>> {
    let (_, length) = frame::parse(start, usize::try_from(max).unwrap_or(usize::MAX)).map_err(io::Error::other)?;
    let mut bytes = Vec::new();
    while let missing @ 1.. = length - bytes.len() {
        if stream.by_ref().take(missing.min(PIECE_BYTES) as u64).read_to_end(&mut bytes)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        pulse();
    }
    Ok(bytes)
}

/// Serves the repository in `directory` to one connection, until the client closes it.
pub fn serve(directory: &Path, mut stream: impl Read + Write) -> io::Result<()> {
    let store = Directory::new(directory);
    while let Some((call, body)) = receive(&mut stream, &|| ())? {
        let answer = answer(&store, &call, &body);
        send(&mut stream, answer.as_ref().map(drop), answer.as_deref().unwrap_or_default(), &|| ())?;
    }
    Ok(())
}

fn answer(store: &Directory, call: &Call, body: &[u8]) -> Result<Vec<u8>, Error> {
    let nothing = |()| Vec::new();
    match *call {
        Call::Create => store.create().map(nothing),
        Call::List(kind) => {
            Ok(store.list(kind)?.iter().flat_map(|(id, size)| id.0.into_iter().chain(size.to_be_bytes())).collect())
        }
        Call::Read(name, range) => store.read(name, range),
        Call::Write(name) if name.0 != Kind::Config && Id::of(body) != name.1 => {
            Err(Error::new(ErrorKind::Invalid, format!("the content of {name} does not match its name")))
        }
        Call::Write(name) => store.write(name, body).map(nothing),
        Call::Remove(Name(Kind::Config, _)) => Err(Error::new(ErrorKind::Denied, "the configuration is never removed")),
        Call::Remove(name) => store.remove(name).map(nothing),
    }
}

/// The client of [`serve`].
pub struct Socket {
    path: PathBuf,
    pulse: Pulse,
    /// The free places for connections. `None` is a connection that is not open yet.
    idle: Mutex<Vec<Option<UnixStream>>>,
    returned: Condvar,
}

impl std::fmt::Debug for Socket {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Socket").field(&self.path).finish()
    }
}

impl Socket {
    /// Creates a client of the server at `path`. It connects on the first request.
    pub fn new(path: &Path, pulse: Pulse) -> Self {
        let idle = Mutex::new((0..CONNECTIONS_MAX).map(|_| None).collect());
        Self { path: path.to_owned(), pulse, idle, returned: Condvar::new() }
    }

    fn call(&self, call: &Call, body: &[u8]) -> Result<Vec<u8>, Error> {
        let idle = self.returned.wait_while(locked(&self.idle), |idle| idle.is_empty());
        let mut stream = idle.unwrap_or_else(PoisonError::into_inner).pop().flatten();
        // The other side may have closed an idle connection. Every call can be repeated.
        let mut answer = self.exchange(&mut stream, call, body);
        if answer.is_err() {
            answer = self.exchange(&mut stream, call, body);
        }
        locked(&self.idle).push(stream);
        self.returned.notify_one();
        answer.map_err(|error| Error { kind: ErrorKind::Unreachable, ..Error::failed("reach the store", &error) })?
    }

    fn exchange(&self, place: &mut Option<UnixStream>, call: &Call, body: &[u8]) -> io::Result<Result<Vec<u8>, Error>> {
        let mut stream = place.take().map_or_else(|| UnixStream::connect(&self.path), Ok)?;
        send(&mut stream, call, body, &*self.pulse)?;
        let (result, body) = receive::<Result<(), Error>>(&mut stream, &*self.pulse)?
            .ok_or_else(|| io::Error::other("the connection was closed"))?;
        *place = Some(stream);
        Ok(result.map(|()| body))
    }
}

impl Store for Socket {
    fn create(&self) -> Result<(), Error> {
        self.call(&Call::Create, &[]).map(drop)
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u32)>, Error> {
        let entry = |bytes: &[u8]| Some((Id(*bytes.first_chunk()?), u32::from_be_bytes(*bytes.last_chunk()?)));
        Ok(self.call(&Call::List(kind), &[])?.chunks_exact(LISTED_BYTES).filter_map(entry).collect())
    }

    fn read(&self, name: Name, range: Option<Range>) -> Result<Vec<u8>, Error> {
        self.call(&Call::Read(name, range), &[])
    }

    fn write(&self, name: Name, bytes: &[u8]) -> Result<(), Error> {
        self.call(&Call::Write(name), bytes).map(drop)
    }

    fn remove(&self, name: Name) -> Result<(), Error> {
        self.call(&Call::Remove(name), &[]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::net::UnixListener;

    #[test]
    fn a_socket_reaches_a_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("socket");
        let root = scratch.path().join("a/repository");
        let listener = UnixListener::bind(&path).unwrap();
        let served = root.clone();
        std::thread::spawn(move || serve(&served, listener.accept().unwrap().0));
        let store = Socket::new(&path, std::sync::Arc::new(|| ()));
        let pack = Name(Kind::Pack, Id::of(b"hello"));
        assert_eq!(store.list(Kind::Config).unwrap(), []);
        assert_eq!(store.write(pack, b"hello").unwrap_err().kind, ErrorKind::NotFound);
        store.create().unwrap();
        store.write(Name::CONFIG, b"first").unwrap();
        assert_eq!(store.write(Name::CONFIG, b"second").unwrap_err().kind, ErrorKind::Exists);
        assert_eq!(store.write(pack, b"other").unwrap_err().kind, ErrorKind::Invalid);
        store.write(pack, b"hello").unwrap();
        assert_eq!(root.join(pack.to_string()).metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(store.list(Kind::Pack).unwrap(), [(pack.1, 5)]);
        assert_eq!(store.read(pack, Some(Range { offset: 3, length: u32::MAX })).unwrap(), b"lo");
        store.remove(pack).unwrap();
        assert_eq!(store.read(pack, None).unwrap_err().kind, ErrorKind::NotFound);
        assert_eq!(Directory::new(scratch.path()).create().unwrap_err().kind, ErrorKind::Invalid);
    }

    #[test]
    fn hostile_frames_end_the_connection() {
        let frame = |content: serde_json::Value| {
            let mut frame = Vec::new();
            send(&mut frame, content, &[], &|| ()).map(|()| frame).unwrap()
        };
        let escape = frame(serde_json::json!({ "remove": ["key", "../../etc/passwd"] }));
        for bytes in [vec![255; 8], escape, frame("create".into())[..12].to_vec()] {
            assert!(serve(Path::new("/nonexistent"), io::Cursor::new(bytes)).is_err());
        }
    }
}
