//! Reads a whole body before passing it on.

use super::context::{self, Context, Refusal};
use crate::message::{Body, BodyError, Request, Response};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{HeaderMap, StatusCode};
use http_body::Frame;
use kernel::sync::locked;
use routes::middleware::Buffering;
use serve::limiter::Party;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncSeekExt, AsyncWriteExt, ReadBuf};

/// The default size from which a body goes to a file, as in Traefik.
const MEMORY_BYTES: u64 = 1 << 20;
/// The largest body if the route sets no limit. An endless body must not fill the disk.
const BODY_BYTES_MAX: u64 = 4 << 30;
/// The most bytes in all files of this process. Many bodies at once must not fill the disk either.
const FILES_BYTES_MAX: u64 = 8 << 30;
/// The most bytes in all bodies that stay wholly in memory. Anybody can send such bodies.
const COPIES_BYTES_MAX: u64 = 256 << 20;
/// The part of [`COPIES`] that one client may hold, unless the route allows a larger body.
/// A client that stalls its uploads must leave memory for the others.
const CLIENT_BYTES_MAX: u64 = 32 << 20;
/// The size of one read from the file.
const READ_BYTES: usize = 64 << 10;

/// The bytes in all files of this process.
static FILES: Budget = Budget { used: AtomicU64::new(0), max: FILES_BYTES_MAX };
/// The bytes that [`copy_request`] holds in this process.
static COPIES: Budget = Budget { used: AtomicU64::new(0), max: COPIES_BYTES_MAX };
/// The bytes of all other bodies in memory. Beyond it, bodies go to files early.
static STARTS: Budget = Budget { used: AtomicU64::new(0), max: COPIES_BYTES_MAX };
/// The bytes of each client or party that has any.
static HOLDERS: Mutex<BTreeMap<Holder, u64>> = Mutex::new(BTreeMap::new());

/// Reads the request's body.
pub(super) async fn request(settings: &Buffering, request: &mut Request, context: &Context<'_>) -> Result<(), Refusal> {
    read_request(settings.max_request_bytes, Memory::start(settings.memory_request_bytes), request, context)
        .await
        .map(drop)
}

/// Reads a request's body of at most `max` bytes into memory, and returns a copy without trailers.
pub(super) async fn copy_request(max: u64, request: &mut Request, context: &Context<'_>) -> Result<Body, Refusal> {
    let copy = read_request(Some(max), Memory::Whole(context.origin.address), request, context).await?;
    Ok(if copy.is_empty() { Body::Empty } else { Body::Full(copy) })
}

/// Returns the part of the body that is in memory.
async fn read_request(
    max: Option<u64>,
    memory: Memory,
    request: &mut Request,
    context: &Context<'_>,
) -> Result<Bytes, Refusal> {
    if request.upgrade.is_some() {
        return Ok(Bytes::new());
    }
    let max = max.filter(|&max| max > 0).into_iter().chain(context.limits.body_bytes).min();
    let bounds = Bounds::new(max, memory, context);
    let start =
        buffer(&mut request.head.headers, &mut request.body, bounds).await.map_err(|failure| match failure {
            Failure::Body(BodyError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            Failure::Body(BodyError::TimedOut) => StatusCode::REQUEST_TIMEOUT,
            Failure::Body(_) => StatusCode::BAD_REQUEST,
            Failure::File => StatusCode::INTERNAL_SERVER_ERROR,
            Failure::Full => StatusCode::SERVICE_UNAVAILABLE,
        })?;
    request.head.headers.remove(EXPECT);
    Ok(start)
}

/// Reads the response's body. If that fails, an error takes the place of the response.
pub(super) async fn response(settings: &Buffering, response: &mut Response, context: &Context<'_>) {
    if context::must_pass_unchanged(response) {
        return;
    }
    let bounds = Bounds::new(
        settings.max_response_bytes.filter(|&max| max > 0),
        Memory::start(settings.memory_response_bytes),
        context,
    );
    let Err(failure) = buffer(&mut response.head.headers, &mut response.body, bounds).await else { return };
    let error = Response::status(match failure {
        Failure::Body(BodyError::TooLarge) | Failure::File => StatusCode::INTERNAL_SERVER_ERROR,
        Failure::Body(BodyError::TimedOut) => StatusCode::GATEWAY_TIMEOUT,
        Failure::Body(_) => StatusCode::BAD_GATEWAY,
        Failure::Full => StatusCode::SERVICE_UNAVAILABLE,
    });
    (response.head, response.body) = (error.head, error.body);
}

/// The part of a body that stays in memory.
#[derive(Clone, Copy)]
enum Memory {
    /// At most this many bytes. The rest goes to a file.
    Start(u64),
    /// All of it, charged to [`COPIES`] and to this client.
    Whole(IpAddr),
}

impl Memory {
    fn start(bytes: Option<u64>) -> Self {
        Self::Start(bytes.filter(|&bytes| bytes > 0).unwrap_or(MEMORY_BYTES))
    }
}

struct Bounds {
    /// A party may take half of [`FILES`] and of [`COPIES`].
    party: Option<Party>,
    max: u64,
    memory: Memory,
    idle: Duration,
}

impl Bounds {
    fn new(max: Option<u64>, memory: Memory, context: &Context<'_>) -> Self {
        Self {
            party: context.party.cloned(),
            max: max.unwrap_or(BODY_BYTES_MAX),
            memory,
            idle: context.limits.idle_ms.map_or(Duration::MAX, Duration::from_millis),
        }
    }
}

enum Failure {
    Body(BodyError),
    File,
    /// A [`Budget`], or the client's part of it, is used up.
    Full,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        tracing::warn!("failed to buffer a body in {}: {error}", std::env::temp_dir().display());
        Self::File
    }
}

/// Replaces `body` with a stored copy. Returns the part of it that is in memory.
async fn buffer(headers: &mut HeaderMap, body: &mut Body, bounds: Bounds) -> Result<Bytes, Failure> {
    if context::known_length(headers, body).is_some_and(|length| length > bounds.max) {
        return Err(Failure::Body(BodyError::TooLarge));
    }
    match body {
        Body::Empty => return Ok(Bytes::new()),
        Body::Full(bytes) => return Ok(bytes.clone()),
        Body::Stream(_) => {}
    }
    let share = |holder: fn(Party) -> Holder| bounds.party.clone().map(holder).map(HolderShare::new);
    let mut stored = Stored { party: share(Holder::Files), ..Stored::default() };
    let mut length = 0;
    let budget = if matches!(bounds.memory, Memory::Start(_)) { &STARTS } else { &COPIES };
    let mut memory = Held { bytes: Vec::new(), share: Share::of(budget), client: None, party: share(Holder::Copies) };
    let stalled = |_| Failure::Body(BodyError::TimedOut);
    while let Some(frame) = tokio::time::timeout(bounds.idle, body.frame()).await.map_err(stalled)? {
        match frame.map_err(Failure::Body)?.into_data() {
            Ok(data) => {
                length += data.len() as u64;
                if length > bounds.max {
                    return Err(Failure::Body(BodyError::TooLarge));
                }
                match bounds.memory {
                    Memory::Start(max)
                        if length > max || stored.file.is_some() || memory.share.grow(data.len() as u64).is_err() =>
                    {
                        stored.append(&data).await?
                    }
                    Memory::Start(_) => memory.bytes.extend_from_slice(&data),
                    Memory::Whole(client) => {
                        let own = memory.client.get_or_insert_with(|| HolderShare::of(client));
                        own.grow(data.len() as u64, CLIENT_BYTES_MAX.max(bounds.max))?;
                        memory
                            .party
                            .as_mut()
                            .map_or(Ok(()), |own| own.grow(data.len() as u64, COPIES_BYTES_MAX / 2))?;
                        memory.share.grow(data.len() as u64)?;
                        memory.bytes.extend_from_slice(&data);
                    }
                }
            }
            Err(frame) => stored.trailers = frame.into_trailers().ok(),
        }
    }
    // HTTP/1.1 can send trailers only without a length.
    if stored.trailers.is_none() {
        headers.insert(CONTENT_LENGTH, length.into());
    }
    let memory = Bytes::from_owner(memory);
    stored.memory = memory.clone();
    *body = stored.into_body().await?;
    Ok(memory)
}

/// A number of bytes that all requests of this process share.
struct Budget {
    used: AtomicU64,
    max: u64,
}

/// One body's part of a budget. It is given back on drop.
struct Share {
    budget: &'static Budget,
    bytes: u64,
}

impl Share {
    fn of(budget: &'static Budget) -> Self {
        Self { budget, bytes: 0 }
    }

    fn grow(&mut self, bytes: u64) -> Result<(), Failure> {
        // Bytes beyond the limit count too, until the caller drops the failed body.
        self.bytes += bytes;
        let total = self.budget.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if total > self.budget.max { Err(Failure::Full) } else { Ok(()) }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// One body's part of an entry in [`HOLDERS`]. It is given back on drop.
struct HolderShare {
    holder: Holder,
    bytes: u64,
}

/// The owner of an entry in [`HOLDERS`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    /// A client's bytes in [`COPIES`].
    Client(IpAddr),
    /// A party's bytes in [`COPIES`].
    Copies(Party),
    /// A party's bytes in [`FILES`].
    Files(Party),
}

impl HolderShare {
    fn new(holder: Holder) -> Self {
        Self { holder, bytes: 0 }
    }

    /// A host can use any IPv6 address in its /64, so these count as one client.
    fn of(address: IpAddr) -> Self {
        Self::new(Holder::Client(match address {
            IpAddr::V4(_) => address,
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        }))
    }

    fn grow(&mut self, bytes: u64, max: u64) -> Result<(), Failure> {
        let mut holders = locked(&HOLDERS);
        let total = holders.get(&self.holder).unwrap_or(&0) + bytes;
        if total > max {
            return Err(Failure::Full);
        }
        holders.insert(self.holder.clone(), total);
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for HolderShare {
    fn drop(&mut self) {
        let mut holders = locked(&HOLDERS);
        if let Some(rest) = holders.remove(&self.holder).map(|total| total - self.bytes).filter(|rest| *rest > 0) {
            holders.insert(self.holder.clone(), rest);
        }
    }
}

/// Bytes in memory. They keep their shares until the last reference to them is dropped.
struct Held {
    bytes: Vec<u8>,
    share: Share,
    party: Option<HolderShare>,
    client: Option<HolderShare>,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A body whose start is in memory and whose rest is in a file without a name.
struct Stored {
    memory: Bytes,
    file: Option<File>,
    share: Share,
    party: Option<HolderShare>,
    trailers: Option<HeaderMap>,
}

impl Default for Stored {
    fn default() -> Self {
        Self { memory: Bytes::new(), file: None, share: Share::of(&FILES), party: None, trailers: None }
    }
}

impl Stored {
    async fn append(&mut self, data: &[u8]) -> Result<(), Failure> {
        self.party.as_mut().map_or(Ok(()), |own| own.grow(data.len() as u64, FILES_BYTES_MAX / 2))?;
        self.share.grow(data.len() as u64)?;
        let file = match self.file.take() {
            Some(file) => file,
            None => temporary_file().await?,
        };
        Ok(self.file.insert(file).write_all(data).await?)
    }

    async fn into_body(mut self) -> io::Result<Body> {
        match &mut self.file {
            None if self.trailers.is_none() && self.memory.is_empty() => return Ok(Body::Empty),
            None if self.trailers.is_none() => return Ok(Body::Full(self.memory)),
            None => {}
            Some(file) => {
                file.flush().await?;
                file.rewind().await?;
            }
        }
        Ok(Body::stream(self))
    }
}

impl http_body::Body for Stored {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let stored = self.get_mut();
        if !stored.memory.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut stored.memory)))));
        }
        if let Some(file) = &mut stored.file {
            let mut space = Vec::with_capacity(READ_BYTES);
            let mut read = ReadBuf::uninit(space.spare_capacity_mut());
            ready!(Pin::new(file).poll_read(cx, &mut read))?;
            if !read.filled().is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(read.filled())))));
            }
            (stored.file, stored.share) = (None, Share::of(&FILES));
        }
        Poll::Ready(stored.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
    }
}

async fn temporary_file() -> io::Result<File> {
    let create = |dir: std::path::PathBuf| {
        use std::os::unix::fs::OpenOptionsExt;
        let path = dir.join(format!("shoal-edge-{:032x}", rand::random::<u128>()));
        let file = std::fs::File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        std::fs::remove_file(&path).map(|()| File::from_std(file))
    };
    // One blocking task, so that a request that is dropped in between leaves no file behind.
    let task = tokio::task::spawn_blocking(move || match create(std::env::temp_dir()) {
        // `TMPDIR` may be private to root.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => create("/tmp".into()),
        created => created,
    });
    task.await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_party_gets_half_of_the_files() {
        let share = |name: &str| HolderShare::new(Holder::Files(Party::Project(name.to_owned())));
        let mut held = share("a");
        assert!(held.grow(FILES_BYTES_MAX / 2, FILES_BYTES_MAX).is_ok() && share("b").grow(1, 1).is_ok());
        let mut next = Stored { party: Some(share("a")), ..Stored::default() };
        assert!(matches!(next.append(b"a").await, Err(Failure::Full)));
    }

    #[tokio::test]
    async fn all_files_share_one_budget() {
        let mut others = Share::of(&FILES);
        let mut first = Stored::default();
        assert!(others.grow(FILES_BYTES_MAX - 1).is_ok() && first.append(b"a").await.is_ok());
        assert!(matches!(Stored::default().append(b"a").await, Err(Failure::Full)));
        drop(first);
        assert!(Stored::default().append(b"a").await.is_ok());
    }
}
