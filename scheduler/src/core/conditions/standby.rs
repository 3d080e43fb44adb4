//! The conditions of standby copies.

use super::Diagnosis;
use crate::condition::{Condition, Kind, Severity, SubjectType};
use crate::core::Known;
use crate::core::volume_standby::COPY_MISSING;
use service::{Ms, NodeLiveness, Slot, StandbyPolicy, VolumeHome};
use std::time::Duration;
use text::quantity::show_duration;

/// A copy is late once its age exceeds two intervals by this much.
const LATE_MS: Ms = 60_000;
/// The first copy may take this long before its absence is a problem.
const FIRST_COPY_MS: Ms = 600_000;
/// A confirmation of the home normally takes less than this.
const CONFIRMATION_MS: Ms = 3_000;

fn show(time: Ms) -> String {
    show_duration(Duration::from_secs(time / 1_000))
}

fn about(home: &VolumeHome, kind: Kind, cause: &str) -> Condition {
    Condition::new(kind, SubjectType::Volume.named(&home.volume), cause)
}

impl Diagnosis<'_> {
    pub(super) fn standbys(&self, known: &Known) -> Vec<Condition> {
        let mut found: Vec<Condition> = self.unconfirmed(known).into_iter().collect();
        let Some(policy) = known.service.spec.standby else { return found };
        for slot in self.core.numbers_with_homes(&known.service).into_iter().map(Slot::Number) {
            let homes = self.core.homes_of_slot(known, &slot);
            let mut homes = homes.into_iter().filter(|home| home.home().is_some());
            let condition = homes.find_map(|home| self.standby(known, policy, home));
            found.extend(condition.filter(|new| found.iter().all(|each| each.key() != new.key())));
        }
        found
    }

    fn unconfirmed(&self, known: &Known) -> Option<Condition> {
        let name = &known.row.spec.name;
        let mut waiting =
            self.core.duties.unconfirmed(&self.core.cluster).filter(|(row, _)| row.service_id == known.row.id);
        let (row, since_ms) = waiting.find(|(_, since_ms)| self.now >= since_ms + CONFIRMATION_MS)?;
        let cause = format!(
            "{} waits until its standby's node, or a majority, confirms that it has the current data",
            self.located(row)
        );
        let remedy = format!(
            "reconnect the nodes; if the standby was not promoted: shoal service update --standby-every 0s {name}"
        );
        let condition = super::services::about(known, Kind::HomeUnconfirmed, &cause);
        // The predecessor of a waiting successor still serves.
        let severity = if row.succession.is_some() { Severity::Warning } else { Severity::Critical };
        Some(condition.severity(severity).remedy(&remedy).since(since_ms))
    }

    fn standby(&self, known: &Known, policy: StandbyPolicy, home: &VolumeHome) -> Option<Condition> {
        let core = self.core;
        let volume = &home.volume;
        let name = &known.row.spec.name;
        let standby = core.standby_of(home);
        let is_alive = core.nodes.get(&home.node).is_some_and(|node| node.liveness == NodeLiveness::Alive);
        if !is_alive || core.is_data_lost(home) {
            let (holder, _) = standby?;
            let is_manual = policy.max_loss_ms.is_none() && core.is_data_lost(home);
            let problem = holder.problem.as_deref().or_else(|| is_manual.then_some("its service has no `max_loss`"))?;
            let cause = format!("its standby on {} is not promoted: {problem}", core.name_of(&holder.node));
            let first = if is_alive { "bring the data back on" } else { "wait for" };
            let other = match problem {
                COPY_MISSING => {
                    format!("mount the disk of {}, or use a backup: shoal backup ls", core.name_of(&holder.node))
                }
                _ => format!("or accept the loss: shoal volume failover {volume}"),
            };
            let remedy = format!("{first} {}, {other}", core.name_of(&home.node));
            return Some(about(home, Kind::StandbyNotPromoted, &cause).remedy(&remedy));
        }
        let at = core.name_of(&home.node);
        if let Some(problem) = core.installation_problem(home) {
            let cause = format!("{at} failed to turn its promoted standby into volumes: {problem}");
            let remedy = format!(
                "correct that, and the next attempt follows by itself; to give up the copy and start without its \
                 data: shoal volume rm {at}:{volume}"
            );
            return Some(about(home, Kind::StandbyNotPromoted, &cause).severity(Severity::Critical).remedy(&remedy));
        }
        let problem = core.renewal_of(home).and_then(|row| row.problem.as_ref());
        let repair = "correct that; the next attempt follows by itself, and shoal volume ls shows the copy";
        let Some((holder, copy)) = standby else {
            let since_ms = known.row.updated_ms.max(home.since_ms);
            let cause = format!("it has no standby copy: {}", problem.map_or("one is under way", String::as_str));
            let is_problem = problem.is_some() || self.now > since_ms.saturating_add(FIRST_COPY_MS);
            let condition = about(home, Kind::StandbyMissing, &cause);
            return Some(match is_problem {
                true => condition.remedy(&format!("add a node that can run {name}, or {repair}")),
                false => condition.severity(Severity::Info).remedy("follow it: shoal volume ls"),
            });
        };
        if let Some(problem) = problem {
            return Some(
                about(home, Kind::StandbyFailing, &format!("{at} failed to renew its standby: {problem}"))
                    .remedy(repair),
            );
        }
        // Beyond the second limit, a failure of the home would need an operator.
        let promotable_ms = policy
            .max_loss_ms
            .zip(known.service.spec.partition.lease())
            .map(|(loss, lease)| loss.saturating_sub(lease));
        let limit_ms = policy.every_ms.saturating_mul(2).saturating_add(LATE_MS).min(promotable_ms.unwrap_or(Ms::MAX));
        let late_at = copy.as_of_ms.saturating_add(limit_ms);
        (self.now > late_at).then(|| {
            let cause = format!("its standby on {} is more than {} old", core.name_of(&holder.node), show(limit_ms));
            let remedy = format!("check the disks and the network of {at}, or allow more time: shoal service update --standby-every DURATION {name}");
            about(home, Kind::StandbyLate, &cause).remedy(&remedy).since(late_at)
        })
    }
}
