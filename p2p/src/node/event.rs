//! The configuration, input and output types of the node state machine.

use crate::admission::Verify;
use crate::id::{ClusterId, NodeId};
use crate::membership::Liveness;
use crate::membership::view::Facts;
use crate::table::{Key, Position, Row};
use crate::wire::Message;
pub use peers::status::Alarm;
use serde::{Deserialize, Serialize};

/// The durability that a write had reached when it was acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// Stored on this node's disk and by two peers (or by all peers, if there are fewer).
    Replicated,
    /// On this node's disk only: too few peers answered in time.
    Local,
    /// Stored by at least one peer, but not on this node's disk, which takes no writes.
    Remote,
}

/// The current time on the monotonic clock and on the system clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// Monotonic time in milliseconds since an arbitrary origin.
    pub ms: u64,
    /// System time in milliseconds since the Unix epoch.
    pub unix_ms: u64,
}

impl Now {
    /// Returns the system time at the origin of the monotonic time. It jumps when the clock is set.
    pub(super) fn boot_unix_ms(self) -> i64 {
        self.unix_ms.wrapping_sub(self.ms).cast_signed()
    }
}

/// The parameters for creating a node.
#[derive(Debug, Clone)]
pub struct Setup {
    pub id: NodeId,
    pub cluster: ClusterId,
    /// The node's encoded certificate chain, leaf first.
    pub chain: Vec<Vec<u8>>,
    /// The self-description to publish in the `node` table.
    pub facts: Facts,
    /// The node's start counter. It must be persisted already and exceed all earlier values.
    pub epoch: u64,
    /// The function that verifies signatures.
    pub verify: Verify,
    /// Seed for the node's random number generator.
    pub seed: u64,
}

/// An event that the network task or the simulator passes to the node state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// A peer connected, and the transport has authenticated its key.
    Connected(NodeId),
    /// The last connection to this peer closed.
    Disconnected(NodeId),
    /// Dialling failed. `refused` is set if the peer's host refused the connection.
    DialFailed { peer: NodeId, refused: bool },
    /// A peer sent a message.
    Message(NodeId, Message),
    /// A peer sent data that could not be decoded. The string is the error.
    Bad(NodeId, String),
    /// A peer has refused this process, because another one with the same key is connected to it.
    KeyInUse(NodeId),
    /// All [`Output::Store`] batches up to and including this number are on disk.
    Durable(u64),
    /// The disk has stopped (`false`) or resumed (`true`) taking writes.
    Writable(bool),
    /// This node's own addresses have changed.
    Addresses(Vec<String>),
}

/// An action that the node state machine asks its caller (the network task or the simulator) to
/// perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Send a message to a peer. Only messages that use the same stream ("lane") stay in order. The
    /// message may be dropped if the peer reads too slowly.
    Send(NodeId, Message),
    /// Connect to this peer at one of these addresses.
    Dial(NodeId, Vec<String>),
    /// Close all connections to this peer.
    Hangup(NodeId, String),
    /// Store this batch of rows (`None` deletes), then reply with [`Input::Durable`].
    Store(u64, Vec<(Position, Option<Vec<u8>>)>),
    /// Write this new epoch (the node's restart counter) to disk before sending any further
    /// message.
    Epoch(u64),
    /// A row was inserted or replaced.
    Changed(Row),
    /// A row was removed without leaving a tombstone.
    Gone(Key),
    /// A member's liveness changed.
    LivenessChange(NodeId, Liveness),
    /// The write with this id completed with the given durability.
    Acked(u64, Durability),
    /// Neither this node's disk nor a peer has confirmed the write with this id.
    Unconfirmed(u64),
    /// Report an alarm to the operator.
    Alarm(Alarm),
    /// This node must stop participating: it was evicted, or another machine uses its key.
    Expelled(String),
}
