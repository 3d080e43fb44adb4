//! One probe of a registered check.
//!
//! The probe of a container's check opens its sockets in that container's network namespace, and
//! asks that container's resolver. It thus reaches nothing that the container cannot reach itself.
//! No probe reads the body of a response, and no output has the credentials or the query of a URL.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use catalog::Status;
use catalog::definition::{Probe, endpoint};
use catalog::registry::Job;
use host::error::Cause;
use host::probe::{connect, connector, grpc, http_request, inside, send};
use hyper::StatusCode;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use network::dns::{self, kind};
use reqwest::Url;
use serve::Stream;
use std::io;
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;

/// The most redirects that a probe follows, as in Go.
const REDIRECTS_MAX: usize = 10;
/// The most addresses of a host that a probe tries.
const ADDRESSES_MAX: usize = 8;
/// Limits the lookups on the host. Each blocks a thread, even after its probe has timed out.
static LOOKUPS: Semaphore = Semaphore::const_new(16);

/// Runs a probe, and returns its result and output.
pub(super) async fn run(job: &Job) -> (Status, String) {
    let Some(url) = job.probe.url() else { return (Status::Critical, "the check has no target".to_owned()) };
    let place = format!("{}:{}", url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default());
    let subject = match &job.probe {
        Probe::Http { method, .. } => format!("HTTP {} {}://{place}{}", or_get(method), url.scheme(), url.path()),
        Probe::Grpc { target, .. } => format!("gRPC check {target}"),
        Probe::Tcp { .. } | Probe::Ttl | Probe::Maintenance => format!("TCP connect {place}"),
    };
    let attempt = Box::pin(attempt(job, url, &place));
    let (status, text) = match tokio::time::timeout(Duration::from_millis(job.timeout_ms), attempt).await {
        Ok(Ok(result)) => result,
        Ok(Err(cause)) => (Status::Critical, text::error::chain(&*cause)),
        Err(_) => (Status::Critical, format!("no answer within {} ms", job.timeout_ms)),
    };
    (status, format!("{subject}: {text}"))
}

fn or_get(method: &str) -> &str {
    if method.is_empty() { "GET" } else { method }
}

async fn attempt(job: &Job, url: Url, place: &str) -> Result<(Status, String), Cause> {
    let netns = job.netns.as_deref();
    match &job.probe {
        Probe::Http { url: _, method, headers, body, skips_verify } => {
            let headers = header_map(&url, headers)?;
            let code = http(url, or_get(method), headers, body, *skips_verify, job).await?;
            let status = match code {
                StatusCode::TOO_MANY_REQUESTS => Status::Warning,
                _ if code.is_success() => Status::Passing,
                _ => Status::Critical,
            };
            return Ok((status, code.to_string()));
        }
        Probe::Grpc { target: _, uses_tls, skips_verify } => {
            let stream = open(&url, uses_tls.then_some((*skips_verify, "h2")), netns).await?;
            let origin = format!("{}://{place}", if *uses_tls { "https" } else { "http" });
            grpc(stream, &origin, url.path().trim_start_matches('/'), HeaderMap::new()).await?;
        }
        Probe::Tcp { .. } | Probe::Ttl | Probe::Maintenance => drop(open(&url, None, netns).await?),
    }
    Ok((Status::Passing, "Success".to_owned()))
}

fn header_map(url: &Url, pairs: &[(String, String)]) -> Result<HeaderMap, Cause> {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        headers.append(HeaderName::try_from(name)?, HeaderValue::try_from(value)?);
    }
    if !url.username().is_empty() || url.password().is_some() {
        let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let pair = client::parameter::decode(&pair).map_err(|_| "the credentials in the URL are not valid")?;
        headers.entry(header::AUTHORIZATION).or_insert(format!("Basic {}", STANDARD.encode(pair)).try_into()?);
    }
    Ok(headers)
}

/// Sends a request and follows its redirects. Only the first server gets the check's headers.
async fn http(
    mut url: Url,
    mut method: &str,
    mut headers: HeaderMap,
    mut body: &str,
    skips_verify: bool,
    job: &Job,
) -> Result<StatusCode, Cause> {
    let netns = job.netns.as_deref();
    for _ in 0..=REDIRECTS_MAX {
        let stream = open(&url, (url.scheme() == "https").then_some((skips_verify, "http/1.1")), netns).await?;
        let origin = url.origin().ascii_serialization();
        let path = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
        let request = http_request(method, &origin, &path, headers.clone(), false)?;
        let (status, answered) = send(stream, request, body).await?;
        let location = answered.get(header::LOCATION).filter(|_| status.is_redirection());
        let Some(location) = location else { return Ok(status) };
        let next = url.join(location.to_str()?)?;
        if !matches!(next.scheme(), "http" | "https") {
            return Err("the redirect does not lead to HTTP".into());
        }
        if !matches!(status.as_u16(), 307 | 308) {
            method = "GET";
            body = "";
        }
        if next.origin() != url.origin() {
            if job.is_confined {
                return Err("the redirect leads to another server".into());
            }
            headers.clear();
        }
        url = next;
    }
    Err(format!("more than {REDIRECTS_MAX} redirects").into())
}

/// Connects to the host of `url`. `tls` says whether to skip verification, and names the protocol.
async fn open(url: &Url, tls: Option<(bool, &str)>, netns: Option<&Path>) -> Result<Box<dyn Stream>, Cause> {
    let (host, port) = endpoint(url).ok_or("the URL has no host")?;
    let mut stream = Err(io::Error::other("the name has no address"));
    for address in resolve(&host, netns).await?.into_iter().take(ADDRESSES_MAX) {
        stream = connect((address, port).into(), netns).await;
        if stream.is_ok() {
            break;
        }
    }
    let stream = stream?;
    let Some((skips_verify, protocol)) = tls else { return Ok(Box::new(stream)) };
    let connector = connector(skips_verify, &[protocol]).await?;
    let connected = connector.connect(host.try_into()?, stream).await;
    Ok(Box::new(connected.map_err(|error| text::error::chain(&error))?))
}

/// Returns the addresses of `host`, as a container or else this host sees them. The caller limits
/// the time.
pub(crate) async fn resolve(host: &str, netns: Option<&Path>) -> Result<Vec<IpAddr>, Cause> {
    if let Ok(address) = host.parse() {
        return Ok(vec![address]);
    }
    let Some(netns) = netns else {
        let permit = LOOKUPS.acquire().await?;
        let host = host.to_owned();
        let found = host::spawn_blocking(move || ((host, 0).to_socket_addrs(), permit)).await?.0?;
        return Ok(found.map(|address| address.ip()).collect());
    };
    if host.eq_ignore_ascii_case("localhost") {
        return Ok(vec![Ipv4Addr::LOCALHOST.into(), std::net::Ipv6Addr::LOCALHOST.into()]);
    }
    let socket = inside(netns, || std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).await?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    socket.connect((network::resolv::EMBEDDED, 53)).await?;
    let mut reply = [0; dns::PLAIN_BYTES];
    for kind in [kind::A, kind::AAAA] {
        socket.send(&dns::query(rand::random(), host, kind)).await?;
        let length = socket.recv(&mut reply).await.map_err(|_| "the container has no resolver; use an address")?;
        let found = dns::records::addresses(&reply[..length]);
        if !found.is_empty() {
            return Ok(found);
        }
    }
    Ok(Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use catalog::definition::{CheckDefinition, Definition};
    use catalog::registration::Service;
    use catalog::registry::{Owner, Registry};
    use std::sync::Arc;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    fn job(url: String, skips_verify: bool) -> Job {
        let headers = vec![("X-Key".to_owned(), "k".to_owned())];
        let probe = Probe::Http { url, method: "HEAD".to_owned(), headers, body: String::new(), skips_verify };
        let checks = vec![CheckDefinition { timeout_ms: 60_000, ..CheckDefinition::new(probe) }];
        let service = Service { name: "web".to_owned(), ..Service::default() };
        let mut registry = Registry::default();
        registry.register(&Owner::Operator, Definition { service, checks }, false, 0).unwrap();
        registry.poll(0, |_| true).remove(0)
    }

    /// Answers one request, and returns it.
    async fn answer(mut stream: impl Stream, head: &str) -> String {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(format!("HTTP/1.1 {head}\r\n\r\n").as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        String::from_utf8(request).unwrap()
    }

    #[tokio::test]
    async fn the_status_code_decides_and_credentials_stay_with_their_server() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let job = job(format!("http://u:p%21@{address}/up?key=k"), false);
        let serve = async |head: &str| answer(listener.accept().await.unwrap().0, head).await;
        for (head, expected) in [
            ("204 No Content", Status::Passing),
            ("429 Too Many Requests", Status::Warning),
            ("503 Service Unavailable", Status::Critical),
        ] {
            let (result, request) = tokio::join!(run(&job), serve(head));
            assert_eq!(result, (expected, format!("HTTP HEAD http://{address}/up: {head}")));
            assert!(request.starts_with("HEAD /up?key=k ") && request.contains("x-key: k"), "{request}");
            assert!(request.contains("authorization: Basic dTpwIQ=="), "{request}");
        }
        let redirect = format!("302 Found\r\nLocation: http://localhost:{}/new", address.port());
        let both = async { (serve(&redirect).await, serve("200 OK").await) };
        let ((status, _), (_, second)) = tokio::join!(run(&job), both);
        assert_eq!(status, Status::Passing);
        assert!(second.starts_with("GET /new ") && !second.contains("x-key") && !second.contains("Basic"), "{second}");
    }

    #[tokio::test]
    async fn a_container_cannot_redirect_a_check_of_registrator_to_the_host() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let probe = job(format!("http://{}/", listener.local_addr().unwrap()), false).probe;
        let service = Service { name: "web".to_owned(), ..Service::default() };
        let mut registry = Registry::default();
        registry
            .set_derived(vec![("id".to_owned(), Definition { service, checks: vec![CheckDefinition::new(probe)] })], 0);
        let job = registry.poll(0, |_| true).remove(0);
        let redirect = "307 Temporary Redirect\r\nLocation: http://127.0.0.1:1/";
        let server = async { answer(listener.accept().await.unwrap().0, redirect).await };
        let ((_, output), _) = tokio::join!(run(&job), server);
        assert!(output.ends_with("another server"), "{output}");
    }

    #[tokio::test]
    async fn a_self_signed_certificate_needs_tls_skip_verify() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/", listener.local_addr().unwrap());
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let config = serve::tls::server_config(vec![own.cert.der().clone()], key.into()).unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        for (skips_verify, expected) in [(false, Status::Critical), (true, Status::Passing)] {
            let server = async {
                if let Ok(stream) = acceptor.accept(listener.accept().await.unwrap().0).await {
                    answer(stream, "200 OK").await;
                }
            };
            let job = job(url.clone(), skips_verify);
            assert_eq!(tokio::join!(run(&job), server).0.0, expected);
        }
    }
}
