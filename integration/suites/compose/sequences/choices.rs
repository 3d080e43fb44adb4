//! The differences from docker compose that `docs/how-to/compose-on-one-host.md` documents.

use super::generate::Step;
use super::observe::Facts;

/// A fact that differs after a command.
pub(super) struct Difference<'a> {
    pub(super) step: &'a Step,
    pub(super) key: &'a str,
    /// The objects that both sides had before the command.
    pub(super) before: &'a Facts,
    pub(super) theirs: &'a Facts,
    pub(super) ours: &'a Facts,
}

impl Difference<'_> {
    /// Returns the topic under which the documentation explains this difference.
    pub(super) fn choice(&self) -> Option<&'static str> {
        let Self { step, key, before, theirs, ours } = self;
        let cannot_start = step.command.contains("run ") && theirs["exit"] == "1" && ours["exit"] == "127";
        (*key == "exit" && cannot_start && !before.is_empty()).then_some("Exit codes")
    }
}
