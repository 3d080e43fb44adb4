//! Asks for a user name and password (RFC 7617).

use super::context::{self, Invalid, Refusal};
use access::password::Hash;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use kernel::sync::locked;
use ring::hmac;
use routes::middleware;
use serve::limiter::{Limiter, Party};
use std::sync::{LazyLock, Mutex};
use tokio::sync::Semaphore;

/// The longest encoded credentials. The cost of an apr1 hash grows with the password's length.
const CREDENTIALS_BYTES_MAX: usize = 1024;
/// The passwords that one middleware hashes or queues at once. Further requests get 429.
const CHECKS_MAX: usize = 256;
/// The threads that hash passwords. Guessing at the routes of one party occupies half of them.
const THREADS_MAX: usize = 4;

/// No thread is reserved, because anybody can send passwords to an operator's route.
static HASHING: LazyLock<Limiter> =
    LazyLock::new(|| threads(std::thread::available_parallelism().map_or(1, usize::from)));

/// Returns slots of which one party gets at most one for every two cores.
fn threads(cores: usize) -> Limiter {
    Limiter::new(THREADS_MAX, 0).with_share_max(cores / 2)
}

#[derive(Debug)]
pub(super) struct BasicAuth {
    users: Vec<User>,
    challenge: HeaderValue,
    remove_header: bool,
    header_field: Option<HeaderName>,
    /// A random key, so that the cache holds no password and no reusable hash of one.
    key: hmac::Key,
    checks: Semaphore,
}

#[derive(Debug)]
struct User {
    name: HeaderValue,
    hash: Hash,
    /// The HMAC of the last correct password. The cache is bounded by having one entry a user.
    verified: Mutex<Option<hmac::Tag>>,
}

impl BasicAuth {
    pub(super) fn new(settings: &middleware::BasicAuth) -> Result<Self, Invalid> {
        let middleware::BasicAuth { users, realm, remove_header, header_field } = settings;
        let realm = realm.as_deref().unwrap_or("shoal").replace('\\', "\\\\").replace('"', "\\\"");
        Ok(Self {
            // The last line of a name counts, as in Traefik.
            users: users.iter().rev().map(|line| User::parse(line)).collect::<Result<_, _>>()?,
            challenge: context::header_value(&format!("Basic realm=\"{realm}\""))?,
            remove_header: *remove_header,
            header_field: header_field.as_deref().map(context::header_name).transpose()?,
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            checks: Semaphore::new(CHECKS_MAX),
        })
    }

    /// Returns the user's name if the password is right.
    pub(super) async fn enter(&self, party: &Party, headers: &mut HeaderMap) -> Result<HeaderValue, Refusal> {
        let (name, password) = credentials(headers).ok_or_else(|| self.refusal())?;
        let known = self.users.iter().find(|user| user.name.as_bytes() == name);
        // An unknown name costs a hash too, so that the time does not reveal which names exist.
        let user = known.or_else(|| self.users.first()).ok_or_else(|| self.refusal())?;
        let is_cached = known.is_some() && self.is_cached(user, &password);
        if !is_cached && !Box::pin(self.verify(party, user, known.is_some(), password)).await? {
            return Err(self.refusal());
        }
        if self.remove_header {
            headers.remove(AUTHORIZATION);
        }
        if let Some(field) = self.header_field.as_ref().filter(|field| !context::is_framing(field)) {
            context::remove_with_aliases(headers, field);
            headers.insert(field, user.name.clone());
        }
        Ok(user.name.clone())
    }

    fn refusal(&self) -> Refusal {
        Refusal::from(StatusCode::UNAUTHORIZED).with(WWW_AUTHENTICATE, self.challenge.clone())
    }

    fn is_cached(&self, user: &User, password: &[u8]) -> bool {
        let tag = *locked(&user.verified);
        tag.is_some_and(|tag| hmac::verify(&self.key, password, tag.as_ref()).is_ok())
    }

    /// Hashes the password on another thread. Without `is_known`, the answer is always false.
    async fn verify(&self, party: &Party, user: &User, is_known: bool, password: Vec<u8>) -> Result<bool, StatusCode> {
        let _place = self.checks.try_acquire().map_err(|_| StatusCode::TOO_MANY_REQUESTS)?;
        let thread = HASHING.acquire(party).await;
        // A parallel request of this client may have finished during the wait.
        if is_known && self.is_cached(user, &password) {
            return Ok(true);
        }
        let hash = user.hash.clone();
        let tag = hmac::sign(&self.key, &password);
        let task = tokio::task::spawn_blocking(move || {
            let _thread = thread;
            hash.verify(&password)
        });
        let is_correct = task.await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)? && is_known;
        if is_correct {
            *locked(&user.verified) = Some(tag);
        }
        Ok(is_correct)
    }
}

impl User {
    fn parse(line: &str) -> Result<Self, Invalid> {
        let (name, hash) = line.trim().split_once(':').ok_or_else(|| Invalid::new("user, expected", "NAME:HASH"))?;
        let hash = Hash::parse(hash).ok_or_else(|| Invalid::new("password hash of user", name))?;
        Ok(Self { name: context::header_value(name)?, hash, verified: Mutex::new(None) })
    }
}

/// Returns the name and password. Two `Authorization` headers count as none, because the backend
/// might believe the one that was not checked.
fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let header = context::text(headers, AUTHORIZATION);
    if headers.get_all(AUTHORIZATION).iter().count() != 1 || header.len() > "Basic ".len() + CREDENTIALS_BYTES_MAX {
        return None;
    }
    access::authorization::basic_bytes(header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_hashes_on_at_most_half_of_the_cores() {
        for (cores, expected) in [(1, 1), (2, 1), (3, 1), (4, 2), (64, 2)] {
            let limiter = threads(cores);
            let take = |name: &str| limiter.try_acquire(&Party::Project(name.to_owned()));
            let held = Vec::from_iter(std::iter::from_fn(|| take("a")));
            assert_eq!((held.len(), take("b").is_some()), (expected, true));
        }
    }
}
