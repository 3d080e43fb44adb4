//! The remote command protocol, version 1.
//!
//! The server first sends [`GREETING`]. After that, both sides send frames: one byte of kind, four
//! bytes of length (big-endian) and a body. The client's first frame is the [`Request`].

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use text::frame;

/// The first bytes from the server: the protocol's name and version.
pub const GREETING: &str = crate::remote::UPGRADE;
/// The hidden command that serves the protocol on stdin and stdout.
pub const SERVE_COMMAND: &str = "__serve-remote";
/// Maximum body size of a frame other than the request.
pub const BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a file in a request. The largest is a backup, and a node accepts none above it.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Maximum size of a request: the largest file in base64, and some more.
const REQUEST_BYTES_MAX: usize = 96 << 20;
/// Number of [`Kind::Stdin`] frames that may be unacknowledged. The server buffers them, so it can
/// receive signals and notice a lost connection while the command does not read its input.
pub const STDIN_WINDOW: usize = 64;
/// Time after which a server that has nothing to send sends [`Kind::Ping`].
pub const PING_AFTER: Duration = Duration::from_secs(15);

/// Variables that change the behaviour of `shoal` itself. The server puts those that the request
/// has into the command's real environment.
pub const SETTINGS: [&str; 8] = [
    "COMPOSE_ANSI",
    "COMPOSE_PARALLEL_LIMIT",
    "COMPOSE_PROGRESS",
    "DOCKER_DEFAULT_PLATFORM",
    "NO_COLOR",
    "SHOAL_LOG",
    "TERM",
    REGISTRY_CREDENTIALS,
];
/// The only one of the [`SETTINGS`] that is secret.
pub const REGISTRY_CREDENTIALS: &str = "SHOAL_REGISTRY_CREDS";

/// The kind of a frame. The client sends the first five, and the server the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The [`Request`] as JSON.
    Request = 0,
    /// Input of the command. An empty body ends the input.
    Stdin = 1,
    /// The terminal's rows and columns, two big-endian bytes each.
    Resize = 2,
    /// A signal's name, such as `SIGINT`.
    Signal = 3,
    /// The client's stdout is closed, so the command's stdout is closed too.
    StdoutClosed = 4,
    Stdout = 5,
    Stderr = 6,
    /// Output on the command's terminal.
    Terminal = 7,
    /// Acknowledges one [`Self::Stdin`] frame.
    Acknowledge = 8,
    /// The content of the file of `--cidfile` or `--digestfile`.
    IdFile = 9,
    /// Has no effect. It lets both sides notice a dead connection.
    Ping = 10,
    /// The command's exit code, one byte. This is the last frame.
    Exit = 11,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        use Kind::*;
        [Request, Stdin, Resize, Signal, StdoutClosed, Stdout, Stderr, Terminal, Acknowledge, IdFile, Ping, Exit]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// A command, with everything that it may know about the client.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(missing_debug_implementations, reason = "it may contain secrets")]
pub struct Request {
    /// The arguments, without the program name.
    pub arguments: Vec<String>,
    /// The value of `--root`, a directory on the server.
    pub root: Option<PathBuf>,
    /// The client's current directory.
    pub directory: PathBuf,
    pub variables: BTreeMap<String, String>,
    /// Files, by the path with which the command opens them.
    pub files: BTreeMap<PathBuf, SentFile>,
    /// The path of a large file that arrives as the command's stdin.
    pub streamed: Option<PathBuf>,
    /// Registry logins, as the `auths` object of docker's `config.json`.
    pub logins: serde_json::Map<String, serde_json::Value>,
    /// True if the client waits for [`Kind::IdFile`].
    pub id_file: bool,
    pub terminal: Terminal,
}

/// The standard streams that are terminals on the client, and the terminal's size.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Terminal {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// Rows and columns.
    pub size: (u16, u16),
}

impl Terminal {
    /// Returns true if the server's terminal translates line ends. Otherwise the client's does.
    pub fn is_translated_by_server(self) -> bool {
        self.stdin && self.stdout
    }
}

/// The result of reading a file on the client.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_debug_implementations, reason = "it may contain secrets")]
pub enum SentFile {
    Base64(String),
    /// The `errno` of a failed read.
    Errno(i32),
}

impl SentFile {
    /// Reads a file for sending, or records why it cannot be read.
    pub fn read(source: io::Result<impl Read>) -> Self {
        let mut bytes = Vec::new();
        match source.and_then(|source| source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
            Ok(count) if count as u64 > FILE_BYTES_MAX => Self::Errno(nix::Error::EFBIG as i32),
            Ok(_) => Self::Base64(BASE64.encode(bytes)),
            Err(error) => Self::Errno(error.raw_os_error().unwrap_or(nix::Error::EIO as i32)),
        }
    }

    /// Returns the bytes, or the error that the client got.
    pub fn content(&self) -> io::Result<Vec<u8>> {
        match self {
            Self::Base64(text) => BASE64.decode(text).map_err(io::Error::other),
            Self::Errno(number) => Err(io::Error::from_raw_os_error(*number)),
        }
    }
}

impl Request {
    /// Reads a file of this host into the request, unless it is there already, and returns it.
    pub fn add_file(&mut self, path: &Path) -> &SentFile {
        self.files.entry(path.to_owned()).or_insert_with(|| SentFile::read(std::fs::File::open(path)))
    }

    /// Copies a variable of this process into the request, if it is set.
    pub fn add_variable(&mut self, name: &str) {
        self.variables.extend(std::env::var(name).ok().map(|value| (name.to_owned(), value)));
    }
}

/// Writes one frame.
pub fn write(out: &mut impl Write, kind: Kind, body: &[u8]) -> io::Result<()> {
    let bytes = frame::encode(kind as u8, body, REQUEST_BYTES_MAX);
    out.write_all(&bytes.map_err(|_| io::Error::other("the files of the command are too large"))?)
}

/// Reads the client's first frame and returns its JSON.
pub fn read_request(input: &mut impl Read) -> io::Result<Vec<u8>> {
    match read_at_most(input, REQUEST_BYTES_MAX)? {
        (Kind::Request, body) => Ok(body),
        _ => Err(invalid()),
    }
}

/// Reads one frame other than the request.
pub fn read(input: &mut impl Read) -> io::Result<(Kind, Vec<u8>)> {
    read_at_most(input, BODY_BYTES_MAX)
}

fn read_at_most(input: &mut impl Read, limit: usize) -> io::Result<(Kind, Vec<u8>)> {
    let mut head = frame::Head::default();
    input.read_exact(&mut head)?;
    let (kind, length) = frame::parse(head, limit).map_err(|_| invalid())?;
    let kind = Kind::from_byte(kind).ok_or_else(invalid)?;
    let mut body = vec![0; length];
    input.read_exact(&mut body)?;
    Ok((kind, body))
}

/// Returns the error for a frame that the protocol does not allow.
pub fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the other side sent an invalid frame")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_and_bad_ones_are_refused() {
        let mut bytes = Vec::new();
        write(&mut bytes, Kind::Stderr, b"hi").unwrap();
        assert_eq!(bytes, b"\x06\0\0\0\x02hi");
        assert_eq!(read(&mut &bytes[..]).unwrap(), (Kind::Stderr, b"hi".to_vec()));
        assert!(read_request(&mut &bytes[..]).is_err());
        for bad in [&bytes[..6], b"\x63\0\0\0\0", b"\x05\xff\xff\xff\xff"] {
            assert!(read(&mut &bad[..]).is_err(), "{bad:?}");
        }
    }
}
