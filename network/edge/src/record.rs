//! Records each request in the statistics and the access log.
//!
//! The handler calls [`Recorder::begin`] before it changes the request, [`Record::route`] once the
//! route is known, and [`Record::finish`] with the response. It passes [`Record::attempts`] to
//! `upstream`. A record that is dropped earlier counts as a request that the client gave up.

use crate::access_log::line::{self, Arrival, Clock, Ending, Line};
use crate::access_log::{AccessLog, Buffer};
use crate::clients::{OpenStream, RequestShares};
use crate::message::{Client, OnEnd, Request, Response, Transfer};
use crate::stats::{RouteStats, Sample, Totals};
use crate::upstream::Attempts;
use http::header::{HOST, REFERER, USER_AGENT};
use http::{HeaderValue, StatusCode};
use routes::snapshot::AccessLog as Format;
use std::cell::RefCell;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Instant, SystemTime};

/// The status of a request whose client left before the response began, as in nginx.
const CLIENT_LEFT: u16 = 499;

/// Creates the records of one worker.
#[derive(Debug)]
pub(crate) struct Recorder {
    totals: Arc<Totals>,
    buffer: Buffer,
    clock: RefCell<Clock>,
}

/// One request, or one connection of a TCP route. It is counted and logged when it is dropped.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) attempts: Attempts,
    /// Counts a request of HTTP/2 or HTTP/3 until its response has ended.
    pub(crate) stream: Option<OpenStream>,
    /// Counts a request in a mesh with projects for as long.
    pub(crate) share: Option<RequestShares>,
    recorder: Rc<Recorder>,
    route: Option<RouteStats>,
    line: Line,
    began: Instant,
    /// The status, and the time until it was known in microseconds.
    answer: Option<(u16, u64)>,
    transfer: Transfer,
}

impl Recorder {
    pub(crate) fn new(totals: Arc<Totals>, log: &Arc<AccessLog>) -> Rc<Self> {
        let clock = RefCell::new(Clock::new(Instant::now(), SystemTime::now()));
        Rc::new(Self { totals, buffer: log.buffer(), clock })
    }

    /// Starts the record of a request. `client` is the last address that is no trusted proxy.
    pub(crate) fn begin(self: &Rc<Self>, format: Format, request: &Request, client: IpAddr) -> Box<Record> {
        let head = &request.head;
        let header = |name| head.headers.get(name).map_or(&[][..], HeaderValue::as_bytes);
        let arrival = Arrival {
            client,
            tls: request.client.tls.is_some(),
            method: head.method.as_str(),
            host: header(HOST),
            target: head.uri.path_and_query().map_or("", |target| target.as_str()),
            protocol: line::protocol(head.version),
            referer: header(REFERER),
            user_agent: header(USER_AGENT),
        };
        self.record(format, &arrival)
    }

    /// Starts the record of a connection to a TCP route. `name` is the TLS server name.
    pub(crate) fn begin_tcp(self: &Rc<Self>, format: Format, client: &Client, name: Option<&str>) -> Box<Record> {
        let host = name.unwrap_or_default().as_bytes();
        self.record(format, &Arrival { tls: name.is_some(), host, protocol: "TCP", ..without_request(client) })
    }

    /// Records a request that a server refused before it could build a [`Request`].
    pub(crate) fn refused(self: &Rc<Self>, format: Format, client: &Client, status: StatusCode) {
        let mut record = self.record(format, &without_request(client));
        record.answered(status);
        record.end(Transfer { received: 0, sent: 0, complete: true });
    }

    fn record(self: &Rc<Self>, format: Format, arrival: &Arrival<'_>) -> Box<Record> {
        let began = Instant::now();
        let line = Line::begin(format, &mut self.clock.borrow_mut(), began, arrival);
        let attempts = Attempts::default();
        let transfer = Transfer::default();
        Box::new(Record {
            attempts,
            stream: None,
            share: None,
            recorder: self.clone(),
            route: None,
            line,
            began,
            answer: None,
            transfer,
        })
    }
}

impl Record {
    /// Counts the request for a route.
    pub(crate) fn route(&mut self, stats: &RouteStats) {
        self.route.get_or_insert_with(|| {
            stats.counters().active.fetch_add(1, Relaxed);
            stats.clone()
        });
    }

    /// Logs the request's ID.
    pub(crate) fn request_id(&mut self, id: &[u8]) {
        self.line.request_id(id);
    }

    /// Logs the name of a user whose password was right.
    pub(crate) fn user(&mut self, name: &str) {
        self.line.user(name.as_bytes());
    }

    /// Hands the record to the response, which ends it once it has been sent.
    pub(crate) fn finish(mut self: Box<Self>, response: &mut Response) {
        self.answered(response.head.status);
        response.on_end = Some(self);
    }

    /// Notes the status. A TCP connection has 200 once a backend has accepted it.
    pub(crate) fn answered(&mut self, status: StatusCode) {
        self.answer = Some((status.as_u16(), self.elapsed_us()));
    }

    fn elapsed_us(&self) -> u64 {
        let elapsed = Instant::now().saturating_duration_since(self.began);
        elapsed.as_secs() * 1_000_000 + u64::from(elapsed.subsec_micros())
    }
}

impl OnEnd for Record {
    /// Ends the record after [`Self::answered`].
    fn end(mut self: Box<Self>, transfer: Transfer) {
        self.transfer = transfer;
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let (status, latency_us) = self.answer.unwrap_or_else(|| (CLIENT_LEFT, self.elapsed_us()));
        let retries =
            u8::try_from(self.attempts.failed.len() + usize::from(self.attempts.is_repeated)).unwrap_or(u8::MAX);
        let transfer = self.transfer;
        let error = self.attempts.error;
        let sample = Sample { status, transfer, latency_us, retries, failed: error.is_some() && status >= 500 };
        let route = self.route.as_ref();
        let backend = route.zip(self.attempts.backend.as_ref()).and_then(|(route, used)| route.backend(used.address));
        if let Some(backend) = backend {
            // The retries were caused by other backends.
            backend.counters.count(&Sample { retries: 0, ..sample });
        }
        route.map_or(&self.recorder.totals.unrouted, RouteStats::counters).count(&sample);
        if let Some(route) = route {
            route.counters().active.fetch_sub(1, Relaxed);
            for failed in self.attempts.failed.iter().filter_map(|address| route.backend(*address)) {
                failed.counters.errors.fetch_add(1, Relaxed);
                failed.counters.retries.fetch_add(1, Relaxed);
            }
        }
        if self.line.is_off() {
            return;
        }
        let names = backend.map(|backend| &backend.names).or_else(|| route.map(RouteStats::names));
        let ending = Ending { status, transfer, duration_us: self.elapsed_us(), names, retries, error };
        self.recorder.buffer.append(|out| self.line.end(out, &ending));
    }
}

fn without_request(client: &Client) -> Arrival<'static> {
    let tls = client.tls.is_some();
    let client = client.peer.ip();
    Arrival { client, tls, method: "", host: b"", target: "", protocol: "", referer: b"", user_agent: b"" }
}
