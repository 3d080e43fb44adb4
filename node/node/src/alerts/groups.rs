//! The task that starts the evaluations of this node's groups, and removes the alerts of rules that
//! no longer exist.

use super::evaluate::{Evaluation, Recorded};
use super::files::{File, Files};
use super::members::Members;
use super::{Context, conditions};
use crate::fleet::{self, now_ms};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use p2p::table::Table;
use promql::series::Millis;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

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

/// Runs until the node stops.
pub(super) async fn run(context: Context) {
    let mut files = context.alerts.files.subscribe();
    let mut members = context.alerts.members.subscribe();
    let mut owned: BTreeMap<String, Owned> = BTreeMap::new();
    let mut busy = BTreeSet::new();
    let mut running = FuturesUnordered::new();
    let mut swept = now_ms();
    let mut is_outdated = true;
    let mut known = context.alerts.members();
    loop {
        if std::mem::take(&mut is_outdated) {
            let before = std::mem::replace(&mut known, context.alerts.members());
            let mut former = std::mem::take(&mut owned);
            owned = assign(&context.alerts.files(), &known, &mut former);
            for mut group in former.into_values() {
                group.evaluation(&context, now_ms()).end().await;
            }
            if known.has_regained(&before) {
                for group in owned.values_mut() {
                    group.due = group.due.min(now_ms() + AFTER_RETURN_MS);
                    group.inherited = now_ms();
                }
            }
            forget_evaluations(&context, &owned);
        }
        if !(0..SWEEP_EVERY_MS).contains(&(now_ms() - swept)) {
            swept = now_ms();
            if sweep(&context).await.is_err() {
                return;
            }
        }
        let now = now_ms();
        let mut wake = swept + SWEEP_EVERY_MS;
        let mut idle: Vec<(&String, &mut Owned)> = owned.iter_mut().filter(|(key, _)| !busy.contains(*key)).collect();
        idle.sort_by_key(|(_, group)| group.due);
        for (key, group) in idle {
            if busy.len() >= GROUPS_AT_ONCE {
                break;
            }
            if let Some(evaluation) = group.start(&context, now) {
                busy.insert(key.clone());
                let done = (key.clone(), Arc::clone(&group.file), group.index);
                let task = context.handle.tasks.run("rule group", evaluation.run());
                running.push(async move { (done, task.await) });
            } else {
                wake = wake.min(group.due);
            }
        }
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis((wake - now).max(0).unsigned_abs())) => {}
            _ = members.changed() => is_outdated = true,
            _ = files.changed() => {
                (is_outdated, swept) = (true, 0);
                owned.values_mut().for_each(|group| group.inherited = now_ms());
            }
            Some(((key, file, index), recorded)) = running.next() => {
                busy.remove(&key);
                let group = owned.get_mut(&key);
                // The evaluation of a replaced file may have written alerts after the last sweep.
                if group.as_ref().is_none_or(|group| !Arc::ptr_eq(&group.file, &file)) {
                    (is_outdated, swept) = (true, 0);
                }
                let recorded = recorded.unwrap_or_default();
                if let Some(group) = group {
                    group.recorded = recorded;
                } else {
                    let time = now_ms();
                    Evaluation { context: context.clone(), file, index, time, inherited: time, recorded }.end().await;
                }
            }
        }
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
fn assign(files: &Files, members: &Members, before: &mut BTreeMap<String, Owned>) -> BTreeMap<String, Owned> {
    let mut owned = BTreeMap::new();
    for file in files.values() {
        for (index, group) in file.groups().iter().enumerate() {
            let key = file.group_key(group);
            if members.is_mine(&key) {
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
    let rows = context.mesh.rows_with(Table::ALERT, "", true).await?;
    let files = context.alerts.files();
    let members = context.alerts.members();
    let of_file = |file| (0..File::groups(file).len()).flat_map(move |index| rule_keys(file, index));
    let rules: BTreeSet<String> = files.values().map(Arc::as_ref).flat_map(of_file).collect();
    for row in rows {
        let prefix = |parts| row.key.id.split_inclusive('/').take(parts).collect::<String>();
        let is_unreadable = files.get(prefix(1).trim_end_matches('/')).is_some_and(|file| file.groups.is_err());
        let has_rule = prefix(1) == conditions::KEY || is_unreadable || rules.contains(&prefix(3));
        if !has_rule && members.is_mine(&prefix(2)) {
            drop(context.mesh.begin(row.key, None).await?);
        }
    }
    Ok(())
}
