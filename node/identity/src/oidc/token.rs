//! Reads and checks ID tokens. The library's own type refuses a token in which any standard claim
//! has an unusual type, even a claim that shoal never reads.

use access::oidc::{Claims, TOKEN_BYTES_MAX};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openidconnect::core::{CoreJsonWebKeySet, CoreJwsSigningAlgorithm};
use openidconnect::{JsonWebKey as _, JsonWebKeyId, JwsSigningAlgorithm as _, Nonce};
use serde::Deserialize;
use serde_json::Value;

/// Time by which the clock of an issuer may be ahead, in seconds.
const CLOCK_SKEW_S: u64 = 60;
/// Maximum number of keys that are tried for a token without a key id. Anybody can send one.
const KEYS_TRIED_MAX: usize = 8;

/// A JSON web token that is not verified yet.
pub(super) struct IdToken<'a> {
    pub(super) claims: Claims,
    header: Header,
    /// The encoded header and claims.
    signed: &'a str,
    signature: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: CoreJwsSigningAlgorithm,
    kid: Option<JsonWebKeyId>,
    typ: Option<String>,
    /// The extensions that a reader must understand.
    crit: Option<Value>,
}

impl<'a> IdToken<'a> {
    pub(super) fn parse(token: &'a str) -> Option<Self> {
        let (signed, signature) = token.rsplit_once('.').filter(|_| token.len() <= TOKEN_BYTES_MAX)?;
        let (header, claims) = signed.split_once('.')?;
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).ok();
        let header = serde_json::from_slice(&decode(header)?).ok()?;
        let claims = serde_json::from_slice(&decode(claims)?).ok()?;
        Some(Self { claims, header, signed, signature: decode(signature)? })
    }

    /// Checks everything but the signature. The nonce is checked if one is expected.
    pub(super) fn check_claims(
        &self,
        issuer: &str,
        audience: &str,
        nonce: Option<&Nonce>,
        now_s: u64,
    ) -> Result<(), &'static str> {
        let require = |holds: bool, fault: &'static str| if holds { Ok(()) } else { Err(fault) };
        let claims = &self.claims;
        // An issuer signs access tokens and log-out tokens with the same keys.
        let kind = self.header.typ.as_deref().unwrap_or("jwt").to_ascii_lowercase();
        require(matches!(kind.trim_start_matches("application/"), "jwt" | "jose"), "the token is not an ID token")?;
        require(self.header.crit.is_none(), "the token needs an unsupported extension")?;
        require(claims.text("iss") == Some(issuer), "the token names another issuer")?;
        require(claims.values("aud").any(|named| named == audience), "the token is for another audience")?;
        require(claims.text("sub").is_some(), "the token names no subject")?;
        require(!claims.has_ended(now_s), "the token has expired")?;
        require(claims.has_begun(now_s + CLOCK_SKEW_S), "the token is not valid yet")?;
        let is_expected = nonce.is_none_or(|nonce| claims.text("nonce") == Some(nonce.secret().as_str()));
        require(is_expected, "the token belongs to another log-in")
    }

    /// Returns true if one of `keys` has made an asymmetric signature. The library refuses `none`,
    /// and a key that is meant for another algorithm or for encryption.
    pub(super) fn is_signed_by(&self, keys: &CoreJsonWebKeySet) -> bool {
        let Header { alg, kid, .. } = &self.header;
        let mut named =
            keys.keys().iter().filter(|key| kid.is_none() || key.key_id() == kid.as_ref()).take(KEYS_TRIED_MAX);
        !alg.uses_shared_secret()
            && named.any(|key| key.verify_signature(alg, self.signed.as_bytes(), &self.signature).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expected_nonce_must_be_present_and_equal() {
        let is_accepted = |more: &str| {
            let claims = format!(r#"{{"iss": "i", "aud": ["b", "a"], "sub": "s", "exp": 2{more}}}"#);
            let token = [r#"{"alg": "RS256"}"#, claims.as_str(), ""].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
            IdToken::parse(&token).unwrap().check_claims("i", "a", Some(&Nonce::new("n".to_owned())), 1).is_ok()
        };
        assert_eq!([r#", "nonce": "n""#, r#", "nonce": "m""#, ""].map(is_accepted), [true, false, false]);
    }
}
