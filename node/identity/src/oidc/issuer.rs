//! Fetches and caches the endpoints and keys of issuers, and verifies the tokens that they signed.

use super::error::OidcError;
use super::token::IdToken;
use access::oidc::{Claims, Issuer, is_loopback, is_protected};
use futures::future::BoxFuture;
use kernel::sync::locked;
use openidconnect::core::CoreJsonWebKeySet;
use openidconnect::{HttpResponse, IssuerUrl, Nonce};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serve::limiter::{Limiter, Party, Permit};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use url::{Url, form_urlencoded};

/// Time for one request to an issuer, including its answer.
const REQUEST_WITHIN: Duration = Duration::from_secs(10);
/// Maximum size of an issuer's answer. Large key sets have about 30 KiB.
const ANSWER_BYTES_MAX: usize = 512 << 10;
/// Age at which keys are fetched again, so that a withdrawn key stops working.
const FRESH_FOR: Duration = Duration::from_secs(10 * 60);
/// Age up to which keys are used while their issuer does not answer.
const USABLE_FOR: Duration = Duration::from_secs(60 * 60);
/// Least pause between two fetches from one issuer. Anybody can cause one with an unknown key id.
const FETCH_PAUSE: Duration = Duration::from_secs(2);
/// Number of cached issuers. It is twice the number that can be configured.
const CACHED_MAX: usize = 2 * access::oidc::ISSUERS_MAX;
/// Maximum number of codes that are redeemed at once. Anybody can send one.
const LOGINS_MAX: usize = 16;
/// Time for which a code waits for its turn.
const TURN_WITHIN: Duration = Duration::from_secs(10);

/// The part of a discovery document that shoal uses. The library's type requires an authorization
/// endpoint, which the issuers of CI systems do not have.
#[derive(Debug, Deserialize)]
pub(crate) struct Endpoints {
    issuer: String,
    #[serde(rename = "jwks_uri")]
    keys: Url,
    #[serde(rename = "authorization_endpoint")]
    pub(crate) authorization: Option<Url>,
    #[serde(rename = "token_endpoint")]
    pub(crate) token: Option<Url>,
    #[serde(rename = "userinfo_endpoint")]
    pub(crate) userinfo: Option<Url>,
    #[serde(rename = "token_endpoint_auth_methods_supported")]
    pub(crate) client_authentication: Option<Vec<String>>,
}

/// Everything that was fetched from an issuer at one time.
#[derive(Debug)]
pub(crate) struct Discovery {
    pub(crate) url: IssuerUrl,
    pub(crate) endpoints: Endpoints,
    pub(crate) http: Http,
    keys: CoreJsonWebKeySet,
    fetched: Instant,
}

/// A client that follows no redirect, and limits the time and size of each answer.
#[derive(Debug)]
pub(crate) struct Http(reqwest::Client);

/// The reason why a request to an issuer failed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct FetchError(String);

impl From<reqwest::Error> for FetchError {
    fn from(error: reqwest::Error) -> Self {
        let mut cause: &dyn std::error::Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        Self(text::error::chain(cause))
    }
}

impl Http {
    async fn new(issuer: &Issuer) -> Result<Self, FetchError> {
        let policy = if is_loopback(&issuer.url) { egress::Policy::Direct } else { egress::Policy::OneServer };
        let tls = issuer.ca.as_ref().map(|pem| serve::tls::trusting(pem.as_bytes())).transpose();
        let tls = tls.map_err(|error| FetchError(format!("failed to read the CA file: {error}")))?;
        let builder = policy.builder_for(&issuer.url, tls).timeout(REQUEST_WITHIN);
        // This reads the roots of the system.
        let built = tokio::task::spawn_blocking(move || builder.build()).await;
        Ok(Self(built.map_err(|error| FetchError(error.to_string()))??))
    }

    /// Fetches a JSON document, with an access token if there is one.
    pub(crate) async fn get<T: DeserializeOwned>(&self, url: &Url, token: Option<&str>) -> Result<T, FetchError> {
        let failed = |cause: &dyn std::fmt::Display| FetchError(format!("failed to fetch {url}: {cause}"));
        let request = self.0.get(url.clone()).header(http::header::ACCEPT, "application/json");
        let request = token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth).build()?;
        let response = self.read(request).await.map_err(|error| failed(&error))?;
        if !response.status().is_success() {
            return Err(failed(&format_args!("status {}", response.status())));
        }
        serde_json::from_slice(response.body()).map_err(|error| failed(&error))
    }

    /// Posts a form, with the id and the secret of `client` as basic authentication.
    pub(crate) async fn post(
        &self,
        url: &Url,
        form: &[(&str, &str)],
        client: Option<(&str, &str)>,
    ) -> Result<HttpResponse, FetchError> {
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        let request = self.0.post(url.clone()).header(http::header::ACCEPT, "application/json");
        let mut request = request.header(http::header::CONTENT_TYPE, "application/x-www-form-urlencoded").body(body);
        if let Some((id, secret)) = client {
            // RFC 6749, section 2.3.1, requires this encoding.
            let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
            request = request.basic_auth(encoded(id), Some(encoded(secret)));
        }
        self.read(request.build()?).await
    }

    async fn read(&self, request: reqwest::Request) -> Result<HttpResponse, FetchError> {
        let mut answer = self.0.execute(request).await?;
        let mut response = HttpResponse::new(Vec::new());
        *response.status_mut() = answer.status();
        while let Some(chunk) = answer.chunk().await? {
            if response.body().len() + chunk.len() > ANSWER_BYTES_MAX {
                return Err(FetchError(format!("the answer is larger than {ANSWER_BYTES_MAX} bytes")));
            }
            response.body_mut().extend_from_slice(&chunk);
        }
        Ok(response)
    }
}

impl Discovery {
    pub(crate) fn fetch(issuer: &Issuer) -> BoxFuture<'_, Result<Self, FetchError>> {
        Box::pin(async move {
            let invalid = |error: url::ParseError| FetchError(format!("invalid issuer: {error}"));
            let url = IssuerUrl::new(issuer.url.clone()).map_err(invalid)?;
            let http = Http::new(issuer).await?;
            let document = url.join(".well-known/openid-configuration").map_err(invalid)?;
            let endpoints: Endpoints = http.get(&document, None).await?;
            if endpoints.issuer != issuer.url {
                return Err(FetchError(format!("{document} names the issuer {:?}", endpoints.issuer)));
            }
            let optional = [&endpoints.authorization, &endpoints.token, &endpoints.userinfo];
            // A remote issuer must not direct requests to this host's own services.
            let is_safe = |url: &str| is_protected(url) && (is_loopback(&issuer.url) || !is_loopback(url));
            if let Some(bad) =
                optional.into_iter().flatten().chain([&endpoints.keys]).find(|url| !is_safe(url.as_str()))
            {
                return Err(FetchError(format!("{document} names {bad}, which is not a remote https:// address")));
            }
            let keys = http.get(&endpoints.keys, None).await?;
            Ok(Self { url, endpoints, http, keys, fetched: Instant::now() })
        })
    }
}

/// The latest attempt to fetch from one issuer, and the latest success.
#[derive(Debug, Default)]
struct State {
    discovery: Option<Arc<Discovery>>,
    tried: Option<Instant>,
    failure: Option<String>,
}

#[derive(Debug, Default)]
struct Entry {
    state: Mutex<State>,
    /// Held during a fetch, so that concurrent requests share it.
    fetching: tokio::sync::Mutex<()>,
}

impl Entry {
    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    fn younger_than(&self, age: Duration) -> Option<Arc<Discovery>> {
        self.state().discovery.clone().filter(|discovery| discovery.fetched.elapsed() < age)
    }
}

/// The cache of all issuers.
#[derive(Debug)]
pub(crate) struct Issuers {
    entries: Mutex<BTreeMap<Issuer, Arc<Entry>>>,
    /// Limits the codes that are being redeemed.
    logins: Limiter,
    /// The hash of the provider's settings, and the cause for which the latest log-in failed.
    pub(crate) login_failure: Mutex<Option<(blake3::Hash, String)>>,
}

impl Default for Issuers {
    fn default() -> Self {
        Self { entries: Mutex::default(), logins: Limiter::new(LOGINS_MAX, 0), login_failure: Mutex::default() }
    }
}

impl Issuers {
    /// Waits until `party` may redeem a code. A free slot goes to the party that has the fewest.
    pub(crate) async fn login_turn(&self, party: &Party) -> Result<Permit, OidcError> {
        tokio::time::timeout(TURN_WITHIN, self.logins.acquire(party)).await.map_err(|_| OidcError::Busy)
    }

    fn entry(&self, issuer: &Issuer) -> Arc<Entry> {
        let mut entries = locked(&self.entries);
        if entries.len() >= CACHED_MAX && !entries.contains_key(issuer) {
            entries.clear();
        }
        Arc::clone(entries.entry(issuer.clone()).or_default())
    }

    /// Returns the cause if the latest fetch from `issuer` failed.
    pub(crate) fn failure(&self, issuer: &Issuer) -> Option<String> {
        self.entry(issuer).state().failure.clone()
    }

    /// Returns the endpoints and keys of `issuer`, from the cache while they are fresh.
    pub(crate) async fn get(&self, issuer: &Issuer) -> Result<Arc<Discovery>, OidcError> {
        match self.entry(issuer).younger_than(FRESH_FOR) {
            Some(discovery) => Ok(discovery),
            None => self.refresh(issuer).await,
        }
    }

    /// Fetches from `issuer`, unless the last attempt has just ended.
    pub(crate) async fn refresh(&self, issuer: &Issuer) -> Result<Arc<Discovery>, OidcError> {
        let entry = self.entry(issuer);
        let _fetching = entry.fetching.lock().await;
        if entry.state().tried.is_none_or(|tried| tried.elapsed() >= FETCH_PAUSE) {
            let fetched = Discovery::fetch(issuer).await;
            let mut state = entry.state();
            state.tried = Some(Instant::now());
            state.failure = fetched.as_ref().err().map(ToString::to_string);
            state.discovery = fetched.ok().map(Arc::new).or_else(|| state.discovery.take());
        }
        let usable = entry.younger_than(USABLE_FOR);
        usable.ok_or_else(|| OidcError::unavailable(issuer, &entry.state().failure.clone().unwrap_or_default()))
    }

    /// Returns the claims of a token that `issuer` has signed for `audience`.
    pub(crate) async fn verify(
        &self,
        issuer: &Issuer,
        token: &str,
        audience: &str,
        nonce: Option<&Nonce>,
    ) -> Result<Claims, OidcError> {
        let refused = |reason: &str| OidcError::Refused(reason.to_owned());
        let token = IdToken::parse(token).ok_or_else(|| refused("the token is not an ID token"))?;
        let discovery = self.get(issuer).await?;
        let now_s = kernel::time::now_ms() / 1_000;
        token.check_claims(&issuer.url, audience, nonce, now_s).map_err(refused)?;
        // The issuer may have a new key.
        if !token.is_signed_by(&discovery.keys) && !token.is_signed_by(&self.refresh(issuer).await?.keys) {
            return Err(refused("no key of the issuer has signed the token with RSA, ES256, ES384 or Ed25519"));
        }
        Ok(token.claims)
    }
}

/// Decodes the claims of an ID token without any check.
pub(crate) fn unverified_claims(token: &str) -> Option<Claims> {
    IdToken::parse(token).map(|token| token.claims)
}
