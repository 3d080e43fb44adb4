//! Stores the details of the host: the series of node_exporter for which its ring has no field.
//!
//! Monitors must stay small, so only a node or `shoal ui` records them, under `run/details.lock`.

use crate::Host;
use crate::metrics::names::DETAIL_LABEL;
use crate::select::{is_derived, is_sampled};
use crate::series::{Labels, Millis, NAME, Series};
use engine::EngineError;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;
use text::prometheus::{Line, Sample, parse};

const LOCK: &str = "details.lock";
/// The shortest time between two samples. One takes some milliseconds.
const INTERVAL_MIN: Millis = 1_000;
/// A sample that is at most this late gets its planned time, because even times take no space.
const LATE_MAX: Millis = 100;
/// The most series of one sample. The metrics with the most devices lose their last ones.
const SERIES_MAX: usize = 4_000;

impl Host {
    /// Takes part in sampling the host and its details, for as long as the result lives.
    ///
    /// # Errors
    /// [`EngineError`] if the sampling of the ring cannot start.
    pub fn sample(&self) -> Result<impl Send + Sync + use<>, EngineError> {
        let (stop, stopped) = sync_channel(0);
        if self.engine().observe_settings().is_ok_and(|settings| settings.enabled) {
            let host = Self::open_existing(self.engine().roots());
            let thread = std::thread::Builder::new().name("host-details".to_owned());
            if let Err(error) = thread.spawn(move || host.record_details(&stopped)) {
                tracing::warn!("failed to start the thread that samples the details of the host: {error}");
            }
        }
        Ok((stop, self.engine().sample_host()?))
    }

    fn record_details(&self, stopped: &Receiver<()>) {
        let interval = self.interval().max(INTERVAL_MIN);
        let mut writer = self.details_writer(interval);
        let mut lock = None;
        loop {
            lock = lock.or_else(|| {
                let file = kernel::file::open_lock(&self.engine().roots().run.join(LOCK)).ok()?;
                kernel::file::try_lock(&file).ok()?.then_some(file)
            });
            let began = now();
            let time = if began % interval <= LATE_MAX { began - began % interval } else { began };
            if lock.is_some()
                && let Err(error) = writer.append(&self.details(time))
            {
                // A full file system is a condition of its own.
                tracing::debug!("{error}");
            }
            let pause = Duration::from_millis((interval - now() % interval).unsigned_abs());
            if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    fn details(&self, time: Millis) -> Vec<Series> {
        let page = self.exposition_of_details().to_string();
        let mut ranked = Vec::new();
        let mut rank = 0_usize;
        for line in parse(&page).flatten() {
            match line {
                Line::Sample(sample) if self.has_in_ring(sample.name, &sample.labels) => {}
                Line::Sample(sample) => {
                    rank += 1;
                    ranked.push((rank, series(sample, time)));
                }
                Line::Help { .. } | Line::Type { .. } => rank = 0,
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().take(SERIES_MAX).map(|(_, series)| series).collect()
    }

    /// Returns true if queries get this series from the host's ring.
    fn has_in_ring(&self, name: &str, labels: &Labels) -> bool {
        is_derived(name) || ((!labels.contains_key("device") || *labels == self.facts().filesystem) && is_sampled(name))
    }
}

fn series(Sample { name, mut labels, value }: Sample<'_>, time: Millis) -> Series {
    labels.extend([(NAME, name), DETAIL_LABEL].map(|(label, text)| (label.to_owned(), text.to_owned())));
    // As in rings, the digits below a millisecond would only add noise.
    let is_duration = name.ends_with("_seconds_total") || name.ends_with("_duration_seconds");
    Series { labels, samples: vec![(time, if is_duration { (value * 1e3).round() / 1e3 } else { value })] }
}

fn now() -> Millis {
    kernel::time::now_ms().cast_signed()
}
