//! The errors of a log-in at a provider and of the admission of a CI job.

use crate::store::StoreError;
use access::directory::Refusal;
use access::oidc::Issuer;

/// Maximum length of a text that an issuer or a token supplies.
const QUOTED_CHARS_MAX: usize = 300;

/// The reason why no session is issued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OidcError {
    #[error("the origin must be https://HOST[:PORT], or http:// with a loopback address")]
    Origin,
    /// The code or the ID token is not valid.
    #[error("failed to verify the log-in: {}", quotation(.0))]
    Refused(String),
    /// The answer is the same for every cause, so that it reveals nothing about projects or rules.
    #[error(
        "the token is forged or has expired, or no trust rule of the project admits it; compare its claims with \
         `shoal oidc trust ls`"
    )]
    Untrusted,
    #[error("none of your groups has a role here; ask an administrator to add one with `shoal project member add`")]
    NoRole,
    #[error("too many log-ins are in progress; try again")]
    Busy,
    #[error("failed to use the OIDC issuer {issuer}: {cause}")]
    Unavailable { issuer: String, cause: String },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl OidcError {
    pub(crate) fn unavailable(issuer: &Issuer, cause: &dyn std::fmt::Display) -> Self {
        Self::Unavailable { issuer: issuer.url.clone(), cause: quotation(&cause.to_string()) }
    }
}

impl From<Refusal> for OidcError {
    fn from(refusal: Refusal) -> Self {
        Self::Store(refusal.into())
    }
}

/// Shortens a foreign text, and replaces its control characters.
pub(crate) fn quotation(text: &str) -> String {
    text::words::one_line(text, QUOTED_CHARS_MAX)
}
