//! Checks and hashes passwords on few threads, and slows the clients that guess.

use access::Throttle;
use access::password::{self, Hash};
use access::session::Key;
use kernel::sync::locked;
use serve::limiter::{Limiter, Party, Permit};
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Number of hashes that are computed at once, so that log-ins cannot occupy all cores.
const THREADS: usize = 2;
/// Maximum number of checks that wait. They take about four seconds. One address gets half.
const WAITING_MAX: usize = 128;
/// Number of correct passwords that are remembered, because some clients send one each time.
const REMEMBERED_MAX: usize = 256;

/// The reason why a caller is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// The answer is the same for every cause, so that it reveals nothing about the accounts.
    #[error("the password or token is not known, was revoked or has expired")]
    Invalid,
    /// The password was not checked.
    #[error("too many attempts to log in; try again in {} s", retry_after.as_secs())]
    Throttled { retry_after: Duration },
}

#[derive(Debug)]
pub(crate) struct Passwords {
    threads: Limiter,
    waiting: Limiter,
    state: Arc<Mutex<State>>,
    /// Hashes the remembered passwords.
    key: Key,
    began: Instant,
}

#[derive(Debug, Default)]
struct State {
    throttle: Throttle,
    remembered: VecDeque<blake3::Hash>,
}

impl Default for Passwords {
    fn default() -> Self {
        Self {
            threads: Limiter::new(THREADS, 0),
            waiting: Limiter::new(WAITING_MAX, 0),
            state: Arc::default(),
            key: Key::generate(),
            began: Instant::now(),
        }
    }
}

impl Passwords {
    /// Checks a password against `stored`, the hash of the account `name` with the stamp of its
    /// subject. A wrong password takes as long as with a hash of `cost`.
    pub(crate) async fn check(
        &self,
        name: &str,
        password: &str,
        stored: Option<(Hash, String)>,
        cost: u8,
        client: IpAddr,
    ) -> Result<(), AuthError> {
        let (hash, stamp) = stored.unzip();
        let proof = self.key.hash(format!("{} {password}", stamp.unwrap_or_default()).as_bytes());
        self.admit(name, client)?;
        let thread = self.thread(client).await?;
        // The checks ahead in the queue may have failed. The memory is consulted only now, so that
        // every wrong guess is counted.
        self.admit(name, client)?;
        let is_remembered = locked(&self.state).remembered.contains(&proof);
        if is_remembered {
            locked(&self.state).throttle.succeeded(name, client);
            return Ok(());
        }
        let state = Arc::clone(&self.state);
        let name = name.to_owned();
        let password = password.to_owned();
        let now_ms = self.now_ms();
        // The thread records the result, so a client cannot avoid that by disconnecting.
        let check = move || {
            let _thread = thread;
            let is_correct = password::verify_slowly(hash.as_ref(), password.as_bytes(), cost);
            let mut state = locked(&state);
            if is_correct {
                state.throttle.succeeded(&name, client);
                state.remembered.truncate(REMEMBERED_MAX - 1);
                state.remembered.push_front(proof);
            } else {
                state.throttle.failed(&name, client, now_ms);
            }
            is_correct
        };
        tokio::task::spawn_blocking(check).await.unwrap_or(false).then_some(()).ok_or(AuthError::Invalid)
    }

    /// Returns the hash of a new password.
    pub(crate) async fn hash(&self, password: String) -> Result<String, password::Unsuitable> {
        let thread = self.threads.acquire(&Party::Unknown).await;
        let hashed = tokio::task::spawn_blocking(move || (password::hash(&password), thread).0).await;
        hashed.unwrap_or(Err(password::Unsuitable))
    }

    fn admit(&self, name: &str, client: IpAddr) -> Result<(), AuthError> {
        let wait_ms = locked(&self.state).throttle.wait_ms(name, client, self.now_ms());
        wait_ms.map_or(Ok(()), |ms| Err(AuthError::Throttled { retry_after: Duration::from_secs(ms.div_ceil(1000)) }))
    }

    /// Waits for a thread.
    async fn thread(&self, client: IpAddr) -> Result<Permit, AuthError> {
        let party = party_of(client);
        let busy = || AuthError::Throttled { retry_after: Duration::from_secs(2) };
        let _waiting = self.waiting.try_acquire(&party).ok_or_else(busy)?;
        Ok(self.threads.acquire(&party).await)
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis().try_into().unwrap_or(u64::MAX)
    }
}

/// Returns the party of a caller who has yet to log in: its IPv4 address or IPv6 /64.
pub(crate) fn party_of(client: IpAddr) -> Party {
    let address = <tokio::net::TcpListener as serve::Listener>::address(&SocketAddr::new(client, 0));
    Party::Project(address.unwrap_or(client).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn one_address_leaves_a_thread_to_others() {
        let passwords = Passwords::default();
        let taken = [1_u8, 1, 2].map(|last| passwords.thread(IpAddr::from([10, 0, 0, last])).now_or_never());
        assert!(matches!(taken, [Some(Ok(_)), None, Some(Ok(_))]));
    }

    #[tokio::test]
    async fn one_address_leaves_oidc_logins_to_others() {
        let issuers = crate::oidc::Issuers::default();
        let turn = |last: u8| issuers.login_turn(&party_of(IpAddr::from([10, 0, 0, last]))).now_or_never()?.ok();
        let held = Vec::from_iter(std::iter::from_fn(|| turn(1)));
        assert_eq!((held.len(), turn(2).is_some()), (8, true));
    }
}
