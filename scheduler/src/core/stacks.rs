//! Observes the services of a stack for its release. [`crate::release`] makes the decisions.

use super::{Cluster, Core, Known};
use crate::reconcile::{NodeEffect, wanted_count};
use crate::release::{Facts, Stage, Standing};
use service::stack::StackRow;
use service::{InstanceRow, Ms, NodeLiveness, Phase, RolloutState, Slot};
use std::collections::{BTreeMap, BTreeSet};

impl Cluster {
    /// Returns the rows of all stacks that have releases, ordered by name.
    pub fn stacks(&self) -> impl Iterator<Item = &StackRow> {
        self.stacks.values()
    }

    /// Returns true unless the node that carries out the release in `row` is down or gone.
    #[must_use]
    pub fn has_live_driver(&self, row: &StackRow) -> bool {
        let driver = self.nodes.get(&row.driver).filter(|node| !node.away && self.is_trusted(&node.id));
        driver.is_some_and(|node| matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect))
    }

    /// Returns a service that was rolled back after its step in the running release of `stack`.
    #[must_use]
    pub fn rolled_back_step(&self, stack: &str) -> Option<&String> {
        let row = self.stacks.get(stack).filter(|row| row.is_running())?;
        let last_rollback = |name: &str| self.service(name)?.0.history.last_rollback();
        let mut taken = row.steps.iter().filter(|(_, step)| step.generation.is_some() && !step.is_skipped);
        taken.find(|(name, step)| last_rollback(name) > step.generation).map(|(name, _)| name)
    }
}

impl Core {
    /// Returns the facts from which this node decides the next step of the release in `row`.
    #[must_use]
    pub fn release_facts(&self, row: &StackRow, now: Ms) -> Facts {
        Facts {
            me: self.me.clone(),
            // Another node may have finished a release that this one finds on its disk.
            rank: self.rank_for(&row.name).filter(|_| self.settled() && !self.startup.is_behind && !self.retired),
            driver_is_alive: self.has_live_driver(row),
            majority: self.majority(now),
            services: if row.driver == self.me { self.standings(row, now) } else { BTreeMap::new() },
        }
    }

    /// Returns the state of each service whose step of the release in `row` is done.
    #[must_use]
    pub fn standings(&self, row: &StackRow, now: Ms) -> BTreeMap<String, Standing> {
        let mut standings = BTreeMap::new();
        for (name, step) in &row.steps {
            let Some(generation) = step.generation else { continue };
            let standing = match self.services.get(name) {
                _ if step.is_skipped => standing(Stage::Ready, "stays as it is".to_owned()),
                None => standing(Stage::Failed, "the service was removed".to_owned()),
                Some(known) if known.row.generation < generation => {
                    unready(known, Stage::Pending, "this node has not received the change".to_owned())
                }
                Some(_) if self.has_lost_step(row, name) => match self.conflicts.open.contains_key(name) {
                    true => standing(Stage::Pending, "waits for the result of a conflict".to_owned()),
                    false => {
                        standing(Stage::Failed, "its change has lost a conflict (shoal mesh conflicts ls)".to_owned())
                    }
                },
                Some(known) if known.service.spec.schedule.is_some() => standing(Stage::Ready, "scheduled".to_owned()),
                Some(known) if known.service.spec.mode.is_job() => self.job_standing(known, now),
                Some(known) => self.service_standing(known, generation, now),
            };
            standings.insert(name.clone(), standing);
        }
        self.suspend_failures(&mut standings);
        standings
    }

    /// Returns true if the change that the release in `row` has made to the service `name` has lost
    /// a conflict with a different one.
    #[must_use]
    pub fn has_lost_step(&self, row: &StackRow, name: &str) -> bool {
        let generation = row.steps.get(name).and_then(|step| step.generation);
        let Some((current, _)) = self.service(name) else { return false };
        let mut own = self.conflicts(name).filter(|lost| lost.writer == row.driver && lost.differs_from(current));
        own.any(|lost| lost.row.as_ref().is_some_and(|lost| Some(lost.generation) == generation))
    }

    pub(super) fn stack_changed(&mut self, name: String, row: Option<Box<StackRow>>) {
        let before = self.cluster.stacks.remove(&name);
        let Some(row) = row else { return };
        // While its table is behind, a node takes steps only for an operator's command. A step then
        // shows that a job is wanted, even if it leaves the job's row unchanged.
        if self.startup.is_behind && row.driver == self.me {
            let earlier = before.filter(|it| it.current.id == row.current.id).map(|it| it.steps).unwrap_or_default();
            for (service, step) in row.steps.iter().filter(|(_, step)| step.generation.is_some()) {
                if !step.is_skipped && earlier.get(service).is_none_or(|it| it.generation.is_none()) {
                    self.startup.row_written(service);
                    self.touch(service);
                }
            }
        }
        self.cluster.stacks.insert(name, *row);
    }

    fn job_standing(&self, known: &Known, now: Ms) -> Standing {
        let name = &known.row.spec.name;
        let job = self.job_status(name).unwrap_or_default();
        let progress = format!("{}/{} completed", job.completed, job.total);
        if job.total == 0 && known.row.spec.mode == service::Mode::GlobalJob {
            return unready(known, Stage::Pending, "no node meets its constraints".to_owned());
        }
        if job.completed == job.total {
            return standing(Stage::Ready, progress);
        }
        let runs = |row: &InstanceRow| {
            row.revision == known.service.revision
                && row.phase == Phase::Running
                && self.standing_of(&known.service, row) != NodeEffect::Lost
        };
        let is_running = self.instances_of(&known.row.id).any(runs);
        let is_held = !is_running && self.startup.waits_for_table(&self.cluster, known);
        let stage = if is_running || (job.completed > 0 && !is_held) { Stage::Started } else { Stage::Pending };
        match self.troubled(known, stage, now) {
            Some(trouble) if job.failed > 0 => standing(Stage::Failed, trouble.detail),
            None if job.failed > 0 => standing(Stage::Failed, format!("{progress}, {} failed", job.failed)),
            Some(trouble) => trouble,
            None if is_held => standing(stage, format!("{progress}; waits until this node reaches another member")),
            // A job may take any time while none of its tasks fails.
            None => standing(stage, progress),
        }
    }

    /// Judges a service that the release left at `generation`.
    fn service_standing(&self, known: &Known, generation: u64, now: Ms) -> Standing {
        let spec = &known.service.spec;
        let rollout = self.current_rollout(known);
        if known.row.history.last_rollback() > Some(generation) {
            let cause = match rollout.map(|rollout| rollout.message.as_str()).filter(|message| !message.is_empty()) {
                _ if !known.row.rolled_back => "another command has changed the service since",
                cause => cause.unwrap_or("on request"),
            };
            return standing(Stage::Failed, format!("its update was rolled back: {cause}"));
        }
        let slots = self.examined_slots(known);
        let total = wanted_count(&known.service, self.nodes());
        let finished = self.finished(&spec.name);
        let is_live = |row: &&InstanceRow| {
            row.phase == Phase::Running && self.standing_of(&known.service, row) != NodeEffect::Lost
        };
        let live = self.instances_of(&known.row.id).filter(is_live);
        let current: Vec<&InstanceRow> = live.filter(|row| row.revision == known.service.revision).collect();
        // Without a check, only time tells a working replica from one that is about to crash. A
        // rollout has already spent that time.
        let is_checked = spec.template.container.healthcheck.is_some() || spec.template.ready.is_some();
        let settle_ms = if is_checked || rollout.is_some() { 0 } else { spec.update.monitor_ms };
        let is_ready = |row: &&&InstanceRow| self.stable_at(row, settle_ms).is_some_and(|at| at <= now);
        let count =
            |have: BTreeSet<&Slot>| slots.iter().filter(|slot| have.contains(slot) || finished.contains(slot)).count();
        let started = count(current.iter().map(|row| &row.slot).collect());
        let ready = count(current.iter().filter(is_ready).map(|row| &row.slot).collect());
        let progress = format!("{ready}/{total} ready");
        // A load that exceeds the capacity of the mesh is no fault of the release.
        let is_saturated = || {
            spec.autoscale.as_ref().is_some_and(|autoscale| ready >= autoscale.min.max(1) as usize)
                && ready == started
                && self.no_fit(&spec.name).is_some()
        };
        match rollout {
            Some(rollout) if rollout.state == RolloutState::AwaitingPromotion => {
                let message = &rollout.message;
                let doubt = if message.is_empty() { String::new() } else { format!(", but is {message}") };
                let remedy = crate::trial::remedy(&known.row, message);
                standing(Stage::Pending, format!("awaits its promotion{doubt} ({remedy})"))
            }
            // A rollout has no deadline while it waits for a place, so the release sets its own.
            Some(rollout) if rollout.state.is_running() && !self.waits_for_place(known) => {
                standing(Stage::Pending, format!("updating, {progress}"))
            }
            _ if ready == total => standing(Stage::Ready, progress),
            Some(rollout) if rollout.state.is_paused() => standing(Stage::Failed, rollout.message.clone()),
            _ if is_saturated() => standing(Stage::Ready, progress),
            _ => {
                let stage = if started == total { Stage::Started } else { Stage::Pending };
                self.troubled(known, stage, now).unwrap_or_else(|| unready(known, stage, progress))
            }
        }
    }

    /// Describes a service whose instances fail or find no node.
    fn troubled(&self, known: &Known, stage: Stage, now: Ms) -> Option<Standing> {
        let causes = self.causes(&known.row.spec.name, now);
        match causes.iter().find(|cause| cause.hopeless || cause.crash_loop) {
            Some(cause) => Some(standing(Stage::Failed, cause.to_string())),
            None => causes.first().map(|cause| unready(known, stage, cause.to_string())),
        }
    }
}

fn standing(stage: Stage, detail: String) -> Standing {
    Standing { stage, detail, deadline_ms: None }
}

fn unready(known: &Known, stage: Stage, detail: String) -> Standing {
    Standing { stage, detail, deadline_ms: known.service.spec.update_deadline() }
}
