//! The TLS listener of a standby grant; see [`node::operation::standby`].

use crate::browser::{SESSION_PATH, Validity};
use crate::reply::{self, Answer};
use crate::server::answer;
use crate::tls;
use access::token::Verifier;
use client::Problem;
use client::view::{Done, Standby};
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{Method, Request};
use node::operation::standby::Holder;
use node::operation::{Context, Principal};
use p2p::mesh::Actor;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// The time after which a grant ends even if it is in use.
pub(crate) const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The time after which an unused grant ends, for example because `shoal ui` was killed.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// Interval at which a grant checks that the node that asked for it is still a member.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Binds a listener with a new key, which accepts one new secret and nothing else.
pub(crate) fn open(
    context: Arc<Context>,
    holder: Holder,
    address: SocketAddr,
) -> Option<(Standby, BoxFuture<'static, ()>)> {
    let listener = tls::open_temporary(address).ok()?;
    let standby = Standby { address, pin: listener.endpoint.pin.clone(), secret: access::token::secret() };
    let (revoke, validity) = Validity::new(LIFETIME);
    let secret = Verifier::of(&standby.secret);
    let grant = Grant { context, holder, secret, validity, used: Notify::new(), released: Semaphore::new(0) };
    let server = async move {
        Arc::new(grant).run(listener).await;
        drop(revoke);
    };
    Some((standby, Box::pin(server)))
}

struct Grant {
    context: Arc<Context>,
    holder: Holder,
    secret: Verifier,
    validity: Validity,
    /// Notified by each authenticated request.
    used: Notify,
    /// Closed when the holder gives the grant up.
    released: Semaphore,
}

impl Grant {
    /// Serves the listener until the grant ends, and then closes all its connections.
    async fn run(self: Arc<Self>, listener: tls::Listener) {
        let grant = Arc::clone(&self);
        let serving = tls::accept(listener, move |request, from| {
            let grant = Arc::clone(&grant);
            async move {
                grant.call(request, from).await.unwrap_or_else(|problem| tls::refused(&grant.context, problem, None))
            }
        });
        tokio::select! {
            () = serving => {}
            () = self.validity.clone().ended() => {}
            _ = self.released.acquire() => {}
            () = async { while tokio::time::timeout(IDLE_MAX, self.used.notified()).await.is_ok() {} } => {}
            () = async {
                while self.holder.is_valid(&self.context).await {
                    tokio::time::sleep(CHECK_EVERY).await;
                }
            } => {}
        }
    }

    async fn call(&self, mut request: Request<Incoming>, from: SocketAddr) -> Answer {
        let knows_secret = tls::bearer(request.headers()).is_some_and(|given| Verifier::of(given) == self.secret);
        if !knows_secret || !self.holder.is_valid(&self.context).await {
            return Err(Problem::unauthenticated("this port serves only the `shoal ui` of another member"));
        }
        self.used.notify_one();
        if request.method() == Method::DELETE && request.uri().path() == SESSION_PATH {
            self.released.close();
            return Ok(reply::ok(&Done { subject: self.holder.who.clone(), durability: None, count: None }));
        }

        request.extensions_mut().insert(self.validity.clone());
        let actor = Actor { who: self.holder.who.clone(), from: from.to_string() };
        let principal = Principal { is_page: true, ..Principal::new(actor, access::Rights::of(self.holder.role)) };
        Ok(answer(Arc::clone(&self.context), principal, request).await)
    }
}
