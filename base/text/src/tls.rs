//! Puts the errors of rustls into words.
//!
//! rustls prints most causes as Rust values. HTTP and mail libraries pass them on inside their own
//! messages, so the text is the only form that all callers have.

/// The phrases after which rustls prints a value.
const PHRASES: [&str; 6] = [
    "invalid peer certificate: ",
    "received fatal alert: ",
    "received corrupt message of type ",
    "peer is incompatible: ",
    "peer misbehaved: ",
    "keys may not be consistent: ",
];

/// The starts of the names that do not explain themselves, and their meanings.
const MEANINGS: [(&str, &str); 9] = [
    ("UnknownIssuer", "no trusted authority has issued it"),
    ("CaUsedAsEndEntity", "it is marked as an authority, and is not itself among the trusted certificates"),
    ("EndEntityUsedAsCa", "an issuer is not marked as an authority"),
    ("BadSignature", "a signature does not match the key of its issuer"),
    ("NameConstraintViolation", "an issuer may not sign for this name"),
    ("UnsupportedSignatureAlgorithm", "its signature is of an unsupported kind, such as P-521 or SHA-1"),
    ("EkuError", "it is not meant for a server"),
    ("KeyMismatch", "the private key does not belong to the certificate"),
    ("InvalidContentType", "unknown; the peer does not seem to use TLS on this port"),
];

/// Replaces the Rust value in an error of rustls. Returns any other message unchanged.
pub fn explain(message: &str) -> String {
    let Some(start) = PHRASES.iter().find_map(|phrase| Some(message.find(*phrase)? + phrase.len())) else {
        return message.to_owned();
    };
    let (before, rest) = message.split_at(start);
    if !rest.starts_with(char::is_uppercase) {
        return format!("{before}{}", unwrapped(&unwrapped(rest, "DnsName("), "IpAddress("));
    }
    let (value, after) = rest.split_at(value_length(rest));
    let name = value.trim_start_matches("Other(OtherError(").split(['(', ')', ' ']).next().unwrap_or_default();
    match MEANINGS.iter().find(|(known, _)| name.starts_with(*known)) {
        Some((_, meaning)) => format!("{before}{meaning}{after}"),
        None => format!("{before}{}{after}", words(name)),
    }
}

/// Removes each `opening` and its closing bracket.
fn unwrapped(text: &str, opening: &str) -> String {
    text.split(opening).enumerate().map(|(index, part)| part.replacen(')', "", usize::from(index > 0))).collect()
}

/// Returns the length of the name at the start of `text`, with the fields that follow it.
fn value_length(text: &str) -> usize {
    let mut depth = 0_usize;
    for (at, letter) in text.char_indices() {
        match letter {
            '(' | '{' => depth += 1,
            ')' | '}' if depth > 0 => depth -= 1,
            _ if depth == 0 && !letter.is_alphanumeric() && !text[at..].starts_with(" {") => return at,
            _ => {}
        }
    }
    text.len()
}

/// Turns `HandshakeFailure` into `handshake failure`.
fn words(name: &str) -> String {
    let mut words = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && words.ends_with(|last: char| !last.is_uppercase()) {
            words.push(' ');
        }
        words.push(letter);
    }
    words.to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_become_words_and_the_text_around_them_stays() {
        for (value, expected) in [
            ("UnknownIssuer", "no trusted authority has issued it"),
            ("Other(OtherError(UnsupportedCertVersion))", "unsupported cert version"),
            ("UnknownCA { ids: [A(1), 2] }", "unknown ca"),
            (r#"only valid for DnsName("a") or IpAddress(::1)"#, r#"only valid for "a" or ::1"#),
        ] {
            let message = |cause: &str| format!("failed (invalid peer certificate: {cause}); try again");
            assert_eq!(explain(&message(value)), message(expected));
        }
    }
}
