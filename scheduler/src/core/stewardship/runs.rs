//! Plans the runs of a scheduled job, and asks nodes to run them.

use super::{Core, Forecast, Known, SlotView, Wake};
use service::Schedule;

impl Core {
    /// Reconciles a scheduled job. Like a service, it has a steward and fallbacks that wait.
    pub(super) fn steward_runs(&mut self, known: &Known, schedule: &Schedule, forecast: &mut Option<Forecast>) {
        let name = &known.row.spec.name;
        let Some(rank) = self.rank_for(&known.row.id) else { return };
        if let Some(until) = self.runs_unsure_until(known) {
            return self.steward.wakes.set(name, Some(until));
        }
        let mut wake = Wake::default();
        self.settle_conflict(known, rank).into_iter().for_each(|at| wake.at(at));
        self.advance_runs(known, schedule, rank, &mut wake);
        let vacant = self.vacant_runs(known, &mut wake);
        self.steward.track_missing(&self.cluster, name, &vacant);
        let slots = vacant.keys().map(|slot| (slot.clone(), SlotView::default())).collect();
        let due = self.steward.due(&self.cluster, name, &vacant, &slots, rank, &mut wake);
        self.place(known, due, None, forecast, &mut wake);
        self.steward.wakes.set(name, wake.0);
    }
}
