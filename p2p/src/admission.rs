//! Decides which nodes may join the cluster, using certificate chains, revocations and join tokens.
//!
//! Callers pass in the time and any random values, so this module is deterministic.
//!
//! A joining node never sends the token's secret. To prove that it knows the secret, it derives a
//! signing key from it. It then signs a nonce from each side and **both public keys authenticated
//! by the Noise handshake**. A man in the middle cannot reuse this signature, because the
//! attacker's own connection has a different key.

use libp2p::identity::ed25519;
pub use peers::member::TokenRow;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id::{ClusterId, NodeId};
use crate::membership::Role;
use crate::table::codec::Reader;

/// Maximum number of certificates in a chain. A node's chain consists of its own certificate plus
/// the chain of the node that admitted it.
pub const CHAIN_MAX: usize = 64;
/// Size of an encoded certificate in bytes (format `certificate/1`).
pub const CERTIFICATE_LEN: usize = 1 + 16 + 32 + 32 + 1 + 8 + 8 + 64;
/// Size of an encoded revocation in bytes (format `revocation/1`).
pub const REVOCATION_LEN: usize = 1 + 16 + 8 + 32 + 1 + 8 + 64;
/// Maximum number of addresses in a token.
pub const TOKEN_ADDRESSES_MAX: usize = 8;
const FORMAT: u8 = 1;
const TOKEN_HEAD: &str = "shoal1";

/// A function that verifies an Ed25519 signature, given public key, message and signature.
/// Simulations of large clusters pass a fake verifier to save CPU time.
pub type Verify = fn(&[u8; 32], &[u8], &[u8; 64]) -> bool;

/// Verifies an Ed25519 signature. This is the [`Verify`] used in production.
#[must_use]
pub fn verify_ed25519(key: &[u8; 32], message: &[u8], signature: &[u8; 64]) -> bool {
    ed25519::PublicKey::try_from_bytes(key).is_ok_and(|key| key.verify(message, signature))
}

/// The reason a node was denied admission.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// A certificate, revocation or token could not be parsed.
    #[error("the {0} is malformed")]
    Malformed(&'static str),
    /// The certificate belongs to another cluster.
    #[error("it belongs to cluster {theirs}, this is {ours}")]
    ForeignCluster { theirs: ClusterId, ours: ClusterId },
    /// The certificate chain does not verify up to the cluster's root key.
    #[error("the certificate of {subject} does not lead to the cluster's root: {reason}")]
    Chain { subject: NodeId, reason: &'static str },
    /// The peer presented a certificate issued for a different key.
    #[error("the certificate is for {subject}, the connection is from {peer}")]
    NotYours { subject: NodeId, peer: NodeId },
    /// The node was evicted or left.
    #[error("node {0} was evicted or left; it needs a new identity and a new token")]
    Revoked(NodeId),
    /// The node that signed the certificate has been removed from the cluster, and the cluster has
    /// no record of the certificate. The certificate is rejected because it may have been signed
    /// after the removal.
    #[error(
        "the certificate of {subject} was issued by {issuer}, which was evicted or left; join again through another node"
    )]
    IssuerRevoked { subject: NodeId, issuer: NodeId },
    #[error("the token has expired; create a new one with `shoal mesh token create`")]
    Expired,
    /// The token has reached its use limit.
    #[error("the token was already used; create a new one with `shoal mesh token create`")]
    Spent,
    /// The admitting node has no record of the token.
    #[error("the token is not known or was revoked; create a new one with `shoal mesh token create`")]
    UnknownToken,
    #[error("the token was revoked; create a new one with `shoal mesh token create`")]
    RevokedToken,
    /// The joining node failed to prove that it knows the token's secret.
    #[error("the token's secret is wrong")]
    WrongSecret,
    /// A live member already has the name that the joining node requested.
    #[error("a living node of the mesh is called {0} already; choose another: shoal mesh up --name NAME --join TOKEN")]
    NameTaken(String),
    /// The contacted node's role does not allow it to admit nodes.
    #[error("node {0} may not admit others")]
    MayNotAdmit(NodeId),
    /// The join token grants a higher role than the admitting node has. A node cannot grant more
    /// permissions than its own.
    #[error("node {0} may not admit others as {1}; retry when an operator node is reachable")]
    RoleAbove(NodeId, Role),
    /// The node that created the token has since been evicted.
    #[error(
        "the token was created by node {0}, which was evicted since; create a new one with `shoal mesh token create`"
    )]
    TokenOfEvicted(NodeId),
}

/// A statement, signed by `issuer`, that `subject` is a cluster member. It does not expire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    pub cluster: ClusterId,
    /// The member's public key.
    pub subject: [u8; 32],
    /// The signer's public key: either the root key or the key of the admitting member.
    pub issuer: [u8; 32],
    /// The role granted to the member.
    pub role: Role,
    /// The id of the token that the member joined with; 0 for the first node.
    pub token: u64,
    /// Issue time in Unix milliseconds, by the issuer's clock.
    pub issued_ms: u64,
    /// The issuer's signature over all other fields.
    pub signature: [u8; 64],
}

/// Encodes a role in a certificate or a join token. The byte 0 is reserved and must stay invalid.
fn role_byte(role: Role) -> u8 {
    match role {
        Role::Member => 1,
        Role::Operator => 2,
        Role::Worker => 3,
    }
}

fn role_of(byte: u8) -> Option<Role> {
    [Role::Worker, Role::Member, Role::Operator].into_iter().find(|role| role_byte(*role) == byte)
}

/// Writes the role of a join token as [`role_byte`], which does not depend on the variants' order.
fn serialize_role<S: Serializer>(role: &Role, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u8(role_byte(*role))
}

fn deserialize_role<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Role, D::Error> {
    role_of(u8::deserialize(deserializer)?).ok_or_else(|| serde::de::Error::custom("unknown role"))
}

fn array<const N: usize>(reader: &mut Reader<'_>) -> Option<[u8; N]> {
    reader.take(N).ok()?.try_into().ok()
}

impl Certificate {
    /// Issues a certificate with the issuer's key.
    #[must_use]
    pub fn issue(
        cluster: ClusterId,
        subject: [u8; 32],
        role: Role,
        token: u64,
        now_ms: u64,
        issuer: &ed25519::Keypair,
    ) -> Self {
        let issuer_key = issuer.public().to_bytes();
        let mut it = Self { cluster, subject, issuer: issuer_key, role, token, issued_ms: now_ms, signature: [0; 64] };
        it.signature = issuer.sign(&it.signed_part()).try_into().expect("an Ed25519 signature has 64 bytes");
        it
    }

    fn signed_part(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(CERTIFICATE_LEN);
        out.push(FORMAT);
        out.extend_from_slice(&self.cluster.0.to_be_bytes());
        out.extend_from_slice(&self.subject);
        out.extend_from_slice(&self.issuer);
        out.push(role_byte(self.role));
        out.extend_from_slice(&self.token.to_be_bytes());
        out.extend_from_slice(&self.issued_ms.to_be_bytes());
        out
    }

    /// Encodes the certificate.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = self.signed_part();
        out.extend_from_slice(&self.signature);
        out
    }

    /// Parses a certificate without verifying its signature.
    ///
    /// # Errors
    /// [`AdmissionError::Malformed`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, AdmissionError> {
        let read = || {
            let mut reader = Reader::new(bytes);
            if bytes.len() != CERTIFICATE_LEN || reader.byte().ok()? != FORMAT {
                return None;
            }
            Some(Self {
                cluster: ClusterId(u128::from_be_bytes(array(&mut reader)?)),
                subject: array(&mut reader)?,
                issuer: array(&mut reader)?,
                role: role_of(reader.byte().ok()?)?,
                token: reader.word().ok()?,
                issued_ms: reader.word().ok()?,
                signature: array(&mut reader)?,
            })
        };
        read().ok_or(AdmissionError::Malformed("certificate"))
    }

    /// Returns the node id of the certificate's subject.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId::of_key(&self.subject)
    }

    /// Returns `true` if the issuer's signature is valid.
    #[must_use]
    pub fn is_signed(&self, verify: Verify) -> bool {
        verify(&self.issuer, &self.signed_part(), &self.signature)
    }

    /// Returns `true` if the holder of this certificate was entitled to issue `other`. The holder
    /// must be named as the issuer of `other`, must be allowed to admit nodes, and must have at
    /// least the role that `other` grants.
    #[must_use]
    pub fn may_issue(&self, other: &Self) -> bool {
        self.subject == other.issuer && self.role >= Role::Member && self.role >= other.role
    }
}

/// Verifies a certificate chain (leaf first) and returns the leaf.
///
/// Each certificate must be signed by the holder of the next certificate, and that holder must have
/// a sufficient role. The last certificate must be signed by the cluster's root key.
///
/// # Errors
/// See [`AdmissionError`].
pub fn check_chain(chain: &[Certificate], cluster: ClusterId, verify: Verify) -> Result<&Certificate, AdmissionError> {
    let leaf = chain.first().ok_or(AdmissionError::Malformed("chain"))?;
    let broken = |reason| AdmissionError::Chain { subject: leaf.node(), reason };
    if chain.len() > CHAIN_MAX {
        return Err(broken("the chain is too long; use an older node to join"));
    }
    for (at, certificate) in chain.iter().enumerate() {
        if certificate.cluster != cluster {
            return Err(AdmissionError::ForeignCluster { theirs: certificate.cluster, ours: cluster });
        }
        if !certificate.is_signed(verify) {
            return Err(broken("a signature is wrong"));
        }
        match chain.get(at + 1) {
            Some(next) if next.subject != certificate.issuer => return Err(broken("a link is missing")),
            Some(next) if !next.may_issue(certificate) => return Err(broken("an issuer lacks the required role")),
            Some(_) => {}
            None if ClusterId::of_root(&certificate.issuer) != cluster => {
                return Err(broken("the last certificate is not signed by the root"));
            }
            None => {}
        }
    }
    Ok(leaf)
}

/// A signed statement that permanently removes `subject` from the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocation {
    pub cluster: ClusterId,
    /// The removed node.
    pub subject: NodeId,
    /// The signer's public key. The signer is either a member that may evict nodes or the removed
    /// node itself.
    pub issuer: [u8; 32],
    /// `true` if the node left voluntarily or was removed after a long downtime. `false` if a user
    /// evicted the node, which also invalidates the join tokens that the node created.
    pub left: bool,
    /// Revocation time in Unix milliseconds, by the issuer's clock.
    pub at_ms: u64,
    /// The issuer's signature.
    pub signature: [u8; 64],
}

impl Revocation {
    /// Signs a revocation.
    #[must_use]
    pub fn issue(cluster: ClusterId, subject: NodeId, left: bool, now_ms: u64, issuer: &ed25519::Keypair) -> Self {
        let mut it =
            Self { cluster, subject, issuer: issuer.public().to_bytes(), left, at_ms: now_ms, signature: [0; 64] };
        it.signature = issuer.sign(&it.signed_part()).try_into().expect("an Ed25519 signature has 64 bytes");
        it
    }

    fn signed_part(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(REVOCATION_LEN);
        out.push(FORMAT);
        out.extend_from_slice(&self.cluster.0.to_be_bytes());
        out.extend_from_slice(&self.subject.0.to_be_bytes());
        out.extend_from_slice(&self.issuer);
        out.push(u8::from(self.left));
        out.extend_from_slice(&self.at_ms.to_be_bytes());
        out
    }

    /// Encodes the revocation.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = self.signed_part();
        out.extend_from_slice(&self.signature);
        out
    }

    /// Parses a revocation without verifying its signature.
    ///
    /// # Errors
    /// [`AdmissionError::Malformed`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, AdmissionError> {
        let read = || {
            let mut reader = Reader::new(bytes);
            if bytes.len() != REVOCATION_LEN || reader.byte().ok()? != FORMAT {
                return None;
            }
            Some(Self {
                cluster: ClusterId(u128::from_be_bytes(array(&mut reader)?)),
                subject: NodeId(reader.word().ok()?),
                issuer: array(&mut reader)?,
                left: reader.byte().ok()? != 0,
                at_ms: reader.word().ok()?,
                signature: array(&mut reader)?,
            })
        };
        read().ok_or(AdmissionError::Malformed("revocation"))
    }

    /// Returns `true` if the issuer's signature is valid.
    #[must_use]
    pub fn is_signed(&self, verify: Verify) -> bool {
        verify(&self.issuer, &self.signed_part(), &self.signature)
    }
}

/// A join token (format `token/1`). It is printed once, when it is created.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The BLAKE3 hash of the cluster's root public key. The first half of the hash is the cluster
    /// id.
    pub root_hash: [u8; 32],
    pub id: u64,
    /// The secret that the joining node must prove it knows.
    pub secret: [u8; 16],
    /// Expiry time in Unix milliseconds; 0 means never.
    pub expires_ms: u64,
    /// Maximum number of uses; 0 means unlimited.
    pub uses: u32,
    /// The role granted to the joining node.
    #[serde(serialize_with = "serialize_role", deserialize_with = "deserialize_role")]
    pub role: Role,
    /// Multiaddresses of members to contact.
    pub addresses: Vec<String>,
}

impl std::fmt::Debug for Token {
    /// Formats the token without its secret, because anyone who reads the secret in a log could
    /// join the cluster.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { root_hash, id, secret: _, expires_ms, uses, role, addresses } = self;
        f.debug_struct("Token")
            .field("root_hash", &hex::encode(root_hash))
            .field("id", id)
            .field("expires_ms", expires_ms)
            .field("uses", uses)
            .field("role", role)
            .field("addresses", addresses)
            .finish_non_exhaustive()
    }
}

impl Token {
    /// Returns the id of the cluster that this token joins.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        ClusterId(u128::from_be_bytes(self.root_hash[..16].try_into().expect("sixteen of 32 bytes")))
    }

    /// Encodes the token as `shoal1` followed by the hex payload and checksum.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut bytes = postcard::to_allocvec(self).expect("a token is plain data");
        let sum = blake3::hash(&bytes);
        bytes.extend_from_slice(&sum.as_bytes()[..4]);
        format!("{TOKEN_HEAD}{}", hex::encode(bytes))
    }

    /// Parses a token. An optional `@HOST:PORT` suffix becomes the first address to contact.
    ///
    /// # Errors
    /// [`AdmissionError::Malformed`].
    pub fn from_text(text: &str) -> Result<Self, AdmissionError> {
        let bad = || AdmissionError::Malformed("token");
        if text.len() > 8192 {
            return Err(bad());
        }
        let (text, at) =
            text.trim().split_once('@').map_or_else(|| (text.trim(), None), |(token, at)| (token, Some(at)));
        let bytes = hex::decode(text.strip_prefix(TOKEN_HEAD).ok_or_else(bad)?).map_err(|_| bad())?;
        let (payload, sum) = bytes.split_last_chunk::<4>().ok_or_else(bad)?;
        if blake3::hash(payload).as_bytes()[..4] != sum[..] {
            return Err(bad());
        }
        let mut token: Self = postcard::from_bytes(payload).map_err(|_| bad())?;
        token.addresses.truncate(TOKEN_ADDRESSES_MAX);
        if let Some(at) = at {
            token.addresses.insert(0, at.to_owned());
        }
        Ok(token)
    }
}

/// Derives a signing key pair from a join token's secret. Cluster members store only the public
/// key, so they can verify a joining node's signature but cannot forge it.
#[must_use]
pub fn token_key(secret: &[u8; 16]) -> ed25519::Keypair {
    let seed = blake3::derive_key("shoal 2026 admission token key", secret);
    let secret = ed25519::SecretKey::try_from_bytes(seed).expect("any 32 bytes are a key");
    ed25519::Keypair::from(secret)
}

/// The data that a joining node signs to prove it knows a token's secret. The keys bind the proof
/// to one pair of nodes, and the nonces prevent replay.
#[derive(Debug, Clone, Copy)]
pub struct Challenge {
    pub cluster: ClusterId,
    /// The token's id.
    pub token: u64,
    /// The joining node's public key, as authenticated by the Noise handshake.
    pub joiner: [u8; 32],
    /// The admitting node's public key, as authenticated by the Noise handshake.
    pub admitter: [u8; 32],
    pub joiner_nonce: [u8; 16],
    pub admitter_nonce: [u8; 16],
}

impl Challenge {
    fn signed(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("shoal/admit/2");
        hasher.update(&self.cluster.0.to_be_bytes()).update(&self.token.to_be_bytes());
        hasher.update(&self.joiner).update(&self.admitter);
        hasher.update(&self.joiner_nonce).update(&self.admitter_nonce);
        *hasher.finalize().as_bytes()
    }

    /// Signs the challenge with the key from [`token_key`].
    #[must_use]
    pub fn proof(&self, key: &ed25519::Keypair) -> Vec<u8> {
        key.sign(&self.signed())
    }

    /// Returns `true` if `proof` is a valid signature of this challenge. `public` is the public key
    /// that the cluster stores for the join token.
    #[must_use]
    pub fn is_proof(&self, public: &[u8; 32], proof: &[u8]) -> bool {
        proof.try_into().is_ok_and(|proof: &[u8; 64]| verify_ed25519(public, &self.signed(), proof))
    }
}

/// Returns `true` if a join request that was rejected with the message `refusal` might succeed at
/// another cluster member.
///
/// For example, the contacted member may be a worker, may have been evicted, or may not know the
/// token yet. In contrast, every member rejects a used-up, expired or revoked token. Do not change
/// the matched phrases, because nodes that run other versions send them.
#[must_use]
pub fn is_of_one_member(refusal: &str) -> bool {
    [
        "may not admit others",
        "admits nobody any more",
        "is not known or was",
        "is too long; join through",
        "speak different versions",
    ]
    .iter()
    .any(|words| refusal.contains(words))
}

/// Suffix of the table key that marks a join token as revoked. To revoke a token, a node writes a
/// second [`TokenRow`] to the `token` table, under the token's id followed by this suffix.
pub const REVOKED_SUFFIX: &str = ".revoked";

/// Checks that a token is still usable.
///
/// # Errors
/// Fails if the token is revoked, expired or used up.
pub fn check_token(row: &TokenRow, now_ms: u64) -> Result<(), AdmissionError> {
    if row.revoked {
        Err(AdmissionError::RevokedToken)
    } else if row.expires_ms != 0 && now_ms >= row.expires_ms {
        Err(AdmissionError::Expired)
    } else if row.uses != 0 && row.used >= row.uses {
        Err(AdmissionError::Spent)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_member_specific_rejections_allow_trying_another_member() {
        for (error, of_one) in [
            (AdmissionError::UnknownToken, true),
            (AdmissionError::MayNotAdmit(NodeId(1)), true),
            (AdmissionError::RoleAbove(NodeId(1), Role::Operator), true),
            (AdmissionError::TokenOfEvicted(NodeId(1)), false),
            (AdmissionError::RevokedToken, false),
            (AdmissionError::Spent, false),
            (AdmissionError::Expired, false),
            (AdmissionError::WrongSecret, false),
        ] {
            assert_eq!(is_of_one_member(&error.to_string()), of_one, "{error}");
        }
    }

    fn key(n: u8) -> ed25519::Keypair {
        ed25519::Keypair::from(ed25519::SecretKey::try_from_bytes([n; 32]).unwrap())
    }

    #[test]
    fn a_chain_leads_to_the_root_or_is_refused() {
        let root = key(1);
        let first = key(2);
        let second = key(3);
        let cluster = ClusterId::of_root(&root.public().to_bytes());
        let one = Certificate::issue(cluster, first.public().to_bytes(), Role::Operator, 0, 5, &root);
        let two = Certificate::issue(cluster, second.public().to_bytes(), Role::Member, 9, 6, &first);
        assert_eq!(Certificate::from_bytes(&two.to_bytes()).unwrap(), two);
        let chain = [two.clone(), one.clone()];
        assert_eq!(check_chain(&chain, cluster, verify_ed25519).unwrap(), &two);
        assert!(check_chain(&chain[..1], cluster, verify_ed25519).is_err(), "the root-signed certificate is missing");
        assert!(check_chain(&[], cluster, verify_ed25519).is_err());
        let other = ClusterId::of_root(&key(9).public().to_bytes());
        assert!(matches!(check_chain(&chain, other, verify_ed25519), Err(AdmissionError::ForeignCluster { .. })));
        let mut forged = two.clone();
        forged.role = Role::Operator;
        assert!(check_chain(&[forged, one.clone()], cluster, verify_ed25519).is_err());
        let worker = Certificate::issue(cluster, first.public().to_bytes(), Role::Worker, 0, 5, &root);
        assert!(check_chain(&[two, worker], cluster, verify_ed25519).is_err(), "a worker admits nobody");
        let mut cut = one.to_bytes();
        cut.pop();
        assert!(Certificate::from_bytes(&cut).is_err());
    }

    #[test]
    fn roles_have_fixed_bytes_and_other_bytes_are_refused() {
        let certificate = Certificate::issue(ClusterId(1), [2; 32], Role::Member, 0, 5, &key(1));
        let roles = [None, Some(Role::Member), Some(Role::Operator), Some(Role::Worker), None];
        for (byte, role) in (0u8..).zip(roles) {
            let mut bytes = certificate.to_bytes();
            bytes[1 + 16 + 32 + 32] = byte;
            assert_eq!(Certificate::from_bytes(&bytes).ok().map(|certificate| certificate.role), role);

            let fields = ([1u8; 32], 2u64, [3u8; 16], 4u64, 5u32, byte, Vec::<String>::new());
            let mut bytes = postcard::to_allocvec(&fields).unwrap();
            let sum = blake3::hash(&bytes);
            bytes.extend_from_slice(&sum.as_bytes()[..4]);
            let text = format!("{TOKEN_HEAD}{}", hex::encode(bytes));
            let read = Token::from_text(&text).ok().map(|token| (token.role, token.to_text()));
            assert_eq!(read, role.map(|role| (role, text)));
        }
    }

    #[test]
    fn a_proof_is_invalid_on_another_connection() {
        let challenge = Challenge {
            cluster: ClusterId(1),
            token: 2,
            joiner: [3; 32],
            admitter: [4; 32],
            joiner_nonce: [5; 16],
            admitter_nonce: [6; 16],
        };
        let public = token_key(&[7; 16]).public().to_bytes();
        let proof = challenge.proof(&token_key(&[7; 16]));
        assert!(challenge.is_proof(&public, &proof));
        assert!(!challenge.is_proof(&token_key(&[8; 16]).public().to_bytes(), &proof));
        assert!(!Challenge { admitter: [9; 32], ..challenge }.is_proof(&public, &proof), "relayed by another key");
        assert!(!Challenge { admitter_nonce: [0; 16], ..challenge }.is_proof(&public, &proof), "replayed");
        // Try to forge a joining node's signature from the token's public key, which every cluster
        // member knows. The forged signature must be rejected.
        let seed = ed25519::SecretKey::try_from_bytes(public).unwrap();
        let forged = challenge.proof(&ed25519::Keypair::from(seed));
        assert!(!challenge.is_proof(&public, &forged) && !challenge.is_proof(&public, &public));
    }

    #[test]
    fn a_token_round_trips_and_a_typo_is_detected() {
        let token = Token {
            root_hash: [1; 32],
            id: 2,
            secret: [3; 16],
            expires_ms: 4,
            uses: 5,
            role: Role::Member,
            addresses: vec!["/ip4/127.0.0.1/tcp/4700".into()],
        };
        let text = token.to_text();
        assert_eq!(Token::from_text(&text).unwrap(), token);
        let at = Token::from_text(&format!("{text}@10.0.0.1:4700")).unwrap();
        assert_eq!(at.addresses[0], "10.0.0.1:4700");
        for at in [6, 20, text.len() - 1] {
            let mut wrong = text.clone().into_bytes();
            wrong[at] = if wrong[at] == b'0' { b'1' } else { b'0' };
            assert!(Token::from_text(std::str::from_utf8(&wrong).unwrap()).is_err());
        }
    }

    #[test]
    fn debug_output_hides_a_tokens_secret() {
        let token = Token {
            root_hash: [1; 32],
            id: 2,
            secret: [0xab; 16],
            expires_ms: 4,
            uses: 5,
            role: Role::Member,
            addresses: Vec::new(),
        };
        let shown = format!("{token:?}");
        assert!(shown.contains("id: 2") && !shown.contains("171") && !shown.contains("abab"), "{shown}");
        let intent = crate::mesh::Intent::Join(token.to_text());
        let shown = format!("{:?}", crate::mesh::Config { intent, ..crate::mesh::Config::default() });
        assert!(shown.contains("Join(..)") && !shown.contains(TOKEN_HEAD), "{shown}");
    }

    #[test]
    fn expired_spent_and_revoked_tokens_are_rejected() {
        let row = TokenRow {
            role: Role::Member,
            expires_ms: 100,
            uses: 1,
            used: 0,
            revoked: false,
            issuer: NodeId(1),
            key: String::new(),
            other: serde_json::Map::new(),
        };
        assert_eq!(check_token(&row, 99), Ok(()));
        assert_eq!(check_token(&row, 100), Err(AdmissionError::Expired));
        assert_eq!(check_token(&TokenRow { used: 1, ..row.clone() }, 0), Err(AdmissionError::Spent));
        assert_eq!(check_token(&TokenRow { revoked: true, ..row }, 0), Err(AdmissionError::RevokedToken));
    }

    #[test]
    fn a_revocation_is_signed() {
        let issuer = key(4);
        let it = Revocation::issue(ClusterId(1), NodeId(2), false, 3, &issuer);
        let mut read = Revocation::from_bytes(&it.to_bytes()).unwrap();
        assert!(read.is_signed(verify_ed25519));
        read.subject = NodeId(3);
        assert!(!read.is_signed(verify_ed25519));
    }

    proptest::proptest! {
        #[test]
        fn parsing_arbitrary_input_never_panics(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..200), text in ".{0,80}") {
            let _ = (Certificate::from_bytes(&bytes), Revocation::from_bytes(&bytes));
            for length in [CERTIFICATE_LEN, REVOCATION_LEN] {
                let mut sized = bytes.clone();
                sized.resize(length, 1);
                sized[0] = FORMAT;
                if let Ok(certificate) = Certificate::from_bytes(&sized) {
                    proptest::prop_assert_eq!(&certificate.to_bytes(), &sized);
                    proptest::prop_assert!(!certificate.is_signed(verify_ed25519));
                }
                if let Ok(revocation) = Revocation::from_bytes(&sized) {
                    proptest::prop_assert!(!revocation.is_signed(verify_ed25519));
                }
            }
            let sum = blake3::hash(&bytes);
            let framed = [&bytes[..], &sum.as_bytes()[..4]].concat();
            for text in [text.clone(), format!("{TOKEN_HEAD}{}", hex::encode(framed)), format!("{TOKEN_HEAD}{text}")] {
                let _ = Token::from_text(&text);
            }
        }
    }
}
