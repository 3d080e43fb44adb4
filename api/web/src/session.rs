//! One-time keys and the sessions of browsers.
//!
//! A session has two secrets, and a request needs both. The cookie is hidden from scripts, but a
//! browser sends it to every port of the host. The proof is kept in the page's storage, which
//! belongs to one port.

use crate::origin::{self, Site};
use access::token::{self, Verifier};
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The header that carries the proof.
const PROOF_HEADER: &str = "shoal-session";
/// The start of the query parameter that carries the proof where a page cannot set headers.
const PROOF_PARAMETER: &str = "session=";
/// The time after which a session ends and an unused key expires.
pub const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of sessions of one listener. It is far more than a team has browsers.
const SESSIONS_MAX: usize = 256;
/// Maximum number of unused keys. A further key replaces the oldest.
const KEYS_MAX: usize = 16;

/// The one-time keys that have not been used yet.
#[derive(Debug, Default)]
pub struct Keys(VecDeque<(Verifier, Instant)>);

impl Keys {
    /// Returns a new key.
    pub fn issue(&mut self, now: Instant) -> String {
        if self.0.len() >= KEYS_MAX {
            self.0.pop_front();
        }
        let key = token::secret();
        self.0.push_back((Verifier::of(&key), now + LIFETIME));
        key
    }

    /// Returns true if `key` is valid, and makes it invalid.
    pub fn redeem(&mut self, key: &str, now: Instant) -> bool {
        let given = Verifier::of(key);
        let found = self.0.iter().position(|(known, _)| *known == given);
        found.and_then(|at| self.0.remove(at)).is_some_and(|(_, expires)| now < expires)
    }
}

/// The secrets of a new session.
#[derive(Debug)]
pub struct Opened {
    /// The value of the `Set-Cookie` header.
    pub cookie: HeaderValue,
    pub proof: String,
}

/// The secrets that a request presents.
#[derive(Debug)]
pub struct Credential {
    /// Servers on other ports can add cookies of the same name, so there may be several.
    cookies: Vec<Verifier>,
    proof: Verifier,
}

impl Credential {
    /// Removes the cookies and the proof from a request and returns them, or `None` if the request
    /// has no proof. A proof in the query counts only for `GET`.
    pub fn take<B>(request: &mut Request<B>) -> Option<Self> {
        let in_query = take_parameter(request).filter(|_| request.method() == Method::GET);
        let headers = request.headers_mut();
        let in_header = headers.remove(PROOF_HEADER).and_then(|value| value.to_str().ok().map(Verifier::of));
        let prefix = format!("{}=", cookie_name(headers));
        // Cookies of other servers may hold any bytes.
        let pairs = headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let values = pairs.filter_map(|pair| str::from_utf8(pair).ok()?.trim().strip_prefix(&prefix));
        let cookies = values.map(Verifier::of).collect();
        headers.remove(header::COOKIE);
        Some(Self { cookies, proof: in_header.or(in_query)? })
    }
}

fn take_parameter<B>(request: &mut Request<B>) -> Option<Verifier> {
    let pairs = request.uri().query()?.split('&');
    let (proofs, rest): (Vec<&str>, Vec<&str>) = pairs.partition(|pair| pair.starts_with(PROOF_PARAMETER));
    let proof = Verifier::of(proofs.first()?.strip_prefix(PROOF_PARAMETER)?);
    *request.uri_mut() = format!("{}?{}", request.uri().path(), rest.join("&")).parse().ok()?;
    Some(proof)
}

#[derive(Debug)]
struct Session<T> {
    cookie: Verifier,
    proof: Verifier,
    owner: String,
    expires: Instant,
    value: T,
}

/// The sessions of one listener. A session's value is dropped when the session is removed.
#[derive(Debug)]
pub struct Sessions<T>(Vec<Session<T>>);

impl<T> Default for Sessions<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Sessions<T> {
    /// Opens a session for a login request with these headers.
    ///
    /// If the table is full, the owner with the most sessions loses the oldest, so one user cannot
    /// log out the others.
    pub fn open(&mut self, site: &Site, headers: &HeaderMap, owner: &str, value: T, now: Instant) -> Opened {
        self.0.retain(|session| now < session.expires);
        if self.0.len() >= SESSIONS_MAX {
            let count = |at: &usize| self.0.iter().filter(|other| other.owner == self.0[*at].owner).count();
            let oldest = (0..self.0.len()).rev().max_by_key(count).unwrap_or(0);
            self.0.remove(oldest);
        }
        let cookie = token::secret();
        let proof = token::secret();
        self.0.push(Session {
            cookie: Verifier::of(&cookie),
            proof: Verifier::of(&proof),
            owner: owner.to_owned(),
            expires: now + LIFETIME,
            value,
        });
        Opened { cookie: set_cookie(site, headers, &cookie, LIFETIME), proof }
    }

    /// Returns the value of the session that `credential` belongs to.
    #[must_use]
    pub fn find(&self, credential: &Credential, now: Instant) -> Option<&T> {
        let session = self.0.iter().find(|session| session.proof == credential.proof)?;
        (now < session.expires && credential.cookies.contains(&session.cookie)).then_some(&session.value)
    }

    /// Ends a session, and returns the `Set-Cookie` header that deletes its cookie.
    pub fn close(&mut self, site: &Site, headers: &HeaderMap, credential: &Credential) -> HeaderValue {
        self.0.retain(|session| session.proof != credential.proof);
        set_cookie(site, headers, "", Duration::ZERO)
    }
}

/// The name holds the port, so that the servers on two ports of a host keep separate cookies.
fn cookie_name(headers: &HeaderMap) -> String {
    format!("shoal-{}", origin::port(headers))
}

fn set_cookie(site: &Site, headers: &HeaderMap, value: &str, age: Duration) -> HeaderValue {
    let name = cookie_name(headers);
    let age = age.as_secs();
    let secure = if site.is_tls() { "; Secure" } else { "" };
    let text = format!("{name}={value}; Path=/; Max-Age={age}; HttpOnly; SameSite=Strict{secure}");
    text.parse().expect("the cookie is ASCII")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(sessions: &mut Sessions<u8>, owner: &str, now: Instant) -> (String, String) {
        let headers = HeaderMap::from_iter([(header::HOST, HeaderValue::from_static("localhost:1"))]);
        let Opened { cookie, proof } = sessions.open(&Site::Loopback, &headers, owner, 7, now);
        (cookie.to_str().unwrap().split(';').next().unwrap().to_owned(), proof)
    }

    fn request(method: &str, uri: &str, cookie: &str, proof: Option<&str>) -> Request<()> {
        let request = Request::builder().method(method).uri(uri).header("host", "localhost:1").header("cookie", cookie);
        proof.into_iter().fold(request, |request, proof| request.header(PROOF_HEADER, proof)).body(()).unwrap()
    }

    fn passes(sessions: &Sessions<u8>, mut request: Request<()>, now: Instant) -> bool {
        Credential::take(&mut request).is_some_and(|credential| sessions.find(&credential, now).is_some())
    }

    #[test]
    fn a_key_works_once_and_expires() {
        let mut keys = Keys::default();
        let now = Instant::now();
        let first = keys.issue(now);
        let second = keys.issue(now);
        assert!(!keys.redeem("", now) && keys.redeem(&first, now) && !keys.redeem(&first, now));
        assert!(!keys.redeem(&second, now + LIFETIME));
        let many: Vec<String> = (0..=KEYS_MAX).map(|_| keys.issue(now)).collect();
        assert!(!keys.redeem(&many[0], now) && keys.redeem(&many[1], now));
    }

    #[test]
    fn a_request_needs_the_cookie_and_the_proof_of_one_session() {
        let mut sessions = Sessions::default();
        let now = Instant::now();
        let (cookie, proof) = open(&mut sessions, "a", now);
        let (other, _) = open(&mut sessions, "a", now);
        let post = |cookie: &str, proof, now| passes(&sessions, request("POST", "/v1/a", cookie, proof), now);
        assert!(post(&cookie, Some(&proof), now) && post(&format!("ü=ü; shoal-1=x; {cookie}"), Some(&proof), now));
        assert!(!post(&cookie, None, now) && !post("", Some(&proof), now) && !post(&other, Some(&proof), now));
        assert!(!post(&cookie, Some(&proof), now + LIFETIME));
    }

    #[test]
    fn a_proof_in_the_query_allows_no_change_and_is_removed() {
        let mut sessions = Sessions::default();
        let now = Instant::now();
        let (cookie, proof) = open(&mut sessions, "a", now);
        let uri = format!("/v1/a?b=1&session={proof}&c=2");
        assert!(passes(&sessions, request("GET", &uri, &cookie, None), now));
        assert!(!passes(&sessions, request("POST", &uri, &cookie, None), now));
        let mut request = request("GET", &uri, &cookie, None);
        Credential::take(&mut request).unwrap();
        assert_eq!((request.uri().query(), request.headers().get("cookie")), (Some("b=1&c=2"), None));
    }

    #[test]
    fn one_user_cannot_push_out_the_sessions_of_another() {
        let mut sessions = Sessions::default();
        let now = Instant::now();
        let opened = [open(&mut sessions, "a", now), open(&mut sessions, "b", now)];
        (0..SESSIONS_MAX).for_each(|_| drop(open(&mut sessions, "b", now)));
        let left = opened.map(|(cookie, proof)| passes(&sessions, request("GET", "/", &cookie, Some(&proof)), now));
        assert_eq!((left, sessions.0.len()), ([true, false], SESSIONS_MAX));
    }
}
