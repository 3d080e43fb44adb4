//! Posts to an HTTP address that a user has given with its credentials.
//!
//! Notifications and forwarding use it. Pass answers and errors through [`scrub`] before anybody
//! sees them.

use alerts::notify::Target;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::{StatusCode, Url};
use std::time::Duration;
use tokio_rustls::rustls::ClientConfig;

pub(crate) const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// The part of a response that is read, and the longest wait for each piece of it.
const ANSWER_BYTES_MAX: usize = 4096;
const PIECE_WITHIN: Duration = Duration::from_millis(500);

/// A client for the server of one [`Target`]. It keeps its connection between requests.
pub(crate) struct Client<'a> {
    http: reqwest::Client,
    target: &'a Target,
}

/// The reason why a request got no response. It does not name the URL.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("{}", without_layers(&text::error::chain(.0)))]
    Request(reqwest::Error),
    #[error("the file of the certificate authority must hold certificates in PEM")]
    Authority,
    #[error("the node is shutting down")]
    Ending(#[from] tokio::task::JoinError),
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        Self::Request(error.without_url())
    }
}

/// Removes the names of the HTTP library's layers, which would push the cause out of a subject.
fn without_layers(chain: &str) -> &str {
    let layers = ["error sending request: ", "client error (Connect): ", "tcp connect error: "];
    layers.iter().fold(chain, |rest, layer| rest.strip_prefix(layer).unwrap_or(rest))
}

impl<'a> Client<'a> {
    pub(crate) async fn new(target: &'a Target) -> Result<Self, HttpError> {
        let tls = target.ca.as_deref().map(trusting).transpose()?;
        let builder = egress::Policy::OneServer.builder_for(target.url.as_str(), tls).connect_timeout(CONNECT_WITHIN);
        // This reads the roots of the system.
        Ok(Self { http: host::spawn_blocking(move || builder.build()).await??, target })
    }

    /// Returns the status of the response and the start of its body. The caller limits the time.
    pub(crate) async fn post(
        &self,
        url: Url,
        headers: &[(&str, &str)],
        body: Vec<u8>,
    ) -> Result<(StatusCode, String), HttpError> {
        let request = self.http.post(url).body(body);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let request = match (self.target.user.as_str(), &self.target.password) {
            ("", None) => request,
            ("", Some(token)) => request.bearer_auth(token),
            (user, password) => request.basic_auth(user, password.as_ref()),
        };
        let mut response = request.send().await?;
        let mut answer = Vec::new();
        while answer.len() < ANSWER_BYTES_MAX
            && let Ok(Ok(Some(piece))) = tokio::time::timeout(PIECE_WITHIN, response.chunk()).await
        {
            answer.extend(piece.iter().take(ANSWER_BYTES_MAX));
        }
        Ok((response.status(), String::from_utf8_lossy(&answer).into_owned()))
    }
}

/// Returns TLS settings that trust only the certificates in `pem`.
pub(crate) fn trusting(pem: &str) -> Result<ClientConfig, HttpError> {
    serve::tls::trusting(pem.as_bytes()).map_err(|_| HttpError::Authority)
}

/// Makes one short line of an answer or an error, without the credentials of `target` in any of the
/// forms in which HTTP and SMTP send them.
pub(crate) fn scrub(target: &Target, answer: &str) -> String {
    let Target { user, password, .. } = target;
    let encodings = password.iter().flat_map(|it| [format!("{user}:{it}"), format!("\0{user}\0{it}"), it.clone()]);
    let encodings: Vec<String> = encodings.map(|text| STANDARD.encode(text)).collect();
    target.scrub(answer, &encodings.iter().map(String::as_str).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_begins_with_its_cause() {
        let refused = "error sending request: client error (Connect): tcp connect error: Connection refused";
        assert_eq!(without_layers(refused), "Connection refused");
        assert_eq!(without_layers("error sending request"), "error sending request");
    }
}
