//! The conditions of a service as a whole: its update, failures, ports, image and conflicts.

use super::Diagnosis;
use crate::condition::{Condition, Kind, Severity, SubjectType};
use crate::conflict::LostVersion;
use crate::core::Known;
use crate::trial;
use service::{InstanceRow, Ms, NodeLiveness, Phase, RolloutFailure, RolloutState, check_new_name};
use std::time::Duration;
use text::quantity::{show_duration, show_memory};

/// Restarts and kills for lack of memory are shown for this long.
const RECENT_MS: Ms = 600_000;
/// After a change, the nodes have this long to make the second copy of the service's image.
const IMAGE_COPY_MS: Ms = 120_000;

/// Returns the time from which a single copy of the service's image is a condition.
pub(super) fn image_copy_due(known: &Known) -> Ms {
    known.row.updated_ms.saturating_add(IMAGE_COPY_MS)
}

/// Creates a warning about a service.
pub(super) fn about(known: &Known, kind: Kind, cause: &str) -> Condition {
    let name = &known.row.spec.name;
    Condition::new(kind, SubjectType::Service.named(name), cause).remedy(&format!("details: shoal service ps {name}"))
}

/// Returns the advice for a service whose program fails.
pub(super) fn read_logs(known: &Known) -> String {
    format!("read its output: shoal service logs {}", known.row.spec.name)
}

/// Describes an update that awaits its promotion. `message` may say why it is not known to work.
fn awaiting(known: &Known, message: &str) -> Condition {
    let spec = &known.row.spec;
    let update = format!("the {} update", spec.rollout.strategy);
    let delay = spec.rollout.auto_promote_ms.map(|delay_ms| show_duration(Duration::from_millis(delay_ms)));
    let info = |cause: String| about(known, Kind::AwaitingPromotion, &cause).severity(Severity::Info);
    let condition = match (delay, message) {
        (None, "") => info(format!("{update} awaits its promotion")),
        (Some(delay), "") => info(format!("{update} is promoted once it has waited for {delay}")),
        _ if message.starts_with(trial::BLOCKED) => {
            about(known, Kind::PromotionBlocked, &format!("{update} is {message}"))
        }
        _ => info(format!("{update} awaits its promotion, but is {message}")),
    };
    condition.remedy(&trial::remedy(&known.row, message))
}

impl Diagnosis<'_> {
    pub(super) fn examine_service(&mut self, name: &str) {
        let conditions = match self.core.services.get(name).filter(|_| !self.core.unreadable.contains(name)) {
            Some(known) => self.of_service(known),
            None => vec![
                Condition::new(Kind::RowsUnreadable, SubjectType::Service.named(name), "this node cannot read its row")
                    .severity(Severity::Unknown)
                    .remedy("upgrade this host; shoal mesh events has the reason"),
            ],
        };
        for mut condition in conditions {
            condition.affects.insert(name.to_owned());
            self.found.push(condition);
        }
    }

    fn of_service(&self, known: &Known) -> Vec<Condition> {
        let name = &known.row.spec.name;
        let mut found = self.of_replicas(known);
        self.add_partition(known, &mut found);
        self.add_missing_data(known, &mut found);
        if let Some(update) = self.update(known) {
            // A failed update quotes the failure of its replicas.
            let is_quoted = |each: &&mut Condition| {
                let kinds =
                    [Kind::ReplicaFailing, Kind::ReplicaNotReady, Kind::ReplicaStarting, Kind::ImageUnavailable];
                update.kind == Kind::UpdateFailed && each.caused_by.is_none() && kinds.contains(&each.kind)
            };
            found.iter_mut().filter(is_quoted).for_each(|each| each.caused_by = Some(update.key()));
            found.push(update);
        }
        if known.service.spec.schedule.is_none() && !found.iter().any(Condition::is_problem) {
            found.extend(self.restarts(known));
        }
        found.extend(self.standbys(known));
        found.extend(self.scaling(known));
        found.extend(self.out_of_memory(known));
        found.extend(self.rebalancing(known));
        found.extend(self.single_image(known));
        found.extend(self.core.conflicts(name).map(|version| self.conflict(known, version)));
        found.extend(self.core.lost_ports(&known.row).into_iter().map(|lost| {
            about(known, Kind::PortConflict, "")
                .naming(lost.and(", which is older"))
                .severity(Severity::Critical)
                .remedy(&format!("publish another: shoal service update --publish-rm … --publish-add … {name}"))
        }));
        let mut ingress = known.row.spec.ports.iter().filter(|port| port.mode == service::PortMode::Ingress);
        if let Some(port) = ingress.find(|port| self.core.is_former_port(name, port.published)) {
            let cause = format!("port {} was taken from its project, so no node forwards it", port.published);
            let remedy = format!("ask an operator for the port, or: shoal service update --publish-rm … {name}");
            found.push(about(known, Kind::PortConflict, &cause).severity(Severity::Critical).remedy(&remedy));
        }
        if check_new_name(name).is_err() {
            let cause = format!("its name looks like a host on the internet, so only {name}.mesh resolves");
            let remedy = format!("create it under a name without a dot, then: shoal service rm {name}");
            found.push(about(known, Kind::NameUnresolvable, &cause).remedy(&remedy));
        }
        found
    }

    fn update(&self, known: &Known) -> Option<Condition> {
        let spec = &known.service.spec;
        let name = &spec.name;
        let rollout = self.core.rollout(name).filter(|row| row.service_id == known.row.id && !spec.mode.is_job())?;
        let message = &rollout.message;
        let running = |what: &str, monitor_ms| {
            let monitor = show_duration(Duration::from_millis(monitor_ms));
            let cause = match self.core.waits_for_place(known) {
                true => format!("{what} waits until a node can run a replica"),
                false => format!("{what} is in progress; it ends {monitor} after the last replica is ready"),
            };
            about(known, Kind::Updating, &cause)
                .severity(Severity::Info)
                .remedy(&format!("follow it: shoal service wait {name}"))
        };
        let paused = |what: &str| {
            let onward = match rollout.failure {
                Some(RolloutFailure::NoFit) => {
                    format!("repeat it once a node can run the replica: shoal service update --force {name}")
                }
                _ => format!("correct it: shoal service update … {name}"),
            };
            let remedy = match self.core.rollback_target(&known.row, None) {
                Ok(_) => format!("go back: shoal service rollback {name}; or {onward}"),
                Err(_) => onward,
            };
            about(known, Kind::UpdateFailed, &format!("{what} failed and is paused: {message}")).remedy(&remedy)
        };
        let condition = match rollout.state {
            RolloutState::AwaitingPromotion if known.row.open_trial().is_some() => awaiting(known, message),
            RolloutState::Updating | RolloutState::AwaitingPromotion => running("an update", spec.update.monitor_ms),
            RolloutState::RollbackStarted => running("a rollback", spec.rollback.monitor_ms),
            RolloutState::Paused => paused("the update"),
            RolloutState::RollbackPaused => paused("the rollback"),
            RolloutState::RollbackCompleted if !message.is_empty() && known.row.rolled_back => {
                about(known, Kind::RolledBack, &format!("the last update failed and was rolled back: {message}"))
                    .severity(Severity::Info)
                    .remedy(&format!("compare the revisions: shoal service history {name}"))
            }
            RolloutState::Completed | RolloutState::RollbackCompleted => return None,
        };
        Some(condition.since(rollout.changed_ms))
    }

    /// Returns the instances of the service's current revision, including those that have ended.
    fn current_instances<'a>(&'a self, known: &'a Known) -> impl Iterator<Item = &'a InstanceRow> {
        self.core.instances_of(&known.row.id).filter(|row| row.revision == known.service.revision)
    }

    fn is_recent(&self, at: Ms) -> bool {
        self.now.saturating_sub(at) < RECENT_MS
    }

    /// Reports a crash from which the service has recovered, so that a slow crash loop is seen.
    fn restarts(&self, known: &Known) -> Option<Condition> {
        let crashes = self.current_instances(known).filter(|row| row.phase == Phase::Failed && row.exit_code.is_some());
        let last = crashes.filter(|row| self.is_recent(row.changed_ms)).max_by_key(|row| row.changed_ms)?;
        let cause = format!("{} failed and was replaced: {}", self.located(last), crate::core::causes::reason(last));
        let condition = about(known, Kind::ReplicaRestarted, &cause).severity(Severity::Info);
        Some(condition.remedy(&read_logs(known)).since(last.changed_ms))
    }

    /// Reports that the kernel killed a process of a replica, even if the replica has survived.
    fn out_of_memory(&self, known: &Known) -> Option<Condition> {
        let kills = self.current_instances(known).filter_map(|row| Some((row, row.oom?)));
        let (row, oom) = kills.filter(|(_, oom)| self.is_recent(oom.last_ms)).max_by_key(|(_, oom)| oom.last_ms)?;
        let quota = known.service.spec.project().and_then(|_| self.core.project_quota(&row.service)?.1.memory_bytes);
        let own = known.service.spec.template.container.resources.limits.memory_bytes;
        let shared = |quota| format!("all containers of its project share {} there", show_memory(quota));
        let limit = match (own, quota) {
            (0, Some(quota)) => shared(quota),
            (0, None) => "it has no limit, so the host is short of memory".to_owned(),
            (bytes, None) => format!("its limit is {}", show_memory(bytes)),
            (bytes, Some(quota)) => format!("its limit is {}, and {}", show_memory(bytes), shared(quota)),
        };
        let cause = format!("{} ran out of memory, and the kernel killed a process; {limit}", self.located(row));
        let of_service = format!("set the limit: shoal service update --limit-memory SIZE {}", row.service);
        let project = known.service.spec.project().unwrap_or_default();
        let of_project = format!("have an operator raise the quota: shoal project update --memory SIZE {project}");
        let remedy = match quota {
            None => of_service,
            Some(quota) if (1..quota).contains(&own) => format!("{of_service}; or {of_project}"),
            Some(_) => format!("use less memory, or {of_project}"),
        };
        Some(about(known, Kind::OutOfMemory, &cause).remedy(&remedy).since(oom.last_ms))
    }

    fn single_image(&self, known: &Known) -> Option<Condition> {
        let image = &known.service.spec.template.container.image;
        let live = self.core.nodes().filter(|node| node.liveness == NodeLiveness::Alive);
        if self.now < image_copy_due(known) || live.count() < 2 {
            return None;
        }
        let [holder] = self.core.image_holders(image)[..] else { return None };
        let cause = format!("only {} has its image, so a failover depends on a registry", holder.name());
        let condition = about(known, Kind::ImageSingleCopy, &cause).severity(Severity::Info);
        Some(condition.remedy("another node fetches a copy; if this lasts, shoal mesh events has the reason"))
    }

    fn conflict(&self, known: &Known, version: &LostVersion) -> Condition {
        let what = match &version.row {
            Some(row) => format!("a version with image {}", row.spec.template.container.image),
            None => "its removal".to_owned(),
        };
        let saw = match version.row.as_ref().map_or(0, |row| row.seen_alive) {
            0 => String::new(),
            1 => ", which saw no other member alive,".to_owned(),
            count => format!(", which saw {count} members alive,"),
        };
        let writer = self.core.name_of(&version.writer);
        let cause = format!("{what} written on {writer}{saw} lost to another one written at the same time");
        let id = &version.id;
        about(known, Kind::WriteConflict, &cause)
            .remedy(&format!(
                "compare: shoal mesh conflicts inspect {id}; acknowledge: shoal mesh conflicts resolve {id}"
            ))
            .since(version.at_ms)
    }

    /// Names an instance with its node, such as `web.1 on n2`.
    pub(super) fn located(&self, row: &InstanceRow) -> String {
        format!("{} on {}", row.slot.task_name(&row.service), self.core.name_of(&row.node))
    }
}
