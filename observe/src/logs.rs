//! Searches, follows and archives the logs of this host's containers.
//!
//! To show the past and then follow, call [`Host::search_logs`] with [`Search::follow`] set. Then
//! call [`Host::follow_logs`] every [`FOLLOW_INTERVAL`], each time with the cursor of the previous
//! answer. No line is then missed or repeated. A client that lost its cursors searches again with
//! [`Search::after`] set to the last line that it received.

mod archive;
mod block;
mod budget;
mod catalog;
mod collect;
mod context;
pub mod external;
mod fields;
mod file;
mod follow;
pub mod gelf;
mod hits;
mod listings;
mod need;
mod origin;
mod query;
mod readable;
mod request;
mod search;
mod segment;
#[cfg(test)]
mod tests;
mod trace;
mod window;
mod words;

pub use archive::Archived;
pub(crate) use catalog::archive as archive_folder;
pub use fields::with_fields;
pub(crate) use listings::Listings;
pub use origin::Origin;
pub use query::{Case, Query, QueryError};
pub use readable::without_sequences;
pub use request::{
    BUCKETS_MAX, CONTEXT_MAX, InvalidSearch, LIMIT_DEFAULT, LIMIT_MAX, Search, TIMEOUT_MS_DEFAULT, TIMEOUT_MS_MAX,
};
pub use telemetry::answer::{ANSWER_BYTES_MAX, Answer, Batch, Field, Truncation};
pub use telemetry::cursor::Cursor;
pub use telemetry::histogram::Histogram;
pub use telemetry::line::{InvalidLineId, Line, LineId, Neighbour, Source};

use crate::Host;
use crate::timeline::Timeline;
use engine::observe::Settings;
use kernel::time::now;
use std::time::{Duration, Instant};
use text::time::Nanos;

/// The pause between two calls of [`Host::follow_logs`].
pub const FOLLOW_INTERVAL: Duration = Duration::from_millis(250);

/// Returns true if the work that started at `began` has reached its time limit. Work takes no time
/// in this crate's unit tests, so that their results do not depend on the machine's load.
fn has_run_out(began: Instant, limit: Duration) -> bool {
    if cfg!(test) { limit.is_zero() } else { began.elapsed() >= limit }
}

impl Host {
    /// Searches the logs of running, stopped and removed containers. `node` is this host's name in
    /// the answer and for `node:` terms. Logs that cannot be read become warnings.
    ///
    /// # Errors
    /// [`InvalidSearch`] if [`Search::check`] refuses the search.
    pub fn search_logs(&self, node: &str, search: &Search) -> Result<Answer, InvalidSearch> {
        Ok(search::run(self.engine(), node, search, &search.check()?, now()))
    }

    /// Returns the matching lines that were written since `cursor`, without waiting. Without a
    /// cursor, returns no lines and a cursor at the end of all logs.
    ///
    /// # Errors
    /// [`InvalidSearch`] if [`Search::check`] refuses the search.
    pub fn follow_logs(&self, node: &str, search: &Search, cursor: Option<&Cursor>) -> Result<Batch, InvalidSearch> {
        Ok(follow::run(self, follow::BACKLOG_BYTES_MAX, node, search, &search.check()?, cursor, now()).0)
    }

    /// Like [`Self::follow_logs`], but skips no lines, however far behind the cursor is. Also
    /// returns true if the next call should follow at once.
    ///
    /// # Errors
    /// [`InvalidSearch`] if [`Search::check`] refuses the search.
    pub fn export_logs(
        &self,
        node: &str,
        search: &Search,
        cursor: Option<&Cursor>,
    ) -> Result<(Batch, bool), InvalidSearch> {
        Ok(follow::run(self, u64::MAX, node, search, &search.check()?, cursor, now()))
    }

    /// Compresses the logs of removed containers and rotated files, and deletes archived logs that
    /// are too old or exceed the budget. The caller holds the lock of `shoal system compact`.
    ///
    /// # Errors
    /// The first failure to read or write a file. The other files have been processed.
    pub fn archive_logs(&self, now: Nanos) -> std::io::Result<Archived> {
        let settings = self.engine().observe_settings().map_err(std::io::Error::other)?;
        let age = now.saturating_sub(self.oldest_kept(&settings, now));
        if !settings.keep_removed_logs {
            archive::delete_removed(self.engine());
        }
        archive::run(self.engine(), budget::Budget { bytes: settings.logs_budget, age }, now)
    }

    /// Deletes the removed containers that are too old or too many. Call this after archiving.
    pub fn expire_removed(&self, settings: &Settings, now: Nanos) {
        self.engine().expire_kept(self.oldest_kept(settings, now));
    }

    /// Returns the time before which logs and removed containers have expired. Blocks of metrics
    /// tell a time without lines from a jump of the clock.
    fn oldest_kept(&self, settings: &Settings, now: Nanos) -> Nanos {
        let millis = |time: Nanos| (time / 1_000_000).cast_signed();
        let segments = segment::list(&archive_folder(self.engine())).unwrap_or_default();
        let removals = self.engine().removed().into_iter().map(|kept| kept.description.removed);
        let times = segments.iter().map(|segment| segment.newest).chain(removals).map(millis);
        let spans = times.map(|time| (time, time)).chain(self.recorded_spans());
        let retention = settings.logs_retention_ms.cast_signed();
        let oldest = Timeline::new(spans, retention, millis(now)).oldest(retention);
        Nanos::try_from(oldest).unwrap_or(0).saturating_mul(1_000_000)
    }
}
