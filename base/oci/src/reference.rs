//! Parses image references such as `alpine`, `ghcr.io/a/b:1` and `[::1]:5000/x@sha256:…`.
//!
//! A [`Reference`] is fully qualified by docker's rules, so `alpine` becomes
//! `docker.io/library/alpine:latest`.

use crate::digest::{Digest, DigestError};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

/// The registry used when a reference does not specify one.
pub const DEFAULT_REGISTRY: &str = "docker.io";
/// The tag used when a reference has neither a tag nor a digest.
pub const DEFAULT_TAG: &str = "latest";
/// Maximum length of `REGISTRY/REPOSITORY` in bytes, as in docker's reference grammar.
const NAME_BYTES_MAX: usize = 255;
/// The longest tag, in bytes (distribution-spec).
const TAG_BYTES_MAX: usize = 128;

/// An error parsing an image reference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    #[error("image reference is empty: write NAME[:TAG][@DIGEST]")]
    Empty,
    /// The registry part is not a host with an optional port.
    #[error("\"{registry}\" in image reference \"{text}\" is not a registry: write HOST[:PORT]")]
    Registry {
        text: String,
        /// The part that was taken as the registry.
        registry: String,
    },
    /// The repository holds upper-case letters.
    #[error("repository \"{repository}\" in image reference \"{text}\" must be lower case")]
    UpperCase {
        text: String,
        /// The repository part.
        repository: String,
    },
    /// The repository name is invalid.
    #[error(
        "repository \"{repository}\" in image reference \"{text}\" is not valid: lower-case letters and digits, joined by one of . _ __ - and separated by /"
    )]
    Repository {
        text: String,
        /// The repository part.
        repository: String,
    },
    /// The tag is invalid.
    #[error(
        "tag \"{tag}\" in image reference \"{text}\" is not valid: at most 128 letters, digits, _ . - and must not start with . or -"
    )]
    Tag {
        text: String,
        /// The tag part.
        tag: String,
    },
    /// The digest is invalid.
    #[error("image reference \"{text}\"")]
    Digest { text: String, source: DigestError },
    /// The name would be mistaken for an image id.
    #[error("image reference \"{text}\" is an image id and not a name")]
    Identifier { text: String },
    /// Registry and repository are longer than registries accept.
    #[error("image reference \"{text}…\" is too long: registry and repository are limited to 255 bytes")]
    TooLong {
        /// The input, truncated.
        text: String,
    },
}

/// A fully qualified image name. It has a tag, a digest or both.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Reference {
    registry: String,
    repository: String,
    tag: Option<String>,
    digest: Option<Digest>,
}

impl Reference {
    /// Returns the registry host and optional port, such as `docker.io` or `[::1]:5000`.
    #[must_use]
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// Returns the repository, such as `library/alpine`.
    #[must_use]
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// Returns the registry and repository, such as `docker.io/library/alpine`.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }

    /// Returns the tag, which is always present if there is no digest.
    #[must_use]
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    /// Returns the digest, if the reference is pinned.
    #[must_use]
    pub fn digest(&self) -> Option<&Digest> {
        self.digest.as_ref()
    }

    /// Returns the `<reference>` for the distribution API: the digest if there is one, otherwise
    /// the tag.
    #[must_use]
    pub fn identifier(&self) -> String {
        match (&self.digest, &self.tag) {
            (Some(digest), _) => digest.to_string(),
            (None, Some(tag)) => tag.clone(),
            (None, None) => DEFAULT_TAG.to_owned(),
        }
    }

    /// Returns a copy with the given tag and no digest.
    pub fn with_tag(&self, tag: &str) -> Result<Self, ReferenceError> {
        if !is_tag(tag) {
            return Err(ReferenceError::Tag { text: self.name(), tag: tag.to_owned() });
        }
        Ok(Self { tag: Some(tag.to_owned()), digest: None, ..self.clone() })
    }

    /// Returns a copy pinned to `digest`, keeping the tag.
    #[must_use]
    pub fn with_digest(&self, digest: Digest) -> Self {
        Self { digest: Some(digest), ..self.clone() }
    }

    /// Returns a copy pinned to `digest` and without a tag, like docker's repo digests.
    #[must_use]
    pub fn pinned(&self, digest: Digest) -> Self {
        Self { digest: Some(digest), tag: None, ..self.clone() }
    }

    /// Returns a copy without the digest. The tag defaults to `latest`.
    #[must_use]
    pub fn without_digest(&self) -> Self {
        let tag = self.tag.clone().or_else(|| Some(DEFAULT_TAG.to_owned()));
        Self { digest: None, tag, ..self.clone() }
    }

    /// Returns the short name that docker displays: `alpine`, `user/x`, `ghcr.io/a/b`.
    #[must_use]
    pub fn familiar_name(&self) -> String {
        if self.registry != DEFAULT_REGISTRY {
            return self.name();
        }
        match self.repository.strip_prefix("library/") {
            // Shorten `library/alpine` to `alpine`. Do not shorten a longer path such as
            // `library/a/b`, because `a/b` is a different repository.
            Some(rest) if !rest.contains('/') => rest.to_owned(),
            // Keep the `docker.io/` prefix if the repository's first component looks like a host
            // name. Without it, `foo.bar/x` would be parsed as repository `x` on the registry
            // `foo.bar`.
            _ if names_registry(&self.repository) => self.name(),
            _ => self.repository.clone(),
        }
    }

    /// Returns the short reference that docker displays, such as `alpine:latest`.
    #[must_use]
    pub fn familiar(&self) -> String {
        let mut text = self.familiar_name();
        if let Some(tag) = &self.tag {
            text.push(':');
            text.push_str(tag);
        }
        if let Some(digest) = &self.digest {
            text.push('@');
            text.push_str(&digest.to_string());
        }
        text
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(f, "@{digest}")?;
        }
        Ok(())
    }
}

impl FromStr for Reference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        if text.is_empty() {
            return Err(ReferenceError::Empty);
        }
        let is_hex = text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if is_hex || text.parse::<Digest>().is_ok() {
            return Err(ReferenceError::Identifier { text: text.to_owned() });
        }
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => {
                let digest =
                    digest.parse().map_err(|source| ReferenceError::Digest { text: text.to_owned(), source })?;
                (rest, Some(digest))
            }
            None => (text, None),
        };
        // A colon after the last slash starts the tag. A colon before the last slash introduces the
        // registry's port.
        let (name, tag) = match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (rest, None),
        };
        if let Some(tag) = tag
            && !is_tag(tag)
        {
            return Err(ReferenceError::Tag { text: text.to_owned(), tag: tag.to_owned() });
        }
        let (registry, repository) = split_registry(name);
        let registry = if registry == "index.docker.io" { DEFAULT_REGISTRY } else { registry };
        if !is_registry(registry) {
            return Err(ReferenceError::Registry { text: text.to_owned(), registry: registry.to_owned() });
        }
        let repository = if registry == DEFAULT_REGISTRY && !repository.contains('/') {
            format!("library/{repository}")
        } else {
            repository.to_owned()
        };
        check_repository(&repository, text)?;
        if registry.len() + 1 + repository.len() > NAME_BYTES_MAX {
            return Err(ReferenceError::TooLong { text: text.chars().take(80).collect() });
        }
        let tag = match (tag, digest) {
            (None, None) => Some(DEFAULT_TAG.to_owned()),
            (tag, _) => tag.map(str::to_owned),
        };
        Ok(Self { registry: registry.to_owned(), repository, tag, digest })
    }
}

impl Serialize for Reference {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Reference {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Returns true if `text` starts with an explicit registry, as in `ghcr.io/a/b` or `localhost/x`.
#[must_use]
pub fn names_registry(text: &str) -> bool {
    text.split_once('/').is_some_and(|(first, _)| is_registry_component(first))
}

/// Returns true if `text` is a host name, an IPv4 address or a bracketed IPv6 address, with an
/// optional port.
#[must_use]
pub fn is_registry(text: &str) -> bool {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((address, port)) => {
                if address.parse::<std::net::Ipv6Addr>().is_err() {
                    return false;
                }
                (None, port.strip_prefix(':').or(if port.is_empty() { None } else { Some("x") }))
            }
            None => return false,
        },
        None => match text.split_once(':') {
            Some((host, port)) => (Some(host), Some(port)),
            None => (Some(text), None),
        },
    };
    let host_is_valid = host.is_none_or(|host| {
        host.split('.').all(|label| {
            !label.is_empty()
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        })
    });
    host_is_valid && port.is_none_or(|port| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit()))
}

/// Returns true if `text` is a valid repository name (`<name>` in distribution-spec).
#[must_use]
pub fn is_repository(text: &str) -> bool {
    // The distribution spec ("Pulling manifests") defines a name as `/`-separated components that
    // each match `[a-z0-9]+((\.|_|__|-+)[a-z0-9]+)*`.
    text.len() <= NAME_BYTES_MAX && text.split('/').all(is_repository_component)
}

/// Returns true if `text` is a valid tag according to distribution-spec.
#[must_use]
pub fn is_tag(text: &str) -> bool {
    // The distribution spec ("Pulling manifests") defines a tag as
    // `[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}`.
    let word = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    text.len() <= TAG_BYTES_MAX
        && text.bytes().next().is_some_and(word)
        && text.bytes().all(|b| word(b) || b == b'.' || b == b'-')
}

fn is_repository_component(component: &str) -> bool {
    let alphanumeric = |b: &u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let bytes = component.as_bytes();
    let (Some(first), Some(last)) = (bytes.first(), bytes.last()) else { return false };
    if !alphanumeric(first) || !alphanumeric(last) {
        return false;
    }
    // Valid separators between alphanumeric runs are ".", "_", "__" and any number of "-".
    let mut rest = bytes;
    while let Some(start) = rest.iter().position(|b| !alphanumeric(b)) {
        rest = &rest[start..];
        let length = rest.iter().take_while(|b| !alphanumeric(b)).count();
        let separator = &rest[..length];
        let valid = matches!(separator, b"." | b"_" | b"__") || separator.iter().all(|b| *b == b'-');
        if !valid {
            return false;
        }
        rest = &rest[length..];
    }
    true
}

fn check_repository(repository: &str, text: &str) -> Result<(), ReferenceError> {
    if repository.split('/').all(is_repository_component) {
        return Ok(());
    }
    let repository_owned = repository.to_owned();
    Err(if is_repository_ignoring_case(repository) {
        ReferenceError::UpperCase { text: text.to_owned(), repository: repository_owned }
    } else {
        ReferenceError::Repository { text: text.to_owned(), repository: repository_owned }
    })
}

fn is_repository_ignoring_case(repository: &str) -> bool {
    repository.to_ascii_lowercase().split('/').all(is_repository_component)
}

/// Returns true if docker would treat this first path component as a registry.
fn is_registry_component(first: &str) -> bool {
    first.contains(['.', ':']) || first == "localhost" || first.bytes().any(|b| b.is_ascii_uppercase())
}

fn split_registry(name: &str) -> (&str, &str) {
    match name.split_once('/') {
        Some((first, rest)) if is_registry_component(first) => (first, rest),
        _ => (DEFAULT_REGISTRY, name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const DIGEST: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn familiar_names_are_normalised_as_docker_does() {
        for (text, whole, familiar) in [
            ("alpine", "docker.io/library/alpine:latest", "alpine:latest"),
            ("alpine:3.20", "docker.io/library/alpine:3.20", "alpine:3.20"),
            ("user/app", "docker.io/user/app:latest", "user/app:latest"),
            ("docker.io/alpine", "docker.io/library/alpine:latest", "alpine:latest"),
            ("index.docker.io/library/alpine", "docker.io/library/alpine:latest", "alpine:latest"),
            ("docker.io/library/a/b", "docker.io/library/a/b:latest", "library/a/b:latest"),
            ("localhost/x", "localhost/x:latest", "localhost/x:latest"),
            ("localhost:5000/x:1", "localhost:5000/x:1", "localhost:5000/x:1"),
            ("127.0.0.1:5000/a/b/c:v_1.0-x", "127.0.0.1:5000/a/b/c:v_1.0-x", "127.0.0.1:5000/a/b/c:v_1.0-x"),
            ("[::1]:5000/x", "[::1]:5000/x:latest", "[::1]:5000/x:latest"),
            ("[fd00::2]/x", "[fd00::2]/x:latest", "[fd00::2]/x:latest"),
            ("ghcr.io/o/n", "ghcr.io/o/n:latest", "ghcr.io/o/n:latest"),
            ("Uppercase/x", "Uppercase/x:latest", "Uppercase/x:latest"),
            ("a/b/c", "docker.io/a/b/c:latest", "a/b/c:latest"),
            ("x__y/z---w", "docker.io/x__y/z---w:latest", "x__y/z---w:latest"),
        ] {
            let reference: Reference = text.parse().unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(reference.to_string(), whole, "{text}");
            assert_eq!(reference.familiar(), familiar, "{text}");
            assert_eq!(whole.parse::<Reference>().unwrap(), reference);
            assert_eq!(familiar.parse::<Reference>().unwrap(), reference);
        }
    }

    #[test]
    fn tag_is_optional_with_a_digest() {
        let pinned: Reference = format!("alpine@{DIGEST}").parse().unwrap();
        assert_eq!(pinned.tag(), None);
        assert_eq!(pinned.to_string(), format!("docker.io/library/alpine@{DIGEST}"));
        assert_eq!(pinned.identifier(), DIGEST);
        let both: Reference = format!("localhost:5000/alpine:3@{DIGEST}").parse().unwrap();
        assert_eq!(both.tag(), Some("3"));
        assert_eq!(both.to_string(), format!("localhost:5000/alpine:3@{DIGEST}"));
        assert_eq!(both.without_digest().identifier(), "3");
        assert_eq!(pinned.without_digest().tag(), Some("latest"));
    }

    #[test]
    fn invalid_references_are_rejected() {
        let long = format!("a/{}", "b".repeat(250));
        let long_tag = format!("a:{}", "b".repeat(129));
        for text in [
            "",
            ":tag",
            "a:",
            "a@",
            "a@sha256:00",
            "Alpine",
            "user/App",
            "a//b",
            "/a",
            "a/",
            "a..b",
            "a___b",
            "a.-b",
            "-a",
            "a-",
            "_a/b",
            "a b",
            "a:b c",
            "a:.b",
            "a:-b",
            "https://x.io/a",
            "x.io:port/a",
            "-x.io/a",
            "x..io/a",
            "[::1/a",
            "[zz]/a",
            "[::1]x/a",
            "../a",
            "a/../b",
            "a\n",
            "é",
            &long,
            &long_tag,
            &DIGEST[7..],
            DIGEST,
        ] {
            assert!(text.parse::<Reference>().is_err(), "{text:?} gave {:?}", text.parse::<Reference>());
        }
        assert!(matches!("Alpine".parse::<Reference>(), Err(ReferenceError::UpperCase { .. })));
    }

    #[test]
    fn detects_an_explicit_registry() {
        assert!(!names_registry("alpine"));
        assert!(!names_registry("user/app:1"));
        assert!(names_registry("localhost/x"));
        assert!(names_registry("a:5000/x"));
    }

    proptest! {
        #[test]
        fn parsing_never_panics_and_the_canonical_form_is_stable(text in "[a-zA-Z0-9._:/@\\[\\]-]{0,60}") {
            if let Ok(reference) = text.parse::<Reference>() {
                let again: Reference = reference.to_string().parse().unwrap();
                prop_assert_eq!(&again, &reference);
                prop_assert_eq!(&reference.familiar().parse::<Reference>().unwrap(), &reference);
                prop_assert!(is_repository(reference.repository()));
                prop_assert!(reference.tag().is_some() || reference.digest().is_some());
            }
        }

        #[test]
        fn every_name_of_the_grammar_parses(
            host in "[a-z0-9]{1,5}(\\.[a-z0-9]{1,5}){1,2}(:[0-9]{1,5})?",
            path in "[a-z0-9]{1,4}((\\.|_|__|-{1,3})[a-z0-9]{1,4}){0,3}(/[a-z0-9]{1,4}){0,3}",
            tag in "[a-zA-Z0-9_][a-zA-Z0-9._-]{0,20}",
        ) {
            let reference: Reference = format!("{host}/{path}:{tag}").parse().unwrap();
            prop_assert_eq!(reference.registry(), &host);
            prop_assert_eq!(reference.tag(), Some(tag.as_str()));
        }
    }
}
