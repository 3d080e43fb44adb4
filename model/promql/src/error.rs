//! The reasons why a query has no answer.

/// The reason why a query was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The text or the range is wrong. Prometheus's API calls this `bad_data`.
    #[error("invalid query: {reason}")]
    Invalid { reason: String },
    /// The query uses a feature that shoal leaves out. It is `bad_data` too.
    #[error("invalid query: `{name}` is not supported, because it {reason}")]
    Unsupported { name: String, reason: &'static str },
    /// The data does not fit the query, as in a join with duplicates. It is `execution`.
    #[error("failed to evaluate the query: {reason}")]
    Execution { reason: String },
    /// The query exceeds [`Limits::samples`](crate::Limits::samples). It is `execution` too.
    #[error(
        "failed to evaluate the query: it needs more than {limit} samples in memory; narrow the selectors, shorten \
         the range or choose a larger step"
    )]
    TooManySamples { limit: usize },
    /// [`Limits::is_over`](crate::Limits::is_over) returned true. It is `timeout`.
    #[error("failed to evaluate the query: it took too long; narrow the selectors or shorten the range")]
    Timeout,
}

impl Error {
    pub(crate) fn invalid(reason: impl Into<String>) -> Self {
        Self::Invalid { reason: reason.into() }
    }

    pub(crate) fn execution(reason: impl Into<String>) -> Self {
        Self::Execution { reason: reason.into() }
    }
}
