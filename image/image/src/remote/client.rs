//! A client for the manifests, blobs, tags and referrers of one remote repository.
//!
//! Reads try the configured mirrors in order. Writes always go to the registry itself.

pub mod deltas;
mod resumable;
mod tag;
mod upload;

pub(crate) use resumable::Resumable;
pub(crate) use tag::TagState;
pub use tag::{DELETED, PUSHED, TagWrite};
pub(crate) use upload::Begun;
use upload::Pieces;
pub use upload::{Uploaded, Watch};

use super::config::Endpoint;
use super::error::{Error, Result};
use super::transport::{self, Body, Request, Transport};
use crate::fetch;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use oci::manifest::{MANIFEST_BYTES_MAX, Manifest, media};
use reqwest::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderName, LINK, RANGE};
use reqwest::{Method, Response, StatusCode};
use std::sync::Arc;

/// Maximum size of a tag list or ping response.
const LIST_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of pages followed in a listing, far more than real repositories need.
const PAGES_MAX: usize = 1000;
/// Maximum number of names in a listing. The largest public repositories have tens of thousands of
/// tags.
const NAMES_MAX: usize = 500_000;
/// Maximum length of a name in a listing. No valid tag or repository is longer.
const NAME_BYTES_MAX: usize = 255;
/// Maximum number of referrers, such as signatures and SBOMs, per manifest.
const REFERRERS_MAX: usize = 10_000;
/// Maximum total size of a referrers listing, whose annotations can be large.
const REFERRERS_BYTES_MAX: usize = 64 << 20;

/// The `Accept` header for manifests, in order of preference.
const MANIFEST_ACCEPT: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";

/// A client for one remote repository.
#[derive(Debug, Clone)]
pub struct Repository {
    transport: Arc<Transport>,
    /// The endpoints to read from, mirrors first.
    pub sources: Vec<Endpoint>,
    target: Endpoint,
    /// The registry name as it appears in image references.
    pub registry: String,
    pub name: String,
    scopes: Vec<String>,
    pieces: Arc<Pieces>,
    /// The result of the measurement in [`Self::is_far`].
    is_far: Arc<tokio::sync::OnceCell<bool>>,
    /// The path below the repository that stands for every blob, in a client for one delta.
    blob_path: Option<Box<str>>,
}

impl Repository {
    /// Creates a client for `registry/name`. With `write`, it requests tokens that allow pushing.
    pub fn open(transport: Arc<Transport>, registry: &str, name: &str, write: bool) -> Result<Self> {
        let target = transport.config.endpoints(registry, name, true)?;
        let target = target.into_iter().next().ok_or_else(|| Error::Url {
            url: format!("{registry}/{name}"),
            reason: "the configuration has no endpoint to push to".to_owned(),
        })?;
        // A writer must not base a change on the stale content of a mirror.
        let sources = if write {
            vec![Endpoint { resolves_tags: true, ..target.clone() }]
        } else {
            transport.config.endpoints(registry, name, false)?
        };
        let actions = if write { "pull,push" } else { "pull" };
        let scopes = vec![format!("repository:{name}:{actions}")];
        let registry = registry.to_owned();
        let name = name.to_owned();
        Ok(Self {
            transport,
            sources,
            target,
            registry,
            name,
            scopes,
            pieces: Arc::default(),
            is_far: Arc::default(),
            blob_path: None,
        })
    }

    /// Waits until `Limits::bandwidth` allows transferring `bytes` more bytes.
    pub(crate) async fn throttle(&self, bytes: u64) {
        self.transport.throttle.take(bytes).await;
    }

    fn scopes(&self, endpoint: &Endpoint) -> Vec<String> {
        let own = format!(":{}:", self.name);
        let renamed = format!(":{}:", endpoint.repository);
        self.scopes.iter().map(|scope| scope.replacen(&own, &renamed, 1)).collect()
    }

    fn request(&self, endpoint: &Endpoint, method: Method, rest: &str) -> Request {
        Request::new(method, format!("/{}{rest}", endpoint.repository), self.scopes(endpoint))
    }

    /// Runs a request against each mirror and then the registry itself, until one succeeds. Mirrors
    /// that failed recently are tried last, and only if the registry is unreachable.
    async fn try_endpoints<'a, T>(
        &'a self,
        for_tag: bool,
        attempt: impl Fn(&'a Endpoint) -> BoxFuture<'a, Result<T>>,
    ) -> Result<T> {
        let sources = self.sources.iter().filter(|endpoint| endpoint.resolves_tags || !for_tag);
        let (failed, usable): (Vec<_>, Vec<_>) = sources.partition(|endpoint| self.is_skipped(endpoint));
        let mut last = None;
        for endpoint in usable {
            match attempt(endpoint).await {
                Ok(answer) => return Ok(answer),
                Err(error) => {
                    self.note_failure(endpoint, &error);
                    last = Some(error);
                }
            }
        }
        if last.as_ref().is_none_or(Error::is_outage) {
            for endpoint in failed {
                match attempt(endpoint).await {
                    Ok(answer) => return Ok(answer),
                    // If the registry itself already failed, keep its error. It is more useful to
                    // the user than the error of a mirror.
                    Err(error) => last = last.or(Some(error)),
                }
            }
        }
        Err(last.unwrap_or_else(|| Error::Url {
            url: format!("{}/{}", self.registry, self.name),
            reason: "no configured endpoint is allowed to resolve tags".to_owned(),
        }))
    }

    /// Requests a listing from the registry itself, because a mirror may know only a part of it.
    /// The mirrors are asked if the registry is unreachable.
    async fn list<'a, T>(&'a self, attempt: impl Fn(&'a Endpoint) -> BoxFuture<'a, Result<T>>) -> Result<T> {
        let outage = match attempt(self.sources.last().unwrap_or(&self.target)).await {
            Err(error) if error.is_outage() => error,
            answer => return answer,
        };
        for endpoint in &self.sources {
            if endpoint.mirror
                && endpoint.resolves_tags
                && let Ok(answer) = attempt(endpoint).await
            {
                self.transport.report_partial(endpoint, &outage.to_string());
                return Ok(answer);
            }
        }
        Err(outage)
    }

    /// Returns `true` if `endpoint` is a mirror that failed recently.
    pub(crate) fn is_skipped(&self, endpoint: &Endpoint) -> bool {
        self.transport.is_skipped(endpoint)
    }

    /// Marks a mirror as failed if `error` shows that it is silent or too slow, or returned an HTML
    /// page instead of an API response.
    pub(crate) fn note_failure(&self, endpoint: &Endpoint, error: &Error) {
        if endpoint.mirror && matches!(error, Error::Silent { .. } | Error::SlowResponse { .. } | Error::WebPage { .. })
        {
            self.transport.mirror_failed(endpoint, &error.to_string());
        }
    }

    /// Fetches a manifest by tag or digest from the first source that has it, and verifies it.
    pub async fn manifest(&self, name: &str) -> Result<Manifest> {
        let digest: Option<Digest> = name.parse().ok();
        self.try_endpoints(digest.is_none(), |endpoint| self.manifest_from(endpoint, name, digest).boxed()).await
    }

    async fn manifest_from(&self, endpoint: &Endpoint, name: &str, digest: Option<Digest>) -> Result<Manifest> {
        let request =
            self.request(endpoint, Method::GET, &format!("/manifests/{name}")).header(ACCEPT, MANIFEST_ACCEPT);
        let response = self.transport.send(endpoint, &request).await?;
        if response.status() != StatusCode::OK {
            return Err(transport::refused(&Method::GET, response).await);
        }
        let url = response.url().clone();
        let html = transport::is_html(response.headers());
        let declared =
            header(&response, &CONTENT_TYPE).map(|text| text.split(';').next().unwrap_or(&text).trim().to_owned());
        let promised = header(&response, &HeaderName::from_static("docker-content-digest"));
        let raw = transport::bounded(response, MANIFEST_BYTES_MAX).await?.to_vec();
        if transport::is_web_page(html, &raw) {
            return Err(Error::web_page(&url));
        }
        // Some registries send a generic content type. Detect the type from the body in that case.
        let declared = declared.filter(|declared| media::is_document(declared));
        let expected = digest.or_else(|| promised.and_then(|text| text.parse().ok()));
        let algorithm = expected.map_or(oci::digest::Algorithm::Sha256, |expected| expected.algorithm());
        let found = Digest::of(algorithm, &raw);
        if let Some(expected) = expected.filter(|expected| *expected != found) {
            let host = super::error::host(&url);
            return Err(Error::Digest { host, digest: expected.to_string(), found: found.to_string() });
        }
        let declared = declared.as_deref();
        Manifest::parse_with(raw, declared, digest.map_or(oci::digest::Algorithm::Sha256, |digest| digest.algorithm()))
            .map_err(|error| Error::protocol(&url, &format!("sent a manifest that is not valid: {error}")))
    }

    /// Resolves a tag to a digest. Downloads the manifest if `HEAD` does not return the digest.
    pub async fn resolve(&self, tag: &str) -> Result<Digest> {
        self.try_endpoints(true, |endpoint| self.resolve_at(endpoint, tag).boxed()).await
    }

    /// Like [`Self::resolve`], with the times of the tag.
    pub(crate) async fn tag_state(&self, tag: &str) -> Result<TagState> {
        self.try_endpoints(true, |endpoint| self.tag_state_at(endpoint, tag).boxed()).await
    }

    async fn tag_state_at(&self, endpoint: &Endpoint, tag: &str) -> Result<TagState> {
        let response = self.head(endpoint, tag).await?;
        let [pushed, deleted] = [PUSHED, DELETED].map(|name| header(&response, &name)?.parse::<u64>().ok());
        let digest = match self.digest_in(response, endpoint, tag).await {
            Err(error) if error.is_not_found() && !endpoint.mirror => None,
            digest => Some(digest?),
        };
        Ok(TagState { digest, pushed, deleted })
    }

    async fn resolve_at(&self, endpoint: &Endpoint, tag: &str) -> Result<Digest> {
        let response = self.head(endpoint, tag).await?;
        self.digest_in(response, endpoint, tag).await
    }

    async fn head(&self, endpoint: &Endpoint, tag: &str) -> Result<Response> {
        let request =
            self.request(endpoint, Method::HEAD, &format!("/manifests/{tag}")).header(ACCEPT, MANIFEST_ACCEPT);
        self.transport.send(endpoint, &request).await
    }

    async fn digest_in(&self, response: Response, endpoint: &Endpoint, tag: &str) -> Result<Digest> {
        let declared = header(&response, &HeaderName::from_static("docker-content-digest"));
        match (response.status(), declared.and_then(|text| text.parse().ok())) {
            (StatusCode::OK, Some(digest)) => Ok(digest),
            (StatusCode::OK, None) => Ok(*self.manifest_from(endpoint, tag, None).await?.digest()),
            _ => Err(transport::refused(&Method::HEAD, response).await),
        }
    }

    /// Requests a blob, or an inclusive byte range of it, from `endpoint`.
    ///
    /// Returns the response and the blob offset at which its body starts. The offset is 0 if the
    /// server ignored the range and sent the whole blob.
    pub async fn blob(
        &self,
        endpoint: &Endpoint,
        blob: &Descriptor,
        range: Option<(u64, u64)>,
    ) -> Result<(Response, u64)> {
        let path = self.blob_path.as_deref().map_or_else(|| format!("/blobs/{}", blob.digest), str::to_owned);
        let mut request = self.request(endpoint, Method::GET, &path).header(ACCEPT_ENCODING, "identity");
        if let Some((first, last)) = range {
            request = request.header(RANGE, format!("bytes={first}-{last}"));
        }
        let response = self.transport.send(endpoint, &request).await?;
        check_blob_response(response, blob.size, range).await
    }

    /// Requests a foreign layer from its external URL, without credentials.
    pub async fn foreign(&self, url: &str, blob: &Descriptor, range: Option<(u64, u64)>) -> Result<(Response, u64)> {
        let mut headers = vec![(ACCEPT_ENCODING, "identity".to_owned())];
        headers.extend(range.map(|(first, last)| (RANGE, format!("bytes={first}-{last}"))));
        let response = self.transport.send_foreign(url, &headers).await?;
        check_blob_response(response, blob.size, range).await
    }

    /// Fetches a small blob (a config, a signature's payload) of at most `max` bytes and verifies
    /// it.
    pub async fn small_blob(&self, blob: &Descriptor, max: u64) -> Result<Bytes> {
        self.try_endpoints(false, |endpoint| self.small_blob_from(endpoint, blob, max).boxed()).await
    }

    async fn small_blob_from(&self, endpoint: &Endpoint, blob: &Descriptor, max: u64) -> Result<Bytes> {
        let (response, _) = self.blob(endpoint, blob, None).await?;
        let host = super::error::host(response.url());
        let bytes = transport::bounded(response, max.min(blob.size)).await?;
        if blob.digest.matches(&bytes) {
            return Ok(bytes);
        }
        let found = Digest::of(blob.digest.algorithm(), &bytes).to_string();
        Err(Error::Digest { host, digest: blob.digest.to_string(), found })
    }

    /// Fails unless this repository serves the blob. Downloads no content.
    pub async fn confirm_blob(&self, blob: &Descriptor) -> Result<()> {
        self.try_endpoints(false, |endpoint| self.confirm_blob_at(endpoint, blob).boxed()).await
    }

    async fn confirm_blob_at(&self, endpoint: &Endpoint, blob: &Descriptor) -> Result<()> {
        let request = self.request(endpoint, Method::HEAD, &format!("/blobs/{}", blob.digest));
        let answer = self.transport.send(endpoint, &request).await;
        if answer.is_ok_and(|response| response.status() == StatusCode::OK && !is_login(&response)) {
            return Ok(());
        }
        // Some caches and signed redirects answer only GET.
        self.blob(endpoint, blob, None).await.map(drop)
    }

    /// Returns a blob's size, or `None` if it does not exist. Bypasses mirrors.
    pub async fn blob_size(&self, digest: &Digest) -> Result<Option<u64>> {
        let request = self.request(&self.target, Method::HEAD, &format!("/blobs/{digest}"));
        let response = self.transport.send(&self.target, &request).await?;
        match response.status() {
            StatusCode::OK if is_login(&response) => Err(Error::web_page(response.url())),
            StatusCode::OK => Ok(header(&response, &CONTENT_LENGTH).and_then(|text| text.parse().ok()).or(Some(0))),
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(transport::refused(&Method::HEAD, response).await),
        }
    }

    /// Lists all tags in the registry's order.
    pub async fn tags(&self) -> Result<Vec<String>> {
        self.list(|endpoint| self.tags_at(endpoint).boxed()).await
    }

    async fn tags_at(&self, target: &Endpoint) -> Result<Vec<String>> {
        let path = format!("/{}/tags/list?n=1000", target.repository);
        let mut tags = self.names(target, path, self.scopes(target), "tags").await?;
        // Skip syntactically invalid tags, because they cannot be pulled anyway.
        tags.retain(|tag| oci::reference::is_tag(tag));
        Ok(tags)
    }

    /// Lists the repositories of the whole registry that the credentials may see.
    pub async fn catalog(&self) -> Result<Vec<String>> {
        let scopes = vec!["registry:catalog:*".to_owned()];
        let mut names = self.names(&self.target, "/_catalog?n=1000".to_owned(), scopes, "repositories").await?;
        names.retain(|name| oci::reference::is_repository(name));
        Ok(names)
    }

    /// Collects the array `field` from all pages of a listing.
    async fn names(&self, target: &Endpoint, path: String, scopes: Vec<String>, field: &str) -> Result<Vec<String>> {
        let mut all = Vec::new();
        let mut next = Some(path);
        for page in 0.. {
            let Some(path) = next.take() else { break };
            let request = Request::new(Method::GET, path.clone(), scopes.clone());
            let response = self.transport.send(target, &request).await?;
            if response.status() != StatusCode::OK {
                return Err(match transport::refused(&Method::GET, response).await {
                    // Callers take 404 to mean that the repository does not exist.
                    error if page > 0 && error.is_not_found() => {
                        Error::Protocol { host: target.registry.clone(), what: "ended a listing early".to_owned() }
                    }
                    error => error,
                });
            }
            let url = response.url().clone();
            let html = transport::is_html(response.headers());
            next = next_page(&response, target, &path);
            let body = transport::bounded(response, LIST_BYTES_MAX).await?;
            if transport::is_web_page(html, &body) {
                return Err(Error::web_page(&url));
            }
            let document: serde_json::Value = serde_json::from_slice(&body)
                .map_err(|_| Error::protocol(&url, &format!("sent a list of {field} that is not JSON")))?;
            let names = document.get(field).and_then(serde_json::Value::as_array);
            let names = names.into_iter().flatten().filter_map(serde_json::Value::as_str);
            all.extend(names.filter(|name| name.len() <= NAME_BYTES_MAX).map(str::to_owned));
            // Fail if the list exceeds the limits. Returning a truncated list would be wrong,
            // because callers assume that it is complete.
            if all.len() > NAMES_MAX || page >= PAGES_MAX {
                return Err(Error::protocol(
                    &url,
                    &format!("lists more than {NAMES_MAX} {field} or {PAGES_MAX} pages"),
                ));
            }
        }
        Ok(all)
    }

    /// Deletes a tag, but not its manifest. Succeeds if the tag does not exist.
    pub async fn delete_tag(&self, tag: &str, write: TagWrite) -> Result<()> {
        let name = &self.target.repository;
        let scopes = vec![format!("repository:{name}:pull,push,delete")];
        let request = write.add_to(Request::new(Method::DELETE, format!("/{name}/manifests/{tag}"), scopes));
        let response = self.transport.send(&self.target, &request).await?;
        match response.status() {
            status if status.is_success() || status == StatusCode::NOT_FOUND => Ok(()),
            _ => Err(transport::refused(&Method::DELETE, response).await),
        }
    }

    /// Lists the OCI referrers (such as signatures) of the manifest `subject`. If the registry has
    /// no referrers API, reads the index stored under the tag `sha256-HEX` instead.
    pub async fn referrers(&self, subject: &Digest) -> Result<Vec<Descriptor>> {
        self.list(|endpoint| self.referrers_at(endpoint, *subject).boxed()).await
    }

    async fn referrers_at(&self, target: &Endpoint, subject: Digest) -> Result<Vec<Descriptor>> {
        let mut all = Vec::new();
        let mut bytes = 0;
        let mut next = Some(format!("/{}/referrers/{subject}", target.repository));
        for page in 0.. {
            let Some(path) = next.take() else { break };
            let request = Request::new(Method::GET, path.clone(), self.scopes(target)).header(ACCEPT, media::OCI_INDEX);
            let response = self.transport.send(target, &request).await?;
            let is_index = header(&response, &CONTENT_TYPE).is_some_and(|kind| kind.starts_with(media::OCI_INDEX));
            if response.status() != StatusCode::OK || !is_index {
                // A failure of the referrers API does not mean that the registry lacks it.
                if page > 0 || super::error::is_busy(response.status()) {
                    return Err(transport::refused(&Method::GET, response).await);
                }
                return self.referrers_by_tag(target, &subject).await;
            }
            let url = response.url().clone();
            next = next_page(&response, target, &path);
            let raw = transport::bounded(response, MANIFEST_BYTES_MAX).await?.to_vec();
            let index = Manifest::parse(raw, Some(media::OCI_INDEX))
                .map_err(|error| Error::protocol(&url, &format!("sent a referrers list that is not valid: {error}")))?;
            bytes += index.memory_bytes();
            all.extend(index.children().cloned());
            if all.len() > REFERRERS_MAX || bytes > REFERRERS_BYTES_MAX || page >= PAGES_MAX {
                let reason =
                    format!("lists more than {REFERRERS_MAX} manifests or {REFERRERS_BYTES_MAX} bytes of them");
                return Err(Error::protocol(&url, &reason));
            }
        }
        Ok(all)
    }

    async fn referrers_by_tag(&self, endpoint: &Endpoint, subject: &Digest) -> Result<Vec<Descriptor>> {
        match self.manifest_from(endpoint, &fallback_tag(subject), None).await {
            Ok(index) => Ok(index.index().map(|index| index.manifests.clone()).unwrap_or_default()),
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Uploads a manifest under a tag or digest. Returns `true` if the response has `OCI-Subject`,
    /// which means that the registry supports the referrers API.
    pub async fn push_manifest(&self, name: &str, manifest: &Manifest, write: TagWrite) -> Result<bool> {
        let request = self
            .request(&self.target, Method::PUT, &format!("/manifests/{name}"))
            .header(CONTENT_TYPE, manifest.media_type())
            .body(Body::Bytes(Bytes::copy_from_slice(manifest.raw())));
        let request = write.add_to(request);
        let response = self.transport.send(&self.target, &request).await?;
        if response.status() == StatusCode::PAYLOAD_TOO_LARGE {
            let host = super::error::host(response.url());
            return Err(Error::TooLarge { host, bytes: manifest.raw().len() as u64 });
        }
        Ok(upload::accepted(response).await?.contains_key("oci-subject"))
    }

    /// Records `referrer` as an OCI referrer of `subject` on a registry that has no referrers API.
    /// The list of referrers is kept as an image index under the tag returned by [`fallback_tag`].
    pub async fn add_fallback_referrer(&self, subject: &Digest, referrer: Descriptor) -> Result<()> {
        let mut all = self.referrers_by_tag(&self.target, subject).await?;
        if all.iter().any(|known| known.digest == referrer.digest) {
            return Ok(());
        }
        all.push(referrer);
        let Err(error) = self.push_fallback_list(subject, all.clone()).await else { return Ok(()) };
        // A registry refuses a list with a stale entry.
        if error.is_outage() || self.remove_stale(&mut all).await?.is_empty() {
            return Err(error);
        }
        self.push_fallback_list(subject, all).await
    }

    /// Removes the referrers whose manifests the registry lacks, and returns their digests. Garbage
    /// collection can delete a referrer and leave its entry under the [`fallback_tag`].
    pub(crate) async fn remove_stale(&self, referrers: &mut Vec<Descriptor>) -> Result<Vec<Digest>> {
        let mut stale = Vec::new();
        for referrer in std::mem::take(referrers) {
            if media::is_document(&referrer.media_type)
                && let Err(error) = self.resolve(&referrer.digest.to_string()).await
            {
                if !error.is_not_found() {
                    return Err(error);
                }
                stale.push(referrer.digest);
            } else {
                referrers.push(referrer);
            }
        }
        Ok(stale)
    }

    async fn push_fallback_list(&self, subject: &Digest, all: Vec<Descriptor>) -> Result<()> {
        let index = oci::manifest::ImageIndex::new(all);
        let raw = serde_json::to_vec(&index).expect("an index always serializes");
        let manifest = Manifest::parse(raw, Some(media::OCI_INDEX)).map_err(|error| Error::Url {
            url: format!("{}/{}:{}", self.registry, self.name, fallback_tag(subject)),
            reason: error.to_string(),
        })?;
        self.push_manifest(&fallback_tag(subject), &manifest, TagWrite::default()).await.map(drop)
    }

    /// Checks the credentials with a request to `/v2/`, as `login` does.
    pub async fn ping(&self) -> Result<()> {
        let request = Request::new(Method::GET, "/", Vec::new());
        let response = self.transport.send(&self.target, &request).await?;
        if !response.status().is_success() {
            return Err(transport::refused(&Method::GET, response).await);
        }
        let url = response.url().clone();
        let html = transport::is_html(response.headers());
        let body = transport::bounded(response, LIST_BYTES_MAX).await?;
        if transport::is_web_page(html, &body) { Err(Error::web_page(&url)) } else { Ok(()) }
    }
}

/// Returns the tag that lists the referrers of `subject` on registries without the referrers API.
/// The hash is cut to 64 characters (distribution-spec "Referrers Tag Schema").
#[must_use]
pub fn fallback_tag(subject: &Digest) -> String {
    let hex = subject.hex();
    format!("{}-{}", subject.algorithm().name(), &hex[..hex.len().min(64)])
}

/// Returns the entry of `manifest` in a list of referrers.
pub(crate) fn as_referrer(manifest: &Manifest) -> Descriptor {
    let mut referrer = manifest.descriptor();
    referrer.artifact_type = manifest.artifact_type().map(str::to_owned);
    referrer.annotations = manifest.annotations().clone();
    referrer
}

/// Returns `true` if the response looks like a login page: HTML without `Docker-Content-Digest`.
fn is_login(response: &Response) -> bool {
    transport::is_html(response.headers()) && !response.headers().contains_key("docker-content-digest")
}

async fn check_blob_response(response: Response, size: u64, range: Option<(u64, u64)>) -> Result<(Response, u64)> {
    let url = response.url().clone();
    let length = header(&response, &CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
    match response.status() {
        StatusCode::OK => {
            // Detect a proxy that answered with its login page instead of the blob. A blob can
            // itself be an HTML file, so treat an HTML response as a login page only if its length
            // differs from the blob's size.
            if length != Some(size) && is_login(&response) {
                return Err(Error::web_page(&url));
            }
            if let Some(length) = length.filter(|length| *length != size) {
                return Err(Error::protocol(&url, &format!("offers {length} bytes for a blob of {size} bytes")));
            }
            Ok((response, 0))
        }
        StatusCode::PARTIAL_CONTENT => {
            let (first, last) = range.unwrap_or_else(|| (0, size.saturating_sub(1)));
            let got = header(&response, &CONTENT_RANGE).and_then(|text| fetch::content_range(&text));
            match got {
                Some((a, b, total)) if a == first && b <= last && total.is_none_or(|total| total == size) => {
                    Ok((response, a))
                }
                _ => Err(Error::Range { host: super::error::host(&url), first, last }),
            }
        }
        StatusCode::RANGE_NOT_SATISFIABLE if range.is_some() => {
            let (first, last) = range.unwrap_or_default();
            Err(Error::Range { host: super::error::host(&url), first, last })
        }
        _ => Err(transport::refused(&Method::GET, response).await),
    }
}

/// Returns the path of the next page from the `Link` header, relative to the endpoint.
///
/// A registry behind a proxy may put its internal host name in the link. If the link does not point
/// to `endpoint`, only its query string is used, appended to the current path.
fn next_page(response: &Response, endpoint: &Endpoint, path: &str) -> Option<String> {
    let link = header(response, &LINK)?;
    let (target, rest) = link.trim().strip_prefix('<')?.split_once('>')?;
    if !rest.replace(' ', "").contains("rel=\"next\"") && !rest.replace(' ', "").contains("rel=next") {
        return None;
    }
    let next = response.url().join(target).ok()?;
    let below = next.as_str().strip_prefix(&endpoint.base).map(str::to_owned);
    below.or_else(|| Some(format!("{}?{}", path.split('?').next()?, next.query()?)))
}

fn header(response: &Response, name: &HeaderName) -> Option<String> {
    response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

fn encode(text: &str) -> String {
    url::form_urlencoded::byte_serialize(text.as_bytes()).collect()
}
