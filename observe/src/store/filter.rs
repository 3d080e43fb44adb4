//! Describes the series that a reader wants, so that it can skip the rest early.

/// The tests that a series must pass, from the cheapest to the most exact.
#[derive(Clone, Copy)]
pub(crate) struct Filter<'a> {
    /// False if no wanted series comes from a scraped program.
    pub(crate) reads_scraped: bool,
    /// Tests the id of a project whose programs were scraped. The empty id stands for no project.
    pub(crate) project: &'a dyn Fn(&str) -> bool,
    /// False if no wanted series is a summary of another node.
    pub(crate) reads_summaries: bool,
    /// Tests the name of a metric.
    pub(crate) metric: &'a dyn Fn(&str) -> bool,
    /// Tests the parts of the key of a series whose metric has passed.
    pub(crate) series: &'a dyn Fn(&[&str]) -> bool,
    /// If false, a block gives only the first and the last time of each series, with the value 0.
    pub(crate) needs_values: bool,
}

impl Filter<'_> {
    /// Wants every sample.
    pub(crate) const ALL: Filter<'static> = Filter {
        reads_scraped: true,
        project: &|_| true,
        reads_summaries: true,
        metric: &|_| true,
        series: &|_| true,
        needs_values: true,
    };
}
