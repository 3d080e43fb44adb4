//! Describes the series that a reader wants, so that it can skip the rest early.

/// The tests that a series must pass, from the cheapest to the most exact.
#[derive(Clone, Copy)]
pub(crate) struct Filter<'a> {
    /// Tests the id of a project. The empty id stands for no project.
    pub(crate) project: &'a dyn Fn(&str) -> bool,
    /// Like `project`, for the series whose names a scraped program can choose.
    pub(crate) programs: &'a dyn Fn(&str) -> bool,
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
        project: &|_| true,
        programs: &|_| true,
        reads_summaries: true,
        metric: &|_| true,
        series: &|_| true,
        needs_values: true,
    };

    /// Returns true if the reader names the projects that it wants, as that of a member does.
    pub(super) fn names_projects(&self) -> bool {
        !(self.project)("") && !(self.project)("other")
    }
}
