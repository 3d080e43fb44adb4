//! The OIDC provider, the steps of a log-in at it, and the trust rules for CI jobs.

use crate::permission::{Rights, Visible};
use access::oidc::{Issuer, Provider, TrustRule};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The OIDC settings, without the client's secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OidcView {
    /// The provider at which users log in. Only operators get it.
    pub provider: Option<Provider>,
    /// The issuers of CI tokens that trust rules may name.
    pub issuers: Vec<Issuer>,
}

/// A provider with the secret of shoal's client there.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the secret must not be printed")]
pub struct OidcRegistration {
    pub provider: Provider,
    /// A public client has none. No endpoint returns it.
    #[serde(default)]
    pub client_secret: Option<String>,
}

/// A trust rule with its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TrustRuleView {
    pub project: String,
    pub name: String,
    pub rule: TrustRule,
}

/// The part of the provider's settings that anybody may know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct OidcOffer {
    /// The provider's URL, if there is a provider.
    pub issuer: Option<String>,
}

/// The values that a client sends in both steps of one log-in.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the secret must not be printed")]
pub struct OidcFlow {
    /// The origin to which the provider sends the browser back.
    pub origin: String,
    /// At least 32 random characters. The state, the nonce and the code verifier derive from them.
    pub secret: String,
}

/// The start of a log-in.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct OidcAddress {
    /// The address of the provider's log-in page.
    pub url: String,
    /// The client must ignore a code that comes back with another `state`.
    pub state: String,
}

/// The end of a log-in.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the code must not be printed")]
pub struct OidcCode {
    pub flow: OidcFlow,
    pub code: String,
}

/// The ID token of a CI job.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the token must not be printed")]
pub struct JobToken {
    /// The project whose trust rules apply.
    pub project: String,
    pub token: String,
}

impl Visible for OidcView {
    fn restrict(&mut self, _: &Rights) -> bool {
        self.provider = None;
        true
    }
}
