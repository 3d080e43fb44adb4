//! Manages the instances that run on this node.
//!
//! Only the node that runs an instance starts it, stops it and writes its record. Each node decides
//! from the replicated tables which of its own instances are no longer needed.

use super::homes::{Affinity, volume_names};
use super::readiness::{self, NOT_CHECKED};
use super::{Action, Cluster, Core, Duties, HISTORY_MAX, Known, LocalInstance, StopSignal, succession};
use crate::place::{Used, admit, choose_devices};
use crate::presence::Presence;
use crate::reconcile::NodeEffect;
use crate::rollout;
use crate::workload::{Observed, RunDetails};
use container::HealthStatus;
use routes::declared::Readiness;
use service::{
    Answer, FailureKind, InstanceRow, Ms, OomKills, Phase, PortMode, Release, Reserve, STOP_GRACE_MS, Slot, Succession,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// If a replica is running twice, the instance that will be kept must be healthy for this long
/// before the duplicate is stopped.
const DUPLICATE_GRACE_MS: u64 = 2_000;
/// Delay between marking a working instance as stopping and signalling it. This lets every node
/// remove the instance from its routes and DNS answers first.
const ROUTES_MS: u64 = 1_000;
/// Delay before stopping an instance whose service is not in the replicated table. The delay is
/// needed because a request to run an instance can arrive before its newly created service has been
/// replicated.
const ORPHAN_MS: u64 = 10_000;
/// Exit codes of the engine and of shells for a program that is not executable or not found.
const NOT_EXECUTABLE: i32 = 126;
const NOT_FOUND: i32 = 127;
/// Delay before retrying a failed stop.
const STOP_AGAIN_MS: u64 = 2_000;
/// An instance's row names a wait before its start once that wait has lasted this long.
pub const SLOW_START_MS: u64 = 3_000;
/// The wait of an instance whose service may have been removed while its node was down.
const TABLE_WAIT: &str = "its node to compare its table with another member";

/// Maximum size of the message in an instance's row. An error can quote any field of a spec, and
/// every member stores the row.
const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// Members drop a larger row of a worker. Its instance would then count for no capacity or quota.
const WORKER_ROW_BYTES_MAX: usize = 16 << 10;
/// A new row leaves the rest to addresses and to three texts of [`SHORT_TEXT_BYTES`].
const WORKER_NEW_ROW_BYTES_MAX: usize = 8 << 10;
/// JSON can make a text six times as long.
const SHORT_TEXT_BYTES: usize = 160;
/// Maximum number of a slot's instances of earlier revisions. With only one, the node of the older
/// instance could stop it for the newer one, while that stops for the older one.
const OUTDATED_MAX: usize = 2;

impl Cluster {
    /// Returns true if the stop request is based on an outdated generation of the service.
    fn is_outdated_by(&self, row: &InstanceRow, release: &Release) -> bool {
        let known = self.services.get(&row.service).filter(|known| known.row.id == row.service_id);
        release.generation != 0 && known.is_some_and(|known| known.row.generation > release.generation)
    }

    /// Returns the other instances of the same replica that could take over from `row`. They must
    /// be on a node that receives traffic and that stores the replica's volumes, if it has any.
    pub(super) fn others(&self, row: &InstanceRow, known: &Known) -> Vec<InstanceRow> {
        self.instances_of(&row.service_id)
            .filter(|other| other.id != row.id && other.slot == row.slot && !other.phase.ended())
            .filter(|other| other.phase != Phase::Stopping)
            .filter(|other| self.standing_of(&known.service, other) == NodeEffect::Good)
            .filter(|other| self.nodes.get(&other.node).is_some_and(|node| Presence::of(node) == Presence::Ready))
            .filter(|other| self.is_at_home(known, other))
            .cloned()
            .collect()
    }
}

impl Duties {
    /// Returns the service definition that an instance was created from. Looks in the replicated
    /// table first, then falls back to the copy that came with the request to run the instance.
    pub(super) fn known_for(&self, cluster: &Cluster, row: &InstanceRow) -> Option<Arc<Known>> {
        let table = cluster
            .services
            .get(&row.service)
            .filter(|known| known.row.id == row.service_id && known.service.revision == row.revision);
        let carried = || self.own.get(&row.id).and_then(|own| own.reserved_with.as_ref());
        table.or_else(carried).cloned()
    }

    pub(super) fn wake_own(&mut self, at: Ms) {
        self.wake = Some(self.wake.map_or(at, |before| before.min(at)));
    }
}

impl Core {
    /// Accepts or refuses a request to run an instance on this node, based on this node's own
    /// state.
    pub(super) fn handle_reserve(&mut self, call: u64, reserve: Reserve) {
        let answer = match self.admitted(&reserve) {
            Ok(()) => Answer::Accepted,
            Err(reason) => Answer::Refused(reason),
        };
        self.actions.push_back(Action::Answer(call, answer));
    }

    fn admitted(&mut self, reserve: &Reserve) -> Result<(), String> {
        if self.cluster.instances.contains_key(&reserve.id) {
            return Ok(());
        }
        if self.retired {
            return Err("the node is no longer a member".to_owned());
        }
        if !self.ready() {
            return Err("the node is still starting".to_owned());
        }
        if self.cluster.repair.paused_until.is_some() {
            return Err("the node is repairing its table".to_owned());
        }
        if self.cluster.unreadable.contains(&reserve.service.spec.name) {
            return Err("the node cannot parse the service's row".to_owned());
        }
        let service = reserve.service.accept().map_err(|error| error.to_string())?;
        if let Some(known) = self.cluster.services.get(&service.spec.name)
            && known.row.id == reserve.service.id
            && known.row.generation > reserve.service.generation
        {
            return Err("the node has a newer generation of the service".to_owned());
        }
        // The stewards of a project's services do not know each other's requests.
        if self.instances_within_quota(&service.spec, false) == 0 {
            return Err(crate::quota::INSTANCES_EXCEEDED.to_owned());
        }
        let node = self.cluster.nodes.get(&self.me).ok_or_else(|| "the node's capacity is not known yet".to_owned())?;
        let ends_first = |row: &InstanceRow| {
            reserve.is_successor && row.service_id == reserve.service.id && row.slot == reserve.slot
        };
        let awaits =
            if reserve.preempt { self.local_victims(&service, &reserve.service.id, ends_first) } else { Vec::new() };
        let used = self.used_locally(|row| ends_first(row) || awaits.contains(&row.id));
        let host = self.host_for(node, &service, &reserve.service.id, &reserve.slot);
        admit(&service, &reserve.service.id, &host, &used).map_err(|obstacle| obstacle.to_string())?;
        let devices = choose_devices(&service, node, &used.devices).map_err(|obstacle| obstacle.to_string())?;
        let me = self.me.clone();
        let known = Known { row: reserve.service.clone(), service };
        if self.has_result(&known, &reserve.slot) {
            return Err("this task of the job has already ended".to_owned());
        }
        match self.affinity(&known, &reserve.slot) {
            Affinity::Free(but) => but.get(&me).map_or(Ok(()), |obstacle| Err(obstacle.to_string()))?,
            Affinity::At(node, volume) if node != me => return Err(format!("volume {volume} is on another node")),
            Affinity::At(..) => {}
            Affinity::Nowhere(why) => return Err(why.to_string()),
        }
        let service = &known.service;
        let here = |row: &&InstanceRow| row.node == me && row.slot == reserve.slot && !row.phase.ended();
        // A service that is woken while it goes to sleep must not wait for its old instance.
        let is_draining = |row: &InstanceRow| row.phase == Phase::Stopping && service.spec.autoscale.is_some();
        let is_twin = |row: &InstanceRow| row.revision == service.revision && !is_draining(row);
        if self.instances_of(&reserve.service.id).filter(here).any(is_twin) {
            return Err("the node already runs an instance of this slot".to_owned());
        }
        // If the service was removed and recreated under the same name, the old service's instance
        // may still be writing to the volume. Refuse the new instance until the old one has exited.
        let has_former = self.instances_named(&service.spec.name).filter(here).any(|row| !ends_first(row));
        if has_former && service.spec.excludes_overlap() {
            return Err("the slot's last instance has not ended yet".to_owned());
        }
        if self.duties.has_removed_user(&self.cluster, &known, &reserve.slot) {
            return Err("an instance of a removed service still uses the volume".to_owned());
        }
        let host_ports = service
            .spec
            .ports
            .iter()
            .filter(|port| port.mode == PortMode::Host && port.published != 0)
            .copied()
            .collect();
        let row = InstanceRow {
            v: 1,
            id: reserve.id.clone(),
            node: self.me.clone(),
            service: service.spec.name.clone(),
            service_id: reserve.service.id.clone(),
            slot: reserve.slot.clone(),
            revision: service.revision.clone(),
            generation: reserve.service.generation,
            image: service.spec.template.container.image.clone(),
            reserved: service.spec.template.container.resources.reservations,
            host_ports,
            devices,
            phase: Phase::Reserved,
            succession: reserve.is_successor.then_some(Succession::Preparing),
            awaits,
            preempted_by: None,
            health: HealthStatus::None,
            ready: service.spec.template.ready.clone(),
            unready: None,
            attempt: reserve.attempt,
            container: None,
            addresses: Vec::new(),
            exit_code: None,
            message: String::new(),
            no_image: false,
            rebalancing: false,
            handover: self.handover_of_new(&known, &reserve.slot, &reserve.id, &me),
            lease: (service.spec.partition.lease())
                .map(|time_ms| Box::new(service::InstanceLease { time_ms, token: None, waits_for: None })),
            failure: None,
            last_log: None,
            oom: None,
            listening: None,
            paused: false,
            ran_ms: 0,
            created_ms: self.now,
            changed_ms: self.now,
            extra: BTreeMap::new(),
        };
        if self.is_worker(&me) && encoded_bytes(&row) > WORKER_NEW_ROW_BYTES_MAX {
            return Err("its readiness check, ports and devices are too large for a worker's report".to_owned());
        }
        self.stop_victims(&row.awaits, &service.spec);
        self.duties
            .own
            .insert(row.id.clone(), LocalInstance { reserved_with: Some(Arc::new(known)), ..LocalInstance::default() });
        self.put(row);
        Ok(())
    }

    /// Returns the resources of the local instances, apart from those that `ends_first` selects.
    /// Requests do not count, because this node decides which of them become instances.
    pub(super) fn used_locally(&self, ends_first: impl Fn(&InstanceRow) -> bool) -> Used {
        let mut used = Used::default();
        self.duties.active_local_instances(&self.cluster).filter(|row| !ends_first(row)).for_each(|row| used.add(row));
        used
    }

    /// Handles a request to stop a local instance, sent by the node that coordinates the service.
    pub(super) fn handle_release(&mut self, call: u64, release: &Release) {
        let answer = match self.cluster.instances.get(&release.id) {
            Some(row) if row.node == self.me && self.is_outdated_by(row, release) => {
                Answer::Refused("the node has a newer generation of the service".to_owned())
            }
            Some(row) if row.node == self.me && self.stays_on_faulty_disk(row) => {
                Answer::Refused("the node cannot write to its disk".to_owned())
            }
            Some(row) if row.node == self.me => {
                self.stop(&release.id, &release.message);
                Answer::Accepted
            }
            _ => Answer::Refused("no such instance here".to_owned()),
        };
        self.actions.push_back(Action::Answer(call, answer));
    }

    /// Updates an instance from the container state that the engine reported.
    pub(super) fn container_seen(&mut self, id: &str, seen: Observed) {
        if self.startup.too_early(&self.cluster, id, &seen) {
            return;
        }
        let Some(mut row) = self.instance(id).filter(|row| row.node == self.me).cloned() else {
            // The container is labelled as a service instance, but the instance's record was
            // deleted while this node was down. Remove the orphaned container.
            self.actions.push_back(Action::Remove(id.to_owned()));
            return;
        };
        let now = self.now;
        let own = self.duties.own.entry(id.to_owned()).or_default();
        own.seen = true;
        if row.phase.ended() {
            if matches!(seen, Observed::Running { .. }) {
                self.actions.push_back(Action::Stop { id: id.to_owned(), grace_ms: 0 });
            }
            return;
        }
        // Treat a failed image pull or a missing host path like a container exit, but note the
        // cause in the instance's record.
        let seen = match seen {
            // The program is not at fault, so the end counts as a shutdown and causes no backoff.
            Observed::Fenced { code, message } => {
                row.phase = Phase::Stopping;
                row.message.clone_from(&message);
                own.stop_at = None;
                Observed::Ended { code: Some(code), message }
            }
            Observed::NoImage { kind, message } => {
                row.no_image = true;
                row.failure = kind;
                Observed::Ended { code: None, message }
            }
            Observed::NoSource { path } => {
                row.failure = Some(FailureKind::MissingSource);
                let message = format!("{path} does not exist on the node: create it there, or add a constraint");
                Observed::Ended { code: None, message }
            }
            // A power cut or an old disk image has lost the record of the container's start.
            Observed::Starting if row.phase == Phase::Running && !own.start_sent => {
                Observed::Ended { code: None, message: "its container no longer runs".to_owned() }
            }
            seen => seen,
        };
        own.lease.may_have_container |= matches!(seen, Observed::Starting | Observed::Running { .. });
        if row.phase < Phase::Starting {
            // The wait that `start_waits` has recorded is over.
            row.message.clear();
        }
        match seen {
            Observed::NoImage { .. } | Observed::NoSource { .. } | Observed::Fenced { .. } => {}
            Observed::Preparing => advance(&mut row, Phase::Preparing),
            Observed::Starting => advance(&mut row, Phase::Starting),
            Observed::Running {
                container,
                health,
                addresses,
                details: RunDetails { oom_kills, listening, awaited_port, paused, has_exited, has_lost_link },
            } => {
                own.start_sent = true;
                own.running_since.get_or_insert(now);
                own.has_exited = has_exited;
                self.duties.dirty.extend(has_exited.then(|| row.service.clone()));
                if own.stop_signal == StopSignal::Sent && row.phase == Phase::Stopping {
                    return;
                }
                row.container = Some(container);
                row.listening = listening;
                readiness::note_awaited_port(&mut row, awaited_port);
                row.paused = paused;
                let has_lost_link = has_lost_link && row.phase != Phase::Stopping;
                let health = if has_lost_link { HealthStatus::Unhealthy } else { health };
                let is_held = health != HealthStatus::Unhealthy && (paused || self.must_listen_first(&row));
                let health = if is_held { HealthStatus::Starting } else { health };
                let own = self.duties.own.entry(id.to_owned()).or_default();
                own.health = Some(health);
                let is_checked =
                    matches!(row.ready, Some(Readiness::Check(_))) || self.cluster.checked.contains(&row.service);
                if row.phase < Phase::Running && is_checked {
                    row.unready = Some(NOT_CHECKED.to_owned());
                }
                row.health = readiness::health(health, &row);
                row.addresses = addresses;
                if oom_kills > row.oom.map_or(0, |oom| oom.count) {
                    row.oom = Some(OomKills { count: oom_kills, last_ms: now });
                }
                advance(&mut row, Phase::Running);
                let restarts = has_lost_link || row.ready != Some(Readiness::Healthcheck);
                if health == HealthStatus::Unhealthy && restarts && own.failing.is_none() {
                    let cause = if has_lost_link { "its network link was deleted" } else { "its health check failed" };
                    own.failing = Some(format!("unhealthy: {cause}"));
                    self.put_if_changed(row);
                    self.stop(id, "unhealthy");
                    return;
                }
            }
            Observed::Ended { code, message } => {
                // Make sure that this node is recorded as the location of the instance's volumes,
                // so that a replacement instance also starts here. The record can be missing if it
                // was removed while the instance ran.
                self.claim_homes(&row);
                // The container may have exited while no node process ran.
                self.resume_lease(&row);
                self.end_lease(id, code);
                let message = self.without_arguments(&row, message);
                let is_task = self.is_wanted_task(&row);
                let own = self.duties.own.entry(id.to_owned()).or_default();
                row.ran_ms = own.running_since.map_or(row.ran_ms, |since| now - since);
                row.exit_code = code;
                // A job's task may exit with code 0 after it was marked for stopping, but before
                // the stop signal is sent. Count it as completed and not as shut down, because it
                // finished its work.
                let is_unsent = own.stop_at.is_some() && own.stop_signal == StopSignal::Unsent;
                let in_time = is_task && code == Some(0) && is_unsent;
                let ordered = row.phase == Phase::Stopping && !in_time;
                let failing = own.failing.take();
                row.phase = match (&failing, ordered, code) {
                    (Some(_), _, _) => Phase::Failed,
                    (None, true, _) => Phase::Shutdown,
                    (None, false, Some(0)) => Phase::Complete,
                    (None, false, _) => Phase::Failed,
                };
                row.last_log = own.last_log.take().filter(|_| row.phase == Phase::Failed);
                if row.phase == Phase::Failed && matches!(code, Some(NOT_EXECUTABLE | NOT_FOUND)) {
                    row.failure = Some(FailureKind::MissingProgram);
                }
                if let Some(message) = failing.or_else(|| (!ordered || row.message.is_empty()).then_some(message)) {
                    row.message = message;
                }
                let task = row.slot.task_name(&row.service);
                let code = code.map_or_else(String::new, |code| format!(", exit code {code}"));
                let text = format!("{task} {}{code}: {}", row.phase.word().to_lowercase(), row.message);
                self.note("ended", &row.service, text.trim_end_matches([':', ' ']).to_owned());
            }
        }
        self.put_if_changed(row);
    }

    /// Handles instances for which the engine listed no container. Those that had not started yet
    /// are started later, and the others are marked as ended.
    pub(super) fn missing_containers(&mut self) {
        let ids: Vec<String> = self
            .duties
            .own
            .iter()
            .filter(|(id, own)| !own.seen && self.cluster.instances.get(*id).is_some_and(|row| !row.phase.ended()))
            .map(|(id, _)| id.clone())
            .collect();
        for id in ids {
            let Some(row) = self.cluster.instances.get(&id) else { continue };
            match row.phase {
                Phase::Reserved | Phase::Preparing | Phase::Starting => {}
                _ => {
                    let message = "its container is gone".to_owned();
                    self.container_seen(&id, Observed::Ended { code: None, message });
                }
            }
        }
        self.all_own_dirty();
    }

    /// Publishes the reason why a local instance has not started.
    pub(super) fn start_waits(&mut self, id: &str, awaited: &str) {
        if let Some(row) = self.instance(id).filter(|row| row.phase < Phase::Starting).cloned() {
            self.put_if_changed(InstanceRow { message: format!("waits for {awaited}"), ..row });
        }
    }

    /// Schedules a retry after a container failed to stop.
    pub(super) fn stop_failed(&mut self, id: &str, message: &str) {
        let now = self.now;
        let Some(row) = self.instance(id).filter(|row| row.node == self.me && !row.phase.ended()) else { return };
        let service = row.service.clone();
        let task = row.slot.task_name(&row.service);
        let own = self.duties.own.entry(id.to_owned()).or_default();
        own.stop_signal = StopSignal::Failed;
        own.stop_at = Some(now + STOP_AGAIN_MS);
        self.duties.dirty.insert(service.clone());
        self.note("stop", &service, format!("failed to stop {task}, will retry: {message}"));
    }

    /// Stops all local instances and refuses new ones.
    pub(super) fn retire(&mut self) {
        self.cluster.version += u64::from(!self.retired);
        self.retired = true;
        let mine: Vec<String> = self.duties.own.keys().cloned().collect();
        for id in mine {
            self.stop(&id, "the node leaves the mesh");
        }
    }

    /// Reconciles the local instances of the services that have changed.
    pub(super) fn do_duties(&mut self) {
        for service in std::mem::take(&mut self.duties.dirty) {
            let local = self.instances_named(&service).filter(|row| row.node == self.me);
            let mine: Vec<String> = local.map(|row| row.id.clone()).collect();
            self.rebalance.has_changed |= !mine.is_empty();
            self.reconcile_local(&mine);
            self.duties.wakes.set(&service, self.duties.wake.take());
        }
        self.rebalance();
    }

    /// Starts, stops or prunes the local instances of one service as needed.
    fn reconcile_local(&mut self, mine: &[String]) {
        for id in mine {
            let Some(row) = self.instance(id).cloned() else { continue };
            if row.phase.ended() {
                continue;
            }
            self.claim_homes(&row);
            self.resume_lease(&row);
            if row.phase != Phase::Stopping
                && let Some(reason) = self.superfluous(&row)
            {
                self.stop(id, &reason);
            }
            self.drive(id);
            self.release_from_failed_disk(id);
        }
        self.prune(mine);
    }

    /// Moves a local instance forward: starts it if it is only reserved, or sends it the stop
    /// signal if it is stopping and its delay has passed.
    fn drive(&mut self, id: &str) {
        let Some(mut row) = self.instance(id).cloned() else { return };
        if self.awaits_victims(&row) {
            self.sharing.awaiting.insert(row.service);
            return;
        }
        let now = self.now;
        let listed = self.ready();
        let unreadable = self.is_unreadable(&row.service);
        let may_be_former =
            row.phase == Phase::Stopping || (row.phase < Phase::Running && self.is_reserved_during_rollout(&row));
        let known = self.duties.known_for(&self.cluster, &row).or_else(|| may_be_former.then(|| self.former(&row))?);
        let own = self.duties.own.entry(id.to_owned()).or_default();
        let grace_ms = known.as_ref().and_then(|known| known.service.spec.template.container.stop_grace_ms);
        own.grace_ms = grace_ms.or(own.grace_ms);
        if own.volumes.is_none() {
            own.volumes = known.as_ref().map(|known| volume_names(known, &row.slot));
        }
        match row.phase {
            Phase::Stopping => {
                if own.stop_signal == StopSignal::Sent || !listed {
                    return;
                }
                // Without a time, an earlier node process has ordered the stop.
                let at = own.stop_at.unwrap_or(now);
                if at > now {
                    self.duties.wake_own(at);
                    return;
                }
                own.stop_signal = StopSignal::Sent;
                // Stopping needs the grace period from the spec that the instance was created from.
                // If that spec is no longer known, fall back to the service's previous spec, or to
                // its current spec if it has no previous one.
                let kept = || {
                    let service =
                        &self.cluster.services.get(&row.service).filter(|known| known.row.id == row.service_id)?.row;
                    service.previous.as_deref().unwrap_or(&service.spec).template.container.stop_grace_ms
                };
                let grace_ms = own.grace_ms.or_else(kept).unwrap_or(STOP_GRACE_MS);
                // A container that an earlier process has only created would never report an end.
                if own.start_sent {
                    self.actions.push_back(Action::Stop { id: id.to_owned(), grace_ms });
                } else {
                    self.container_seen(id, Observed::Ended { code: None, message: String::new() });
                }
            }
            Phase::Reserved | Phase::Preparing | Phase::Starting if !own.start_sent && listed && !unreadable => {
                let Some(known) = known.filter(|known| known.service.revision == row.revision) else {
                    self.stop(id, "its service was changed before it started");
                    return;
                };
                if self.startup.waits_for_table(&self.cluster, &known) {
                    match row.created_ms + SLOW_START_MS {
                        at if at > now => self.duties.wake_own(at),
                        _ => self.start_waits(id, TABLE_WAIT),
                    }
                    return;
                }
                if row.message.ends_with(TABLE_WAIT) {
                    row.message.clear();
                    self.put(row.clone());
                }
                self.succeed_lease_holder(&mut row, &known);
                if row.succession.is_some() {
                    return self.drive_successor(row, &known);
                }
                if !self.may_start_run(&known, &row) || !self.may_start_in_class(&known, &row) {
                    return;
                }
                if !self.is_home_confirmed(&known, &row) {
                    return;
                }
                let own = self.duties.own.entry(id.to_owned()).or_default();
                (own.start_sent, own.claimed) = (true, true);
                self.actions.push_back(Action::Start(Box::new(row), Box::new(known.service.clone())));
            }
            _ => {}
        }
    }

    /// Returns the reason why a local instance should be stopped, or `None` if it should keep
    /// running.
    fn superfluous(&mut self, row: &InstanceRow) -> Option<String> {
        let now = self.now;
        if self.is_unreadable(&row.service) {
            return None;
        }
        let table = self.cluster.services.get(&row.service).filter(|known| known.row.id == row.service_id).cloned();
        let Some(known) = table else {
            let newer = self.cluster.services.contains_key(&row.service);
            let own = self.duties.own.entry(row.id.clone()).or_default();
            let since = *own.orphan_since.get_or_insert(now);
            // The instance's service is not in the replicated table. It may be new and still in
            // transit, so wait before stopping the instance. Do not wait if the table has a service
            // with the same name but another id: the instance's service was then removed and
            // recreated.
            let wait = if own.reserved_with.is_some() && !newer { ORPHAN_MS } else { 0 };
            if now >= since + wait {
                return Some("its service was removed".to_owned());
            }
            self.duties.wake_own(since + wait);
            return None;
        };
        let own = self.duties.own.entry(row.id.clone()).or_default();
        // A request to run an instance can arrive before the update of the service that caused it.
        // Wait for the update, because the older spec would declare the instance unwanted.
        let is_early = known.row.generation < row.generation || super::scale::may_precede_scale(&known, row);
        if own.reserved_with.is_some() && is_early {
            let until = *own.orphan_since.get_or_insert(now) + ORPHAN_MS;
            if now < until {
                self.duties.wake_own(until);
                return None;
            }
        }
        own.orphan_since = None;
        own.reserved_with = None;
        if let Some(reason) = self.outvoted(&known) {
            return Some(reason);
        }
        if let (Slot::Run(id), Some(_)) = (&row.slot, &known.service.spec.schedule) {
            // A run keeps its template when the job changes.
            let others = self.others(row, &known);
            let reason = self.run_is_over(&known, *id).or_else(|| self.away(&known, row));
            return reason
                .or_else(|| self.duties.leaving(&self.cluster, row, &known, false))
                .or_else(|| self.duplicate(row, &others));
        }
        let wanted = match (&row.slot, known.service.spec.replicas()) {
            (Slot::Number(number), Some(replicas)) => *number < replicas,
            (Slot::Node(node), None) => *node == self.me,
            _ => false,
        };
        if !wanted && !self.covers_for_update(row, &known) {
            return Some(super::SCALED_DOWN.to_owned());
        }
        if self.blocks_new_class(&known, row) {
            return Some("its partition class has changed".to_owned());
        }
        let is_outdated = row.revision != known.service.revision && row.generation <= known.row.generation;
        if is_outdated && known.service.spec.mode.is_job() {
            return Some("the job was started again".to_owned());
        }
        if let Some(reason) = self.away(&known, row).or_else(|| self.yields_to_standby(&known, row)) {
            let task = row.slot.task_name(&row.service);
            self.note("volume", &row.service, format!("{task} stops on this node, and its data here stays: {reason}"));
            return Some(reason);
        }
        let others = self.others(row, &known);
        if let Some(trial) = known.row.open_trial() {
            return self.superfluous_in_trial(row, &known, trial, others);
        }
        if Self::is_aborted(&known, row) && row.revision != known.service.revision {
            return Some("its update was abandoned".to_owned());
        }
        let replaced = self.is_replaced(&known, &others) && !self.is_switching(&known);
        if replaced && self.assignment_of(row).map_or(row.rebalancing, |own| own.rebalancing) {
            return Some(super::rebalance::MOVED.to_owned());
        }
        if row.revision != known.service.revision && replaced {
            return Some("replaced by an update".to_owned());
        }
        if succession::is_redundant(row, &others) {
            return Some("its slot has another instance".to_owned());
        }
        if is_outdated && !row.works() && others.iter().any(|other| other.works() && other.generation < row.generation)
        {
            return Some("its update was abandoned".to_owned());
        }
        // Updates that never finish must not pile up instances beyond every quota.
        let rank = |own: &InstanceRow| (!own.works(), own.generation);
        let better = others.iter().filter(|other| other.revision != known.service.revision && rank(other) < rank(row));
        if is_outdated && better.count() >= OUTDATED_MAX {
            return Some("its update was abandoned".to_owned());
        }
        self.duties.leaving(&self.cluster, row, &known, replaced).or_else(|| self.duplicate(row, &others))
    }

    /// Returns true if a replacement is ready: one of `others` runs the service's current revision
    /// and has been healthy for long enough.
    fn is_replaced(&mut self, known: &Known, others: &[InstanceRow]) -> bool {
        self.has_stable_successor(known, others.iter().filter(|other| other.revision == known.service.revision))
    }

    /// Returns true if one of `successors` has been healthy for long enough.
    pub(super) fn has_stable_successor<'a>(
        &mut self,
        known: &Known,
        successors: impl Iterator<Item = &'a InstanceRow>,
    ) -> bool {
        let rollout = self.cluster.rollouts.get(&known.row.spec.name).filter(|row| row.service_id == known.row.id);
        let settle_ms = rollout::settle_ms(&known.service, rollout::config(&known.service, rollout));
        let works = successors.filter(|other| other.works());
        let Some(at) = works.filter_map(|other| self.stable_at(other, settle_ms)).min() else { return false };
        if at > self.now {
            self.duties.wake_own(at);
        }
        at <= self.now
    }

    pub(super) fn duplicate(&mut self, row: &InstanceRow, others: &[InstanceRow]) -> Option<String> {
        let now = self.now;
        let beaten = others.iter().any(|other| other.revision == row.revision && other.works() && other.beats(row));
        let own = self.duties.own.entry(row.id.clone()).or_default();
        if !beaten {
            own.beaten_since = None;
            return None;
        }
        let since = *own.beaten_since.get_or_insert(now);
        if now >= since + DUPLICATE_GRACE_MS {
            let task = row.slot.task_name(&row.service);
            self.note("duplicate", &row.service, format!("{task} runs twice: the one on this node stops"));
            return Some("another instance of its slot works".to_owned());
        }
        self.duties.wake_own(since + DUPLICATE_GRACE_MS);
        None
    }

    /// Marks an instance as stopping, which removes it from the routes, and schedules its stop
    /// signal.
    pub(super) fn stop(&mut self, id: &str, reason: &str) {
        let Some(mut row) = self.instance(id).cloned() else { return };
        if row.phase.ended() || row.phase == Phase::Stopping {
            return;
        }
        // Delay the stop signal for a healthy instance, so that other nodes can stop sending it
        // traffic first. This applies even without a published port, because clients can find the
        // instance by DNS.
        let routed = row.works() && !self.hands_over_alone(&row);
        // A task may have finished while this process was frozen. The delay lets that exit count.
        let is_delayed = routed || (row.phase == Phase::Running && self.is_wanted_task(&row));
        let own = self.duties.own.entry(id.to_owned()).or_default();
        own.stop_at = Some(if is_delayed { self.cluster.now + ROUTES_MS } else { self.cluster.now });
        row.phase = Phase::Stopping;
        row.message = reason.to_owned();
        self.put(row);
    }

    /// Deletes the records and containers of exited instances that are no longer kept as history.
    fn prune(&mut self, mine: &[String]) {
        let mut kept: BTreeMap<(&str, Slot), usize> = BTreeMap::new();
        let mut drop: BTreeSet<String> = BTreeSet::new();
        for id in mine.iter().rev() {
            let Some(row) = self.instance(id).filter(|row| row.phase.ended()) else { continue };
            let known = self.cluster.services.get(&row.service).filter(|known| known.row.id == row.service_id);
            let is_obsolete = match (&row.slot, known.map(|known| known.service.spec.replicas())) {
                (Slot::Number(number), Some(Some(replicas))) => *number >= replicas,
                (Slot::Run(run), Some(_)) => self.is_run_forgotten(&row.service, *run),
                (_, None) => !self.is_unreadable(&row.service),
                _ => false,
            };
            let count = kept.entry((&row.service_id, row.slot.clone())).or_default();
            *count += 1;
            // Keep the record of a job's completed task even if it exceeds the history limit.
            // Without the record, the task could be run again.
            let is_result = row.phase == Phase::Complete && self.is_current_task(row);
            if is_obsolete || (*count > HISTORY_MAX && !is_result) {
                drop.insert(id.clone());
            }
        }
        for id in drop {
            self.actions.push_back(Action::Remove(id.clone()));
            self.actions.push_back(Action::DropInstance(id.clone()));
            self.instance_gone(&id);
        }
    }

    pub(super) fn put_if_changed(&mut self, row: InstanceRow) {
        if self.instance(&row.id) != Some(&row) {
            self.put(row);
        }
    }

    fn put(&mut self, mut row: InstanceRow) {
        if self.instance(&row.id).is_none_or(|before| before.phase != row.phase) {
            row.changed_ms = self.now;
        }
        row.message.truncate(row.message.floor_char_boundary(MESSAGE_BYTES_MAX));
        if self.is_worker(&self.me) && encoded_bytes(&row) > WORKER_ROW_BYTES_MAX {
            for text in [&mut row.message].into_iter().chain(&mut row.last_log).chain(&mut row.unready) {
                text.truncate(text.floor_char_boundary(SHORT_TEXT_BYTES));
            }
        }
        self.index(row.clone());
        self.actions.push_back(Action::PutInstance(Box::new(row)));
    }
}

fn encoded_bytes(row: &InstanceRow) -> usize {
    serde_json::to_vec(row).expect("the value serializes to JSON").len()
}

/// Advances an instance to `phase`, unless it is already in a later phase.
fn advance(row: &mut InstanceRow, phase: Phase) {
    row.phase = row.phase.max(phase);
}
