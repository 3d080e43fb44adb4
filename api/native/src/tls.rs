//! The optional TLS listener of the API.
//!
//! The certificate is self-signed, and clients pin its public key. Every request to the API needs
//! a token, or a browser's session that was opened with one. The token determines the caller's role
//! and is checked before the request is handled.

use super::browser::{self, Admission, Browsers};
use super::command::ServerArguments;
use super::reply::{Body, Problem};
use super::{Context, Role, answer, keys};
use client::remote::pin;
use client::view::{ApiEndpoint, Login};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue, WWW_AUTHENTICATE};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use kernel::file::Durable;
use p2p::mesh::Actor;
use p2p::supervisor::Spawner;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use web::origin::Site;
use web::session::Credential;

/// Maximum number of concurrent TLS connections. The unix socket has its own limit, so remote
/// clients cannot lock out local users.
const CONNECTIONS_MAX: usize = 128;
/// Maximum number of concurrent connections from one IP address.
const ADDRESS_MAX: usize = 32;
/// Timeout for the TLS handshake, and for reading a request's headers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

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
pub struct Listener {
    socket: TcpListener,
    acceptor: TlsAcceptor,
    /// The host names under which browsers may ask for the page.
    names: Vec<String>,
    /// The connection details to show to users.
    pub told: ApiEndpoint,
}

impl Listener {
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.socket.local_addr().ok()
    }
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").field("told", &self.told).finish_non_exhaustive()
    }
}

/// Binds the socket, and loads or generates the key and the certificate of the node `name` in
/// `folder`. `aliases` are further DNS names of the node.
///
/// # Errors
/// See [`TlsError`].
pub fn open(address: &str, folder: &Path, name: &str, aliases: &[String]) -> Result<Listener, TlsError> {
    let listen = |reason: String| TlsError::Listen { address: address.to_owned(), reason };
    let wanted: SocketAddr = address.parse().map_err(|_| listen("expected IP:PORT or [IPV6]:PORT".to_owned()))?;
    let socket = TcpListener::bind(wanted).map_err(|error| listen(error.to_string()))?;
    socket.set_nonblocking(true).map_err(|error| listen(error.to_string()))?;
    let bound = socket.local_addr().map_err(|error| listen(error.to_string()))?;
    let key = key(folder)?;
    let pin = pin(&rcgen::PublicKeyData::subject_public_key_info(&key));
    let path = folder.join("certificate.pem");
    let failed = |what, reason: String| TlsError::Key { what, path: path.clone(), reason };
    let certificate =
        certificate(&key, name, aliases, bound.ip()).map_err(|error| failed("generate", error.to_string()))?;
    let certificate = stored(&path, &certificate).map_err(|error| failed("write", error.to_string()))?;
    let acceptor = acceptor(&key, certificate).map_err(|error| failed("use", error.to_string()))?;
    let told = ApiEndpoint { url: format!("https://{bound}"), pin, certificate: path };
    let names = [&[name.to_owned(), crate::host::name()], aliases].concat();
    Ok(Listener { socket, acceptor, names, told })
}

/// Binds a socket with a new key that is never stored.
pub(super) fn open_temporary(address: SocketAddr) -> Result<Listener, crate::error::Cause> {
    let socket = TcpListener::bind(address)?;
    socket.set_nonblocking(true)?;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let pin = pin(&rcgen::PublicKeyData::subject_public_key_info(&key));
    let acceptor = acceptor(&key, certificate(&key, "standby", &[], address.ip())?.der().clone())?;
    let told = ApiEndpoint { url: format!("https://{address}"), pin, certificate: PathBuf::new() };
    Ok(Listener { socket, acceptor, names: Vec::new(), told })
}

/// Returns the certificate at `path` if it differs from `new` only in its signature, so that the
/// copies of clients stay valid. Otherwise stores and returns `new`.
fn stored(path: &Path, new: &rcgen::Certificate) -> std::io::Result<CertificateDer<'static>> {
    let signed_part =
        |der: &[u8]| Some(x509_parser::parse_x509_certificate(der).ok()?.1.tbs_certificate.as_ref().to_vec());
    let text = std::fs::read(path).unwrap_or_default();
    match x509_parser::pem::parse_x509_pem(&text) {
        Ok((_, old)) if signed_part(&old.contents) == signed_part(new.der()) => Ok(old.contents.into()),
        _ => std::fs::write(path, new.pem()).map(|()| new.der().clone()),
    }
}

fn acceptor(key: &KeyPair, certificate: CertificateDer<'static>) -> Result<TlsAcceptor, tokio_rustls::rustls::Error> {
    let private = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let config = ServerConfig::builder_with_provider(Arc::new(tokio_rustls::rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], private)?;
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Loads this node's TLS key, or generates it and stores it with owner-only permissions.
fn key(folder: &Path) -> Result<KeyPair, TlsError> {
    let path = folder.join("key.pem");
    let failed = |what: &'static str| {
        let path = path.clone();
        move |reason: String| TlsError::Key { what, path, reason }
    };
    match std::fs::read_to_string(&path) {
        Ok(text) => return KeyPair::from_pem(&text).map_err(|error| failed("read")(error.to_string())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("read")(error.to_string())),
    }
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| failed("generate")(error.to_string()))?;
    let write = || {
        std::fs::create_dir_all(folder)?;
        // Write atomically: a truncated key would make every later start fail.
        kernel::file::replace_private(&path, key.serialize_pem().as_bytes(), Durable::Named)
    };
    write().map_err(|error: std::io::Error| failed("write")(error.to_string()))?;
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

/// Serves the API over TLS until the future is dropped. `arguments` are those of
/// [`crate::ApiListen::command_arguments`].
pub(crate) async fn serve(listener: Listener, arguments: Vec<std::ffi::OsString>, context: Arc<Context>) {
    let arguments = ServerArguments(arguments.into());
    let browsers = Arc::new(Browsers::new(Site::Tls(listener.names.clone())));
    let tasks = context.handle.tasks.clone();
    let handler = move |mut request: Request<Incoming>, from| {
        let (context, browsers) = (Arc::clone(&context), Arc::clone(&browsers));
        request.extensions_mut().insert(arguments.clone());
        async move { call(&context, &browsers, request, from).await }
    };
    accept(listener, tasks, handler).await;
}

/// Accepts connections within the limits, and passes their requests to `handler`.
pub(super) async fn accept<F: Future<Output = Response<Body>> + Send + 'static>(
    listener: Listener,
    tasks: Spawner,
    handler: impl Fn(Request<Incoming>, SocketAddr) -> F + Clone + Send + 'static,
) {
    let Ok(socket) = tokio::net::TcpListener::from_std(listener.socket) else { return };
    let (permits, callers) = (Arc::new(Semaphore::new(CONNECTIONS_MAX)), Arc::new(Callers::default()));
    loop {
        let Ok((stream, from)) = socket.accept().await else {
            // `accept` failed, probably because the process is out of file descriptors. Sleep so
            // that other connections have time to close.
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        // If this IP address or the server as a whole has too many connections, close the new one.
        // Waiting for a free slot would delay all other clients.
        let Some(place) = callers.place(from.ip()) else { continue };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let (handler, acceptor) = (handler.clone(), listener.acceptor.clone());
        let _ = stream.set_nodelay(true);
        tasks.spawn("API connection", async move {
            let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await else { return };
            // Attach the connection-limit permits to each request. An upgraded stream outlives this
            // task, and must count towards the limits until it closes.
            let held = Arc::new((permit, place));
            let service = service_fn(move |mut request: Request<Incoming>| {
                request.extensions_mut().insert(Arc::clone(&held));
                let response = handler(request, from);
                async move { Ok::<_, std::convert::Infallible>(response.await) }
            });
            let mut server = hyper::server::conn::http1::Builder::new();
            server.timer(TokioTimer::new()).header_read_timeout(HANDSHAKE_TIMEOUT);
            let _ = server.serve_connection(TokioIo::new(stream), service).with_upgrades().await;
        });
    }
}

/// Counts open connections per IP address, so that one client cannot exhaust the overall connection
/// limit.
#[derive(Default)]
struct Callers(Mutex<HashMap<IpAddr, usize>>);

impl Callers {
    /// Returns a permit for one more connection from `address`, or `None` if it is at its limit.
    fn place(self: &Arc<Self>, address: IpAddr) -> Option<AddressPermit> {
        let mut counts = self.0.lock().expect("the lock is not poisoned");
        let count = counts.entry(address).or_default();
        if *count >= ADDRESS_MAX {
            return None;
        }
        *count += 1;
        Some(AddressPermit { callers: Arc::clone(self), address })
    }
}

/// A permit for one connection from an address, released on drop.
struct AddressPermit {
    callers: Arc<Callers>,
    address: IpAddr,
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut counts = self.callers.0.lock().expect("the lock is not poisoned");
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// Authenticates a request and then handles it.
async fn call(
    context: &Arc<Context>,
    browsers: &Browsers,
    mut request: Request<Incoming>,
    from: SocketAddr,
) -> Response<Body> {
    let given = request.headers().get("x-request-id").and_then(|value| value.to_str().ok()).map(str::to_owned);
    let (credential, is_scrape) = (Credential::take(&mut request), browser::is_scrape(&request));
    let needs_no_session = web::files::is_page_path(request.uri().path()) || browser::is_login(&request);
    let is_browser = credential.is_some() || (needs_no_session && keys::bearer(request.headers()).is_none());
    let answered = match is_browser {
        true => call_from_browser(context, browsers, request, credential, from).await,
        false => call_with_token(context, browsers, request, from).await,
    };
    answered.unwrap_or_else(|problem| {
        let mut response = refused(context, problem, given.as_deref());
        if is_scrape {
            response.headers_mut().append(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"shoal\""));
        }
        response
    })
}

/// Handles a request of a program. It may use any host name, because a page that has pointed its
/// own name at this node does not know a token.
async fn call_with_token(
    context: &Arc<Context>,
    browsers: &Browsers,
    request: Request<Incoming>,
    from: SocketAddr,
) -> Result<Response<Body>, Problem> {
    browsers.site.check_origin(request.headers()).map_err(|error| browsers.refusal(error))?;
    // A browser remembers a password and sends it unasked, so a password only allows scraping.
    let password = keys::password(request.headers()).filter(|_| browser::is_scrape(&request));
    let (id, role) = keys::caller(context, password.as_deref().or_else(|| keys::bearer(request.headers()))).await?;
    Ok(answer_while_valid(context, request, Actor { who: keys::actor(&id), from: from.to_string() }, role).await)
}

async fn call_from_browser(
    context: &Arc<Context>,
    browsers: &Browsers,
    mut request: Request<Incoming>,
    credential: Option<Credential>,
    from: SocketAddr,
) -> Result<Response<Body>, Problem> {
    browsers.check_site(request.headers())?;
    match browsers.admit(&mut request, credential)? {
        Admission::Answered(response) => Ok(closing(response)),
        Admission::Login => {
            let (headers, Login::Token(token)) = browser::read_login(request).await? else {
                return Err(Problem::new(401, "not authorised", "over TLS, log in with an API token"));
            };
            let (id, role) = keys::caller(context, Some(&token)).await?;
            Ok(browsers.open(&headers, browser::describe(context, &keys::actor(&id), role).await?))
        }
        Admission::Call(user) if keys::stands(context, &user.who).await => {
            let actor = Actor { who: user.who, from: format!("web page at {from}") };
            let response = answer_while_valid(context, request, actor, user.role).await;
            Ok(browser::stream_until(response, user.validity.ended()))
        }
        Admission::Call(_) => Err(browser::no_session()),
    }
}

/// Handles an authenticated request. An event stream ends when the caller's token does.
async fn answer_while_valid(
    context: &Arc<Context>,
    request: Request<Incoming>,
    actor: Actor,
    role: Role,
) -> Response<Body> {
    let (owned, who) = (Arc::clone(context), actor.who.clone());
    let response = browser::protect(answer(context, request, actor, role).await);
    browser::stream_until(response, async move { keys::ended(&owned, &who).await })
}

/// Builds the response to a request that was not authenticated. `given` is the caller's request id.
pub(super) fn refused(context: &Context, problem: Problem, given: Option<&str>) -> Response<Body> {
    let id = context.request_id(given);
    let mut response = browser::protect(problem.response(&id));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_does_not_hold_every_connection() {
        let callers = Arc::new(Callers::default());
        let (one, other) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        let mut places: Vec<AddressPermit> = (0..ADDRESS_MAX).map(|_| callers.place(one).unwrap()).collect();
        assert!(callers.place(one).is_none() && callers.place(other).is_some());
        places.pop();
        assert!(callers.place(one).is_some());
        places.clear();
        assert!(callers.0.lock().unwrap().is_empty());
    }

    #[test]
    fn key_and_pin_persist_across_restarts() {
        let folder = std::env::temp_dir().join(format!("shoal-api-key-{}", std::process::id()));
        let first = open("127.0.0.1:0", &folder, "n1", &[]).unwrap().told;
        let second = open("127.0.0.1:0", &folder, "renamed ü", &[]).unwrap().told;
        assert_eq!(first.pin, second.pin);
        assert!(first.pin.starts_with("sha256//") && first.url.starts_with("https://127.0.0.1:"));
        let mode =
            std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(folder.join("key.pem")).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        std::fs::write(folder.join("key.pem"), "half a ke").unwrap();
        assert!(open("127.0.0.1:0", &folder, "n1", &[]).unwrap_err().to_string().contains("key.pem"));
        assert!(open("nonsense", &folder, "n1", &[]).unwrap_err().to_string().contains("IP:PORT"));
        std::fs::remove_dir_all(folder).unwrap();
    }
}
