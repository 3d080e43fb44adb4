//! The authorization code flow, with PKCE.
//!
//! A node stores nothing between the two steps, so any node can finish a log-in. The client keeps a
//! random secret, from which the state, the nonce and the code verifier are derived. A code is thus
//! useless to everybody but the browser tab or the command that began the log-in.

use super::error::OidcError;
use super::issuer::{Discovery, Issuers};
use access::directory::Refusal;
use access::oidc::{CALLBACK_PATH, Claims, Provider, is_protected};
use openidconnect::core::{CoreAuthenticationFlow, CoreClient, CoreJsonWebKeySet};
use openidconnect::{AuthUrl, ClientId, CsrfToken, Nonce, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, Scope};
use serde_json::Value;

/// The least length of a client's secret.
const SECRET_BYTES_MIN: usize = 32;

/// One log-in of one client.
#[expect(missing_debug_implementations, reason = "the secret must not be printed")]
pub struct Flow {
    secret: String,
    redirect: RedirectUrl,
}

impl Flow {
    /// Takes the client's secret, and the origin to which the provider sends the browser back.
    pub fn new(secret: String, origin: &str) -> Result<Self, OidcError> {
        let redirect = RedirectUrl::new(format!("{origin}{CALLBACK_PATH}")).ok();
        let is_origin = |redirect: &RedirectUrl| redirect.url().path() == CALLBACK_PATH && is_protected(origin);
        let redirect = redirect.filter(is_origin).ok_or(OidcError::Origin)?;
        if secret.len() < SECRET_BYTES_MIN {
            return Err(Refusal::Invalid(format!("the secret must have at least {SECRET_BYTES_MIN} characters")).into());
        }
        Ok(Self { secret, redirect })
    }

    /// Returns the value that the provider must send back with the code.
    pub fn state(&self) -> String {
        self.derive("shoal 2026 oidc state")
    }

    fn nonce(&self) -> Nonce {
        Nonce::new(self.derive("shoal 2026 oidc nonce"))
    }

    fn verifier(&self) -> PkceCodeVerifier {
        PkceCodeVerifier::new(self.derive("shoal 2026 oidc code verifier"))
    }

    fn derive(&self, purpose: &str) -> String {
        blake3::Hash::from(blake3::derive_key(purpose, self.secret.as_bytes())).to_string()
    }

    fn client(&self, provider: &Provider, discovery: &Discovery) -> CoreClient {
        // The cache of issuers verifies the ID token, so the client needs no keys.
        let keys = CoreJsonWebKeySet::new(Vec::new());
        CoreClient::new(ClientId::new(provider.client_id.clone()), discovery.url.clone(), keys)
            .set_redirect_uri(self.redirect.clone())
    }

    /// Returns the address of the provider's log-in page.
    pub(crate) fn address(&self, provider: &Provider, discovery: &Discovery) -> Result<String, OidcError> {
        let endpoint = discovery.endpoints.authorization.clone().ok_or_else(|| lacks_endpoints(provider))?;
        let client = self.client(provider, discovery).set_auth_uri(AuthUrl::from_url(endpoint));
        let state = CsrfToken::new(self.state());
        let nonce = self.nonce();
        let (address, ..) = client
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, move || state, move || nonce)
            .add_scopes(provider.scopes.iter().cloned().map(Scope::new))
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&self.verifier()))
            .url();
        Ok(address.into())
    }

    /// Exchanges a code for the verified claims of its user.
    pub(crate) async fn redeem(
        &self,
        issuers: &Issuers,
        discovery: &Discovery,
        provider: &Provider,
        client_secret: Option<&str>,
        code: &str,
    ) -> Result<Claims, OidcError> {
        let (id_token, access_token) = self.tokens(provider, discovery, client_secret, code).await?;
        let mut claims = issuers.verify(&provider.issuer, &id_token, &provider.client_id, Some(&self.nonce())).await?;
        if claims.text("azp").is_some_and(|party| party != provider.client_id) {
            return Err(OidcError::Refused("the ID token was issued to another client".to_owned()));
        }
        let is_complete = claims.has(&provider.name_claim) && claims.has(&provider.groups_claim);
        if let Some(endpoint) = discovery.endpoints.userinfo.as_ref().filter(|_| !is_complete) {
            let more = discovery.http.get::<Claims>(endpoint, Some(&access_token)).await;
            let more = more.map_err(|error| OidcError::unavailable(&provider.issuer, &error))?;
            if more.text("sub") != claims.text("sub") {
                return Err(OidcError::Refused("the userinfo endpoint describes another user".to_owned()));
            }
            claims.complete(more);
        }
        Ok(claims)
    }

    /// Returns the unverified ID token and the access token for a code.
    async fn tokens(
        &self,
        provider: &Provider,
        discovery: &Discovery,
        client_secret: Option<&str>,
        code: &str,
    ) -> Result<(String, String), OidcError> {
        let endpoint = discovery.endpoints.token.as_ref().ok_or_else(|| lacks_endpoints(provider))?;
        let methods = discovery.endpoints.client_authentication.as_deref().unwrap_or_default();
        let offers = |method: &str| methods.iter().any(|known| known == method);
        let uses_header = offers("client_secret_basic") || !offers("client_secret_post");
        let client = client_secret.filter(|_| uses_header).map(|secret| (provider.client_id.as_str(), secret));
        let verifier = self.verifier();
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("code_verifier", verifier.secret().as_str()),
            ("redirect_uri", self.redirect.as_str()),
        ];
        if client.is_none() {
            form.push(("client_id", provider.client_id.as_str()));
            form.extend(client_secret.map(|secret| ("client_secret", secret)));
        }
        let failed = |cause: &dyn std::fmt::Display| {
            OidcError::unavailable(&provider.issuer, &format_args!("failed to redeem a code: {cause}"))
        };
        let response = discovery.http.post(endpoint, &form, client).await.map_err(|error| failed(&error))?;
        let status = response.status();
        // Providers disagree about the types of the other fields, so those stay unread.
        let answer: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        match ["id_token", "access_token", "error", "error_description"].map(|name| answer[name].as_str()) {
            [Some(id), Some(access), ..] if status.is_success() => Ok((id.to_owned(), access.to_owned())),
            [_, _, Some(error), description] => {
                let cause = description.map_or_else(|| error.to_owned(), |text| format!("{error}: {text}"));
                match error {
                    "invalid_client" | "unauthorized_client" => Err(failed(&cause)),
                    // Anybody can send a wrong code, so this is no fault of the provider.
                    _ => Err(OidcError::Refused(cause)),
                }
            }
            _ => Err(failed(&format!("the answer with status {status} lacks the ID token or the access token"))),
        }
    }
}

fn lacks_endpoints(provider: &Provider) -> OidcError {
    OidcError::unavailable(&provider.issuer, &"it has no endpoints for a log-in")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_returns_only_to_the_callback_of_a_protected_origin() {
        let flow = |origin| Flow::new(access::token::secret(), origin);
        for origin in ["http://a.example", "https://a.example/b", "https://a.example?", "javascript:a", ""] {
            assert!(flow(origin).is_err(), "{origin}");
        }
        let flow = flow("https://a.example:4443").unwrap();
        assert!(flow.state() != *flow.nonce().secret() && flow.state() != *flow.verifier().secret());
    }
}
