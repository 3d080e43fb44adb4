//! Builds the `Authorization` header in response to a registry's challenge.
//!
//! Credentials are sent only to the registry and to token servers in its domain. Tokens are cached
//! per endpoint and scope until they expire.

use super::{Request, Transport, bounded, challenges, is_html, is_web_page, parse_url, retry_after_of, same_origin};
use crate::remote::auth::{self, Credentials};
use crate::remote::challenge::{Bearer, Challenge};
use crate::remote::config::Endpoint;
use crate::remote::error::{Error, Result, host};
use crate::remote::suffix::registered_domain;
use kernel::sync::locked;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Method, Response, StatusCode, Url};
use std::time::{Duration, Instant};

/// Maximum size of a token response, in bytes.
const TOKEN_BODY_MAX: u64 = 1 << 20;
/// Lifetime of a token without `expires_in`, as in the token specification.
const TOKEN_LIFE_DEFAULT: Duration = Duration::from_secs(60);
/// Tokens are refreshed this long before they expire.
const TOKEN_MARGIN: Duration = Duration::from_secs(10);
/// Maximum number of cached tokens, to bound memory when mirroring many repositories.
const TOKENS_MAX: usize = 1024;

/// Maximum number of authentication challenges to answer for one request after it was redirected. A
/// registry may redirect to a second registry that demands its own token.
const REDIRECT_CHALLENGES_MAX: usize = 3;

/// The reason for the refusal of a client that has not logged in.
pub(super) const NO_CREDENTIALS: &str = "it needs credentials and none are stored";

/// Key of the token cache: an endpoint's base URL and the scopes.
pub(super) type TokenKey = (String, Vec<String>);

/// A cached `Authorization` header and its expiry.
#[derive(Debug, Clone)]
pub(super) struct Granted {
    header: HeaderValue,
    until: Option<Instant>,
}

impl Transport {
    pub(super) fn known_token(&self, key: &TokenKey) -> Option<HeaderValue> {
        let tokens = locked(&self.tokens);
        let found = tokens.get(key)?;
        found.until.is_none_or(|until| until > Instant::now()).then(|| found.header.clone())
    }

    pub(super) async fn grant(
        &self,
        endpoint: &Endpoint,
        base: &Url,
        key: TokenKey,
        challenges: &[Challenge],
        refused: Option<HeaderValue>,
    ) -> Result<HeaderValue> {
        let _one = self.granting.lock().await;
        if let Some(header) = self.known_token(&key).filter(|header| Some(header) != refused.as_ref()) {
            return Ok(header);
        }
        let credentials = self.credentials(endpoint)?;
        for challenge in challenges {
            match (challenge, &credentials) {
                (Challenge::Bearer(_), Credentials::Bearer(token)) => {
                    return header(&format!("Bearer {token}"), endpoint);
                }
                (Challenge::Bearer(bearer), credentials) => {
                    let granted = self.fetch_token(endpoint, base, bearer, &key.1, credentials).await?;
                    return Ok(self.remember(key, granted));
                }
                (Challenge::Basic, Credentials::Basic { user, password }) => {
                    // Cache the Basic credentials under the same key as a token, which includes the
                    // repository scope. Other repositories on this registry may use different
                    // credentials.
                    let header = basic(user, password);
                    return Ok(self.remember(key, Granted { header, until: None }));
                }
                _ => {}
            }
        }
        let reason = match (challenges.is_empty(), credentials == Credentials::Anonymous) {
            (true, _) => "it requires authentication but sent no WWW-Authenticate challenge",
            (false, true) => NO_CREDENTIALS,
            (false, false) => "it offers no supported authentication method",
        };
        Err(self.unauthorized(endpoint, reason))
    }

    /// Handles a 401 response from a second registry that the request was redirected to, by
    /// retrying with an anonymous token.
    ///
    /// Stored credentials for the second registry are not used. Otherwise the first registry could
    /// make us send authenticated requests to any URL there.
    pub(super) async fn retry_anonymously(
        &self,
        endpoint: &Endpoint,
        request: &Request,
        mut denied: Response,
    ) -> Result<Response> {
        let mut before = None;
        for _ in 0..REDIRECT_CHALLENGES_MAX {
            let url = denied.url().clone();
            let challenges = challenges(&denied);
            let bearer = challenges.iter().find_map(|challenge| match challenge {
                Challenge::Bearer(bearer) => Some(bearer),
                _ => None,
            });
            let Some(bearer) = bearer else { return Ok(denied) };
            let token_server = Endpoint {
                base: url.origin().ascii_serialization(),
                registry: host(&url),
                tls: self.redirect_tls(&endpoint.tls, &url),
                headers: Vec::new(),
                ..endpoint.clone()
            };
            let header = self.anonymous_token(&token_server, &url, bearer, before.take()).await?;
            let way = (&token_server.tls, self.connect_limit(endpoint));
            let response = self.follow(way, url, request, &HeaderMap::new(), Some(header.clone())).await?;
            if response.status() != StatusCode::UNAUTHORIZED {
                return Ok(response);
            }
            before = Some(header);
            denied = response;
        }
        let reason = format!("redirects to {}, which does not allow anonymous pulls", host(denied.url()));
        Err(Error::protocol(&parse_url(&endpoint.base)?, &reason))
    }

    async fn anonymous_token(
        &self,
        token_server: &Endpoint,
        url: &Url,
        bearer: &Bearer,
        refused: Option<HeaderValue>,
    ) -> Result<HeaderValue> {
        let _one = self.granting.lock().await;
        let scope = bearer.scope.clone().or_else(|| scope_of(url.path()));
        let scopes = scope.iter().flat_map(|scope| scope.split_whitespace()).map(str::to_owned).collect();
        let key = (token_server.base.clone(), scopes);
        if let Some(header) = self.known_token(&key).filter(|header| Some(header) != refused.as_ref()) {
            return Ok(header);
        }
        let granted = self.fetch_token(token_server, url, bearer, &key.1, &Credentials::Anonymous).await?;
        Ok(self.remember(key, granted))
    }

    fn remember(&self, key: TokenKey, granted: Granted) -> HeaderValue {
        let mut tokens = locked(&self.tokens);
        if tokens.len() >= TOKENS_MAX {
            tokens.clear();
        }
        let header = granted.header.clone();
        tokens.insert(key, granted);
        header
    }

    pub(super) fn credentials(&self, endpoint: &Endpoint) -> Result<Credentials> {
        match &self.identity.explicit {
            // Credentials from the command line are meant for the registry itself, so never send
            // them to a mirror.
            Some(explicit) if !endpoint.mirror => Ok(explicit.clone()),
            _ => match self.identity.logins.get(&auth::registry_host(&endpoint.registry)) {
                Some(login) => Ok(login.clone()),
                None => Ok(auth::find(&self.identity.files, &endpoint.registry, &endpoint.repository)?),
            },
        }
    }

    pub(super) fn unauthorized(&self, endpoint: &Endpoint, reason: &str) -> Error {
        Error::Unauthorized {
            registry: endpoint.registry.clone(),
            repository: endpoint.repository.clone(),
            reason: reason.to_owned(),
        }
    }

    async fn fetch_token(
        &self,
        endpoint: &Endpoint,
        base: &Url,
        bearer: &Bearer,
        scopes: &[String],
        credentials: &Credentials,
    ) -> Result<Granted> {
        let realm = parse_url(&bearer.realm).map_err(|_| {
            Error::protocol(base, &format!("sent a token realm that is not a URL: {:.80}", bearer.realm))
        })?;
        let trusted = realm_belongs(base, &realm);
        if !trusted && *credentials != Credentials::Anonymous {
            // Refuse to send credentials to a token server outside the registry's domain.
            let reason = format!(
                "its token realm {} belongs to another domain, so the credentials are not sent there",
                realm.host_str().unwrap_or_default()
            );
            return Err(self.unauthorized(endpoint, &reason));
        }
        let mut wanted: Vec<&str> = scopes.iter().map(String::as_str).collect();
        if let Some(requested) = bearer.scope.as_deref().filter(|requested| !requested.is_empty())
            && wanted.is_empty()
        {
            wanted.push(requested);
        }
        let home = same_origin(base, &realm);
        let tls = if home { endpoint.tls.clone() } else { self.redirect_tls(&endpoint.tls, &realm) };
        let client = self.client((tls, false, self.connect_limit(endpoint)))?;
        let mut query: Vec<(&str, &str)> = Vec::new();
        query.extend(bearer.service.as_deref().map(|service| ("service", service)));
        let request = if let Credentials::IdentityToken(refresh) = credentials {
            let scope = wanted.join(" ");
            let mut form = url::form_urlencoded::Serializer::new(String::new());
            form.extend_pairs(&query).append_pair("grant_type", "refresh_token").append_pair("client_id", "shoal");
            form.append_pair("scope", &scope).append_pair("refresh_token", refresh);
            client
                .post(realm.clone())
                .header(reqwest::header::CONTENT_TYPE, "application/x-www-form-urlencoded")
                .body(form.finish())
        } else {
            let mut url = realm.clone();
            query.extend(wanted.iter().map(|scope| ("scope", *scope)));
            url.query_pairs_mut().extend_pairs(&query);
            let get = client.get(url);
            match credentials {
                Credentials::Basic { user, password } => get.header(AUTHORIZATION, basic(user, password)),
                _ => get,
            }
        };
        let response = request.send().await.map_err(|error| Error::exchange(&realm, error))?;
        let status = response.status();
        let html = is_html(response.headers());
        let wait = retry_after_of(response.headers());
        let body = bounded(response, TOKEN_BODY_MAX).await?;
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::BAD_REQUEST) {
            return Err(self.unauthorized(endpoint, &format!("its token service answered {status}")));
        }
        if !status.is_success() {
            return Err(Error::status(&Method::GET, &realm, status, &body).waits(wait));
        }
        if is_web_page(html, &body) {
            return Err(Error::web_page(&realm));
        }
        let document: serde_json::Value = serde_json::from_slice(&body)
            .map_err(|_| Error::protocol(&realm, "answered with a token that is not JSON"))?;
        let token =
            ["token", "access_token"].iter().find_map(|name| document.get(*name)?.as_str().filter(|t| !t.is_empty()));
        let token = token.ok_or_else(|| Error::protocol(&realm, "answered without a token"))?;
        let life = document
            .get("expires_in")
            .and_then(serde_json::Value::as_u64)
            .map_or(TOKEN_LIFE_DEFAULT, Duration::from_secs);
        let life = life.min(Duration::from_secs(24 * 3600)).saturating_sub(TOKEN_MARGIN).max(TOKEN_MARGIN / 2);
        Ok(Granted { header: header(&format!("Bearer {token}"), endpoint)?, until: Some(Instant::now() + life) })
    }
}

/// Returns `true` if the credentials for the registry at `base` may be sent to the token server at
/// `realm`. Both must have the same host or registered domain, as `auth.docker.io` and
/// `registry-1.docker.io` do. If the registry uses https, the token server must too.
fn realm_belongs(base: &Url, realm: &Url) -> bool {
    if base.scheme() == "https" && realm.scheme() != "https" {
        return false;
    }
    let (Some(ours), Some(theirs)) = (base.host_str(), realm.host_str()) else { return false };
    ours == theirs || registered_domain(ours).is_some_and(|ours| registered_domain(theirs) == Some(ours))
}

/// Derives the pull scope from a request path such as `/v2/NAME/manifests/…`.
fn scope_of(path: &str) -> Option<String> {
    let rest = path.split_once("/v2/")?.1;
    let name = ["/manifests/", "/blobs/", "/tags/"].iter().find_map(|part| Some(rest.rsplit_once(part)?.0))?;
    Some(format!("repository:{name}:pull"))
}

fn basic(user: &str, password: &str) -> HeaderValue {
    use base64::Engine as _;
    let pair = base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
    let mut value = HeaderValue::try_from(format!("Basic {pair}")).expect("base64 is a valid header value");
    value.set_sensitive(true);
    value
}

fn header(value: &str, endpoint: &Endpoint) -> Result<HeaderValue> {
    let mut value = HeaderValue::try_from(value).map_err(|_| Error::Unauthorized {
        registry: endpoint.registry.clone(),
        repository: endpoint.repository.clone(),
        reason: "the token contains characters that are invalid in an HTTP header".to_owned(),
    })?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn belongs(base: &str, realm: &str) -> bool {
        realm_belongs(&Url::parse(base).unwrap(), &Url::parse(realm).unwrap())
    }

    #[test]
    fn credentials_go_to_the_realms_of_known_registries() {
        for (registry, realm) in [
            ("registry-1.docker.io", "auth.docker.io/token"),
            ("ghcr.io", "ghcr.io/token"),
            ("quay.io", "quay.io/v2/auth"),
            ("registry.gitlab.com", "gitlab.com/jwt/auth"),
            ("registry.digitalocean.com", "api.digitalocean.com/v2/registry/auth"),
            ("shop.azurecr.io", "shop.azurecr.io/oauth2/token"),
            ("123456789012.dkr.ecr.eu-west-1.amazonaws.com", "123456789012.dkr.ecr.eu-west-1.amazonaws.com/"),
            ("harbor.example.co.uk", "harbor.example.co.uk/service/token"),
            ("registry.example.co.uk", "gitlab.example.co.uk/jwt/auth"),
            ("registry.corp.internal", "login.corp.internal/token"),
            ("registry", "registry/token"),
        ] {
            assert!(belongs(&format!("https://{registry}/v2"), &format!("https://{realm}")), "{registry} {realm}");
        }
        assert!(belongs("http://127.0.0.1:5000/v2", "http://127.0.0.1:5001/token"));
    }

    #[test]
    fn credentials_are_not_sent_to_realms_of_other_domains() {
        for (registry, realm) in [
            ("https://registry-1.docker.io/v2", "https://evil.example/token"),
            ("https://docker.io/v2", "https://notdocker.io/t"),
            ("https://r.example/v2", "http://r.example/token"),
            ("https://a.co.uk/v2", "https://b.co.uk/token"),
            ("https://a.github.io/v2", "https://b.github.io/token"),
            ("https://a/v2", "https://b/token"),
            ("http://127.0.0.1/v2", "http://127.0.0.2/token"),
        ] {
            assert!(!belongs(registry, realm), "{registry} {realm}");
        }
    }
}
