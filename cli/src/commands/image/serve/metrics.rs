//! Reports the registry's counters to `/metrics` of its host.

use engine::Roots;
use observe::exposition::Report;
use registry::Registry;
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
    pub(super) fn start(roots: &Roots, address: SocketAddr, registry: Arc<Registry>) -> Self {
        let mut report = Report::new(roots);
        let (stop, stopped) = mpsc::sync_channel(0);
        let thread = std::thread::spawn(move || {
            loop {
                let mut page = Exposition::default();
                registry.report(&mut page, ("listen", &address.to_string()));
                if let Err(error) = report.write(&page) {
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
