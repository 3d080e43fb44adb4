//! The wire format between a client that runs a process in an instance and the instance's node.
//!
//! The stream consists of the frames of [`text::frame`].

use serde::{Deserialize, Serialize};
use text::frame;
use thiserror::Error;

/// The protocol name in the HTTP `Upgrade` header of the node API.
pub const UPGRADE: &str = "shoal-exec/1";
/// Maximum size of a frame's body. Sized for long command lines; other data is sent in smaller
/// chunks.
pub const FRAME_BYTES_MAX: usize = 256 * 1024;

/// A request to run a process in an instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The instance id.
    pub instance: String,
    /// Program and arguments.
    pub args: Vec<String>,
    /// Environment variables, as `KEY=VALUE`.
    #[serde(default)]
    pub env: Vec<String>,
    /// The working directory. If empty, the container's working directory is used.
    #[serde(default)]
    pub workdir: String,
    /// The user to run as. If empty, the container's user is used.
    #[serde(default)]
    pub user: String,
    /// Allocate a terminal.
    #[serde(default)]
    pub tty: bool,
    /// Forward the client's stdin to the process.
    #[serde(default)]
    pub interactive: bool,
    /// Grant all capabilities.
    #[serde(default)]
    pub privileged: bool,
    /// Rows and columns of the terminal.
    #[serde(default)]
    pub size: Option<(u16, u16)>,
    /// The party whose share the session uses. The node that admits a member sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub party: Option<String>,
}

/// One message on an exec stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The request. Always the first frame.
    Request(ExecRequest),
    /// Data for the process's stdin. An empty body means end of input.
    Input(Vec<u8>),
    /// The terminal was resized to these rows and columns.
    Size(u16, u16),
    /// Data from the process's stdout or terminal.
    Output(Vec<u8>),
    /// Data from the process's stderr.
    Errors(Vec<u8>),
    /// The process exited with this code.
    End(i32),
    /// The process could not be started, for this reason.
    Failed(String),
}

impl Frame {
    /// Returns the frame's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (kind, body) = match self {
            Self::Request(request) => (0, serde_json::to_vec(request).expect("the value serializes to JSON")),
            Self::Input(bytes) => (1, bytes.clone()),
            Self::Size(rows, columns) => (2, [rows.to_be_bytes(), columns.to_be_bytes()].concat()),
            Self::Output(bytes) => (3, bytes.clone()),
            Self::Errors(bytes) => (4, bytes.clone()),
            Self::End(code) => (5, code.to_be_bytes().to_vec()),
            Self::Failed(reason) => (6, reason.clone().into_bytes()),
        };
        frame::encode(kind, &body, usize::MAX).expect("a frame body is smaller than 4 GiB")
    }

    fn decode(kind: u8, body: &[u8]) -> Result<Self, FrameError> {
        let bad = || FrameError::Unknown { kind, bytes: body.len() };
        Ok(match kind {
            0 => Self::Request(serde_json::from_slice(body).map_err(|source| FrameError::Request { source })?),
            1 => Self::Input(body.to_vec()),
            2 => {
                let [a, b, c, d] = body.try_into().map_err(|_| bad())?;
                Self::Size(u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]))
            }
            3 => Self::Output(body.to_vec()),
            4 => Self::Errors(body.to_vec()),
            5 => Self::End(i32::from_be_bytes(body.try_into().map_err(|_| bad())?)),
            6 => Self::Failed(String::from_utf8_lossy(body).into_owned()),
            _ => return Err(bad()),
        })
    }
}

/// An error from decoding a frame.
#[derive(Debug, Error)]
pub enum FrameError {
    /// The length in the header exceeds [`FRAME_BYTES_MAX`].
    #[error(transparent)]
    TooLong(#[from] frame::TooLong),
    /// The frame's kind is unknown, or its length is wrong for that kind.
    #[error("invalid frame of kind {kind} with {bytes} bytes")]
    Unknown {
        kind: u8,
        /// Number of bytes in the body.
        bytes: usize,
    },
    /// The request frame could not be parsed.
    #[error("invalid exec request: {source}")]
    Request { source: serde_json::Error },
}

/// An incremental frame decoder.
#[derive(Debug, Default)]
pub struct Frames(Vec<u8>);

impl Frames {
    /// Appends received bytes to the buffer.
    pub fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Returns the next complete frame, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`FrameError`] if the frame is invalid. The stream is unusable after that.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let Some((head, rest)) = self.0.split_first_chunk::<{ size_of::<frame::Head>() }>() else { return Ok(None) };
        let (kind, length) = frame::parse(*head, FRAME_BYTES_MAX)?;
        let Some(body) = rest.get(..length) else { return Ok(None) };
        let frame = Frame::decode(kind, body)?;
        self.0.drain(..size_of::<frame::Head>() + length);
        Ok(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip_with_any_chunk_size() {
        let request =
            ExecRequest { instance: "i".to_owned(), args: vec!["sh".to_owned()], tty: true, ..ExecRequest::default() };
        let sent = [
            Frame::Request(request),
            Frame::Input(b"ls\n".to_vec()),
            Frame::Input(Vec::new()),
            Frame::Size(24, 80),
            Frame::Output(vec![0, 255]),
            Frame::Errors(b"no".to_vec()),
            Frame::End(-1),
            Frame::Failed("it is gone".to_owned()),
        ];
        let bytes: Vec<u8> = sent.iter().flat_map(Frame::encode).collect();
        for step in [1, 7, bytes.len()] {
            let mut frames = Frames::default();
            let mut received = Vec::new();
            for chunk in bytes.chunks(step) {
                frames.push(chunk);
                while let Some(frame) = frames.next_frame().unwrap() {
                    received.push(frame);
                }
            }
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn invalid_frames_are_rejected_immediately() {
        for bytes in [&[1, 255, 0, 0, 0][..], &[9, 0, 0, 0, 0], &[2, 0, 0, 0, 1, 0], &[0, 0, 0, 0, 1, b'x']] {
            let mut frames = Frames::default();
            frames.push(bytes);
            assert!(frames.next_frame().is_err(), "{bytes:?}");
        }
    }
}
