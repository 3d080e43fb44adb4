//! A small HTTP and WebSocket client that sends exactly the headers that a test chooses.

use crate::mesh::rig::{PATIENCE, at};
use integration::Host;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The headers that ask for a WebSocket.
pub(crate) const WEBSOCKET: [(&str, &str); 4] = [
    ("connection", "upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "c2l4dGVlbiBieXRlcyA6KQ=="),
];

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// A client of one port on the loopback address of a host.
#[derive(Clone)]
pub(crate) struct Client {
    netns: PathBuf,
    port: u16,
    tls: Option<Arc<rustls::ClientConfig>>,
    headers: BTreeMap<String, String>,
}

impl Client {
    pub(crate) fn plain(host: &Host, port: u16) -> Self {
        let headers = [("host", format!("127.0.0.1:{port}")), ("content-type", "application/json".to_owned())];
        let headers = headers.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        Self { netns: host.netns_path(), port, tls: None, headers }
    }

    pub(crate) fn tls(host: &Host, port: u16, certificate: &Path) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(certificate).unwrap()).unwrap();
        let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        Self { tls: Some(Arc::new(config.with_no_client_auth())), ..Self::plain(host, port) }
    }

    /// Returns a client that also sends these headers. An empty value removes a header.
    pub(crate) fn with(&self, headers: &[(&str, &str)]) -> Self {
        let mut client = self.clone();
        client.headers.extend(headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        client.headers.retain(|_, value| !value.is_empty());
        client
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        &self.headers[name]
    }

    pub(crate) fn get(&self, path: &str) -> Reply {
        self.send("GET", path, "")
    }

    /// Sends a request, and reads the body unless it is a stream.
    pub(crate) fn send(&self, method: &str, path: &str, body: &str) -> Reply {
        let port = self.port;
        let socket = at(&self.netns, move || TcpStream::connect(("127.0.0.1", port))).expect("the server listens");
        socket.set_read_timeout(Some(integration::scaled(PATIENCE))).unwrap();
        socket.set_nodelay(true).unwrap();
        let mut stream: Box<dyn Stream> = match self.tls.clone() {
            Some(config) => {
                let connection = rustls::ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
                Box::new(rustls::StreamOwned::new(connection, socket))
            }
            None => Box::new(socket),
        };
        let headers: String = self.headers.iter().flat_map(|(name, value)| [name, ": ", value, "\r\n"]).collect();
        let request = format!("{method} {path} HTTP/1.1\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).unwrap();
        Reply::read(BufReader::new(stream))
    }

    /// Logs in, and returns a client with the session and the answer to the login.
    pub(crate) fn log_in(&self, login: &Value) -> (Self, Reply) {
        let reply = self.send("POST", "/v1/session", &login.to_string()).expect(201);
        let cookie = reply.header("set-cookie").split(';').next().unwrap();
        let session = reply.json();
        (self.with(&[("cookie", cookie), ("shoal-session", session["proof"].as_str().unwrap())]), reply)
    }

    /// Opens a WebSocket as a browser does, with the proof in the query.
    pub(crate) fn websocket(&self, path: &str) -> Reply {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}session={}", self.header("shoal-session"));
        self.with(&WEBSOCKET).with(&[("shoal-session", "")]).get(&path)
    }
}

/// A response, with its connection.
pub(crate) struct Reply {
    pub(crate) status: u16,
    headers: BTreeMap<String, String>,
    pub(crate) body: String,
    stream: BufReader<Box<dyn Stream>>,
}

impl Reply {
    fn read(mut stream: BufReader<Box<dyn Stream>>) -> Self {
        let mut lines = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty());
        let status = lines.next().expect("a status line").split(' ').nth(1).unwrap().parse().unwrap();
        let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
        let headers: BTreeMap<String, String> = lines.filter_map(header).collect();
        let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body).unwrap();
        Self { status, headers, body: String::from_utf8_lossy(&body).into_owned(), stream }
    }

    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.body);
        self
    }

    /// Returns a header, or an empty string if it is absent.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }

    /// Reads an event stream or a WebSocket until the server ends it.
    #[track_caller]
    pub(crate) fn ends(mut self) {
        let deadline = std::time::Instant::now() + PATIENCE;
        let mut line = Vec::new();
        loop {
            line.clear();
            match self.stream.read_until(b'\n', &mut line) {
                Ok(0) => return,
                // This line starts the last chunk of a body.
                Ok(_) if line == b"0\r\n" && self.status == 200 => return,
                Err(error) if error.kind() != ErrorKind::WouldBlock => return,
                Ok(_) | Err(_) => assert!(std::time::Instant::now() < deadline, "the stream goes on"),
            }
        }
    }

    /// Reads a stream until it has had `text`, and returns all of it.
    #[track_caller]
    pub(crate) fn read_to(&mut self, text: &str) -> String {
        let deadline = std::time::Instant::now() + PATIENCE;
        let mut seen = String::new();
        while !seen.contains(text) {
            let mut block = [0; 4096];
            let count = self.stream.read(&mut block).unwrap_or_default();
            assert!(count > 0 && std::time::Instant::now() < deadline, "expected {text:?} in {seen:?}");
            seen += &String::from_utf8_lossy(&block[..count]);
        }
        seen
    }

    /// Sends bytes on an upgraded connection.
    pub(crate) fn write(&mut self, bytes: &[u8]) {
        self.stream.get_mut().write_all(bytes).unwrap();
    }

    /// Sends a text message.
    pub(crate) fn control(&mut self, message: &Value) {
        self.write_message(1, &message.to_string());
    }

    /// Types a line into a terminal.
    pub(crate) fn enter(&mut self, line: &str) {
        self.write_message(2, &format!("{line}\n"));
    }

    /// Reads a terminal's output until it contains `text`.
    #[track_caller]
    pub(crate) fn shows(&mut self, text: &str) {
        let deadline = std::time::Instant::now() + PATIENCE;
        let mut screen = String::new();
        while !screen.contains(text) {
            let (opcode, message) = self.read_message();
            screen += &message;
            assert!(opcode != 1 && std::time::Instant::now() < deadline, "expected {text:?} in {screen:?}");
        }
    }

    /// Returns the text message that ends a terminal.
    #[track_caller]
    pub(crate) fn outcome(mut self) -> Value {
        let deadline = std::time::Instant::now() + PATIENCE;
        loop {
            if let (1, message) = self.read_message() {
                return serde_json::from_str(&message).unwrap();
            }
            assert!(std::time::Instant::now() < deadline, "the terminal goes on");
        }
    }

    fn write_message(&mut self, opcode: u8, text: &str) {
        let length = u8::try_from(text.len()).ok().filter(|length| *length < 126).expect("a short message");
        // A mask of zeros leaves the text unchanged.
        let frame = [&[0x80 | opcode, 0x80 | length, 0, 0, 0, 0], text.as_bytes()].concat();
        self.write(&frame);
    }

    fn read_message(&mut self) -> (u8, String) {
        let mut take = |count: usize| {
            let mut bytes = vec![0; count];
            self.stream.read_exact(&mut bytes).expect("the WebSocket is open");
            bytes
        };
        let number = |bytes: Vec<u8>| bytes.into_iter().fold(0, |sum, byte| (sum << 8) | usize::from(byte));
        let head = take(2);
        let length = match head[1] {
            126 => number(take(2)),
            127 => number(take(8)),
            length => usize::from(length),
        };
        (head[0] & 0x0f, String::from_utf8_lossy(&take(length)).into_owned())
    }
}
