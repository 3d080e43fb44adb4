//! Parses the value of an HTTP `Authorization` header.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

/// Returns the token of the scheme `Bearer`.
pub fn bearer(header: &str) -> Option<&str> {
    credentials(header, "bearer")
}

/// Returns the name and password of the scheme `Basic`, if they are UTF-8.
pub fn basic(header: &str) -> Option<(String, String)> {
    let (name, password) = basic_bytes(header)?;
    String::from_utf8(name).ok().zip(String::from_utf8(password).ok())
}

/// Returns the name and password of the scheme `Basic` (RFC 7617), in any encoding.
pub fn basic_bytes(header: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let pair = BASE64_STANDARD.decode(credentials(header, "basic")?).ok()?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some((pair[..colon].to_vec(), pair[colon + 1..].to_vec()))
}

fn credentials<'a>(header: &'a str, scheme: &str) -> Option<&'a str> {
    let (found, rest) = header.trim_start().split_once(' ')?;
    found.eq_ignore_ascii_case(scheme).then(|| rest.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_must_match_and_a_password_may_have_colons() {
        assert_eq!(basic("bAsIc YTpiOmM="), Some(("a".into(), "b:c".into())));
        assert_eq!(basic("Bearer YTpiOmM="), None);
        assert_eq!(bearer("Bearer  x"), Some("x"));
    }
}
