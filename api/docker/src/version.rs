//! API versions, and the `/v1.41` prefix with which a client selects one.

use crate::error::ApiError;
use std::fmt;

/// A version of the Docker Engine API, such as 1.41.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u32, u32);

impl Version {
    /// The oldest version that the server accepts.
    pub const OLDEST: Self = Self::v1(24);
    /// The newest version. A request without a version prefix gets this one.
    pub const NEWEST: Self = Self::v1(50);

    /// Returns version 1.`minor`.
    pub const fn v1(minor: u32) -> Self {
        Self(1, minor)
    }

    /// Checks the version that a client named. Like docker, it ignores a third number and reads an
    /// empty part as zero.
    pub(crate) fn accept(text: &str) -> Result<Self, ApiError> {
        let number = |part: &str| if part.is_empty() { 0 } else { part.parse().unwrap_or(u32::MAX) };
        let mut parts = text.split('.').map(number);
        let version = Self(parts.next().unwrap_or(0), parts.next().unwrap_or(0));
        if version < Self::OLDEST {
            return Err(ApiError::bad_request(format!(
                "client version {text} is too old. Minimum supported API version is {}, please upgrade your client to \
                 a newer version",
                Self::OLDEST
            )));
        }
        if version > Self::NEWEST {
            return Err(ApiError::bad_request(format!(
                "client version {text} is too new. Maximum supported API version is {}",
                Self::NEWEST
            )));
        }
        Ok(version)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// Splits `/v1.41/info` into `Some("1.41")` and `/info`.
pub(crate) fn split_prefix(path: &str) -> (Option<&str>, &str) {
    let is_version = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let parts = path.strip_prefix("/v").and_then(|rest| Some(rest.split_at(rest.find('/')?)));
    match parts {
        Some((version, rest)) if is_version(version) => (Some(version), rest),
        _ => (None, path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        assert_eq!(Version::accept("1.24").unwrap(), Version::OLDEST);
        assert_eq!(Version::accept("1.41.0").unwrap(), Version::v1(41));
        for (text, word) in [("1.5", "old"), (".", "old"), ("1.100", "new"), ("2", "new"), ("1.99999999999", "new")] {
            assert!(Version::accept(text).unwrap_err().message.contains(&format!("too {word}")), "{text}");
        }
    }

    #[test]
    fn only_numbers_form_a_prefix() {
        assert_eq!(split_prefix("/v1.41/volumes/a"), (Some("1.41"), "/volumes/a"));
        assert_eq!(split_prefix("/volumes/a"), (None, "/volumes/a"));
        assert_eq!(split_prefix("/v1.41"), (None, "/v1.41"));
    }
}
