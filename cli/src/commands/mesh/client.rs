//! A minimal blocking HTTP/1.1 client for the node's API on its Unix socket.
//!
//! Each request uses a new connection. Fixed-length bodies, chunked bodies and server-sent events
//! are supported.

use crate::commands::Global;
use crate::error::Error;
use clap::Args;
use engine::process::ProcessId;
use serde::de::DeserializeOwned;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Maximum size of a response body that is read into memory.
const ANSWER_BYTES_MAX: u64 = 256 << 20;
/// Maximum length of a header line or event line.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// Socket read and write timeout. Most requests take milliseconds, but an eviction takes seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Header that closes the connection after one request.
const CLOSE: &str = "connection: close\r\n";

/// Time to wait for the node to come back after it closes an event stream.
const BACK_WITHIN: Duration = Duration::from_secs(30);

/// The `--host` flag, which selects the node to connect to.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct HostFlag {
    /// API socket of the node to connect to [default: this host's node]
    #[arg(long, env = "SHOAL_HOST", hide_env_values = true, value_name = "unix://PATH")]
    pub(crate) host: Option<String>,
}

impl HostFlag {
    /// Returns `true` if the default local node is selected.
    pub(crate) fn is_here(&self) -> bool {
        self.host.is_none()
    }
}

/// A client for one node's API.
#[derive(Debug)]
pub(crate) struct Client {
    socket: PathBuf,
}

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Answer {
    status: u16,
    pub(crate) body: Vec<u8>,
}

/// Returns the state directories selected by `--root`.
pub(crate) fn roots(global: &Global) -> Result<engine::Roots, Error> {
    Ok(engine::Roots::from_option(global.root.as_deref())?)
}

impl Client {
    /// Creates a client for the socket given by `--host`, or for the default socket in the run
    /// directory.
    pub(crate) fn new(global: &Global, at: &HostFlag) -> Result<Self, Error> {
        let socket = match &at.host {
            Some(host) => match host.strip_prefix("unix://") {
                Some(path) => PathBuf::from(path),
                None => return Err(Error::new(format!("{host:?} is not unix:///PATH")).code(2)),
            },
            None => roots(global)?.run.join("node.sock"),
        };
        Ok(Self { socket })
    }

    /// Sends a request and reads the whole response.
    pub(crate) fn send(&self, method: &str, path: &str, body: &[u8]) -> Result<Answer, Error> {
        let mut reader = self.request(method, path, CLOSE, body)?;
        let head = Head::read(&mut reader)?;
        let mut bytes = Vec::new();
        head.body(reader).take(ANSWER_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(Answer { status: head.status, body: bytes })
    }

    /// Sends a GET request and parses the JSON response.
    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        self.send("GET", path, &[])?.json()
    }

    /// Calls `each` for every server-sent event until it returns `false`. If the node restarts,
    /// reconnects and resumes after the last event received.
    pub(crate) fn follow(&self, path: &str, each: impl FnMut(&str, &str) -> Result<bool, Error>) -> Result<(), Error> {
        self.follow_since(path, "", each)
    }

    /// Like [`Client::follow`], but asks the node for the events that come after the event with the
    /// ID `last_id`.
    pub(crate) fn follow_since(
        &self,
        path: &str,
        last_id: &str,
        mut each: impl FnMut(&str, &str) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let mut last_id = last_id.to_owned();
        let mut heard = self.hear(path, &mut last_id, &mut each)?;
        while heard {
            eprintln!("the node closed the connection; reconnecting");
            let deadline = Instant::now() + BACK_WITHIN;
            while self.connect().is_err() {
                if Instant::now() > deadline {
                    return Err(
                        Error::new("the node closed the connection and did not come back").hint("shoal mesh status")
                    );
                }
                std::thread::sleep(Duration::from_millis(100));
            }
            heard = self.hear(path, &mut last_id, &mut each)?;
        }
        Ok(())
    }

    /// Reads events from one connection. Returns `true` if the node closed it.
    fn hear(
        &self,
        path: &str,
        last_id: &mut String,
        each: &mut impl FnMut(&str, &str) -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        let mut headers = CLOSE.to_owned();
        if !last_id.is_empty() {
            headers.push_str(&format!("last-event-id: {last_id}\r\n"));
        }
        let mut reader = self.request("GET", path, &headers, &[])?;
        reader.get_ref().set_read_timeout(None)?;
        let head = Head::read(&mut reader)?;
        if head.status != 200 {
            let mut bytes = Vec::new();
            head.body(reader).take(LINE_BYTES_MAX).read_to_end(&mut bytes)?;
            Answer { status: head.status, body: bytes }.ok()?;
            return Ok(false);
        }
        let mut lines = BufReader::new(head.body(reader));
        let (mut kind, mut data) = (String::new(), String::new());
        loop {
            let mut line = String::new();
            // Treat a read error, such as a truncated chunk, as a closed connection.
            if !matches!((&mut lines).take(LINE_BYTES_MAX).read_line(&mut line), Ok(1..)) {
                return Ok(true);
            }
            let line = line.trim_end_matches(['\r', '\n']);
            if let Some(value) = line.strip_prefix("event: ") {
                value.clone_into(&mut kind);
            } else if let Some(value) = line.strip_prefix("id: ") {
                value.clone_into(last_id);
            } else if let Some(value) = line.strip_prefix("data: ") {
                data.push_str(value);
            } else if line.is_empty() && !data.is_empty() {
                if !each(&kind, &data)? {
                    return Ok(false);
                }
                kind.clear();
                data.clear();
            }
        }
    }

    /// Upgrades a request to `protocol` and returns the read and write halves of the connection.
    pub(crate) fn stream(&self, path: &str, protocol: &str) -> Result<(BufReader<UnixStream>, UnixStream), Error> {
        let headers = format!("connection: upgrade\r\nupgrade: {protocol}\r\n");
        let mut reader = self.request("POST", path, &headers, &[])?;
        let head = Head::read(&mut reader)?;
        if head.status != 101 {
            let mut bytes = Vec::new();
            head.body(reader).take(LINE_BYTES_MAX).read_to_end(&mut bytes)?;
            Answer { status: head.status, body: bytes }.ok()?;
            return Err(Error::new("the node did not upgrade the connection to a stream")
                .hint("the node runs an older version: upgrade it"));
        }
        let writer = reader.get_ref().try_clone()?;
        writer.set_read_timeout(None)?;
        writer.set_write_timeout(None)?;
        Ok((reader, writer))
    }

    /// Returns the process that listens on the socket.
    pub(crate) fn process(&self) -> Result<Option<ProcessId>, Error> {
        let stream = self.connect()?;
        let peer = nix::sys::socket::getsockopt(&stream, nix::sys::socket::sockopt::PeerCredentials)?;
        Ok(ProcessId::of(peer.pid()))
    }

    fn connect(&self) -> Result<UnixStream, Error> {
        node::socket::connect(&self.socket).map_err(|error| {
            let hint = match error.kind() {
                std::io::ErrorKind::PermissionDenied => {
                    "the socket belongs to another user: run this as that user, or use the node's TLS API"
                }
                _ => "start one with `shoal mesh up --detach`",
            };
            Error::new(format!("no node answers on {}: {error}", self.socket.display())).hint(hint)
        })
    }

    /// Sends a request. Each line of `headers` must end with CRLF.
    fn request(&self, method: &str, path: &str, headers: &str, body: &[u8]) -> Result<BufReader<UnixStream>, Error> {
        let mut stream = self.connect()?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let length = body.len();
        let head = format!("{method} {path} HTTP/1.1\r\nhost: node\r\n{headers}content-length: {length}\r\n\r\n");
        stream.write_all(head.as_bytes())?;
        stream.write_all(body)?;
        Ok(BufReader::new(stream))
    }
}

impl Answer {
    /// Returns the HTTP status code.
    pub(crate) fn status(&self) -> u16 {
        self.status
    }

    /// Converts a non-2xx response to an error with the response's `detail` as its message. HTTP
    /// 409 maps to exit code 5.
    pub(crate) fn ok(self) -> Result<Self, Error> {
        if (200..300).contains(&self.status) {
            return Ok(self);
        }
        let problem: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_default();
        let detail = problem["detail"].as_str().unwrap_or("the node gave no reason");
        let error = Error::new(detail);
        Err(if self.status == 409 { error.code(5) } else { error })
    }

    /// Checks the status and parses the body as JSON.
    pub(crate) fn json<T: DeserializeOwned>(self) -> Result<T, Error> {
        let answer = self.ok()?;
        serde_json::from_slice(&answer.body)
            .map_err(|error| Error::new(format!("failed to parse the node's response: {error}")))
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
    fn read(reader: &mut impl BufRead) -> Result<Self, Error> {
        let bad = || Error::new("the node's response is not valid HTTP");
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
pub(crate) fn encode(text: &str) -> String {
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
