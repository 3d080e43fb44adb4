//! The messages between a build and a member: one line of JSON each. The bytes of a blob follow the
//! message that announces them or asks for them. The name of the stream has the version.

use crate::error::BuildError;
use crate::graph::{Network, Run};
use crate::host::transfer::require_space;
use crate::record::Record;
use container::Limits;
use image::Store;
use image::store::built::Sealed;
use oci::{Descriptor, Digest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write};
use std::time::Duration;

/// The pause between a member's signs of life while it works on a call.
pub(super) const BUSY_EVERY: Duration = Duration::from_millis(500);
/// The longest message. A step may contain scripts, and has a descriptor for each layer.
const MESSAGE_BYTES_MAX: u64 = 16 << 20;
/// The part of a blob that is copied between two checks of the free disk space.
const PART_BYTES: u64 = 1 << 20;

/// A request of the build. `epoch` is `SOURCE_DATE_EPOCH`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Call {
    /// Answered with [`Reply::Found`] or [`Reply::Missing`].
    Find { key: Digest, epoch: Option<i64> },
    /// Asks for a blob that a [`Reply::Found`] of this stream has named.
    Fetch { blob: Digest },
    /// The last call of a stream. The step is cancelled when the stream closes.
    Run(Box<Job>),
}

/// A RUN step with all that it needs from the request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) run: Run,
    pub(super) instruction: String,
    /// The layers of the step's base, base first.
    pub(super) base: Vec<Sealed>,
    /// The layers of the source of each mount.
    pub(super) sources: Vec<Vec<Sealed>>,
    /// The build arguments that reach a step without an ARG.
    pub(super) args: BTreeMap<String, String>,
    pub(super) network: Network,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_writable_hosts: bool,
    pub(super) extra_hosts: Vec<String>,
    pub(super) ulimits: Vec<String>,
    pub(super) shm_size: Option<u64>,
    pub(super) limits: Limits,
    pub(super) epoch: Option<i64>,
}

/// A message of the member.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Reply {
    /// A sign of life.
    Busy,
    Found {
        record: Record,
        layer: Option<Box<Sealed>>,
    },
    Missing,
    /// The bytes of the layer's blob follow. This also ends a step that succeeded.
    Layer(Box<Sealed>),
    /// The member waits for the bytes of a blob of the job.
    Need(Digest),
    /// Output of the step, in base64.
    Output {
        is_stderr: bool,
        data: String,
    },
    Warning(String),
    /// The step's command failed with this code.
    Exit(i32),
    Failed(String),
}

/// Writes one message.
pub(super) fn send(out: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    out.write_all(&line)?;
    out.flush()
}

/// Reads one message.
pub(super) fn receive<T: DeserializeOwned>(input: &mut impl BufRead) -> io::Result<T> {
    let mut line = Vec::new();
    input.take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut line)?;
    if line.is_empty() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed"));
    }
    Ok(serde_json::from_slice(&line)?)
}

/// Writes the bytes of a blob.
pub(super) fn send_blob(out: &mut impl Write, store: &Store, blob: &Digest) -> Result<(), BuildError> {
    let action = format!("send the layer {blob}");
    let (mut reader, _) = store.stream_blob(blob).map_err(BuildError::failed(&action))?;
    io::copy(&mut reader, out).and_then(|_| out.flush()).map_err(BuildError::failed(action))
}

/// Reads the bytes of a blob into the store, which verifies its size and digest.
pub(super) fn receive_blob(input: &mut impl Read, store: &Store, blob: &Descriptor) -> Result<(), BuildError> {
    let action = format!("receive the layer {}", blob.digest);
    let mut ingest = store.ingest(Some(blob.digest), Some(blob.size)).map_err(BuildError::failed(&action))?;
    let mut rest = input.take(blob.size);
    let mut copy = || {
        require_space(store.path(), rest.limit())?;
        io::copy(&mut (&mut rest).take(PART_BYTES), &mut ingest)
    };
    while copy().map_err(BuildError::failed(&action))? > 0 {}
    ingest.commit().map(drop).map_err(BuildError::failed(action))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_without_end_is_refused() {
        assert!(receive::<Reply>(&mut io::BufReader::new(io::repeat(b'x'))).is_err());
        assert!(matches!(receive(&mut &b"\"busy\"\n"[..]), Ok(Reply::Busy)));
    }
}
