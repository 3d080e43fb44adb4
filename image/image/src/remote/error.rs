//! Errors of the registry client, with hints for the user.

use super::auth::AuthError;
use super::config::ConfigError;
use reqwest::{Method, StatusCode, Url};
use std::time::Duration;

/// The result type of the registry client.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a registry request.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The registry configuration is unusable or blocks the request.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Credentials could not be loaded.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// A certificate or key file is unreadable or invalid.
    #[error("failed to use {}: {reason}", path.display())]
    Certificate { path: std::path::PathBuf, reason: String },
    /// A URL is not usable.
    #[error("{url:?} is not a usable URL: {reason}")]
    Url { url: String, reason: String },
    /// Connecting to the server failed.
    #[error("failed to connect to {host}: {reason}")]
    Connect {
        /// Host and port.
        host: String,
        /// The message of the lowest-level error, such as "connection refused".
        reason: String,
    },
    /// The connection failed during a request.
    #[error("the transfer from {host} was interrupted: {reason}")]
    Broken {
        /// Host and port.
        host: String,
        /// The message of the lowest-level error, such as "connection reset".
        reason: String,
    },
    /// The server sent no data within the timeout.
    #[error("no byte arrived from {host} within the time limit")]
    Silent {
        /// Host and port.
        host: String,
    },
    /// The server sent too little data within the timeout.
    #[error("{host} sends too slowly")]
    SlowResponse {
        /// Host and port.
        host: String,
    },
    /// The server returned a web page instead of an API response.
    #[error("{url} answered with a web page: a login page or a proxy answered instead of the registry")]
    WebPage {
        /// The response URL without its query.
        url: String,
    },
    /// A request exceeds the size limit of a proxy in front of the registry.
    #[error(
        "{host} refuses a request of {} KiB (status 413): a proxy in front of the registry limits the size of requests \
         (nginx: client_max_body_size)", bytes.div_ceil(1024)
    )]
    TooLarge {
        /// Host and port.
        host: String,
        /// The size of the request's body.
        bytes: u64,
    },
    /// A proxy timed out during an upload.
    #[error(
        "{host} ended an upload with status {} after {} s: a proxy in front of the registry ends uploads that take longer",
        status.as_u16(), after.as_secs()
    )]
    TooSlow {
        /// Host and port.
        host: String,
        status: StatusCode,
        /// Duration of the request.
        after: Duration,
    },
    /// Credentials are missing or were rejected.
    #[error("access to {registry}/{repository} is denied: {reason}")]
    Unauthorized { registry: String, repository: String, reason: String },
    /// The server returned an unexpected HTTP status.
    #[error("{host} answered {status} to {method} {path}{}", detail(code, message))]
    Status {
        /// Host and port.
        host: String,
        method: String,
        path: Box<str>,
        status: StatusCode,
        /// The registry's error code (`MANIFEST_UNKNOWN` …), empty when it gave none.
        code: Box<str>,
        /// The registry's message, shortened.
        message: Box<str>,
        /// The delay from the `Retry-After` header.
        retry_after: Option<Duration>,
    },
    /// The server violated the protocol.
    #[error("{host} {what}")]
    Protocol {
        /// Host and port.
        host: String,
        /// The rest of the error message after the host name, such as "redirects too many times".
        what: String,
    },
    /// The server did not return the requested byte range.
    #[error("{host} answered a request for bytes {first}-{last} with another range")]
    Range {
        /// Host and port.
        host: String,
        /// Offset of the first requested byte.
        first: u64,
        /// Offset of the last requested byte.
        last: u64,
    },
    /// The content does not match its digest.
    #[error("{host} sent content with the wrong digest: expected {digest}, got {found}")]
    Digest {
        /// Host and port.
        host: String,
        /// The expected digest.
        digest: String,
        /// The actual digest.
        found: String,
    },
}

impl Error {
    /// Returns `true` if retrying the request may succeed.
    pub fn is_transient(&self) -> bool {
        self.is_outage()
            && !matches!(self, Self::Connect { reason, .. } if is_plain(reason) || is_about_certificate(reason))
    }

    /// Returns `true` if the server cannot be reached or is busy, so that another one may help.
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Connect { .. }
            | Self::Broken { .. }
            | Self::Silent { .. }
            | Self::SlowResponse { .. }
            | Self::TooSlow { .. } => true,
            Self::Status { status, .. } => is_busy(*status),
            _ => false,
        }
    }

    /// Returns `true` for a 404 response.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Status { status, .. } if *status == StatusCode::NOT_FOUND)
    }

    /// Returns the delay from the response's `Retry-After` header.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } => *retry_after,
            _ => None,
        }
    }

    /// Returns advice on how to fix the error, if there is any.
    pub fn hint(&self) -> Option<String> {
        const INSECURE: &str =
            "use --tls-verify=false where the command has it, or `insecure = true` in registries.conf";
        match self {
            Self::Unauthorized { registry, .. } => Some(format!("shoal login {registry}")),
            Self::Connect { reason, host } | Self::Broken { reason, host } if is_plain(reason) => {
                Some(format!("{host} seems to speak plain HTTP; to allow that, {INSECURE}"))
            }
            Self::Connect { reason, host } if is_about_certificate(reason) => Some(format!(
                "put the registry's CA certificate in /etc/containers/certs.d/{host}/ca.crt, or {INSECURE}; \
                 for a name under .mesh or .localhost, `shoal route cert ca` prints it"
            )),
            // The answer to a HEAD request has no body that could give the reason.
            Self::Status { status: StatusCode::FORBIDDEN, message, host, .. } if message.is_empty() => Some(format!(
                "check the repository's name and your rights there, or change the user: shoal login {host}"
            )),
            Self::WebPage { .. } => {
                Some("check the registry's name, and HTTPS_PROXY and NO_PROXY in the environment".to_owned())
            }
            Self::TooLarge { .. } => {
                Some("raise that limit for the registry, or push to it without the proxy".to_owned())
            }
            Self::TooSlow { .. } => Some(
                "raise the proxy's time limits for requests (nginx: client_body_timeout, proxy_send_timeout, \
                 proxy_read_timeout), or push to the registry without the proxy"
                    .to_owned(),
            ),
            _ => None,
        }
    }

    /// Attaches the `Retry-After` delay to a status error.
    pub(crate) fn waits(mut self, wait: Option<Duration>) -> Self {
        if let Self::Status { retry_after, .. } = &mut self {
            *retry_after = wait;
        }
        self
    }

    pub(crate) fn exchange(url: &Url, error: reqwest::Error) -> Self {
        let connect = error.is_connect();
        let timeout = error.is_timeout();
        let error = error.without_url();
        // Report only the innermost error of the `reqwest` error chain, because it is the most
        // specific, such as "connection refused".
        let mut innermost: &dyn std::error::Error = &error;
        while let Some(source) = innermost.source() {
            innermost = source;
        }
        let host = host(url);
        let reason = text::error::chain(innermost);
        match (connect, timeout) {
            (true, true) => Self::Connect { host, reason: "no answer within the time limit".to_owned() },
            (true, false) => Self::Connect { host, reason },
            (false, true) => Self::Silent { host },
            (false, false) => Self::Broken { host, reason },
        }
    }

    pub(crate) fn protocol(url: &Url, what: &str) -> Self {
        Self::Protocol { host: host(url), what: what.to_owned() }
    }

    pub(crate) fn status(method: &Method, url: &Url, status: StatusCode, body: &[u8]) -> Self {
        let document: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        let first = document.pointer("/errors/0");
        let text = |name: &str| first.and_then(|e| e.get(name)).and_then(serde_json::Value::as_str).unwrap_or_default();
        // The registry's error text is untrusted and will be printed to a terminal, so remove
        // control characters and limit its length.
        let clean = |text: &str| text.chars().filter(|c| !c.is_control()).take(300).collect::<String>();
        Self::Status {
            host: host(url),
            method: method.to_string(),
            path: url.path().into(),
            status,
            code: clean(text("code")).into(),
            message: clean(text("message")).into(),
            retry_after: None,
        }
    }

    /// Creates a `WebPage` error. The URL's query is omitted because it may contain secrets.
    pub(crate) fn web_page(url: &Url) -> Self {
        Self::WebPage { url: format!("{}://{}{}", url.scheme(), host(url), url.path()) }
    }
}

/// Returns `true` if a TLS error suggests that the server speaks plain HTTP.
fn is_plain(reason: &str) -> bool {
    ["corrupt message", "wrong version number"].iter().any(|sign| reason.contains(sign))
}

/// Returns `true` if a TLS error says that a certificate was not accepted.
fn is_about_certificate(reason: &str) -> bool {
    reason.contains("certificate") && !reason.contains("fatal alert")
}

/// Formats the host and port of a URL for messages.
pub(crate) fn host(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

fn detail(code: &str, message: &str) -> String {
    match (code, message) {
        ("", "") => String::new(),
        (code, "") => format!(" ({code})"),
        ("", message) => format!(" ({message})"),
        (code, message) => format!(" ({code}: {message})"),
    }
}

/// Returns `true` if `status` indicates a temporary failure that is worth retrying.
pub(crate) fn is_busy(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 425 | 429 | 500 | 502 | 503 | 504)
}
