//! A minimal blocking HTTP/1.1 client for the node's API on its Unix socket.
//!
//! Each request uses a new connection. Fixed-length bodies, chunked bodies and server-sent events
//! are supported.

use serde::de::DeserializeOwned;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum size of a response body that is read into memory.
const ANSWER_BYTES_MAX: u64 = 256 << 20;
/// Maximum length of a header line or event line.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// Socket read and write timeout. Most requests take milliseconds, but an eviction takes seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Header that closes the connection after one request.
const CLOSE: &str = "connection: close\r\n";

/// A failed request to the node.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The socket does not exist, refuses connections or belongs to another user.
    #[error("no node answers on {}: {source}", socket.display())]
    Connect { socket: PathBuf, source: std::io::Error },
    /// The node answered with an error status. `detail` is its message.
    #[error("{detail}")]
    Refused { status: u16, detail: String },
    /// The connection failed or timed out during the request.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The status line or a header is malformed.
    #[error("the node's response is not valid HTTP")]
    NotHttp,
    /// The body is not the expected JSON document.
    #[error("failed to parse the node's response: {0}")]
    Json(#[source] serde_json::Error),
    /// The node answered a request for a stream with an ordinary response.
    #[error("the node did not upgrade the connection to a stream")]
    NotUpgraded,
}

/// A client for one node's API.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
    timeout: Duration,
}

/// An HTTP response.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub body: Vec<u8>,
}

/// A stream of server-sent events. It ends when the connection closes.
#[derive(Debug)]
pub struct Events {
    lines: BufReader<Body<BufReader<UnixStream>>>,
    /// The id of the last event received, from which a new stream can resume.
    pub last_id: String,
}

/// A server-sent event.
#[derive(Debug)]
pub struct Event {
    /// The event's name, such as `row`.
    pub kind: String,
    /// The event's JSON text.
    pub data: String,
}

impl Client {
    /// Creates a client for the node that listens on `socket`.
    pub fn new(socket: PathBuf) -> Self {
        Self { socket, timeout: TIMEOUT }
    }

    /// Creates a client for the node that runs with the given state directories.
    pub fn local(roots: &engine::Roots) -> Self {
        Self::new(roots.run.join("node.sock"))
    }

    /// Sets the time after which a read or write on the socket fails.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends a request and reads the whole response.
    pub fn send(&self, method: &str, path: &str, body: &[u8]) -> Result<Answer, ClientError> {
        let mut reader = self.request(method, path, CLOSE, body)?;
        Answer::read(&Head::read(&mut reader)?, reader)
    }

    /// Tells the mesh that a volume was removed from this host. Services that used the volume are
    /// then no longer tied to this host and start with a new, empty volume.
    pub fn forget_volume(&self, name: &str) -> Result<(), ClientError> {
        self.send("DELETE", &format!("/v1/volume-homes/{}?node=self", encode(name)), &[])?.ok().map(drop)
    }

    /// Sends a GET request and parses the JSON response.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.send("GET", path, &[])?.json()
    }

    /// Sends a GET request, and returns the status code and a reader for a body of any size.
    pub fn download(&self, path: &str) -> Result<(u16, impl Read + Send + use<>), ClientError> {
        let mut reader = self.request("GET", path, CLOSE, &[])?;
        let head = Head::read(&mut reader)?;
        Ok((head.status, head.body(reader)))
    }

    /// Opens a stream of server-sent events. Unless `last_id` is empty, the stream begins after the
    /// event with that id.
    pub fn events(&self, path: &str, last_id: &str) -> Result<Events, ClientError> {
        let mut headers = CLOSE.to_owned();
        if !last_id.is_empty() {
            headers.push_str(&format!("last-event-id: {last_id}\r\n"));
        }
        let mut reader = self.request("GET", path, &headers, &[])?;
        let head = Head::read(&mut reader)?;
        if head.status != 200 {
            return Err(Answer::read(&head, reader)?.refusal());
        }
        reader.get_ref().set_read_timeout(None)?;
        Ok(Events { lines: BufReader::new(head.body(reader)), last_id: last_id.to_owned() })
    }

    /// Upgrades a request to `protocol` and returns the read and write halves of the connection.
    pub fn stream(&self, path: &str, protocol: &str) -> Result<(BufReader<UnixStream>, UnixStream), ClientError> {
        let headers = format!("connection: upgrade\r\nupgrade: {protocol}\r\n");
        let mut reader = self.request("POST", path, &headers, &[])?;
        let head = Head::read(&mut reader)?;
        if head.status != 101 {
            Answer::read(&head, reader)?.ok()?;
            return Err(ClientError::NotUpgraded);
        }
        let writer = reader.get_ref().try_clone()?;
        writer.set_read_timeout(None)?;
        writer.set_write_timeout(None)?;
        Ok((reader, writer))
    }

    /// Returns true if the node's socket exists. A node that was killed leaves it behind.
    pub fn has_socket(&self) -> bool {
        self.socket.exists()
    }

    /// Opens a connection to the node without sending anything.
    pub fn connect(&self) -> Result<UnixStream, ClientError> {
        client::socket::connect(&self.socket)
            .map_err(|source| ClientError::Connect { socket: self.socket.clone(), source })
    }

    /// Sends a request. Each line of `headers` must end with CRLF.
    fn request(
        &self,
        method: &str,
        path: &str,
        headers: &str,
        body: &[u8],
    ) -> Result<BufReader<UnixStream>, ClientError> {
        let mut stream = self.connect()?;
        stream.set_read_timeout(Some(self.timeout))?;
        stream.set_write_timeout(Some(self.timeout))?;
        let length = body.len();
        let head = format!("{method} {path} HTTP/1.1\r\nhost: node\r\n{headers}content-length: {length}\r\n\r\n");
        stream.write_all(head.as_bytes())?;
        stream.write_all(body)?;
        Ok(BufReader::new(stream))
    }
}

impl Answer {
    /// Converts a response whose status is not 2xx to an error.
    pub fn ok(self) -> Result<Self, ClientError> {
        if (200..300).contains(&self.status) { Ok(self) } else { Err(self.refusal()) }
    }

    /// Checks the status and parses the body as JSON.
    pub fn json<T: DeserializeOwned>(self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.ok()?.body).map_err(ClientError::Json)
    }

    fn read(head: &Head, reader: impl BufRead) -> Result<Self, ClientError> {
        let mut body = Vec::new();
        head.body(reader).take(ANSWER_BYTES_MAX).read_to_end(&mut body)?;
        Ok(Self { status: head.status, body })
    }

    fn refusal(&self) -> ClientError {
        let problem: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_default();
        let detail = problem["detail"].as_str().unwrap_or("the node gave no reason").to_owned();
        ClientError::Refused { status: self.status, detail }
    }
}

impl Iterator for Events {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        let (mut kind, mut data) = (String::new(), String::new());
        loop {
            let mut line = String::new();
            // Treat a read error, such as a truncated chunk, as a closed connection.
            if !matches!((&mut self.lines).take(LINE_BYTES_MAX).read_line(&mut line), Ok(1..)) {
                return None;
            }
            let line = line.trim_end_matches(['\r', '\n']);
            if let Some(value) = line.strip_prefix("event: ") {
                value.clone_into(&mut kind);
            } else if let Some(value) = line.strip_prefix("id: ") {
                value.clone_into(&mut self.last_id);
            } else if let Some(value) = line.strip_prefix("data: ") {
                data.push_str(value);
            } else if line.is_empty() && !data.is_empty() {
                return Some(Event { kind, data });
            }
        }
    }
}

/// The status code and framing headers of a response.
#[derive(Debug)]
struct Head {
    status: u16,
    length: Option<u64>,
    chunked: bool,
}

impl Head {
    fn read(reader: &mut impl BufRead) -> Result<Self, ClientError> {
        let bad = || ClientError::NotHttp;
        let mut line = String::new();
        reader.take(LINE_BYTES_MAX).read_line(&mut line)?;
        let status = line.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or_else(bad)?;
        let mut head = Self { status, length: None, chunked: false };
        loop {
            let mut line = String::new();
            if reader.take(LINE_BYTES_MAX).read_line(&mut line)? == 0 {
                return Err(bad());
            }
            let line = line.trim();
            if line.is_empty() {
                return Ok(head);
            }
            let (name, value) = line.split_once(':').ok_or_else(bad)?;
            match name.to_ascii_lowercase().as_str() {
                "content-length" => head.length = Some(value.trim().parse().map_err(|_| bad())?),
                "transfer-encoding" => head.chunked = value.trim().eq_ignore_ascii_case("chunked"),
                _ => {}
            }
        }
    }

    fn body<R: BufRead>(&self, reader: R) -> Body<R> {
        let left = if self.chunked { 0 } else { self.length.unwrap_or(u64::MAX) };
        Body { reader, chunked: self.chunked, left, ended: false }
    }
}

/// A reader for a response body that decodes chunked transfer encoding.
#[derive(Debug)]
struct Body<R> {
    reader: R,
    chunked: bool,
    left: u64,
    ended: bool,
}

impl<R: BufRead> Read for Body<R> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        if self.left == 0 && self.chunked && !self.ended {
            let mut line = String::new();
            (&mut self.reader).take(64).read_line(&mut line)?;
            if line.trim().is_empty() {
                // Skip the CRLF that follows the previous chunk.
                line.clear();
                (&mut self.reader).take(64).read_line(&mut line)?;
            }
            let bad = |_| std::io::Error::new(std::io::ErrorKind::InvalidData, "invalid HTTP chunk size");
            self.left = u64::from_str_radix(line.trim().split(';').next().unwrap_or(""), 16).map_err(bad)?;
            self.ended = self.left == 0;
        }
        if self.left == 0 {
            return Ok(0);
        }
        let most = usize::try_from(self.left).unwrap_or(usize::MAX).min(out.len());
        let count = self.reader.read(&mut out[..most])?;
        self.left -= count as u64;
        Ok(count)
    }
}

/// Percent-encodes text for a URL path or query. `/` is left unchanged.
pub fn encode(text: &str) -> String {
    let mut out = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~/".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_chunked_and_fixed_length_bodies() {
        let mut text =
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n".as_bytes();
        let head = Head::read(&mut text).unwrap();
        let mut body = String::new();
        head.body(text).read_to_string(&mut body).unwrap();
        assert_eq!(body, "abcde");
        let mut text = "HTTP/1.1 404 Not Found\r\ncontent-length: 2\r\n\r\nokmore".as_bytes();
        let head = Head::read(&mut text).unwrap();
        let mut body = String::new();
        head.body(text).read_to_string(&mut body).unwrap();
        assert_eq!((head.status, body.as_str()), (404, "ok"));
    }

    #[test]
    fn paths_are_encoded() {
        assert_eq!(encode("a b/ü"), "a%20b/%C3%BC");
    }
}
