//! Logins that authenticate a connection instead of a request, as NTLM and Negotiate do.
//!
//! On a route with the option `ntlm`, the client's connection then stays with one backend, and gets
//! connections to it that no other client uses. On other routes, the backend's connection closes.

use http::header::AUTHORIZATION;
use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The latest login on a client's connection, with the name of its route.
#[derive(Debug, Default)]
pub(crate) struct Login(RefCell<Option<(String, Binding)>>);

/// The backend connections that belong to one login.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Binding {
    /// Unique in this process. The client's address is not, because a later client can get it.
    pub(crate) id: u64,
    /// The backend that has answered last.
    pub(crate) backend: Option<SocketAddr>,
}

impl Login {
    /// Binds the client's further requests for `route`.
    pub(crate) fn begin(&self, route: &str) {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        if self.binding(route).is_none() {
            self.set(route, Binding { id: NEXT_ID.fetch_add(1, Relaxed), backend: None });
        }
    }

    pub(crate) fn binding(&self, route: &str) -> Option<Binding> {
        self.0.borrow().as_ref().filter(|(name, _)| name == route).map(|(_, binding)| *binding)
    }

    pub(crate) fn set(&self, route: &str, binding: Binding) {
        self.0.replace(Some((route.to_owned(), binding)));
    }
}

/// Returns true if the request logs in the whole connection, which no other client may then use.
pub(crate) fn binds_user(head: &http::request::Parts) -> bool {
    let schemes = head.headers.get_all(AUTHORIZATION).into_iter();
    let mut schemes = schemes.filter_map(|value| value.as_bytes().split(|byte| *byte == b' ').next());
    schemes.any(|scheme| scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate"))
}
