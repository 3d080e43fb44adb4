//! The endpoints for log-in by OpenID Connect, and for the ID tokens of CI jobs.

use crate::endpoint::endpoints;
use crate::view::{
    Done, IssuedToken, JobToken, OidcAddress, OidcCode, OidcFlow, OidcOffer, OidcRegistration, OidcView, TrustRuleView,
};
use access::oidc::{Issuer, TOKEN_BYTES_MAX, TrustRule};

/// Maximum size of the requests that anybody may send. The largest holds an ID token.
const LOGIN_BYTES_MAX: usize = TOKEN_BYTES_MAX + 1024;

endpoints! {
    list oidc_endpoints;

    /// Get the OIDC provider, and the issuers that trust rules may name
    OidcGet: Administrator[*] GET "/v1/oidc" => OidcView where needs_member: true;

    /// Set the provider at which users log in
    ///
    /// Fails unless the node can fetch the provider's keys.
    OidcProviderSet: Operator PUT "/v1/oidc/provider" (OidcRegistration) => Done where
        for_page: false,
        example: r#"{"provider": {"issuer": {"url": "https://login.invalid"}, "client_id": "shoal",
            "scopes": ["profile"], "name_claim": "preferred_username", "groups_claim": "groups"}}"#;

    /// Remove the provider, which ends the sessions and tokens of its users
    OidcProviderRemove: Operator DELETE "/v1/oidc/provider" => Done;

    /// Allow trust rules to name an issuer of CI tokens
    ///
    /// Fails unless the node can fetch the issuer's keys.
    OidcIssuerAdd: Operator POST "/v1/oidc/issuers" (Issuer) => Done where
        for_page: false,
        example: r#"{"url": "https://ci.invalid"}"#;

    /// Remove an issuer of CI tokens, and the trust rules that name it
    OidcIssuerRemove: Operator DELETE "/v1/oidc/issuers" => Done, {
        /// The issuer's URL
        url: String,
    };

    /// List the rules by which projects trust CI jobs
    TrustRuleList: Administrator[*] GET "/v1/trust-rules" => Vec<TrustRuleView> where needs_member: true;

    /// Give a role in a project to the CI jobs whose ID tokens have certain claims
    TrustRuleSet(project, rule): Administrator[project] PUT "/v1/projects/{project}/trust-rules/{rule}" (TrustRule)
        => Done where
        for_page: false,
        example: r#"{"issuer": "https://ci.invalid", "audience": "shoal", "claims": {"repository": "acme/shop"},
            "role": "developer", "ttl_ms": 900000}"#;

    /// Remove a trust rule, which ends the sessions of its jobs
    TrustRuleRemove(project, rule): Administrator[project] DELETE "/v1/projects/{project}/trust-rules/{rule}" => Done;

    /// Find out whether users can log in at a provider
    OidcOfferGet: Anyone GET "/v1/oidc/login" => OidcOffer where needs_all_rows: false;

    /// Begin a log-in at the provider
    ///
    /// Send the user's browser to the returned address. The provider sends it back to
    /// `ORIGIN/login/oidc`, with the parameters `code` and `state`.
    OidcBegin: Anyone POST "/v1/oidc/login" (OidcFlow) => OidcAddress where
        needs_all_rows: false,
        body_bytes_max: LOGIN_BYTES_MAX,
        example: r#"{"origin": "https://n1.example.com:4443", "secret": "at least 32 random characters, kept private"}"#;

    /// Exchange the provider's code for a session
    OidcFinish: Anyone POST "/v1/oidc/session" (OidcCode) => IssuedToken where
        needs_all_rows: false,
        creates: true,
        body_bytes_max: LOGIN_BYTES_MAX,
        example: r#"{"flow": {"origin": "https://n1.example.com:4443",
            "secret": "at least 32 random characters, kept private"}, "code": "the provider's code"}"#;

    /// Exchange the ID token of a CI job for a session in a project
    JobExchange: Anyone POST "/v1/oidc/exchange" (JobToken) => IssuedToken where
        creates: true,
        body_bytes_max: LOGIN_BYTES_MAX,
        example: r#"{"project": "shop", "token": "the job's ID token"}"#;
}
