//! The protocol between clients and the monitor, on the socket `sock` in the container's run
//! directory.
//!
//! A frame consists of a kind byte, a four-byte little-endian length and the payload. Control
//! frames hold one JSON object; data frames hold raw bytes. Each side first sends `Hello` with its
//! version, because monitors keep running across upgrades and may be older than the client.

use crate::container::health::Entry;
use container::RestartPolicy;
use serde::{Deserialize, Serialize};
use std::io;

/// The protocol version of this build.
pub const VERSION: u32 = 1;

/// Maximum payload of one frame in bytes. It equals the default capacity of a pipe.
pub const PAYLOAD_BYTES_MAX: usize = 64 * 1024;

/// The file name of the socket.
pub const SOCKET: &str = "sock";

/// The message of the [`Reply::Refused`] that marks a gap in a client's output.
pub const SKIPPED: &str = "output was skipped because this client stopped reading: see `shoal logs`";

/// The type of a frame's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A [`Request`] or [`Reply`].
    Control,
    /// Bytes for the container's stdin. An empty frame signals end of input.
    Stdin,
    /// Output from the container's stdout or terminal.
    Stdout,
    /// Output from the container's stderr.
    Stderr,
}

impl Kind {
    fn byte(self) -> u8 {
        match self {
            Self::Control => b'J',
            Self::Stdin => b'0',
            Self::Stdout => b'1',
            Self::Stderr => b'2',
        }
    }

    fn of(byte: u8) -> Option<Self> {
        [Self::Control, Self::Stdin, Self::Stdout, Self::Stderr].into_iter().find(|kind| kind.byte() == byte)
    }
}

/// A control message from a client to the monitor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "do")]
pub enum Request {
    /// The handshake. It must be the client's first message.
    Hello {
        /// The client's [`VERSION`].
        version: u32,
    },
    /// Start the container. Sent only by the command that launched the monitor.
    Start,
    /// Attach this client to the selected streams.
    Attach { stdin: bool, stdout: bool, stderr: bool },
    /// Promises that this client will release the container's resources after its final exit. If
    /// the client disconnects before sending [`Request::Cleaned`], the monitor releases them
    /// instead.
    CleanupIsMine,
    /// The client has finished the cleanup.
    Cleaned,
    /// Resize the container's terminal.
    Resize { rows: u16, columns: u16 },
    /// Send a signal to the init process.
    Signal { signal: i32 },
    /// Stop the container without restarting it: send a signal, wait, then kill.
    Stop {
        /// Overrides the container's stop signal.
        signal: Option<i32>,
        /// Time until SIGKILL; `None` waits forever.
        timeout_ms: Option<u64>,
    },
    /// The client has paused or resumed the container.
    Paused { paused: bool },
    /// This client is about to pause the container temporarily. If it disconnects before sending
    /// `Paused { paused: false }`, the monitor resumes the container.
    ThawAfterMe,
    /// The container was connected to a network or disconnected from one.
    NetworksChanged,
    /// Another container's monitor has started or is exiting. Monitors watch each other in a ring,
    /// so the receiver must determine again which one to watch.
    NeighboursChanged,
    /// Change the restart policy.
    Restart { policy: RestartPolicy },
    /// Change the container name used in logs and events.
    Rename { name: String },
    /// Probe health now and answer with [`Reply::Probed`].
    Probe,
    /// Start a background process in the container. An `exec_die` event reports its exit.
    Exec {
        /// The subdirectory of the run directory that contains `process.json`.
        folder: String,
        /// The `execID` used in events.
        id: String,
        /// Allocate a pty and send its master to the `console` socket in `folder`.
        tty: bool,
    },
}

/// A control message from the monitor to a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "is")]
pub enum Reply {
    /// The handshake, sent as the monitor's first message on each connection.
    Hello {
        /// The monitor's [`VERSION`].
        version: u32,
    },
    /// The container has started.
    Started {
        /// The PID of the init process.
        pid: i32,
    },
    /// The container did not start.
    Failed {
        /// The exit code for `shoal run`: 127 if the command was not found, 126 if it is not
        /// executable, 125 for other failures, or 0 if the cause is unknown.
        code: u8,
        message: String,
    },
    /// The container has exited.
    Exited {
        code: i32,
        /// True if no restart follows and the monitor is exiting.
        last: bool,
    },
    /// The request was carried out.
    Done,
    /// The request was refused.
    Refused { message: String },
    /// The result of a health probe.
    Probed { entry: Entry },
}

/// Appends `payload` to `out` as one frame, or as several if it exceeds [`PAYLOAD_BYTES_MAX`].
pub fn put(out: &mut Vec<u8>, kind: Kind, payload: &[u8]) {
    for part in payload.chunks(PAYLOAD_BYTES_MAX) {
        put_one(out, kind, part);
    }
    if payload.is_empty() {
        put_one(out, kind, payload);
    }
}

fn put_one(out: &mut Vec<u8>, kind: Kind, payload: &[u8]) {
    out.push(kind.byte());
    let length = u32::try_from(payload.len()).expect("chunks are at most 64 KiB");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(payload);
}

/// Appends one control frame.
pub fn put_control<T: Serialize>(out: &mut Vec<u8>, message: &T) {
    let text = serde_json::to_vec(message).expect("messages are plain data");
    put(out, Kind::Control, &text);
}

/// Parses the first frame in `buffer`. Returns its kind and payload range, or `None` if it is
/// incomplete.
pub fn take(buffer: &[u8]) -> io::Result<Option<(Kind, std::ops::Range<usize>)>> {
    let Some(head) = buffer.get(..5) else { return Ok(None) };
    let length = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
    let kind = Kind::of(head[0]).ok_or_else(|| io::Error::other("unknown frame kind"))?;
    if length > PAYLOAD_BYTES_MAX {
        return Err(io::Error::other("frame is too long"));
    }
    Ok((buffer.len() >= 5 + length).then_some((kind, 5..5 + length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_round_trip() {
        let mut buffer = Vec::new();
        put_control(&mut buffer, &Request::Signal { signal: 15 });
        put(&mut buffer, Kind::Stdin, b"");
        put(&mut buffer, Kind::Stdout, &vec![7; PAYLOAD_BYTES_MAX + 1]);
        let mut kinds = Vec::new();
        while let Some((kind, payload)) = take(&buffer).unwrap() {
            kinds.push((kind, payload.len()));
            buffer.drain(..payload.end);
        }
        assert_eq!(kinds[1..], [(Kind::Stdin, 0), (Kind::Stdout, PAYLOAD_BYTES_MAX), (Kind::Stdout, 1)]);
    }

    #[test]
    fn long_and_unknown_frames_are_refused_before_anything_is_allocated() {
        assert!(take(&[b'1', 255, 255, 255, 255]).is_err());
        assert!(take(&[b'?', 0, 0, 0, 0]).is_err());
        assert_eq!(take(b"J\x05\0\0\0ab").unwrap(), None);
    }
}
