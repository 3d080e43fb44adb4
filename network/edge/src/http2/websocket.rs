//! Translates between the WebSocket handshakes of HTTP/1.1 (RFC 6455) and HTTP/2 (RFC 8441).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

/// The value of `Upgrade` and of `:protocol`.
pub(super) const PROTOCOL: &str = "websocket";

/// Returns a random `Sec-WebSocket-Key`, which a handshake over HTTP/2 lacks.
pub(super) fn new_key() -> HeaderValue {
    encode(&rand::random::<[u8; 16]>())
}

/// Returns the `Sec-WebSocket-Accept` that answers `key` (RFC 6455, section 4.2.2).
pub(super) fn accept(key: &HeaderValue) -> HeaderValue {
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hash.update(key.as_bytes());
    hash.update(b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    encode(hash.finish().as_ref())
}

fn encode(bytes: &[u8]) -> HeaderValue {
    HeaderValue::try_from(STANDARD.encode(bytes)).expect("Base64 is a valid field value")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_key_of_rfc_6455_gets_its_answer() {
        assert_eq!(accept(&HeaderValue::from_static("dGhlIHNhbXBsZSBub25jZQ==")), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
