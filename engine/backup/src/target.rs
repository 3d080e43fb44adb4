//! The place of a repository, and the secrets that open it.

use crate::{Error, ErrorKind};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The place of a repository. It parses from `/DIRECTORY` and from `s3:URL/BUCKET[/PREFIX]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    Directory(PathBuf),
    S3(Bucket),
    /// A Unix socket that leads to [`crate::store::serve`]. The program opens up to
    /// [`crate::store::CONNECTIONS_MAX`] connections. Messages call the target `name`.
    Socket {
        path: PathBuf,
        name: String,
    },
}

/// A prefix in a bucket of S3.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    /// The scheme, the host and the port.
    pub endpoint: String,
    pub name: String,
    /// Empty, or a path without a slash at either end.
    pub prefix: String,
}

impl FromStr for Target {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.starts_with('/') {
            return Ok(Self::Directory(text.into()));
        }
        let expected = "expected an absolute path or s3:URL/BUCKET[/PREFIX]";
        if text.contains('@') {
            return Err(Error::new(ErrorKind::Invalid, format!("invalid target: {expected}, without credentials")));
        }
        let bucket = text.strip_prefix("s3:").and_then(Bucket::parse);
        bucket.map(Self::S3).ok_or_else(|| Error::new(ErrorKind::Invalid, format!("invalid target {text}: {expected}")))
    }
}

impl Bucket {
    fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://").unwrap_or_else(|| ("https", text.trim_start_matches('/')));
        let mut parts = rest.split('/').filter(|part| !part.is_empty());
        let is_plain = parts.clone().all(|part| part != "." && part != ".." && !part.contains(['?', '#']));
        let host = parts.next()?;
        let name = parts.next()?;
        (is_plain && matches!(scheme, "http" | "https")).then(|| Self {
            endpoint: format!("{scheme}://{host}"),
            name: name.to_owned(),
            prefix: parts.collect::<Vec<_>>().join("/"),
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(out),
            Self::S3(Bucket { endpoint, name, prefix }) if prefix.is_empty() => write!(out, "s3:{endpoint}/{name}"),
            Self::S3(Bucket { endpoint, name, prefix }) => write!(out, "s3:{endpoint}/{name}/{prefix}"),
            Self::Socket { name, .. } => out.write_str(name),
        }
    }
}

/// The recovery key, which is the password of the repository for restic.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Key(String);

impl Key {
    /// Crockford's base 32, which has no letters that look like digits.
    const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
    const GROUPS: usize = 8;
    const GROUP_LENGTH: usize = 5;

    /// Makes a key of 200 random bits. Only such a key can create a repository.
    pub fn generate() -> Self {
        let random = kernel::random::bytes::<{ Self::GROUPS * Self::GROUP_LENGTH }>();
        let letter = |byte: &u8| char::from(Self::ALPHABET[usize::from(byte % 32)]);
        let groups: Vec<String> = random.chunks(Self::GROUP_LENGTH).map(|it| it.iter().map(letter).collect()).collect();
        Self(groups.join("-"))
    }

    /// Takes a key from a file or a secret. Like restic, it ignores white space at both ends.
    pub fn new(text: &str) -> Self {
        Self(text.trim().to_owned())
    }

    /// Returns true if the key has the form of the keys from [`Self::generate`].
    pub fn is_generated(&self) -> bool {
        let is_group = |it: &str| it.len() == Self::GROUP_LENGTH && it.bytes().all(|it| Self::ALPHABET.contains(&it));
        self.0.split('-').count() == Self::GROUPS && self.0.split('-').all(is_group)
    }

    /// Returns the key as plain text, which must never reach a log or a command line.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Key(..)")
    }
}

/// Credentials for S3.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    pub access_key: String,
    pub secret_key: String,
    pub session_token: Option<String>,
    pub region: Option<String>,
}

impl Credentials {
    /// Parses lines such as `AWS_ACCESS_KEY_ID=…`, as a secret holds them.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let pairs = text.lines().filter_map(|line| line.trim().trim_start_matches("export ").split_once('='));
        let value = |name: &str| pairs.clone().rfind(|(key, _)| key.trim() == name).map(|(_, value)| value);
        Self::from(|name| Some(value(name)?.trim().trim_matches(['"', '\'']).to_owned())).ok_or_else(|| {
            let message = "the credentials for S3 need the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…";
            Error::new(ErrorKind::Invalid, message)
        })
    }

    fn from(find: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let find = |name| find(name).filter(|value| !value.is_empty());
        Some(Self {
            access_key: find("AWS_ACCESS_KEY_ID")?,
            secret_key: find("AWS_SECRET_ACCESS_KEY")?,
            session_token: find("AWS_SESSION_TOKEN"),
            region: find("AWS_DEFAULT_REGION").or_else(|| find("AWS_REGION")),
        })
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Credentials(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_have_the_syntax_of_restic() {
        let parse = |text: &str| text.parse::<Target>().ok().map(|target| target.to_string());
        assert_eq!(parse("/mnt/b").unwrap(), "/mnt/b");
        assert_eq!(parse("s3:s3.amazonaws.com/b").unwrap(), "s3:https://s3.amazonaws.com/b");
        assert_eq!(parse("s3:http://h:9000/b/x/y/").unwrap(), "s3:http://h:9000/b/x/y");
        for bad in ["", "b", "s3:", "s3:http://h", "s3:ftp://h/b", "s3:h/b/../c", "s3:http://u:p@h/b"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn secrets_parse_and_are_not_printed() {
        let key = Key::generate();
        assert!(Key::new(&format!("{}\n", key.expose())).is_generated() && !Key::new("secret").is_generated());
        let found = Credentials::parse("# S3\nexport AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=\"b=\"\n").unwrap();
        assert_eq!((found.access_key.as_str(), found.secret_key.as_str()), ("a", "b="));
        assert_eq!(format!("{key:?} {found:?}"), "Key(..) Credentials(..)");
        assert!(Credentials::parse("AWS_ACCESS_KEY_ID=a").is_err());
    }
}
