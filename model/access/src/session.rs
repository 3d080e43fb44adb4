//! Session tokens: a signed [`Credential`], which every holder of the key can verify.

use crate::caller::Credential;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

/// The start of every session token. The digit is the format's version.
const PREFIX: &str = "shoalses1";
/// Maximum length of a token. It fits the long name of a CI job.
const TOKEN_BYTES_MAX: usize = 4 << 10;

/// A key that signs sessions.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    secret: String,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(..)")
    }
}

impl Key {
    /// Creates a random key.
    pub fn generate() -> Self {
        Self { secret: URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()) }
    }

    /// Returns the keyed hash of `message`.
    pub fn hash(&self, message: &[u8]) -> blake3::Hash {
        blake3::keyed_hash(&blake3::derive_key("shoal 2026 session key", self.secret.as_bytes()), message)
    }

    /// Returns the token for `credential`, whose session must name this key.
    pub fn sign(&self, credential: &Credential) -> String {
        let claims = URL_SAFE_NO_PAD.encode(serde_json::to_vec(credential).expect("plain data with text keys"));
        format!("{PREFIX}{claims}.{}", self.hash(claims.as_bytes()))
    }
}

/// Returns true if `text` claims to be a session token.
pub fn is_token(text: &str) -> bool {
    text.starts_with(PREFIX)
}

/// Returns the credential in `token`, if the key that `find` returns for its id has signed it.
pub fn verify<'a>(token: &str, find: impl FnOnce(&str) -> Option<&'a Key>) -> Option<Credential> {
    let (claims, signature) =
        token.strip_prefix(PREFIX).filter(|rest| rest.len() <= TOKEN_BYTES_MAX)?.split_once('.')?;
    let credential: Credential = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()?;
    let key = find(&credential.session.as_ref()?.key)?;
    (blake3::Hash::from_hex(signature).ok()? == key.hash(claims.as_bytes())).then_some(credential)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::caller::{Limit, Session, Subject};

    #[test]
    fn only_the_unchanged_token_of_the_key_is_accepted() {
        let key = Key::generate();
        let other = Key::generate();
        let session = Session { id: "s".into(), key: "k".into(), expires_ms: 1, limit: Limit::Login };
        let credential = Credential { subject: Subject::Token { id: "t".into() }, session: Some(session) };
        let token = key.sign(&credential);
        assert_eq!(verify(&token, |_| Some(&key)), Some(credential.clone()));
        assert_eq!(verify(&token, |_| Some(&other)), None);
        for at in 0..token.len() {
            let mut changed = token.clone();
            changed.replace_range(at..=at, if &token[at..=at] == "0" { "1" } else { "0" });
            assert_eq!(verify(&changed, |_| Some(&key)), None, "{at}");
            assert_eq!(verify(&token[..at], |_| Some(&key)), None, "{at}");
        }
        assert_eq!(verify(&key.sign(&Credential::of(credential.subject)), |_| Some(&key)), None);
    }
}
