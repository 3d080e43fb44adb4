//! The controller that follows the members and the health conditions, and writes their alerts.
//!
//! It reads only the scheduler's state, so the alert for a dead node waits for no query.

use super::members::Members;
use super::problems::{Culprit, Onsets, Problem, outages};
use super::{Context, log_lines, rows};
use alerts::Fingerprint;
use alerts::alert::annotation;
use alerts::rule::lifecycle::{Record, Records, Round, plan};
use base::controller::{Controller, IDLE_POLL_EVERY, Next, RunsOn, Stage};
use fleet::now_ms;
use futures::future::join_all;
use observe::logs::Search;
use p2p::mesh::Error;
use promql::series::Millis;
use scheduler::condition::{Condition, Kind, SubjectType};
use scheduler::core::Core;
use service::{InstanceRow, Ms, Phase};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The key of the alerts of all conditions. No rule file can have its first part as a name.
pub(super) const KEY: &str = "-health/";
/// The interval between two rounds. A change of the members starts one at once.
const ROUND_EVERY: Duration = Duration::from_secs(2);
/// The changes of the scheduler's state within this time are read together.
const SETTLE: Duration = Duration::from_millis(100);
/// An alert outlasts its condition by this long. That bridges the attempts of a crash loop, and the
/// first seconds of a node process, in which dead members look alive.
const KEEP_MS: Millis = 15_000;
const REFRESH_MS: Millis = 60_000;
/// The time for fetching the last log lines of new alerts, and the most alerts that get them in one
/// round. The summary of the others still has the last line.
const LOGS_WITHIN: Duration = Duration::from_millis(1_500);
const LOGS_AT_ONCE: usize = 8;

pub(super) async fn run(mut controller: Controller, context: Context) {
    let mut onsets = Onsets::default();
    // The time of the next round if the members stay as they are.
    let mut due = Instant::now();
    // True if this node has written the alerts of the last round.
    let mut was_mine = false;
    controller.runs_on(RunsOn::EveryNodeByRank).retry_max(ROUND_EVERY);
    controller.on(context.handle.version.subscribe()).batched(SETTLE);
    loop {
        let turn = controller.next().await;
        let is_mine = turn.stage() >= Stage::KnowsLiveness && turn.is_mine(KEY);
        // The other nodes only note the onsets, in case they take over.
        let period = if is_mine { ROUND_EVERY } else { IDLE_POLL_EVERY };
        let next_round = Instant::now() + controller.activity().until_tick(period);
        let pass = async {
            let is_due = Instant::now() >= due || is_mine != was_mine;
            let before = context.alerts.members();
            let query = move |core: &Core, now| {
                let members = Members::of(core);
                (is_due || members != *before).then(|| (members, problems(core, now)))
            };
            if let Some((members, problems)) = context.handle.query(query).await.ok_or(Error::Stopped)? {
                round(&context, &mut onsets, members, problems, is_mine).await?;
                due = next_round;
                was_mine = is_mine;
            }
            Ok(Next::Within(due.saturating_duration_since(Instant::now())))
        };
        controller.done(pass.await);
    }
}

/// Notes the members and the onsets on every node, and writes the alerts if `is_mine`.
async fn round(
    context: &Context,
    onsets: &mut Onsets,
    members: Members,
    mut problems: Vec<Problem>,
    is_mine: bool,
) -> Result<(), Error> {
    if members != *context.alerts.members() {
        context.alerts.members.send_replace(members.clone().into());
    }
    let directory = context.fleet.identity().directory();
    for problem in &mut problems {
        if let Some((_, owner)) = directory.owner(&problem.condition.subject.name) {
            problem.assign(owner);
        }
    }
    let now = now_ms();
    onsets.update(&problems, now);
    if !is_mine {
        return Ok(());
    }
    let stored = rows::of_rule(&context.mesh, KEY).await?;
    let found = onsets.alerts(&problems, &members, &stored, now);
    let mut found = scheduler::fair::take(found, rows::ALERTS_MAX, |(_, alert)| rows::object(&alert.labels).to_owned());
    for (id, alert) in &mut found {
        let logs = stored.get(id).and_then(|record| record.alert.annotations.get_key_value(annotation::LOGS));
        alert.annotations.extend(logs.map(|(name, lines)| (name.clone(), lines.clone())));
    }
    let silent: BTreeSet<String> = members.silent.keys().cloned().collect();
    let round = Round {
        now,
        for_ms: 0,
        keep_firing_for_ms: KEEP_MS,
        refresh_ms: REFRESH_MS,
        reach_ms: 0,
        members: &members.names,
        silent: &silent,
        capacity: rows::ALERTS_MAX.saturating_sub(stored.len()),
    };
    write(context, &problems, &stored, plan(&stored, found, round).changes).await
}

/// Writes the changes. Those that need log lines follow the others.
async fn write(
    context: &Context,
    problems: &[Problem],
    stored: &Records,
    changes: Vec<(Fingerprint, Option<Record>)>,
) -> Result<(), Error> {
    let mut plain = Vec::new();
    let mut fetches = Vec::new();
    for (id, record) in changes {
        let is_news = |record: &Record| stored.get(&id).is_none_or(|old| old.alert != record.alert);
        let wants_logs = fetches.len() < LOGS_AT_ONCE && record.as_ref().is_some_and(is_news);
        let explained = problems.iter().filter(|problem| wants_logs && problem.culprit.is_some());
        match (explained.into_iter().find(|problem| problem.id() == id), record) {
            (Some(Problem { culprit: Some(culprit), .. }), Some(record)) => {
                fetches.push(async move { (id, Some(with_logs(context, culprit, record).await)) });
            }
            (_, record) => plain.push((id, record)),
        }
    }
    let first = rows::write(&context.mesh, KEY, &plain).await;
    let second = rows::write(&context.mesh, KEY, &join_all(fetches).await).await;
    first.and(second)
}

async fn with_logs(context: &Context, culprit: &Culprit, mut record: Record) -> Record {
    let search = Search { containers: vec![culprit.container.clone()], limit: super::LINES_MAX, ..Search::default() };
    let answer = fleet::logs::search(&context.fleet, &search, Some(&culprit.node));
    if let Ok(Ok(answer)) = tokio::time::timeout(LOGS_WITHIN, answer).await
        && !answer.lines.is_empty()
    {
        record.annotate(annotation::LOGS, log_lines(&answer.lines, |line| line.text.clone()));
    }
    record
}

fn problems(core: &Core, now: Ms) -> Vec<Problem> {
    let problem = |condition: &Condition| {
        let subject = &condition.subject;
        let service = core.service(&subject.name).filter(|_| subject.of_type == SubjectType::Service);
        Problem {
            condition: condition.clone(),
            stack: service.and_then(|(row, _)| row.spec.stack()).map(str::to_owned),
            project_id: service.and_then(|(row, _)| row.spec.project_id()).map(str::to_owned),
            culprit: service.and_then(|(row, _)| culprit(core.instances_of(&row.id), condition.kind)),
        }
    };
    let conditions = core.recent_conditions(now);
    let mut of_projects: Vec<Problem> = conditions.all().flat_map(outages).map(|outage| problem(&outage)).collect();
    of_projects.retain(|outage| outage.project_id.is_some());
    conditions
        .all()
        .filter(|condition| condition.is_problem() || condition.kind == Kind::Updating)
        .map(problem)
        .chain(of_projects)
        .collect()
}

/// Returns the latest instance that shows a problem of this kind.
fn culprit<'a>(instances: impl Iterator<Item = &'a InstanceRow>, kind: Kind) -> Option<Culprit> {
    let shows = |row: &&InstanceRow| match kind {
        Kind::ReplicaFailing | Kind::JobFailed | Kind::UpdateFailed => row.phase == Phase::Failed,
        Kind::ReplicaNotReady => row.phase == Phase::Running && !row.works(),
        Kind::OutOfMemory => row.oom.is_some(),
        _ => false,
    };
    let row = instances.filter(shows).max_by_key(|row| row.changed_ms)?;
    Some(Culprit {
        node: row.node.as_str().to_owned(),
        container: row.container_name(),
        exit_code: row.exit_code,
        has_vanished: row.has_vanished(),
    })
}
