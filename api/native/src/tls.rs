//! The API over TLS: on an optional listener, and behind the routes that lead to `api@shoal`.
//!
//! The listener's certificate is self-signed, and clients pin its public key. A request needs
//! a token, or a browser's session that was opened with a token or a password. The caller's rights
//! are computed anew for each request.

use crate::backend::Node;
use crate::browser::{self, Admission, Browsers};
use crate::handlers::ServerArguments;
use crate::reply::{self, Answer};
use crate::server::answer;
use access::{Caller, Limit};
use axum::body::Body;
use client::remote::pin;
use client::view::{ApiEndpoint, Login};
use client::{Problem, ProblemKind, Request as _, request};
use host::listening::{is_from_proxy, listen_for_proxy};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONNECTION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use hyper::{Request, Response, StatusCode};
use operation::Principal;
use operation::tokens::{self, Credentials};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};
use serve::limiter::Limiter;
use serve::{Connection, Limits, WhenFull};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use web::origin::Site;
use web::session::Credential;

/// Maximum number of concurrent TLS connections. The unix socket has its own limit, so remote
/// clients cannot lock out local users.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of authenticated connections. The rest is for clients that have yet to log in.
const AUTHENTICATED_MAX: usize = 160;
/// The part of [`AUTHENTICATED_MAX`] that only operators can use.
const AUTHENTICATED_RESERVED: usize = 32;
/// Maximum number of concurrent connections from one IP address. Several projects can share an
/// address, so authenticated connections alone must not reach it.
const ADDRESS_MAX: usize = AUTHENTICATED_MAX + 32;
/// Timeout for the TLS handshake, and for reading a request's headers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The loopback ports that are tried for the proxy.
const ROUTED_PORTS: RangeInclusive<u16> = 661..=690;
/// The certificate's file, beside the key.
const CERTIFICATE: &str = "certificate.pem";

/// Settings of the API's TLS listener.
#[derive(Debug, Clone)]
pub struct ApiListen {
    /// The address to listen on, as `IP:PORT`.
    pub address: String,
    /// The directory for the key and certificate.
    pub folder: PathBuf,
    /// Further DNS names under which browsers reach the listener.
    pub names: Vec<String>,
}

/// An error from setting up the TLS listener.
#[derive(Debug, Error)]
pub enum TlsError {
    /// The address is invalid or cannot be bound.
    #[error("failed to listen for the API on {address}: {reason}")]
    Listen { address: String, reason: String },
    /// The key or certificate could not be read, generated or stored.
    #[error("failed to {what} {path}: {reason}")]
    Key {
        /// The operation that failed, such as `read`.
        what: &'static str,
        path: PathBuf,
        reason: String,
    },
}

/// A listener that is ready to serve.
pub(crate) struct Listener {
    pub(crate) address: SocketAddr,
    socket: TcpListener,
    acceptor: TlsAcceptor,
    /// The host names under which browsers may ask for the page.
    names: Vec<String>,
    /// The connection details to show to users.
    pub(crate) endpoint: ApiEndpoint,
}

/// Binds the socket, and loads or generates the key and the certificate of the node `name` in
/// `folder`. `aliases` are further DNS names of the node.
///
/// # Errors
/// See [`TlsError`].
pub(crate) fn open(address: &str, folder: &Path, name: &str, aliases: &[String]) -> Result<Listener, TlsError> {
    let listen = |reason: String| TlsError::Listen { address: address.to_owned(), reason };
    let wanted: SocketAddr = address.parse().map_err(|_| listen("expected IP:PORT or [IPV6]:PORT".to_owned()))?;
    let socket = TcpListener::bind(wanted).map_err(|error| listen(error.to_string()))?;
    socket.set_nonblocking(true).map_err(|error| listen(error.to_string()))?;
    let bound = socket.local_addr().map_err(|error| listen(error.to_string()))?;
    let pin = pin(&rcgen::PublicKeyData::subject_public_key_info(&key(folder)?));
    let acceptor = tls_acceptor(folder, name, aliases, bound.ip())?;
    let endpoint = ApiEndpoint { url: format!("https://{bound}"), pin, certificate: folder.join(CERTIFICATE) };
    let names = [&[name.to_owned(), host::name()], aliases].concat();
    Ok(Listener { address: bound, socket, acceptor, names, endpoint })
}

/// Returns the TLS settings of a server of the node `name` that listens on `address`. The key and
/// the self-signed certificate are loaded from `folder`, or generated there.
///
/// # Errors
/// [`TlsError::Key`].
pub fn tls_acceptor(folder: &Path, name: &str, aliases: &[String], address: IpAddr) -> Result<TlsAcceptor, TlsError> {
    let key = key(folder)?;
    let path = folder.join(CERTIFICATE);
    let failed = |what, reason: String| TlsError::Key { what, path: path.clone(), reason };
    let certificate =
        certificate(&key, name, aliases, address).map_err(|error| failed("generate", error.to_string()))?;
    let certificate = stored(&path, &certificate).map_err(|error| failed("write", error.to_string()))?;
    acceptor(&key, certificate).map_err(|error| failed("use", error.to_string()))
}

/// Returns the certificate at `path` if it differs from `new` only in its signature, so that the
/// copies of clients stay valid. Otherwise stores and returns `new`.
fn stored(path: &Path, new: &rcgen::Certificate) -> std::io::Result<CertificateDer<'static>> {
    let signed_part =
        |der: &[u8]| Some(x509_parser::parse_x509_certificate(der).ok()?.1.tbs_certificate.as_ref().to_vec());
    let text = std::fs::read(path).unwrap_or_default();
    match x509_parser::pem::parse_x509_pem(&text) {
        Ok((_, old)) if signed_part(&old.contents) == signed_part(new.der()) => Ok(old.contents.into()),
        _ => kernel::file::replace(path, new.pem().as_bytes()).map(|()| new.der().clone()),
    }
}

fn acceptor(key: &KeyPair, certificate: CertificateDer<'static>) -> Result<TlsAcceptor, tokio_rustls::rustls::Error> {
    let private = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let config = serve::tls::server_config(vec![certificate], private)?;
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Loads this node's TLS key, or generates it and stores it with owner-only permissions.
fn key(folder: &Path) -> Result<KeyPair, TlsError> {
    let path = folder.join("key.pem");
    let failed = |what, reason| TlsError::Key { what, path: path.clone(), reason };
    match std::fs::read_to_string(&path) {
        Ok(text) => return KeyPair::from_pem(&text).map_err(|error| failed("read", error.to_string())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("read", error.to_string())),
    }
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| failed("generate", error.to_string()))?;
    let write = || {
        std::fs::create_dir_all(folder)?;
        // Write atomically: a truncated key would make every later start fail.
        kernel::file::replace_private(&path, key.serialize_pem().as_bytes())
    };
    write().map_err(|error: std::io::Error| failed("write", error.to_string()))?;
    Ok(key)
}

fn certificate(
    key: &KeyPair,
    name: &str,
    aliases: &[String],
    listens: IpAddr,
) -> Result<rcgen::Certificate, rcgen::Error> {
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned(), listens.to_string()];
    for name in aliases.iter().map(String::as_str).chain([name]) {
        if !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
        }
    }
    // Omit non-ASCII host names, because a certificate cannot hold them. Clients can still verify
    // this node by pinning its public key.
    names.retain(|name| name.is_ascii());
    let mut params = CertificateParams::new(names)?;
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, format!("shoal node {name}"));
    params.distinguished_name = subject;
    // Like the mesh's certificates, this one effectively never expires, so a cluster still works
    // after a long shutdown.
    (params.not_before, params.not_after) = (rcgen::date_time_ymd(2020, 1, 1), rcgen::date_time_ymd(2999, 1, 1));
    params.self_signed(key)
}

/// The state that the requests of one listener share.
struct Server {
    node: Arc<Node>,
    browsers: Browsers,
    limiter: Limiter,
    arguments: ServerArguments,
}

impl Server {
    fn new(node: Arc<Node>, site: Site, arguments: ServerArguments) -> Arc<Self> {
        let limiter = Limiter::new(AUTHENTICATED_MAX, AUTHENTICATED_RESERVED);
        Arc::new(Self { node, browsers: Browsers::new(site), limiter, arguments })
    }

    async fn answer(self: Arc<Self>, mut request: Request<Incoming>, from: SocketAddr) -> Response<Body> {
        request.extensions_mut().insert(self.arguments.clone());
        request.extensions_mut().insert(self.limiter.clone());
        call(&self.node, &self.browsers, request, from).await
    }

    /// Answers a request that `peer` has sent to the loopback `port`.
    async fn answer_proxy(self: Arc<Self>, request: Request<Incoming>, peer: SocketAddr, port: u16) -> Response<Body> {
        let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
        let is_secure = header("x-forwarded-proto") == Some("https");
        // Any other local process could name a new address for each guess of a password.
        let client = header("x-real-ip").and_then(|text| text.parse().ok()).filter(|_| is_from_proxy(peer, port));
        let Some(client) = client.filter(|_| is_secure) else {
            let detail = "the API takes only HTTPS; `shoal route cert ls` shows whether its name has a certificate";
            return refused(&self.node, Problem::forbidden(detail), None);
        };
        let response = self.answer(request, SocketAddr::new(client, 0)).await;
        // The proxy would reuse the connection for other clients, but it counts for this one.
        if response.status() == StatusCode::SWITCHING_PROTOCOLS { response } else { closing(response) }
    }
}

fn limits(per_address: Option<usize>) -> Limits {
    let headers_within = Some(HANDSHAKE_TIMEOUT);
    Limits { when_full: WhenFull::Displace, per_address, headers_within, ..Limits::new(CONNECTIONS_MAX) }
}

/// Serves the API over TLS until the future is dropped.
pub(crate) async fn serve(listener: Listener, arguments: ServerArguments, node: Arc<Node>) {
    let server = Server::new(node, Site::Tls(listener.names), arguments);
    let Ok(socket) = tokio::net::TcpListener::from_std(listener.socket) else { return };
    let handler = move |request, from| Arc::clone(&server).answer(request, from);
    serve::http1(socket, Some(listener.acceptor), limits(Some(ADDRESS_MAX)), handler).await;
}

/// Serves the API to this host's proxy until the future is dropped.
pub(crate) async fn serve_routes(arguments: ServerArguments, node: Arc<Node>) {
    let listen = || async {
        let socket = listen_for_proxy(ROUTED_PORTS).await?;
        socket.local_addr().map(|address| (address.port(), socket))
    };
    let (port, socket) = base::poll::until_ok(HANDSHAKE_TIMEOUT, listen).await;
    node.teams.traffic.edge.set_own_port(routes::upstream::API, port);
    let server = Server::new(node, Site::Routed, arguments);
    serve::http1(socket, None, limits(None), move |request, peer| {
        Arc::clone(&server).answer_proxy(request, peer, port)
    })
    .await;
}

/// Authenticates a request and then handles it.
async fn call(
    node: &Arc<Node>,
    browsers: &Browsers,
    mut request: Request<Incoming>,
    from: SocketAddr,
) -> Response<Body> {
    let given = request.headers().get("x-request-id").and_then(|value| value.to_str().ok()).map(str::to_owned);
    let credential = Credential::take(&mut request);
    // A challenge in an answer to the page would open the browser's password dialog.
    let takes_password = browser::takes_password(&request) && credential.is_none();
    let needs_no_session = web::files::is_page_path(request.uri().path()) || browser::is_login(&request);
    let is_browser = credential.is_some() || (needs_no_session && bearer(request.headers()).is_none());
    let answered = match is_browser {
        true => call_from_browser(node, browsers, request, credential, from).await,
        false => call_with_token(node, browsers, request, from).await,
    };
    answered.unwrap_or_else(|problem| {
        let mut response = refused(node, problem, given.as_deref());
        if takes_password {
            response.headers_mut().append(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"shoal\""));
        }
        response
    })
}

/// Handles a request of a program. It may use any host name, because a page that has pointed its
/// own name at this node does not know a token.
async fn call_with_token(
    node: &Arc<Node>,
    browsers: &Browsers,
    request: Request<Incoming>,
    from: SocketAddr,
) -> Answer {
    browsers.site.check_origin(request.headers()).map_err(|error| browsers.refusal(error))?;
    // A browser remembers a password and sends it unasked, so only a few paths take one.
    let proves_password = [request::SignIn::ENDPOINT.path, request::PasswordChange::ENDPOINT.path];
    let takes_password = browser::takes_password(&request) || proves_password.contains(&request.uri().path());
    let basic = basic(request.headers()).filter(|_| takes_password);
    let credentials = match (&basic, bearer(request.headers())) {
        (Some((name, password)), _) => Credentials::Basic { name, password },
        (None, Some(token)) => Credentials::Bearer(token),
        (None, None) if crate::router::is_for_anyone(&request) => {
            let response = answer(Arc::clone(node), Principal::anonymous(from.to_string()), request).await;
            return Ok(closing(browser::protect(response)));
        }
        (None, None) => {
            let detail = "send `Authorization: Bearer TOKEN`; `shoal mesh token create --api` creates one";
            return Err(Problem::unauthenticated(detail));
        }
    };
    let principal = Principal::of(tokens::authenticate(node, credentials, from.ip()).await?, from.to_string());
    Ok(answer_within_share(node, principal, request).await)
}

/// Answers an authenticated request, unless the caller's projects have too many connections.
async fn answer_within_share(node: &Arc<Node>, principal: Principal, request: Request<Incoming>) -> Response<Body> {
    let party = base::party::party(&principal.rights);
    let found = request.extensions().get::<Arc<Connection>>().zip(request.extensions().get::<Limiter>());
    if !found.is_some_and(|(connection, limiter)| connection.assign(limiter, &party)) {
        let detail = "your share of this node's connections is used up; close some, or use another node";
        let problem = Problem::new(ProblemKind::Unavailable, "busy", detail);
        return closing(browser::protect(reply::problem(problem, &node.request_id(None))));
    }
    browser::protect(answer(Arc::clone(node), principal, request).await)
}

async fn call_from_browser(
    node: &Arc<Node>,
    browsers: &Browsers,
    mut request: Request<Incoming>,
    credential: Option<Credential>,
    from: SocketAddr,
) -> Answer {
    browsers.check_site(request.headers())?;
    match browsers.admit(&mut request, credential)? {
        Admission::Answered(response) => Ok(closing(response)),
        Admission::Login => {
            let (headers, login) = browser::read_login(request).await?;
            open_session(node, browsers, &headers, log_in(node, login, from).await?, from).await
        }
        Admission::Call(user) => {
            let caller = node.fleet.identity().recheck(&user.caller.ok_or_else(browser::no_session)?).await;
            let principal = on_page(caller.map_err(|_| browser::no_session())?, from);
            let response = answer_within_share(node, principal, request).await;
            Ok(browser::stream_until(response, user.validity.ended()))
        }
    }
}

/// Identifies the user of a browser. A password becomes a session, so that it ends like any other.
async fn log_in(node: &Node, login: Login, from: SocketAddr) -> Result<Caller, Problem> {
    let credentials = match &login {
        Login::Token(token) => Credentials::Bearer(token),
        Login::Password { user, password } => Credentials::Basic { name: user, password },
        Login::Key(_) => return Err(Problem::unauthenticated("over TLS, log in with a password or an API token")),
    };
    let caller = tokens::authenticate(node, credentials, from.ip()).await?;
    if caller.credential.session.is_some() || caller.credential.logged_in_user().is_none() {
        return Ok(caller);
    }
    let issued = node.fleet.identity().issue_session(caller.credential.subject, web::session::LIFETIME, Limit::Login);
    Ok(issued.await.map_err(Problem::failed)?.caller)
}

/// Opens a browser's session for an authenticated caller, whose request had these headers.
pub(crate) async fn open_session(
    node: &Node,
    browsers: &Browsers,
    headers: &HeaderMap,
    caller: Caller,
    from: SocketAddr,
) -> Answer {
    let view = node.operations.answer(&on_page(caller.clone(), from), request::Session).await?.into_value()?;
    Ok(browsers.open(headers, view, Some(caller)))
}

fn on_page(caller: Caller, from: SocketAddr) -> Principal {
    Principal { is_page: true, ..Principal::of(caller, format!("web page at {from}")) }
}

/// Builds the response to a request that was not authenticated. `given` is the caller's request id.
fn refused(node: &Node, problem: Problem, given: Option<&str>) -> Response<Body> {
    let id = node.request_id(given);
    let mut response = browser::protect(reply::problem(problem, &id));
    if let Ok(id) = id.parse() {
        response.headers_mut().insert("x-request-id", id);
    }
    response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"shoal\""));
    closing(response)
}

/// Closes the connection, so that unauthenticated clients cannot hold it by repeating requests.
fn closing(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Returns the token in an `Authorization: Bearer` header.
fn bearer(headers: &HeaderMap) -> Option<&str> {
    access::authorization::bearer(headers.get(AUTHORIZATION)?.to_str().ok()?)
}

/// Returns the name and password in an `Authorization: Basic` header.
fn basic(headers: &HeaderMap) -> Option<(String, String)> {
    access::authorization::basic(headers.get(AUTHORIZATION)?.to_str().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_and_pin_persist_across_restarts() {
        let folder = std::env::temp_dir().join(format!("shoal-api-key-{}", std::process::id()));
        let first = open("127.0.0.1:0", &folder, "n1", &[]).unwrap().endpoint;
        let second = open("127.0.0.1:0", &folder, "renamed ü", &[]).unwrap().endpoint;
        assert_eq!(first.pin, second.pin);
        assert!(first.pin.starts_with("sha256//") && first.url.starts_with("https://127.0.0.1:"));
        let mode =
            std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(folder.join("key.pem")).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        std::fs::write(folder.join("key.pem"), "half a ke").unwrap();
        assert!(open("127.0.0.1:0", &folder, "n1", &[]).err().unwrap().to_string().contains("key.pem"));
        assert!(open("nonsense", &folder, "n1", &[]).err().unwrap().to_string().contains("IP:PORT"));
        std::fs::remove_dir_all(folder).unwrap();
    }
}
