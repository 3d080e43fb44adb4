//! The controller that starts the evaluations of this node's groups, and removes the alerts of
//! rules that no longer exist.

use super::evaluate::{Evaluation, Recorded};
use super::files::{File, Files};
use super::members::Members;
use super::rows::ALERTS;
use super::{Context, conditions};
use base::controller::{Controller, Failure, Next, Ranking, RunsOn, Stage, Subtasks, Turn};
use fleet::now_ms;
use promql::series::Millis;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The most groups in evaluation. Each holds the result of one query in memory.
const GROUPS_AT_ONCE: usize = 4;
/// The interval of the search for alerts without a rule, which the end of a partition can bring.
const SWEEP_EVERY_MS: Millis = 60_000;
/// All groups are evaluated this soon after a node's return, when it has new samples. An alert such
/// as `up == 0` then ends before the `NodeDown` that inhibits it, and causes no message.
const AFTER_RETURN_MS: Millis = 10_000;

/// A group that this node evaluates.
struct Owned {
    file: Arc<File>,
    /// The position of the group in its file.
    index: usize,
    /// The time of the next evaluation.
    due: Millis,
    /// See [`Evaluation::inherited`].
    inherited: Millis,
    recorded: Recorded,
}

pub(super) struct Groups {
    context: Context,
    /// The groups of this node, by key.
    owned: BTreeMap<String, Owned>,
    /// The keys of the groups in evaluation.
    busy: BTreeSet<String>,
    /// Each evaluation returns the key of its group, and the group as it was evaluated.
    running: Subtasks<(String, Owned)>,
    finished: watch::Sender<()>,
    /// The time of the last [`sweep`].
    swept: Millis,
    /// The inputs of the last pass.
    files: Arc<Files>,
    members: Arc<Members>,
    ranking: Ranking,
}

impl Groups {
    /// Runs the passes, and never returns.
    pub(super) async fn run(mut self, mut controller: Controller) {
        controller.runs_on(RunsOn::EveryNodeByRank).needs(Stage::KnowsLiveness);
        let alerts = &self.context.alerts;
        controller.on(alerts.watch_files()).on(alerts.members.subscribe());
        let mut finished = self.finished.subscribe();
        loop {
            let turn = controller.next_or(finished.changed()).await;
            controller.done(self.pass(&turn).await);
        }
    }

    async fn pass(&mut self, turn: &Turn) -> Result<Next, Failure> {
        let files = std::mem::replace(&mut self.files, self.context.alerts.files());
        let members = std::mem::replace(&mut self.members, self.context.alerts.members());
        let mut has_new_files = !files.is_empty() && !Arc::ptr_eq(&files, &self.files);
        if has_new_files {
            self.owned.values_mut().for_each(|group| group.inherited = now_ms());
        }
        for (key, mut done) in self.running.finished()? {
            self.busy.remove(&key);
            let group = self.owned.get_mut(&key);
            // The evaluation of a replaced file may have written alerts after the last sweep.
            has_new_files |= group.as_ref().is_none_or(|group| !Arc::ptr_eq(&group.file, &done.file));
            match group {
                Some(group) => group.recorded = done.recorded,
                None => done.evaluation(&self.context, now_ms()).end().await,
            }
        }
        if has_new_files || self.ranking != *turn.ranking() {
            self.ranking.clone_from(turn.ranking());
            let mut former = std::mem::take(&mut self.owned);
            self.owned = assign(&self.files, turn, &mut former);
            for mut group in former.into_values() {
                group.evaluation(&self.context, now_ms()).end().await;
            }
            forget_evaluations(&self.context, &self.owned);
        }
        if self.members.has_regained(&members) {
            for group in self.owned.values_mut() {
                group.due = group.due.min(now_ms() + AFTER_RETURN_MS);
                group.inherited = now_ms();
            }
        }
        if has_new_files || !(0..SWEEP_EVERY_MS).contains(&(now_ms() - self.swept)) {
            self.swept = now_ms();
            sweep(&self.context).await?;
        }
        Ok(Next::Within(self.start_due(now_ms())))
    }

    pub(super) fn new(context: Context) -> Self {
        let (owned, busy, finished, files, members, ranking) = Default::default();
        let running = Subtasks::new(watch::Sender::clone(&finished));
        Self { context, owned, busy, running, finished, swept: now_ms(), files, members, ranking }
    }

    /// Starts the evaluations that are due. Returns the time until the next one, or the next sweep.
    fn start_due(&mut self, now: Millis) -> Duration {
        let mut wake = self.swept + SWEEP_EVERY_MS;
        let mut idle = Vec::from_iter(self.owned.iter_mut().filter(|(key, _)| !self.busy.contains(*key)));
        idle.sort_by_key(|(_, group)| group.due);
        for (key, group) in idle {
            if self.busy.len() >= GROUPS_AT_ONCE {
                break;
            }
            if let Some(evaluation) = group.start(&self.context, now) {
                let key = key.clone();
                self.busy.insert(key.clone());
                let copy = Owned { file: Arc::clone(&group.file), recorded: Recorded::default(), ..*group };
                // A panic of one group must not stop the others.
                let task = self.context.handle.tasks.run("rule group", evaluation.run());
                self.running.spawn(async move { (key, Owned { recorded: task.await.unwrap_or_default(), ..copy }) });
            } else {
                wake = wake.min(group.due);
            }
        }
        Duration::from_millis((wake - now).max(0).unsigned_abs())
    }
}

impl Owned {
    /// Returns the evaluation if one is due. Its time is the planned one, so that a `for` of
    /// several intervals ends with an evaluation, and not a moment after it.
    fn start(&mut self, context: &Context, now: Millis) -> Option<Evaluation> {
        let interval = self.file.groups()[self.index].interval_ms;
        // The node has fallen behind, or its clock was set.
        if (now - self.due).abs() > interval {
            self.due = now;
        }
        let time = Some(self.due).filter(|due| *due <= now)?;
        self.due += interval;
        Some(self.evaluation(context, time))
    }

    fn evaluation(&mut self, context: &Context, time: Millis) -> Evaluation {
        let recorded = std::mem::take(&mut self.recorded);
        Evaluation {
            context: context.clone(),
            file: Arc::clone(&self.file),
            index: self.index,
            time,
            inherited: self.inherited,
            recorded,
        }
    }
}

/// Returns the groups of this node. A group that is new to it, or has changed, is due at once.
/// The groups that it no longer has stay in `before`.
fn assign(files: &Files, turn: &Turn, before: &mut BTreeMap<String, Owned>) -> BTreeMap<String, Owned> {
    let mut owned = BTreeMap::new();
    for file in files.values() {
        for (index, group) in file.groups().iter().enumerate() {
            let key = file.group_key(group);
            if turn.is_mine(&key) {
                let old = before.remove(&key);
                let due = old.as_ref().filter(|old| Arc::ptr_eq(&old.file, file)).map_or_else(now_ms, |old| old.due);
                let inherited = old.as_ref().map_or_else(now_ms, |old| old.inherited);
                let recorded = old.map(|old| old.recorded).unwrap_or_default();
                owned.insert(key, Owned { file: Arc::clone(file), index, due, inherited, recorded });
            }
        }
    }
    owned
}

/// Drops the results of rules that this node no longer evaluates, which ends their conditions.
fn forget_evaluations(context: &Context, owned: &BTreeMap<String, Owned>) {
    let keys: BTreeSet<String> = owned.values().flat_map(|group| rule_keys(&group.file, group.index)).collect();
    fleet::rules::own(&context.fleet).retain(|key, _| keys.contains(key));
}

fn rule_keys(file: &File, index: usize) -> impl Iterator<Item = String> {
    let group = &file.groups()[index];
    group.rules.iter().map(move |rule| file.rule_key(group, rule))
}

/// Deletes the alerts whose rule is gone, if this node would evaluate their group. The alerts of a
/// file that this build cannot read stay.
async fn sweep(context: &Context) -> Result<(), p2p::mesh::Error> {
    let rows = context.mesh.rows_with(ALERTS.table, "", true).await?;
    let files = context.alerts.files();
    let of_file = |file| (0..File::groups(file).len()).flat_map(move |index| rule_keys(file, index));
    let rules: BTreeSet<String> = files.values().map(Arc::as_ref).flat_map(of_file).collect();
    for row in rows {
        let prefix = |parts| row.key.id.split_inclusive('/').take(parts).collect::<String>();
        let is_unreadable = files.get(prefix(1).trim_end_matches('/')).is_some_and(|file| file.groups.is_err());
        let has_rule = prefix(1) == conditions::KEY || is_unreadable || rules.contains(&prefix(3));
        if !has_rule && context.controllers.is_mine(&prefix(2)) {
            drop(ALERTS.delete(&row.key.id).begin(&context.mesh).await?);
        }
    }
    Ok(())
}
