//! The reasons why a scrape fails.

/// The reason of a failed or incomplete scrape. Its text is the label `reason` of the series
/// `scrape_error`, so it contains nothing that changes from one scrape to the next.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    #[error("the label prometheus.io/port must be set to a port number")]
    Port,
    #[error("the label prometheus.io/path must start with / and contain only printable ASCII characters")]
    Path,
    #[error("the label prometheus.io/scheme must be http")]
    Scheme,
    #[error("failed to enter the container's network: {0}")]
    Namespace(std::io::ErrorKind),
    #[error("nothing accepts connections on port {0}; check the label prometheus.io/port")]
    Connect(u16),
    #[error("the program did not answer in time")]
    Timeout,
    #[error("the answer is incomplete or not HTTP")]
    Protocol,
    #[error("the program answered with status {0}; check the label prometheus.io/path")]
    Status(u16),
    /// Holds the `Location`.
    #[error("the program redirects to another host, port or scheme, or in a loop; check the label prometheus.io/path")]
    Redirect(String),
    #[error("the page is larger than {0} MiB")]
    Size(usize),
    #[error("the page is not in Prometheus's text format: {0}")]
    Syntax(&'static str),
    #[error("only the first {0} series are kept; export fewer")]
    Series(usize),
    #[error("series with too many or too long labels are left out")]
    Labels,
    #[error("failed to store the samples; check that the disk has free space")]
    Store,
    #[error("the series of the project change too often; export fewer, with steady labels")]
    Churn,
    #[error("the scraper has died, probably for lack of memory; export fewer series, or raise a project's quota")]
    Died,
    #[error("failed to move the scraper into the project's cgroup: {0}")]
    Cgroup(std::io::ErrorKind),
}
