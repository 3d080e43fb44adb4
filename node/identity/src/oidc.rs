//! The client side of OpenID Connect, and the rows with its settings.

mod error;
mod flow;
mod issuer;
pub mod settings;
mod token;

pub use error::OidcError;
pub(crate) use error::quotation;
pub use flow::Flow;
pub(crate) use issuer::{Issuers, unverified_claims};

use access::directory::Refusal;
use access::oidc::Issuer;
use issuer::Discovery;

/// An issuer that this process could not use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub issuer: String,
    pub cause: String,
}

/// Returns true if `text` has the form of an ID token. No password is as long as a signed one.
pub(crate) fn is_id_token(text: &str) -> bool {
    text.len() > 100 && unverified_claims(text).is_some()
}

/// Checks that an issuer's discovery document and keys can be fetched.
pub async fn probe(issuer: &Issuer) -> Result<(), OidcError> {
    issuer.validate().map_err(|error| Refusal::Invalid(error.to_string()))?;
    Discovery::fetch(issuer).await.map(drop).map_err(|error| OidcError::unavailable(issuer, &error))
}
