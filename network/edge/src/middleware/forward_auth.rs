//! Lets another server decide whether a request may pass.

use super::buffering;
use super::context::{self, Context, Invalid, Refusal};
use crate::forwarded::{self, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PROTO};
use crate::message::{Body, Request, Response};
use crate::upstream::Trust;
use http::header::{EXPECT, HOST, LOCATION, SET_COOKIE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use kernel::sync::locked;
use routes::expression::{Expression, Work};
use routes::middleware;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

const X_FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
const X_FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// The time for which an answer of DNS is used. Each lookup occupies a thread.
const DNS_LIFETIME: Duration = Duration::from_secs(10);
/// The longest wait for the body of an approval. Reading it lets the connection be used again.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);
/// The default limit for a body that the server sees. The whole body is in memory meanwhile.
const BODY_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug)]
pub(super) struct ForwardAuth {
    server: Server,
    trust_forward_header: bool,
    request_headers: Vec<HeaderName>,
    response_headers: Vec<HeaderName>,
    response_headers_regex: Option<Expression>,
    response_cookies: Vec<String>,
    preserve_location: bool,
    preserve_method: bool,
    user_header: Option<HeaderName>,
    /// The limit for the request's body, if the server sees it.
    body_bytes_max: Option<u64>,
    sign_in_url: Option<HeaderValue>,
}

#[derive(Debug)]
struct Server {
    https: bool,
    trust: Trust,
    authority: HeaderValue,
    host: String,
    port: u16,
    target: Uri,
    /// The last answer of DNS and its time. `None` if the snapshot supplies the addresses.
    resolved: Option<Mutex<(Vec<SocketAddr>, Instant)>>,
}

impl ForwardAuth {
    pub(super) fn new(settings: &middleware::ForwardAuth) -> Result<Self, Invalid> {
        let middleware::ForwardAuth {
            address,
            endpoint,
            insecure,
            trust_forward_header,
            request_headers,
            response_headers,
            response_headers_regex,
            response_cookies,
            preserve_location,
            preserve_method,
            user_header,
            ca,
            forward_body,
            max_body_bytes,
            sign_in_url,
        } = settings;
        let trust = match ca.as_deref() {
            _ if *insecure => Trust::Any,
            None => Trust::System,
            Some(pem) if crate::tls::roots(pem).is_empty() => return Err(Invalid::new("certificate", pem)),
            Some(pem) => Trust::Authorities(pem.into()),
        };
        let names = |names: &[String]| names.iter().map(|name| context::header_name(name)).collect::<Result<_, _>>();
        let regex = response_headers_regex.as_ref().filter(|regex| !regex.is_empty());
        Ok(Self {
            server: Server::new(address, endpoint.is_none(), trust).ok_or_else(|| Invalid::new("URL", address))?,
            trust_forward_header: *trust_forward_header,
            request_headers: names(request_headers)?,
            response_headers: names(response_headers)?,
            response_headers_regex: regex.map(|regex| context::regex(&format!("(?i){regex}"))).transpose()?,
            response_cookies: response_cookies.clone(),
            preserve_location: *preserve_location,
            preserve_method: *preserve_method,
            user_header: user_header.as_deref().map(context::header_name).transpose()?,
            body_bytes_max: forward_body.then(|| max_body_bytes.unwrap_or(BODY_BYTES_MAX)),
            sign_in_url: sign_in_url.as_deref().map(context::header_value).transpose()?,
        })
    }

    /// Asks the server. Returns its `Set-Cookie` values that the client is to receive.
    pub(super) async fn enter(
        &self,
        request: &mut Request,
        backends: &[SocketAddr],
        context: &Context<'_>,
    ) -> Result<Vec<HeaderValue>, Refusal> {
        let body = match self.body_bytes_max {
            Some(max) => buffering::copy_request(max, request, context).await?,
            None => Body::Empty,
        };
        let server = &self.server;
        let head = &mut request.head;
        let tls = server.https.then_some((server.host.as_str(), &server.trust));
        let question = self.question(head, context);
        let method = if self.preserve_method { head.method.clone() } else { Method::GET };
        let answer =
            context.fetch(server.addresses(backends).await, tls, method, server.target.clone(), question, body).await;
        let mut answer = answer.map_err(|cause| {
            tracing::debug!("failed to ask the authentication server {}: {cause}", server.host);
            StatusCode::INTERNAL_SERVER_ERROR
        })?;
        if answer.head.status.is_informational() {
            return Err(StatusCode::INTERNAL_SERVER_ERROR.into());
        }
        if let Some(url) = self.sign_in_url.as_ref().filter(|_| answer.head.status == StatusCode::UNAUTHORIZED) {
            return Err(Refusal::from(StatusCode::FOUND).with(LOCATION, url.clone()));
        }
        if !answer.head.status.is_success() {
            if !self.preserve_location {
                server.make_location_absolute(&mut answer);
            }
            return Err(Refusal(Box::new(answer)));
        }
        drain(&mut answer.body).await;
        if let Some(user) = self.user_header.as_ref().and_then(|name| answer.head.headers.get(name)) {
            context.user.set(Some(user.clone()));
        }
        let names = self.response_headers.len() + self.response_cookies.len();
        loop {
            if context.work.spend((names + 1) * context::steps(&answer.head.headers)) {
                self.copy_headers(&answer.head.headers, &mut head.headers, context.work);
            }
            if !crate::pace::must_repeat(context.work).await {
                break;
            }
        }
        let is_wanted =
            |cookie: &&HeaderValue| self.response_cookies.iter().any(|name| name.as_bytes() == cookie_name(cookie));
        Ok(answer.head.headers.get_all(SET_COOKIE).iter().filter(is_wanted).cloned().collect())
    }

    /// Returns the headers of the request to the server.
    fn question(&self, head: &Parts, context: &Context<'_>) -> HeaderMap {
        let is_wanted = |name: &HeaderName| self.request_headers.is_empty() || self.request_headers.contains(name);
        let copied =
            head.headers.iter().filter(|(name, _)| is_wanted(name) && !context::is_framing(name) && *name != EXPECT);
        let mut headers: HeaderMap = copied.map(|(name, value)| (name.clone(), value.clone())).collect();
        let origin = context.origin;
        let host = context::text(&head.headers, HOST);
        let port = host[forwarded::without_port(host).len()..].strip_prefix(':');
        // The server's rules must see merged slashes, also on a route that keeps them.
        let merged = routes::path::normalize(&head.uri).ok().flatten();
        for (name, own) in [
            (X_FORWARDED_FOR, origin.address.to_string().as_str()),
            (X_FORWARDED_METHOD, head.method.as_str()),
            (X_FORWARDED_PROTO, origin.scheme()),
            (X_FORWARDED_HOST, host),
            (X_FORWARDED_PORT, port.unwrap_or(if origin.secure { "443" } else { "80" })),
            (
                X_FORWARDED_URI,
                merged.as_ref().unwrap_or(&head.uri).path_and_query().map_or("/", |target| target.as_str()),
            ),
        ] {
            let reported = head.headers.get(&name).filter(|_| self.trust_forward_header).cloned();
            match reported.or_else(|| HeaderValue::try_from(own).ok()) {
                Some(value) => headers.insert(name, value),
                None => headers.remove(name),
            };
        }
        headers.insert(HOST, self.server.authority.clone());
        headers
    }

    /// Replaces the selected headers. The client's own values go even if the server sent none.
    fn copy_headers(&self, answer: &HeaderMap, request: &mut HeaderMap, work: &Work) {
        let is_selected = |name: &str| {
            let matches =
                |regex: &Expression| regex.is_match(name, work) || regex.is_match(&name.replace('_', "-"), work);
            self.response_headers.iter().any(|listed| forwarded::is_alias(listed.as_str(), name))
                || self.response_headers_regex.as_ref().is_some_and(matches)
        };
        let is_protected =
            |name: &str| HeaderName::try_from(name).is_ok_and(|name| name == HOST || context::is_framing(&name));
        forwarded::remove_if(request, |name| is_selected(name) && !is_protected(name));
        for (name, value) in
            answer.iter().filter(|(name, _)| is_selected(name.as_str()) && !is_protected(name.as_str()))
        {
            request.append(name, value.clone());
        }
    }
}

impl Server {
    fn new(address: &str, uses_dns: bool, trust: Trust) -> Option<Self> {
        let url: Uri = address.parse().ok()?;
        let https = url.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))? == "https";
        Some(Self {
            https,
            trust,
            authority: url.authority().filter(|authority| !authority.as_str().contains('@'))?.as_str().parse().ok()?,
            host: url.host()?.trim_matches(['[', ']']).to_owned(),
            port: url.port_u16().unwrap_or(if https { 443 } else { 80 }),
            target: url
                .query()
                .map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()))
                .parse()
                .ok()?,
            resolved: uses_dns.then(|| Mutex::new((Vec::new(), Instant::now()))),
        })
    }

    /// Returns the server's addresses. If DNS fails, the last known ones stay.
    async fn addresses(&self, backends: &[SocketAddr]) -> Vec<SocketAddr> {
        let Some(resolved) = &self.resolved else { return backends.to_vec() };
        let lock = || locked(resolved);
        {
            let (known, at) = &mut *lock();
            if !known.is_empty() && at.elapsed() < DNS_LIFETIME {
                return known.clone();
            }
            // Other requests use the known addresses during the lookup.
            *at = Instant::now();
        }
        if let Ok(found) = tokio::net::lookup_host((self.host.as_str(), self.port)).await {
            lock().0 = found.collect();
        }
        lock().0.clone()
    }

    /// A relative `Location` refers to the server, and not to the host that the client asked.
    fn make_location_absolute(&self, answer: &mut Response) {
        let location = context::text(&answer.head.headers, LOCATION);
        if location.starts_with('/') && !location.starts_with("//") {
            let scheme: &[u8] = if self.https { b"https://" } else { b"http://" };
            if let Ok(absolute) =
                HeaderValue::try_from([scheme, self.authority.as_bytes(), location.as_bytes()].concat())
            {
                answer.head.headers.insert(LOCATION, absolute);
            }
        }
    }
}

/// Adds the server's cookies to the response, in place of the backend's cookies with these names.
pub(super) fn add_cookies(headers: &mut HeaderMap, cookies: Vec<HeaderValue>) {
    let names: BTreeSet<&[u8]> = cookies.iter().map(cookie_name).collect();
    let is_kept = |own: &&HeaderValue| !names.contains(cookie_name(own));
    let kept: Vec<HeaderValue> = headers.get_all(SET_COOKIE).iter().filter(is_kept).cloned().collect();
    headers.remove(SET_COOKIE);
    for cookie in kept.into_iter().chain(cookies) {
        headers.append(SET_COOKIE, cookie);
    }
}

fn cookie_name(cookie: &HeaderValue) -> &[u8] {
    cookie.as_bytes().split(|&byte| byte == b'=').next().unwrap_or_default().trim_ascii()
}

async fn drain(body: &mut Body) {
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, async { while let Some(Ok(_)) = body.frame().await {} }).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_lookup_keeps_the_last_addresses() {
        let mut server = Server::new("http://127.0.0.1:9/", true, Trust::Any).unwrap();
        let known = server.addresses(&[]).await;
        assert_eq!(known, ["127.0.0.1:9".parse().unwrap()]);
        // The lookup of a name with an empty label fails without a query.
        server.host = "auth..invalid".to_owned();
        server.resolved.as_mut().unwrap().get_mut().unwrap().1 -= DNS_LIFETIME;
        assert_eq!(server.addresses(&[]).await, known);
    }

    #[test]
    fn a_cookie_of_the_server_replaces_only_those_with_its_name() {
        let mut headers = HeaderMap::new();
        for cookies in [["a=1", "b=1"], ["b =2", "c=2"]] {
            add_cookies(&mut headers, cookies.map(HeaderValue::from_static).into());
        }
        assert_eq!(Vec::from_iter(headers.get_all(SET_COOKIE)), ["a=1", "b =2", "c=2"]);
    }
}
