//! The requests of shoal's extension for deltas, which `docs/reference/deltas.md` describes.

use super::{Repository, encode, header};
use crate::deltas::{Earlier, Layer, Whole};
use crate::remote::config::Endpoint;
use crate::remote::error::{Error, Result};
use crate::remote::transport::{self, Request};
use bytes::Bytes;
use oci::{Descriptor, Digest};
use reqwest::header::{CONTENT_LENGTH, HeaderName};
use reqwest::{Method, Response, StatusCode};
use std::time::{Duration, Instant};

/// The header in which a registry says why it has no delta.
pub const WHOLE: HeaderName = HeaderName::from_static("shoal-whole");
/// The values of that header. Any other text is the cause of a failure.
pub const NO_BASE: &str = "no-base";
/// See [`NO_BASE`].
pub const LITTLE_GAIN: &str = "little-gain";
/// The query parameter that marks an upload as a delta.
pub const AS_DELTA: &str = "shoal-delta";

/// The round trip from which a registry counts as remote. Within a site it is well under 1 ms, and
/// a whole blob arrives sooner than a delta is made.
const FAR_FROM: Duration = Duration::from_millis(5);
/// The number of requests that measure the round trip. The first may still have to connect.
const PINGS: usize = 2;
/// Maximum size of a list of earlier images.
const EARLIER_BYTES_MAX: u64 = 1 << 20;
/// The pause before a request is repeated. A registry holds it for seconds before it answers 202.
const ASK_AGAIN: Duration = Duration::from_millis(250);

impl Repository {
    /// Returns the endpoint that makes deltas, or that takes them if this client writes. Only an
    /// endpoint that has answered a request can have said so.
    pub(crate) fn delta_endpoint(&self) -> Result<&Endpoint, Whole> {
        let knows_deltas = |endpoint: &&Endpoint| self.transport.server(endpoint).is_some_and(|it| it.knows_deltas);
        // A whole blob from a copy at this site is better than a delta from a later source.
        let first = self.sources.iter().find(|endpoint| !self.is_skipped(endpoint));
        // A pull-through cache has no earlier blobs under the name of the repository.
        let own = first.filter(|endpoint| endpoint.namespace.is_none());
        own.filter(knows_deltas).ok_or_else(|| Whole::Unsupported { registry: self.registry.clone() })
    }

    /// Returns true if the link to `endpoint` is probably slow.
    pub(crate) async fn is_far(&self, endpoint: &Endpoint) -> bool {
        let is_near = || self.transport.server(endpoint).is_some_and(|server| server.round_trip < FAR_FROM);
        let measure = || async {
            for _ in 0..PINGS {
                if !is_near() {
                    let _ =
                        self.transport.send(endpoint, &Request::new(Method::HEAD, "/", self.scopes(endpoint))).await;
                }
            }
            !is_near()
        };
        self.transport.limits().bandwidth.is_some() || *self.is_far.get_or_init(measure).await
    }

    /// Lists the newest images of the repository, first the one that has `tag`.
    pub(crate) async fn earlier(&self, tag: Option<&str>) -> Result<Vec<Earlier>> {
        let path = format!("/_shoal/deltas/bases?tag={}", encode(tag.unwrap_or_default()));
        let response = self.transport.send(&self.target, &self.request(&self.target, Method::GET, &path)).await?;
        if response.status() != StatusCode::OK {
            return Err(transport::refused(&Method::GET, response).await);
        }
        let url = response.url().clone();
        let body = transport::bounded(response, EARLIER_BYTES_MAX).await?;
        serde_json::from_slice(&body).map_err(|_| Error::protocol(&url, "sent an invalid list of bases"))
    }

    /// Returns `length` bytes of a blob from `offset` on, or `None` after any failure.
    pub(crate) async fn sample(&self, endpoint: &Endpoint, blob: Layer, offset: u64, length: u64) -> Option<Bytes> {
        let blob = Descriptor::new("", blob.digest, blob.size);
        let (response, _) = self.blob(endpoint, &blob, Some((offset, offset + length - 1))).await.ok()?;
        transport::bounded(response, length).await.ok().filter(|bytes| bytes.len() as u64 == length)
    }

    /// Has the registry make a delta. Returns its descriptor, and a client that downloads it.
    pub(crate) async fn request_delta(
        &self,
        target: Layer,
        bases: &[Digest],
        within: Duration,
    ) -> Result<(Self, Descriptor), Whole> {
        let endpoint = self.delta_endpoint()?;
        let query = Vec::from_iter(bases.iter().map(|base| format!("base={}", encode(&base.to_string())))).join("&");
        let path = format!("/_shoal/deltas/{}?{query}", target.digest);
        let request = self.request(endpoint, Method::HEAD, &path);
        let response = self.until_done(endpoint, &request, within).await.map_err(Whole::failed)?;
        match header(&response, &WHOLE).as_deref() {
            Some(NO_BASE) => return Err(Whole::BaseGone),
            Some(LITTLE_GAIN) => return Err(Whole::LittleGain),
            Some(cause) => return Err(Whole::Failed(text::words::one_line(cause, 200))),
            None if response.status() == StatusCode::OK => {}
            None => return Err(Whole::failed(transport::refused(&Method::HEAD, response).await)),
        }
        let digest = header(&response, &HeaderName::from_static("docker-content-digest"));
        let size = header(&response, &CONTENT_LENGTH).and_then(|text| text.parse().ok());
        match digest.and_then(|text| text.parse().ok()).zip(size) {
            Some((digest, size)) if size < target.size => {
                let client = Self { sources: vec![endpoint.clone()], blob_path: Some(path.into()), ..self.clone() };
                Ok((client, Descriptor::new("", digest, size)))
            }
            _ => Err(Whole::failed(Error::protocol(response.url(), "described a delta wrongly"))),
        }
    }

    /// Repeats `request` while the registry answers that it works on it.
    pub(super) async fn until_done(
        &self,
        endpoint: &Endpoint,
        request: &Request,
        within: Duration,
    ) -> Result<Response> {
        let deadline = Instant::now() + within;
        loop {
            let response = self.transport.send(endpoint, request).await?;
            if response.status() != StatusCode::ACCEPTED {
                return Ok(response);
            }
            if Instant::now() > deadline {
                return Err(Error::protocol(response.url(), "is too busy to work on a delta"));
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }
}
