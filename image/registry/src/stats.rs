//! Counters of the registry's requests and traffic.

use super::route::{self, Route};
use access::registry::EventKind;
use http::{Method, StatusCode};
use kernel::sync::locked;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use text::prometheus::Exposition;

/// The counters of one registry since its start.
#[derive(Debug, Default)]
pub struct Stats {
    requests: Mutex<BTreeMap<RequestKind, Requests>>,
    events: Mutex<BTreeMap<EventKind, u64>>,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
}

/// The properties by which requests are counted. Clients cannot choose these texts, so the number
/// of counters is bounded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestKind {
    /// The type of the resource, such as `manifest` or `blob`. It is `other` for an invalid path.
    pub resource: &'static str,
    /// The HTTP method, or `other` if the registry does not use it.
    pub method: &'static str,
    pub status: u16,
}

/// The totals of the requests of one kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    pub count: u64,
    /// The time from the header of each request to the header of its response.
    pub time: Duration,
}

impl Stats {
    /// Returns the totals of the answered requests.
    pub fn requests(&self) -> BTreeMap<RequestKind, Requests> {
        locked(&self.requests).clone()
    }

    /// Returns the number of bytes that clients have sent, including headers.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes that clients were sent, including headers.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn report(&self, page: &mut Exposition, label: (&str, &str)) {
        let received = self.received_bytes() as f64;
        let sent = self.sent_bytes() as f64;
        page.add("shoal_registry_received_bytes_total", "Bytes from clients, including headers.", &[label], received);
        page.add("shoal_registry_sent_bytes_total", "Bytes to clients, including headers.", &[label], sent);
        for (kind, total) in self.requests() {
            let code = kind.status.to_string();
            let labels = [label, ("resource", kind.resource), ("method", kind.method), ("code", &code)];
            page.add("shoal_registry_requests_total", "Requests that were answered.", &labels, total.count as f64);
            let help = "Sum of the times from a request's header to its response's header.";
            page.add("shoal_registry_response_seconds_total", help, &labels, total.time.as_secs_f64());
        }
        for (kind, count) in locked(&self.events).iter() {
            let help = "Pushes, deletions, and pushes that exceeded a quota.";
            page.add("shoal_registry_events_total", help, &[label, ("kind", kind.name())], *count as f64);
        }
    }

    pub(super) fn count_event(&self, kind: EventKind) {
        *locked(&self.events).entry(kind).or_default() += 1;
    }

    pub(super) fn count(&self, method: &Method, path: &str, status: StatusCode, time: Duration) {
        let resource = match route::parse(method, path) {
            Ok(Route::Base | Route::Ping) => "base",
            Ok(Route::Token) => "token",
            Ok(Route::Search) => "search",
            Ok(Route::Catalog) => "catalog",
            Ok(Route::Tags { .. }) => "tags",
            Ok(Route::Manifest { .. }) => "manifest",
            Ok(Route::Blob { .. }) => "blob",
            Ok(Route::Uploads { .. } | Route::Upload { .. }) => "upload",
            Ok(Route::Referrers { .. }) => "referrers",
            Ok(Route::Bases { .. } | Route::Delta { .. }) => "delta",
            Err(_) => "other",
        };
        let known = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"];
        let method = known.into_iter().find(|known| *known == method.as_str()).unwrap_or("other");
        let mut requests = locked(&self.requests);
        let total = requests.entry(RequestKind { resource, method, status: status.as_u16() }).or_default();
        total.count += 1;
        total.time += time;
    }
}
