//! Reports the registry's counters to `/metrics` of its host.

use engine::Roots;
use observe::exposition::Report;
use registry::stats::Stats;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread::JoinHandle;
use std::time::Duration;
use text::prometheus::Exposition;

/// Interval at which the report is brought up to date. It is written only if it has changed.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// A thread that keeps the report. Dropping the value ends the thread and removes the report.
pub(super) struct Reporter(Option<(SyncSender<()>, JoinHandle<()>)>);

impl Reporter {
    pub(super) fn start(roots: &Roots, address: SocketAddr, stats: Arc<Stats>) -> Self {
        let mut report = Report::new(roots);
        let (stop, stopped) = mpsc::sync_channel(0);
        let thread = std::thread::spawn(move || {
            loop {
                if let Err(error) = report.write(&page(&address.to_string(), &stats)) {
                    tracing::debug!("failed to report the metrics of the registry: {error}");
                }
                if stopped.recv_timeout(REPORT_EVERY) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        });
        Self(Some((stop, thread)))
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

fn page(address: &str, stats: &Stats) -> Exposition {
    let mut page = Exposition::default();
    let listen = ("listen", address);
    let received = stats.received_bytes() as f64;
    let sent = stats.sent_bytes() as f64;
    page.add("shoal_registry_received_bytes_total", "Bytes from clients, including headers.", &[listen], received);
    page.add("shoal_registry_sent_bytes_total", "Bytes to clients, including headers.", &[listen], sent);
    for (kind, total) in stats.requests() {
        let code = kind.status.to_string();
        let labels = [listen, ("resource", kind.resource), ("method", kind.method), ("code", &code)];
        page.add("shoal_registry_requests_total", "Requests that were answered.", &labels, total.count as f64);
        let help = "Sum of the times from a request's header to its response's header.";
        page.add("shoal_registry_response_seconds_total", help, &labels, total.time.as_secs_f64());
    }
    page
}
