//! The client of a node's TLS listener: single requests, and the endpoint `POST /v1/commands`.

pub mod protocol;

use crate::endpoint::Request;
use crate::payload::Payload as _;
use crate::request::{ApiMembers, Command};
use crate::view::ApiMember;
use base64::Engine as _;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{self, HeaderValue};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use sha2::{Digest as _, Sha256};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, Error as TlsError};

/// The name and version of the remote command protocol, as sent in the `Upgrade` header.
pub const UPGRADE: &str = Command::ENDPOINT.protocol.expect("the endpoint upgrades");
/// The prefix of a public key pin.
pub const PIN_PREFIX: &str = "sha256//";
/// The advice for a wrong pin. It omits the key that was offered, which may be an attacker's.
const NEW_PIN: &str = "if the host was replaced, read its key with `shoal mesh status` there, and set it with \
                       `shoal context update NAME --tls-pin PIN` or SHOAL_TLS_PIN";
/// The advice for a certificate that the system does not trust.
const NO_PIN: &str = "a node's own port needs --tls-pin or SHOAL_TLS_PIN with the key from `shoal mesh status`, and a \
                      private authority needs --tls-ca or SHOAL_TLS_CA";
/// Time allowed for connecting, the TLS handshake and the node's answer.
const CONNECT_WITHIN: Duration = Duration::from_secs(30);
/// The time that the first of several members has before the others are asked too.
const HEAD_START: Duration = Duration::from_secs(2);
/// The time in which one of several members must answer.
const REACH_WITHIN: Duration = Duration::from_secs(10);
/// Maximum size of an error response that is read.
const PROBLEM_BYTES_MAX: usize = 64 << 10;
/// Time allowed for a whole request, which may wait for a change for 30 s.
const CALL_WITHIN: Duration = Duration::from_secs(60);
/// Maximum size of a response that is read.
const ANSWER_BYTES_MAX: usize = 32 << 20;

type Cause = Box<dyn std::error::Error + Send + Sync>;

/// The way to recognize the node's certificate.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Trust {
    /// The hash of the node's public key, as `mesh status` shows it.
    Pin(String),
    /// The hashes of the keys of all members of a mesh.
    Members(Vec<String>),
    /// Trusted certificates in PEM format. The node's certificate must also name the host.
    Ca(String),
    /// The system's authorities, for a name that a route leads to the API.
    System,
}

/// A node's TLS listener and the credentials for it.
#[derive(Clone, PartialEq, Eq)]
pub struct Target {
    /// A host name or an IP address without brackets.
    pub host: String,
    pub port: u16,
    pub trust: Trust,
    /// An API token, a session, or the token of a user or robot. An empty one is not sent.
    pub token: String,
}

impl std::fmt::Debug for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Target").field("host", &self.host).field("port", &self.port).finish_non_exhaustive()
    }
}

/// An error from connecting to a node or from the connection.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The network, TLS or HTTP failed.
    #[error(transparent)]
    Connection(#[from] Cause),
    /// The node answered with an error.
    #[error("the node answered with status {status}: {detail}")]
    Refused { status: u16, detail: String },
}

/// Returns the pin of a public key in DER format, as `curl --pinnedpubkey` takes it.
pub fn pin(public_key: &[u8]) -> String {
    format!("{PIN_PREFIX}{}", base64::engine::general_purpose::STANDARD.encode(Sha256::digest(public_key)))
}

/// Asks a node to run the command called `name`, then copies bytes between the node and `local`
/// until the connection ends. The token is sent only after the certificate has been verified.
///
/// # Errors
/// See [`RelayError`].
pub fn relay(target: &Target, name: &str, local: UnixStream) -> Result<(), RelayError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Cause::from)?;
    runtime.block_on(async {
        let connected = tokio::time::timeout(CONNECT_WITHIN, connect(target, name)).await;
        let mut node = TokioIo::new(connected.map_err(|_| Cause::from("the node did not answer in time"))??);
        local.set_nonblocking(true).map_err(Cause::from)?;
        let mut local = tokio::net::UnixStream::from_std(local).map_err(Cause::from)?;
        tokio::io::copy_bidirectional(&mut node, &mut local).await.map_err(Cause::from)?;
        Ok(())
    })
}

/// Sends one request to a node and returns its response. The token needs only the endpoint's role.
///
/// # Errors
/// See [`RelayError`].
pub fn call<R: Request>(target: &Target, request: &R) -> Result<R::Response, RelayError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Cause::from)?;
    let timed = runtime.block_on(async { tokio::time::timeout(CALL_WITHIN, exchange(target, request)).await });
    timed.map_err(|_| Cause::from("the node did not answer in time"))?
}

/// Returns the position of a node that answers, preferably the first. Also returns the members that
/// it knows, unless it refuses the token or is a worker.
///
/// # Errors
/// If no node answers, returns the error of the first.
pub fn reach(targets: &[Target]) -> Result<(usize, Option<Vec<ApiMember>>), RelayError> {
    let race = async {
        let mut attempts = tokio::task::JoinSet::new();
        let mut waiting = targets.iter().cloned().enumerate();
        let mut first_error = None;
        // A former member refuses every token, so the others get a chance too.
        let mut refusing = None;
        let mut count = 1;
        let begun = tokio::time::Instant::now();
        loop {
            for (at, target) in waiting.by_ref().take(count) {
                attempts.spawn(async move { (at, exchange(&target, &ApiMembers).await) });
            }
            let within = if count == 1 || refusing.is_some() { HEAD_START } else { REACH_WITHIN };
            match tokio::time::timeout_at(begun + within, attempts.join_next()).await {
                Ok(Some(Ok((at, Ok(members))))) => return Ok((at, Some(members))),
                Ok(Some(Ok((at, Err(RelayError::Refused { status: ..500, .. }))))) => refusing = refusing.or(Some(at)),
                Ok(Some(Ok((0, Err(error))))) => first_error = Some(error),
                Ok(Some(_)) => {}
                Ok(None) | Err(_) if count == 1 => {}
                Ok(None) | Err(_) => {
                    let silent = || Cause::from("the node did not answer in time").into();
                    return refusing.map(|at| (at, None)).ok_or_else(|| first_error.unwrap_or_else(silent));
                }
            }
            count = usize::MAX;
        }
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Cause::from)?.block_on(race)
}

async fn exchange<R: Request>(target: &Target, request: &R) -> Result<R::Response, RelayError> {
    let response = send(target, request).await?;
    if !response.status().is_success() {
        return refusal(response).await;
    }
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await?.to_bytes();
    Ok(R::Response::from_response(body.to_vec()).map_err(Cause::from)?)
}

async fn connect(target: &Target, name: &str) -> Result<Upgraded, RelayError> {
    let response = send(target, &Command { command: name.to_owned() }).await?;
    if response.status().as_u16() == 101 {
        return Ok(hyper::upgrade::on(response).await.map_err(Cause::from)?);
    }
    refusal(response).await
}

/// Converts a response with an error status.
async fn refusal<T>(response: hyper::Response<hyper::body::Incoming>) -> Result<T, RelayError> {
    let status = response.status().as_u16();
    let body = Limited::new(response.into_body(), PROBLEM_BYTES_MAX).collect().await?.to_bytes();
    let problem: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    Err(RelayError::Refused { status, detail: problem["detail"].as_str().unwrap_or("no reason given").to_owned() })
}

async fn send(target: &Target, request: &impl Request) -> Result<hyper::Response<hyper::body::Incoming>, Cause> {
    let stream = connect_tls(&target.host, target.port, &target.trust).await?;
    let mut request = request.to_http()?;
    target.address(&mut request, None)?;
    Ok(serve::client::send(stream, request.map(Full::from)).await?)
}

impl Target {
    /// Adds the host and the credentials to a request. With `user`, the token is a password.
    pub(crate) fn address<B>(&self, request: &mut hyper::Request<B>, user: Option<&str>) -> Result<(), Cause> {
        let Self { host, port, trust: _, token } = self;
        let mut authorization = HeaderValue::try_from(match user {
            Some(user) => {
                format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(format!("{user}:{token}")))
            }
            None => format!("Bearer {token}"),
        })?;
        authorization.set_sensitive(true);
        let authority = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        request.headers_mut().insert(header::HOST, authority.try_into()?);
        if user.is_some() || !token.is_empty() {
            request.headers_mut().insert(header::AUTHORIZATION, authorization);
        }
        Ok(())
    }
}

/// Connects to a node, and returns a socket whose bytes a thread carries over TLS. The thread ends
/// when both sides have closed.
pub(crate) fn tunnel(target: &Target) -> std::io::Result<UnixStream> {
    let Target { host, port, trust, token: _ } = target;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let connected =
        runtime.block_on(async { tokio::time::timeout(CONNECT_WITHIN, connect_tls(host, *port, trust)).await });
    let mut node = connected
        .unwrap_or_else(|_| Err("the node did not answer in time".into()))
        .map_err(|error| std::io::Error::other(format!("failed to connect to {host}:{port}: {error}")))?;
    let (near, far) = UnixStream::pair()?;
    far.set_nonblocking(true)?;
    let carry =
        async move { tokio::io::copy_bidirectional(&mut node, &mut tokio::net::UnixStream::from_std(far)?).await };
    std::thread::Builder::new().name("tls".to_owned()).spawn(move || runtime.block_on(carry))?;
    Ok(near)
}

/// Connects to a node's TLS listener and verifies its certificate.
pub async fn connect_tls(host: &str, port: u16, trust: &Trust) -> Result<TlsStream<TcpStream>, Cause> {
    let connector = TlsConnector::from(Arc::new(config(trust)?));
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    let connected = connector.connect(ServerName::try_from(host.to_owned())?, stream).await;
    connected.map_err(|error| match (trust, error.get_ref().and_then(|cause| cause.downcast_ref::<TlsError>())) {
        (Trust::Pin(_) | Trust::Members(_), Some(TlsError::General(reason))) => {
            Cause::from(format!("{reason}; {NEW_PIN}"))
        }
        (Trust::System, Some(TlsError::InvalidCertificate(_))) => Cause::from(format!("{error}; {NO_PIN}")),
        _ => Cause::from(text::error::chain(&error)),
    })
}

fn config(trust: &Trust) -> Result<ClientConfig, Cause> {
    let verifier = match trust.clone() {
        Trust::Pin(expected) => serve::tls::pinned_key(move |key| pin(key) == expected),
        Trust::Members(pins) => serve::tls::pinned_key(move |key| pins.contains(&pin(key))),
        Trust::System => serve::tls::system_and(Vec::new())?,
        Trust::Ca(text) => {
            let given = serve::tls::pem::certificates(text.as_bytes());
            serve::tls::authorities(given.map_err(|error| format!("failed to read the CA file: {error}"))?)?
        }
    };
    Ok(serve::tls::client_config(verifier)?)
}
