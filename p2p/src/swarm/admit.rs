//! Client and server of the protocol `/shoal/admit/2`, with which a new node trades a join token
//! for a membership certificate.
//!
//! The new node asks to join, a member replies with a challenge, the new node signs the challenge,
//! and the member returns the certificate. This is the only shoal protocol open to non-members.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{AsyncWriteExt as _, StreamExt as _};
use libp2p::identity::ed25519;
use libp2p::{PeerId, Stream, StreamProtocol};
use tokio::sync::{mpsc, oneshot};
use tracing::info;

use super::lanes::read_frame;
use super::{Event, Task, node_of};
use crate::admission::{self, Certificate, Challenge, REVOKED_SUFFIX, Token, TokenRow};
use crate::id::ClusterId;
use crate::membership::Role;
use crate::supervisor::Supervisor;
use crate::table::{Body, Key, Table};
use crate::wire::{self, ADMIT, ADMIT_MAX, Admission as AdmissionMessage, WireError};

/// Timeout for the whole admission exchange.
pub(super) const ADMIT_TIME: Duration = Duration::from_secs(15);
/// Maximum number of join requests handled concurrently. Each peer is limited to one of them.
const STRANGERS_MAX: usize = 32;
/// Timeout for the first message of a join request. Only a limited number of requests are handled
/// at once, so without this timeout, peers that send nothing could block all joins.
const ASK_TIME: Duration = Duration::from_secs(1);
/// The refusal after [`ASK_TIME`]. It can come from a busy host, so the joining node asks again.
pub(super) const LATE: &str = "no admission request arrived in time";

/// A request to join the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Ask {
    pub(crate) cluster: ClusterId,
    pub(crate) token: u64,
    pub(crate) key: [u8; 32],
    /// The requested node name.
    pub(crate) name: String,
}

/// The data that a member needs to challenge a joining node and verify its reply: the member's
/// certificate chain, the join token's public key, and the member's own public key.
#[derive(Debug, Clone)]
pub(crate) struct Offer {
    pub(crate) chain: Vec<Vec<u8>>,
    pub(crate) public: [u8; 32],
    pub(crate) own_key: [u8; 32],
}

async fn say(stream: &mut Stream, words: &AdmissionMessage) -> Result<(), String> {
    stream.write_all(&wire::frame(&words.encode())).await.map_err(|error| error.to_string())?;
    stream.flush().await.map_err(|error| error.to_string())
}

/// Reads the next message. The `bool` in the error is `true` if asking again is pointless.
async fn hear(stream: &mut Stream) -> Result<AdmissionMessage, (bool, String)> {
    let frame = read_frame(stream, ADMIT_MAX).await.map_err(|why| (false, why))?;
    let frame = frame.ok_or_else(|| (false, "the peer closed the stream".to_owned()))?;
    AdmissionMessage::decode(&frame).map_err(|error| match error {
        WireError::OtherVersion => (true, error.to_string()),
        _ => (false, "a malformed admission message".to_owned()),
    })
}

/// Asks the member `peer` to admit this node with `token`. Returns this node's new certificate
/// chain, leaf first.
///
/// The `bool` in the error is `true` if the member explicitly rejected the request. Asking the same
/// member again is then pointless.
pub(crate) async fn join(
    mut control: libp2p_stream::Control,
    peer: PeerId,
    own: [u8; 32],
    token: &Token,
    name: &str,
    nonce: [u8; 16],
) -> Result<Vec<Vec<u8>>, (bool, String)> {
    let work = async {
        let soft = |words: String| (false, words);
        let protocol = StreamProtocol::new(ADMIT);
        let mut stream = control.open_stream(peer, protocol).await.map_err(|error| soft(error.to_string()))?;
        let cluster = token.cluster();
        say(&mut stream, &AdmissionMessage::Ask { cluster, token: token.id, nonce, name: name.to_owned() })
            .await
            .map_err(soft)?;
        let (chain, theirs) = match hear(&mut stream).await? {
            AdmissionMessage::Offer { chain, nonce } => (chain, nonce),
            AdmissionMessage::Refused(why) => return Err((why != LATE, why)),
            _ => return Err(soft("an unexpected admission message".into())),
        };
        let (_, admitter) = node_of(&peer).ok_or_else(|| soft("the peer's key is not Ed25519".into()))?;
        check(&chain, cluster, &admitter).map_err(|error| {
            (false, format!("the node that answered does not belong to the token's cluster: {error}"))
        })?;
        let challenge =
            Challenge { cluster, token: token.id, joiner: own, admitter, joiner_nonce: nonce, admitter_nonce: theirs };
        let proof = challenge.proof(&admission::token_key(&token.secret));
        say(&mut stream, &AdmissionMessage::Proof(proof)).await.map_err(soft)?;
        match hear(&mut stream).await? {
            AdmissionMessage::Granted(chain) => {
                check(&chain, cluster, &own)
                    .map_err(|error| soft(format!("the granted certificate is invalid: {error}")))?;
                Ok(chain)
            }
            AdmissionMessage::Refused(why) => Err((true, why)),
            _ => Err(soft("an unexpected admission message".into())),
        }
    };
    tokio::time::timeout(ADMIT_TIME, work).await.unwrap_or_else(|_| Err((false, "no answer in time".into())))
}

/// Verifies a certificate chain and checks that it was issued for `key`.
fn check(chain: &[Vec<u8>], cluster: ClusterId, key: &[u8; 32]) -> Result<(), String> {
    let chain: Result<Vec<Certificate>, _> = chain.iter().map(|bytes| Certificate::from_bytes(bytes)).collect();
    let chain = chain.map_err(|error| error.to_string())?;
    let leaf = admission::check_chain(&chain, cluster, admission::verify_ed25519).map_err(|error| error.to_string())?;
    if leaf.subject == *key { Ok(()) } else { Err("the certificate belongs to another node".into()) }
}

/// Starts serving join requests. `nonce` is called to generate a random challenge for each request.
pub(crate) fn listen(
    control: &mut libp2p_stream::Control,
    events: mpsc::Sender<Event>,
    nonce: fn() -> [u8; 16],
    acceptors: &mut Supervisor,
) -> Result<(), String> {
    let mut streams =
        control.accept(StreamProtocol::new(ADMIT)).map_err(|_| "admission is served already".to_owned())?;
    acceptors.spawn(ADMIT, async move {
        let slots = std::sync::Arc::new(tokio::sync::Semaphore::new(STRANGERS_MAX));
        let served = std::sync::Arc::new(std::sync::Mutex::new(BTreeSet::new()));
        while let Some((peer, mut stream)) = streams.next().await {
            let Some(place) = Place::take(&served, peer) else { continue };
            let Ok(slot) = std::sync::Arc::clone(&slots).acquire_owned().await else { return };
            let events = events.clone();
            tokio::spawn(async move {
                let work = async {
                    if let Err(why) = admit(&mut stream, peer, &events, nonce()).await {
                        info!(%peer, "refused: {why}");
                        let _ = say(&mut stream, &AdmissionMessage::Refused(why)).await;
                    }
                    let _ = stream.close().await;
                };
                let _ = tokio::time::timeout(ADMIT_TIME, work).await;
                drop((slot, place));
            });
        }
    });
    Ok(())
}

/// A guard that limits a peer to one admission at a time. It is released on drop.
struct Place(std::sync::Arc<std::sync::Mutex<BTreeSet<PeerId>>>, PeerId);

impl Place {
    fn take(served: &std::sync::Arc<std::sync::Mutex<BTreeSet<PeerId>>>, peer: PeerId) -> Option<Self> {
        let first = served.lock().expect("the lock is not poisoned").insert(peer);
        first.then(|| Self(std::sync::Arc::clone(served), peer))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.lock().expect("the lock is not poisoned").remove(&self.1);
    }
}

async fn admit(stream: &mut Stream, peer: PeerId, events: &mpsc::Sender<Event>, nonce: [u8; 16]) -> Result<(), String> {
    let (_, key) = node_of(&peer).ok_or("only Ed25519 keys can join")?;
    let request = tokio::time::timeout(ASK_TIME, hear(stream)).await.map_err(|_| LATE)?;
    let AdmissionMessage::Ask { cluster, token, nonce: theirs, name } = request.map_err(|(_, why)| why)? else {
        return Err("an unexpected admission message".into());
    };
    let ask = Ask { cluster, token, key, name };
    let stopped = |_| "this node is stopping".to_owned();
    let (answer, wait) = oneshot::channel();
    events.send(Event::Offer(ask.clone(), answer)).await.map_err(|_| "this node is stopping")?;
    let offer = wait.await.map_err(stopped)??;
    say(stream, &AdmissionMessage::Offer { chain: offer.chain, nonce }).await?;
    let AdmissionMessage::Proof(proof) = hear(stream).await.map_err(|(_, why)| why)? else {
        return Err("an unexpected admission message".into());
    };
    let challenge =
        Challenge { cluster, token, joiner: key, admitter: offer.own_key, joiner_nonce: theirs, admitter_nonce: nonce };
    if !challenge.is_proof(&offer.public, &proof) {
        return Err(admission::AdmissionError::WrongSecret.to_string());
    }
    let (answer, wait) = oneshot::channel();
    events.send(Event::Grant(ask, answer)).await.map_err(|_| "this node is stopping")?;
    let chain = wait.await.map_err(stopped)??;
    say(stream, &AdmissionMessage::Granted(chain)).await
}

impl Task {
    pub(crate) fn token_key(id: u64) -> Key {
        Key::global(Table::TOKEN, format!("{id:016x}"))
    }

    /// Returns the table key under which the revocation of join token `id` is stored. The
    /// revocation has its own row, because a flag in the token's row could be overwritten by a
    /// concurrent update of the use count.
    pub(crate) fn revoked_key(id: u64) -> Key {
        Key::global(Table::TOKEN, format!("{id:016x}{REVOKED_SUFFIX}"))
    }

    fn token_row(&self, ask: &Ask) -> Result<TokenRow, String> {
        if let Some(why) = &self.expelled {
            return Err(format!("it admits nobody any more: {why}"));
        }
        if self.node.damage().is_some() {
            // The new member would copy this table, and then pass for a source of its repair.
            return Err("it admits nobody until its damaged table is repaired".to_owned());
        }
        let ours = self.cluster.cluster;
        if ask.cluster != ours {
            let error = admission::AdmissionError::ForeignCluster { theirs: ask.cluster, ours };
            return Err(format!("the token is for another cluster: {error}"));
        }
        let subject = crate::id::NodeId::of_key(&ask.key);
        if self.node.replica().is_evicted(subject) {
            return Err(admission::AdmissionError::Revoked(subject).to_string());
        }
        let me = self.node.id();
        let own = self.node.role(self.node.id());
        if own < Role::Member {
            return Err(admission::AdmissionError::MayNotAdmit(me).to_string());
        }
        let unknown = || admission::AdmissionError::UnknownToken.to_string();
        let row = self.node.get(&Self::token_key(ask.token)).ok_or_else(unknown)?;
        let mut row: TokenRow = row.body.parse().map_err(|_| unknown())?;
        row.revoked |= self.node.get(&Self::revoked_key(ask.token)).is_some();
        if self.node.is_thrown_out(row.issuer) {
            return Err(admission::AdmissionError::TokenOfEvicted(row.issuer).to_string());
        }
        // Reject a token that grants a higher role than this node has. The token stays unused, so
        // the joining node can try a more privileged member.
        if row.role > own {
            return Err(admission::AdmissionError::RoleAbove(me, row.role).to_string());
        }
        // Reject a duplicate name before the token is used, so that the host can retry with another
        // name.
        if self.node.is_called(&ask.name, subject) {
            return Err(admission::AdmissionError::NameTaken(ask.name.clone()).to_string());
        }
        // Accept a token that has no uses left if this same node has already been admitted with it.
        // Such a node is repeating its request because it did not receive our response.
        let again = self.held_certificate(ask).is_some();
        match crate::admission::check_token(&row, self.clock.now().unix_ms) {
            Err(admission::AdmissionError::Spent) if again => Ok(row),
            Err(error) => Err(error.to_string()),
            Ok(()) => Ok(row),
        }
    }

    /// Returns the certificate that this node already issued for the same key and token, if any.
    fn held_certificate(&self, ask: &Ask) -> Option<Vec<u8>> {
        let subject = crate::id::NodeId::of_key(&ask.key);
        let row = self.node.get(&Key::global(Table::CERTIFICATE, subject.to_string()))?;
        let held = Certificate::from_bytes(&row.body.0).ok()?;
        let ours = held.issuer == self.keypair.public().to_bytes();
        (held.subject == ask.key && held.token == ask.token && ours).then_some(row.body.0)
    }

    pub(crate) fn offer(&self, ask: &Ask) -> Result<Offer, String> {
        let row = self.token_row(ask)?;
        let public = hex::decode(&row.key).ok().and_then(|bytes| bytes.try_into().ok());
        let public: [u8; 32] = public.ok_or("the token's row cannot be read")?;
        Ok(Offer { chain: self.node.setup().chain.clone(), public, own_key: self.keypair.public().to_bytes() })
    }

    pub(crate) fn grant(&mut self, ask: &Ask) -> Result<Vec<Vec<u8>>, String> {
        if let Some(why) = &self.storage.fault {
            // Admit no nodes while the database cannot be written. Otherwise a restart could lose
            // the record of this admission, and a single-use token would be valid again.
            return Err(format!("it admits nobody any more until its disk takes writes: {why}"));
        }
        // Validate the token again, because another node may have used it up while we waited for
        // the reply to our challenge.
        let mut row = self.token_row(ask)?;
        let subject = crate::id::NodeId::of_key(&ask.key);
        if self.node.public_key(subject).is_some_and(|held| held != ask.key) {
            return Err("another node has the same short id; create a new identity".into());
        }
        if let Some(bytes) = self.held_certificate(ask) {
            return Ok(std::iter::once(bytes).chain(self.node.setup().chain.iter().cloned()).collect());
        }
        if self.node.setup().chain.len() >= admission::CHAIN_MAX {
            return Err("this node's chain of certificates is too long; join through an older node".into());
        }
        let now = self.clock.now();
        let issuer: &ed25519::Keypair = &self.keypair;
        let certificate = Certificate::issue(self.cluster.cluster, ask.key, row.role, ask.token, now.unix_ms, issuer);
        let bytes = certificate.to_bytes();
        let put =
            |node: &mut crate::node::Node, key, body| node.put(now, key, Some(body)).map_err(|error| error.to_string());
        // Record this use of the join token, unless the token allows unlimited uses (`uses == 0`).
        if row.uses > 0 {
            row.used = row.used.saturating_add(1);
            let body = Body::json(&row).map_err(|error| error.to_string())?;
            put(&mut self.node, Self::token_key(ask.token), body)?;
        }
        put(&mut self.node, Key::global(Table::CERTIFICATE, subject.to_string()), Body(bytes.clone()))?;
        info!(peer = %subject, token = format!("{:016x}", ask.token), "admitted");
        self.node.audit(now, &format!("token {:016x}", ask.token), &subject.to_string(), &format!("admit {subject}"));
        let mut chain = vec![bytes];
        chain.extend(self.node.setup().chain.iter().cloned());
        Ok(chain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn arbitrary_admission_messages_never_panic(kind in 0u8..6, bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..300)) {
            let bytes = [&[kind][..], &bytes].concat();
            if let Ok(words) = AdmissionMessage::decode(&bytes)
                && let AdmissionMessage::Offer { chain, .. } | AdmissionMessage::Granted(chain) = words
            {
                proptest::prop_assert!(check(&chain, ClusterId(1), &[1; 32]).is_err());
            }
        }
    }
}
