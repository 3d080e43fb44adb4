//! The HTTPS client for the ACME server. Unlike that of `instant-acme`, it trusts a whole file of
//! roots, honours `HTTPS_PROXY`, bounds responses and reports `Retry-After`.

use super::error::CertificateError;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Bytes;
use hyper::{Request, Response};
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, HttpClient};
use service::Ms;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

/// Maximum size of a response. The largest is a chain of a few kilobytes.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Maximum duration of one request, so that a silent server does not hold up an order for long.
const REQUEST_WITHIN: Duration = Duration::from_secs(120);
/// The longest `Retry-After` that is followed. Let's Encrypt's longest rate limits last a week.
const RETRY_AFTER_MAX_S: u64 = 7 * 24 * 3_600;

/// The longest wait that the server has asked for in an error response; clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct RetryAfter(Arc<AtomicU64>);

#[derive(Clone)]
struct Transport {
    client: reqwest::Client,
    retry_after: RetryAfter,
}

/// Returns an ACME client that trusts the roots in `ca_file`, or else those of the system.
pub(super) fn client(ca_file: Option<&Path>, retry_after: RetryAfter) -> Result<AccountBuilder, CertificateError> {
    let mut builder = egress::Policy::OneServer.builder().https_only(true).timeout(REQUEST_WITHIN);
    if let Some(path) = ca_file {
        let failed = |cause: String| CertificateError::File { path: path.to_owned(), cause };
        let pem = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
        let config = serve::tls::trusting(&pem).map_err(|error| failed(error.to_string()))?;
        builder = builder.tls_backend_preconfigured(config);
    }
    let client = builder.build().map_err(|error| instant_acme::Error::Other(error.into()))?;
    Ok(Account::builder_with_http(Box::new(Transport { client, retry_after })))
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let transport = self.clone();
        Box::pin(async move { transport.send(request).await.map_err(|error| instant_acme::Error::Other(error.into())) })
    }
}

impl Transport {
    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> reqwest::Result<BytesResponse> {
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let request = self.client.request(head.method, head.uri.to_string()).headers(head.headers);
        let response = request.body(body.to_bytes()).send().await?;
        if !response.status().is_success()
            && let Some(value) = response.headers().get(hyper::header::RETRY_AFTER)
        {
            self.retry_after.record(value.to_str().unwrap_or_default());
        }
        // The body of such a response is often a page of a load balancer, and no JSON.
        if matches!(response.status().as_u16(), 502..=504) {
            response.error_for_status_ref()?;
        }
        Ok(Response::<reqwest::Body>::from(response).map(|body| Limited::new(body, RESPONSE_BYTES_MAX)).into())
    }
}

impl RetryAfter {
    pub(super) fn ms(&self) -> Ms {
        self.0.load(Ordering::Relaxed)
    }

    /// Reads seconds or a date (RFC 9110, section 10.2.3).
    fn record(&self, value: &str) {
        let until_date =
            || Some(httpdate::parse_http_date(value).ok()?.duration_since(SystemTime::now()).ok()?.as_secs());
        let seconds = value.parse::<u64>().ok().or_else(until_date).unwrap_or(0);
        self.0.fetch_max(seconds.min(RETRY_AFTER_MAX_S) * 1_000, Ordering::Relaxed);
    }
}
