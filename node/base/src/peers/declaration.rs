//! The declaration of a call, and its bytes. A request is the call's name, a space and JSON.

use p2p::membership::Role;
use p2p::mesh::CALL_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// The default of [`Channel::within`]. The wait for a slot, the handshake and the ten seconds that
/// the mesh gives a call all end sooner, and name their cause.
const WITHIN_MAX: Duration = Duration::from_secs(25);

/// The roles and the limits of a call or a stream.
///
/// Calls whose channels have one name share their slots on both nodes. A flood therefore starves no
/// other channel, and a further call gives a project or a worker no further slots. A call whose
/// handler waits for another call needs a name of its own.
#[derive(Debug, Clone, Copy)]
pub struct Channel {
    pub name: &'static str,
    /// The least role of the caller.
    pub from: Role,
    /// The least role of the called node.
    pub to: Role,
    pub(super) within: Duration,
    pub(super) request_bytes: usize,
    pub(super) writes_early: bool,
}

impl Channel {
    /// Returns a channel on which no worker calls or is called.
    pub const fn among_members(name: &'static str) -> Self {
        Self {
            name,
            from: Role::Member,
            to: Role::Member,
            within: WITHIN_MAX,
            request_bytes: CALL_MAX,
            writes_early: false,
        }
    }

    /// Lets workers call too, or open streams. Root on a worker can send any request, so the
    /// handler must give it only the data that its work needs.
    #[must_use]
    pub const fn also_from_workers(self) -> Self {
        Self { from: Role::Worker, ..self }
    }

    /// Lets workers be called too. The request must hold no key and no foreign data, and the caller
    /// must not trust the reply.
    #[must_use]
    pub const fn also_to_workers(self) -> Self {
        Self { to: Role::Worker, ..self }
    }

    /// Makes the caller give up on another node after this time. It does not apply to streams.
    #[must_use]
    pub const fn within(self, within: Duration) -> Self {
        Self { within, ..self }
    }

    /// Refuses longer requests before they are parsed. Only a stream can exceed [`CALL_MAX`].
    #[must_use]
    pub const fn request_bytes(self, request_bytes: usize) -> Self {
        Self { request_bytes, ..self }
    }

    /// Lets the caller write to a stream before the other node has accepted it, which saves a round
    /// trip. A refused stream then looks like one that has broken.
    #[must_use]
    pub const fn writes_early(self) -> Self {
        Self { writes_early: true, ..self }
    }
}

/// A request to a node. It is sent again if the connection breaks, so it must be safe to repeat.
pub trait PeerCall: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Tells the call from the others of its channel.
    const NAME: &'static str;
    const CHANNEL: Channel;
    type Reply: Reply;
}

/// The reply to a call: any type that travels as JSON, or [`Bytes`].
pub trait Reply: Sized + Send + 'static {
    /// Returns the bytes that are sent.
    fn into_wire(self) -> serde_json::Result<Vec<u8>>;
    /// Reverses [`Self::into_wire`].
    fn from_wire(bytes: Vec<u8>) -> serde_json::Result<Self>;
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Reply for T {
    fn into_wire(self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&self)
    }

    fn from_wire(bytes: Vec<u8>) -> serde_json::Result<Self> {
        serde_json::from_slice(&bytes)
    }
}

/// A reply that travels as it is.
#[derive(Debug)]
pub struct Bytes(pub Vec<u8>);

impl Reply for Bytes {
    fn into_wire(self) -> serde_json::Result<Vec<u8>> {
        Ok(self.0)
    }

    fn from_wire(bytes: Vec<u8>) -> serde_json::Result<Self> {
        Ok(Self(bytes))
    }
}

/// Returns the bytes of a request.
pub fn encode<C: PeerCall>(call: &C) -> Vec<u8> {
    let json = serde_json::to_vec(call).expect("the value serializes to JSON");
    [C::NAME.as_bytes(), &b" "[..], &json[..]].concat()
}

/// Returns the name and the JSON of a request.
pub(super) fn split(request: &[u8]) -> Option<(&str, &[u8])> {
    let (name, json) = request.split_at(request.iter().position(|byte| *byte == b' ')?);
    Some((std::str::from_utf8(name).ok()?, json))
}

/// Declares the calls of a module, each as `struct NAME { FIELDS } -> REPLY, on CHANNEL;`.
///
/// The names of the struct and of its fields are part of the format. The macro also writes a test
/// that tries each call from and to each role, with an oversized request and against a silent peer.
#[macro_export]
macro_rules! peer_calls {
    ($(
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {
            $($(#[$field_attribute:meta])* $field:ident: $kind:ty),* $(,)?
        } -> $reply:ty, on $channel:expr;
    )+) => {
        $(
            #[derive(::serde::Serialize, ::serde::Deserialize)]
            $(#[$attribute])*
            $visibility struct $name {
                $($(#[$field_attribute])* $visibility $field: $kind,)*
            }

            impl $crate::peers::PeerCall for $name {
                const NAME: &'static str = stringify!($name);
                const CHANNEL: $crate::peers::Channel = $channel;
                type Reply = $reply;
            }
        )+

        #[cfg(test)]
        #[::tokio::test(start_paused = true)]
        async fn each_peer_call_keeps_its_roles_and_limits() {
            $($crate::peers::testing::check_call(stringify!($name), $channel).await;)+
        }
    };
}
