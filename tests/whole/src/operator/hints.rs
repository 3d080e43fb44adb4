//! Waits for a healthy mesh, and obeys the hints of the conditions that do not end by themselves.

use super::{APP, CONVERGE_WITHIN, Failure, Operator};
use crate::plan::{Action, Feature, MISTAKE};
use kernel::time::since_boot;
use p2p::mesh::Intent;
use scheduler::condition::{Condition, Kind};
use std::time::Duration;

const ASK_EVERY: Duration = Duration::from_secs(2);
/// The time for which a hint is shown before the operator obeys it.
const PATIENCE: Duration = Duration::from_secs(20);
/// The conditions that outlast their cause, each with the command of its hint.
const HINTS: &[(Kind, &str)] = &[
    (Kind::DataLost, "mesh acknowledge"),
    (Kind::LocksNoMajority, "lock recover"),
    (Kind::LocksSplit, "lock recover"),
    (Kind::JobFailed, "job run"),
    (Kind::RunSkipped, "job run"),
    (Kind::UpdateFailed, "service rollback"),
    (Kind::StandbyNotPromoted, "volume failover"),
    (Kind::VolumeMissing, "volume failover"),
    (Kind::StandbyFailing, "volume failover"),
    (Kind::VolumeUnavailable, "volume failover"),
    (Kind::MoveFailed, "node activate"),
    (Kind::AwaitingPromotion, "service promote"),
    (Kind::PromotionBlocked, "service rollback"),
    (Kind::BackupFailed, "backup create"),
    (Kind::BackupOverdue, "backup create"),
    (Kind::BackupCopiesMissing, "backup create"),
    (Kind::BackupIncomplete, "backup mesh create"),
    (Kind::BackupDamaged, "backup verify"),
    (Kind::RecoveryKeyUnsaved, "backup key"),
    (Kind::ReceiverFailing, "alert test"),
];
/// The conditions that are no problem, but end by themselves.
const UNFINISHED: [Kind; 5] =
    [Kind::AwaitingPromotion, Kind::Updating, Kind::Releasing, Kind::VolumeMoving, Kind::ReplicaStarting];

impl Operator {
    /// Obeys hints until all nodes report a healthy mesh.
    pub(super) fn converge(&mut self) -> Result<(), Failure> {
        let began = since_boot();
        let mut shown = (Vec::new(), began);
        let mut is_healthy = false;
        loop {
            self.watch(ASK_EVERY)?;
            let mut open = Vec::new();
            let mut silent = Vec::new();
            for host in &mut self.mesh.hosts {
                host.start(Intent::Resume);
                match host.conditions() {
                    Ok(conditions) => open.extend(conditions),
                    Err(error) => silent.push(format!("{} does not answer: {error}", host.name)),
                }
            }
            // Without a network, nothing answers the probes.
            open.retain(|condition| condition.kind != Kind::PathUnknown || self.setup.has(Feature::Network));
            self.promises.note_losses(&open);
            self.check_alarms(&open)?;
            open.retain(|condition| condition.is_problem() || UNFINISHED.contains(&condition.kind));
            open.sort_by_key(Condition::key);
            open.dedup_by_key(|condition| condition.key());
            // Nodes exchange their problems with a delay, so one clean round proves nothing.
            let is_clean = open.is_empty() && silent.is_empty() && self.running.is_empty();
            if std::mem::replace(&mut is_healthy, is_clean) && is_clean {
                return Ok(());
            }
            let lines = open.iter().map(|it| format!("{} {}: {}; {}", it.kind, it.subject.name, it.cause, it.remedy));
            let lines = Vec::from_iter(lines.chain(silent)).join("\n");
            let keys = Vec::from_iter(open.iter().map(Condition::key));
            if keys != shown.0 {
                self.mesh.log.say(&format!("the nodes report:\n{lines}"));
                shown = (keys, since_boot());
            }
            if since_boot() > began + CONVERGE_WITHIN {
                let kinds = Vec::from_iter(open.iter().map(|it| it.kind.to_string())).join(", ");
                return Err(format!("no convergence ({kinds}): {lines}"));
            }
            let is_patient =
                !open.iter().all(|it| [Kind::DataLost, Kind::ReleaseFailed, Kind::WriteConflict].contains(&it.kind));
            if self.running.is_empty() && (!is_patient || since_boot() > shown.1 + PATIENCE) {
                shown.1 = since_boot();
                self.obey(&open)?;
            }
        }
    }

    /// Starts the command that the first of the conditions with a known hint asks for.
    fn obey(&mut self, open: &[Condition]) -> Result<(), Failure> {
        let has = |kind| open.iter().any(|condition| condition.kind == kind);
        let hint = |(kind, command): (Kind, &str)| {
            let remedies = open.iter().filter(|condition| condition.kind == kind).map(|condition| &condition.remedy);
            let (_, rest) = remedies.filter_map(|remedy| remedy.split_once(&format!("shoal {command}"))).next()?;
            Some(format!("{command}{}", rest.split([';', '`']).next()?))
        };
        // A release rolls its own updates back.
        let is_due = |(kind, _): &(Kind, &str)| match kind {
            Kind::UpdateFailed => !has(Kind::Releasing),
            Kind::LocksNoMajority => self.actions.iter().any(|(action, _)| *action == Action::OldImage),
            Kind::MoveFailed => self.actions.iter().any(|(action, _)| action.may_harm()),
            _ => true,
        };
        if has(Kind::WriteConflict) && self.actions.iter().any(|(action, _)| !action.is_fault()) {
            let listed = self.must("mesh conflicts ls -o json")?;
            let listed: Vec<serde_json::Value> = serde_json::from_str(&listed).map_err(|error| error.to_string())?;
            for id in listed.iter().filter_map(|conflict| conflict["id"].as_str()) {
                self.launch(None, 0, 0, &format!("mesh conflicts resolve {id}"));
            }
        } else if open.iter().any(|condition| condition.subject.name.contains(MISTAKE)) {
            // The first attempt came before the mistake had reached its node.
            self.launch(None, 0, 0, &Vec::from_iter(self.promises.undos.iter().cloned()).join(";"));
        } else if let Some(line) = HINTS.iter().copied().filter(is_due).find_map(hint) {
            if line.starts_with("mesh acknowledge") {
                self.check_alerts()?;
            }
            let action = (line == format!("service rollback {APP}")).then_some(Action::Rollback);
            // These flags stand for the answer to the command's question.
            let answers = [("volume failover", " --force"), ("lock recover", " --yes")];
            let answer = answers.iter().find(|(command, _)| line.starts_with(command)).map_or("", |(_, flag)| flag);
            self.launch(action, 0, 0, &(line + answer));
        } else if (has(Kind::ReleaseFailed) || has(Kind::JobFailed)) && !UNFINISHED.into_iter().any(has) {
            // The deploy would hide a reversal.
            self.check_successes()?;
            self.command(Action::Deploy("good"), 0)?;
        }
        Ok(())
    }
}
