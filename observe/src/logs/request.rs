//! The description of a search.

use super::origin::Origin;
use super::query::{Case, Query, QueryError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use telemetry::line::LineId;
use text::time::Nanos;

/// Number of lines in an answer unless the search sets a limit.
pub const LIMIT_DEFAULT: usize = 200;
/// Maximum number of lines in one answer. [`Search::before`] fetches further pages.
pub const LIMIT_MAX: usize = 5_000;
/// Maximum number of lines on each side of a match.
pub const CONTEXT_MAX: usize = 500;
/// Maximum number of buckets in a histogram. A screen cannot show more.
pub const BUCKETS_MAX: u32 = 1_000;
/// Time for which one host searches by default. It is enough for tens of gigabytes in the cache.
pub const TIMEOUT_MS_DEFAULT: u64 = 5_000;
/// Maximum time for which one host searches, so that a search cannot occupy a core for long.
pub const TIMEOUT_MS_MAX: u64 = 60_000;
/// Maximum number of `*` in the names that select logs. Each takes a pass over every log's name.
const WILDCARDS_MAX: u64 = 2_048;

/// A search in the logs of a host. Every node gets the same value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "LogSearch")]
pub struct Search {
    /// The query; see `docs/reference/log-search.md`. An empty query matches every line.
    pub query: String,
    /// The rule for upper and lower case.
    pub case: Case,
    /// The earliest time to include, in nanoseconds since the Unix epoch.
    pub since: Option<Nanos>,
    /// The latest time to include, in nanoseconds since the Unix epoch.
    pub until: Option<Nanos>,
    /// Includes only lines before this one. The oldest line of an answer selects the next page.
    pub before: Option<LineId>,
    /// Includes only lines after this one, for a client that lost its connection.
    pub after: Option<LineId>,
    /// Returns only the line with this ID, whether it matches or not, with its context.
    pub around: Option<LineId>,
    /// The number of preceding lines to add to each line, at most [`CONTEXT_MAX`].
    pub before_context: usize,
    /// The number of following lines to add to each line, at most [`CONTEXT_MAX`]. A follower gets
    /// a line again whenever more of these have been written.
    pub after_context: usize,
    /// Services (`web`) or replicas (`web.2`), of which one must match. Empty selects all.
    pub services: Vec<String>,
    /// Container names or ID prefixes, of which one must match. Empty selects all.
    pub containers: Vec<String>,
    /// Selects only the replicas and routes of a mesh, and no container of a host's own.
    pub only_mesh: bool,
    /// The ids of projects, of which one must own the log. `None` selects all.
    pub project_ids: Option<Vec<String>>,
    /// The number of lines to return, at most [`LIMIT_MAX`]. The newest lines are returned.
    pub limit: usize,
    /// The largest number of buckets in the histogram, or 0 for no histogram.
    pub buckets: u32,
    /// Counts all matching lines instead of stopping at `limit`. A histogram implies this.
    pub count: bool,
    /// Adds a cursor to the answer, from which following continues without a gap.
    pub follow: bool,
    /// The time after which a host answers with the lines found so far, at most
    /// [`TIMEOUT_MS_MAX`].
    pub timeout_ms: u64,
}

impl Default for Search {
    fn default() -> Self {
        Self {
            query: String::new(),
            case: Case::Smart,
            since: None,
            until: None,
            before: None,
            after: None,
            around: None,
            before_context: 0,
            after_context: 0,
            services: Vec::new(),
            containers: Vec::new(),
            only_mesh: false,
            project_ids: None,
            limit: LIMIT_DEFAULT,
            buckets: 0,
            count: false,
            follow: false,
            timeout_ms: TIMEOUT_MS_DEFAULT,
        }
    }
}

/// The reason why a search is refused. The caller can correct each of them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSearch {
    /// The query has a syntax error.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// A number is larger than its maximum.
    #[error("{name} must be at most {max}")]
    TooLarge { name: &'static str, max: u64 },
    /// The time range is empty.
    #[error("since is later than until")]
    EmptyRange,
    /// `around` is combined with an option that needs a search.
    #[error("around cannot be combined with follow, count or buckets")]
    Around,
}

impl Search {
    /// Checks the search and returns its parsed query. Call this before asking other nodes.
    ///
    /// # Errors
    /// [`InvalidSearch`] names the part that is wrong.
    pub fn check(&self) -> Result<Query, InvalidSearch> {
        let wildcards: usize = self.services.iter().chain(&self.containers).map(|name| name.matches('*').count()).sum();
        let limits = [
            ("the number of wildcards", wildcards as u64, WILDCARDS_MAX),
            ("limit", self.limit as u64, LIMIT_MAX as u64),
            ("the context", self.before_context.max(self.after_context) as u64, CONTEXT_MAX as u64),
            ("buckets", self.buckets.into(), BUCKETS_MAX.into()),
            ("the timeout in milliseconds", self.timeout_ms, TIMEOUT_MS_MAX),
        ];
        if let Some((name, _, max)) = limits.into_iter().find(|(_, value, max)| value > max) {
            return Err(InvalidSearch::TooLarge { name, max });
        }
        if self.since.zip(self.until).is_some_and(|(since, until)| since > until) {
            return Err(InvalidSearch::EmptyRange);
        }
        if self.around.is_some() && (self.follow || self.counts_all()) {
            return Err(InvalidSearch::Around);
        }
        Ok(Query::parse(&self.query, self.case)?)
    }

    /// Returns true if every matching line has to be counted.
    pub fn counts_all(&self) -> bool {
        self.count || self.buckets > 0
    }

    /// Returns true if each line gets its neighbours.
    pub(super) fn has_context(&self) -> bool {
        self.before_context + self.after_context > 0
    }

    /// Returns the earliest and the latest time of a line that can match.
    pub(super) fn range(&self) -> (Nanos, Nanos) {
        if self.around.is_some() {
            return (0, Nanos::MAX);
        }
        let since = self.since.max(self.after.map(|id| id.time));
        let until = [self.until, self.before.map(|id| id.time)].into_iter().flatten().min();
        (since.unwrap_or(0), until.unwrap_or(Nanos::MAX))
    }

    /// Returns true if `services` and `containers` select a container.
    pub(super) fn selects(&self, origin: &Origin) -> bool {
        self.around.is_none_or(|id| id.container == origin.number())
            && (!self.only_mesh || origin.is_of_mesh())
            && self.project_ids.as_ref().is_none_or(|ids| ids.contains(&origin.project_id))
            && (self.services.is_empty() || self.services.iter().any(|name| origin.is_service(name)))
            && (self.containers.is_empty() || self.containers.iter().any(|name| origin.is_container(name)))
    }

    /// Returns true if a time lies between `since` and `until`.
    pub(super) fn includes_time(&self, time: Nanos) -> bool {
        self.since.is_none_or(|since| time >= since) && self.until.is_none_or(|until| time <= until)
    }

    /// Returns true if a line lies within the times and lines that bound the search.
    pub(super) fn includes(&self, id: LineId) -> bool {
        self.includes_time(id.time)
            && self.before.is_none_or(|before| id < before)
            && self.after.is_none_or(|after| id > after)
    }
}
