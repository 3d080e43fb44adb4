//! Random secrets, and the hashes by which a server recognizes them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The prefix of every API token.
const PREFIX: &str = "shoalapi1";
/// Length of an API token's public id, in hex digits.
const ID_DIGITS: usize = 16;
/// Length of an API token's secret, in hex digits.
const SECRET_DIGITS: usize = 32;

/// Returns 192 random bits as text that needs no escaping in a URL, a cookie or HTML.
#[must_use]
pub fn secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 24]>())
}

/// The hash of a secret. Comparing two of them takes constant time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verifier(blake3::Hash);

impl Verifier {
    /// Hashes a secret.
    #[must_use]
    pub fn of(secret: &str) -> Self {
        Self(blake3::hash(secret.as_bytes()))
    }
}

/// A token for the API: a public id, followed by a secret.
pub struct ApiToken(String);

impl ApiToken {
    /// Creates a random token.
    pub fn generate() -> Self {
        Self(format!("{:0ID_DIGITS$x}{:0SECRET_DIGITS$x}", rand::random::<u64>(), rand::random::<u128>()))
    }

    /// Parses the text that [`expose`](Self::expose) returns.
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.strip_prefix(PREFIX)?;
        let is_hex = digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        (is_hex && digits.len() == ID_DIGITS + SECRET_DIGITS).then(|| Self(digits.to_owned()))
    }

    /// Returns the public id.
    pub fn id(&self) -> &str {
        &self.0[..ID_DIGITS]
    }

    /// Returns the whole token, including its secret.
    pub fn expose(&self) -> String {
        format!("{PREFIX}{}", self.0)
    }

    /// Returns the hash that a server stores instead of the secret, as hex.
    pub fn verifier(&self) -> String {
        self.hash().to_string()
    }

    /// Compares the token with a stored [`verifier`](Self::verifier) in constant time.
    pub fn matches(&self, verifier: &str) -> bool {
        blake3::Hash::from_hex(verifier).is_ok_and(|stored| stored == self.hash())
    }

    fn hash(&self) -> blake3::Hash {
        let (id, secret) = self.0.split_at(ID_DIGITS);
        blake3::derive_key("shoal 2026 api token verifier", format!("{id} {secret}").as_bytes()).into()
    }
}

impl std::fmt::Debug for ApiToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ApiToken({})", self.id())
    }
}

/// The kind of account that holds an [`AccountToken`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    User,
    Robot,
}

impl Holder {
    fn prefix(self) -> &'static str {
        match self {
            Self::User => "shoalusr1",
            Self::Robot => "shoalbot1",
        }
    }
}

/// A personal token or a robot's token. It differs from an [`ApiToken`] only in its prefix.
#[derive(Debug)]
pub struct AccountToken(Holder, ApiToken);

impl AccountToken {
    /// Creates a random token.
    pub fn generate(holder: Holder) -> Self {
        Self(holder, ApiToken::generate())
    }

    /// Parses the text that [`expose`](Self::expose) returns.
    pub fn parse(text: &str) -> Option<Self> {
        [Holder::User, Holder::Robot].into_iter().find_map(|holder| {
            Some(Self(holder, ApiToken::parse(&format!("{PREFIX}{}", text.strip_prefix(holder.prefix())?))?))
        })
    }

    /// Returns the public id.
    pub fn id(&self) -> &str {
        self.1.id()
    }

    /// Returns the whole token, including its secret.
    pub fn expose(&self) -> String {
        format!("{}{}", self.0.prefix(), self.1.0)
    }

    /// Returns the kind of account that has the token.
    pub fn holder(&self) -> Holder {
        self.0
    }

    pub(crate) fn verifier(&self) -> String {
        self.1.verifier()
    }

    pub(crate) fn matches(&self, verifier: &str) -> bool {
        self.1.matches(verifier)
    }
}

/// Returns true if `text` has the form of one of shoal's tokens, and so is not a password.
pub fn is_token(text: &str) -> bool {
    ApiToken::parse(text).is_some() || is_of_account(text)
}

/// Returns true if `text` has the form of a session, a personal token or a robot's token.
pub fn is_of_account(text: &str) -> bool {
    AccountToken::parse(text).is_some() || crate::session::is_token(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_matches_only_its_own_verifier() {
        let token = ApiToken::generate();
        assert!(ApiToken::parse(&token.expose()).unwrap().matches(&token.verifier()));
        let guess = ApiToken::parse(&format!("{PREFIX}{}{}", token.id(), "0".repeat(32))).unwrap();
        assert!(!guess.matches(&token.verifier()) && !token.matches(""));
    }

    #[test]
    fn the_stored_verifier_never_changes() {
        let token = ApiToken::parse("shoalapi10123456789abcdef00112233445566778899aabbccddeeff").unwrap();
        let input = b"0123456789abcdef 00112233445566778899aabbccddeeff";
        let expected = blake3::derive_key("shoal 2026 api token verifier", input);
        assert_eq!(token.verifier(), expected.map(|byte| format!("{byte:02x}")).concat());
    }

    #[test]
    fn malformed_tokens_are_refused() {
        for digits in [String::new(), "a".repeat(47), "a".repeat(49), "A".repeat(48), "é".repeat(24)] {
            assert!(ApiToken::parse(&format!("{PREFIX}{digits}")).is_none(), "{digits}");
        }
        assert!(ApiToken::parse(&"a".repeat(48)).is_none());
    }
}
