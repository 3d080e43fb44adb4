//! Explains why a service does not run as requested.
//!
//! Each distinct cause is reported once, with a count and whether a retry can help. Causes that no
//! longer apply are omitted.

use super::slots::BLANK_MAX;
use super::{Cluster, Core, Duties, HISTORY_MAX, Known};
use crate::condition::{LAST_LOG, one_line};
use crate::health::{FORGET_AFTER_MS, Next, after_end};
use crate::place::{Used, allowed, check_resources, eligible, lacks_network};
use crate::reconcile::NodeEffect;
use access::Message;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{FailureKind, InstanceRow, Ms, Node, NodeLiveness, Phase, Port, PortMode, ServiceRow, Slot};
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fmt;

/// Maximum length of the log line in the row of a failed instance.
const LOG_CHARS_MAX: usize = 200;
/// Words that mark the line in which a program says why it ends.
const ERROR_WORDS: [&str; 5] = ["fatal", "panic", "error", "exception", "emerg"];
/// A replica is in a crash loop once its restart delay has grown to this. The delay doubles, so the
/// replica has then crashed for about as long.
const LOOP_DELAY_MS: Ms = 30_000;
/// The least number of crashes in a loop, for a restart delay that begins long or never grows.
const LOOP_CRASHES_MIN: u32 = 3;
/// The crash of an instance that has run this long is no part of a loop.
const LOOP_RUN_MS: Ms = 60_000;
/// Crashes are no loop for this long after a start in the stack, because a program may exit until
/// its database is up.
const LOOP_GRACE_MS: Ms = 20_000;

/// A reason why a service does not run as requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Cause {
    /// A description without ids, so that instances with the same cause have the same text.
    pub text: String,
    /// Number of replicas that could not be scheduled, or of instances that exited, for this
    /// reason.
    pub count: usize,
    /// Name of the node on which the latest failure happened. Absent if the problem is that no node
    /// can run the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Milliseconds since the latest failure. 0 if the problem is that no node can run the service.
    pub age_ms: Ms,
    /// True if the problem is permanent, so retrying cannot fix it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hopeless: bool,
    /// True if a replica keeps crashing. It is still restarted, but waiting for it has no use.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub crash_loop: bool,
    /// The last line that the container of the latest failure printed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_log: Option<String>,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.node {
            Some(node) if self.count > 1 => write!(f, "failed {} times, the last on {node}: ", self.count)?,
            Some(node) => write!(f, "failed on {node}: ")?,
            None => {}
        }
        f.write_str(&self.text)?;
        self.last_log.iter().try_for_each(|line| write!(f, "{LAST_LOG}{line}"))
    }
}

impl Cluster {
    /// Returns a message for each published port of this service that an older service also
    /// publishes. The older service gets the traffic. Such a clash arises if the services were
    /// created concurrently or during a network partition.
    #[must_use]
    pub fn lost_ports(&self, row: &ServiceRow) -> Vec<Message> {
        let is_older = |other: &&ServiceRow| (other.created_ms, &other.spec.name) < (row.created_ms, &row.spec.name);
        let mut lost = Vec::new();
        for port in row.spec.ports.iter().filter(|port| port.mode == PortMode::Ingress) {
            let same = |other: &&Port| other.mode == PortMode::Ingress && other.on_host().overlaps(&port.on_host());
            let is_rival =
                |other: &&ServiceRow| other.id != row.id && !self.is_former_port(&other.spec.name, port.published);
            let mut older = self.publishers(port.published).filter(is_rival).filter(is_older);
            if let Some(other) = older.find(|other| other.spec.ports.iter().any(|port| same(&port))) {
                let holder = Message::object("service", &other.spec.name);
                lost.push(Message::from(format!("port {} is taken by ", port.on_host())).and(holder));
            }
        }
        lost
    }

    /// Returns true if the exit of `last` shows a crash loop. Only the instances that `counts`
    /// accepts are evidence. A spec with its own limit of attempts or of time has no loop.
    fn keeps_crashing(&self, known: &Known, last: &InstanceRow, counts: impl Fn(&InstanceRow) -> bool) -> bool {
        let spec = &known.service.spec;
        let policy = spec.restart_policy();
        let Next::After { wait_ms, attempt } = after_end(&policy, last) else { return false };
        if policy.max_attempts != 0 || spec.update_deadline_ms.is_some() || last.exit_code.is_none() {
            return false;
        }
        if wait_ms >= LOOP_DELAY_MS && attempt >= LOOP_CRASHES_MIN {
            return counts(last);
        }
        // The delay never grows if it is zero, or if the program runs for a while each time.
        let is_crash = |row: &InstanceRow| {
            row.phase == Phase::Failed
                && row.exit_code.is_some()
                && row.ran_ms < LOOP_RUN_MS
                && matches!(after_end(&policy, row), Next::After { wait_ms, .. } if wait_ms <= policy.delay_ms)
                && counts(row)
        };
        let alike =
            self.instances_of(&known.row.id).filter(|row| row.slot == last.slot && row.revision == last.revision);
        is_crash(last) && alike.filter(|row| is_crash(row)).count() >= LOOP_CRASHES_MIN as usize
    }

    /// Returns the last time at which the service or its stack changed, another service of the
    /// stack started an instance, or a job of the stack ran. Retries do not count.
    fn last_start_around(&self, known: &Known, now: Ms) -> Ms {
        let mut last_ms = known.row.updated_ms;
        let Some(stack) = known.row.spec.stack() else { return last_ms };
        last_ms = last_ms.max(self.stacks.get(stack).map_or(0, |row| row.current.created_ms));
        for other in self.services.values() {
            let spec = &other.row.spec;
            if spec.stack() != Some(stack) || spec.schedule.is_some() || other.row.id == known.row.id {
                continue;
            }
            for row in self.instances_of(&other.row.id).filter(|row| row.attempt == 0) {
                let is_under_way = row.phase < Phase::Running || (spec.mode.is_job() && row.phase == Phase::Running);
                last_ms = last_ms.max(if is_under_way { now } else { row.changed_ms });
            }
        }
        last_ms
    }

    /// Returns the instance that exited most recently in this replica slot, considering only the
    /// service's current revision.
    pub(super) fn last_end(&self, known: &Known, slot: &Slot) -> Option<&InstanceRow> {
        let ended =
            |row: &&InstanceRow| row.slot == *slot && row.revision == known.service.revision && row.phase.ended();
        self.instances_of(&known.row.id)
            .filter(ended)
            .max_by_key(|row| (self.ended_seen.get(&row.id).copied(), row.id.clone()))
    }

    /// Returns whether any node could run this replica in principle, that is, if the node were
    /// reachable and ran nothing else.
    pub(super) fn can_ever_fit(&self, known: &Known, slot: &Slot) -> bool {
        let unused = Used::default();
        let fits = |node: &Node| {
            // `facts.v` is 0 if the node has not yet published its description, which includes its
            // capacity. Assume that the replica fits on such a node.
            node.facts.v == 0
                || (allowed(&known.service, node).is_ok()
                    && lacks_network(&known.service.spec.template.container.networks, node).is_none()
                    && check_resources(&known.service, &known.row.id, node, &unused).is_ok())
        };
        let is_choice = |node: &&Node| match slot {
            Slot::Number(_) | Slot::Run(_) => node.liveness != NodeLiveness::Left,
            Slot::Node(id) => node.id == *id,
        };
        self.nodes().filter(is_choice).any(fits)
    }
}

impl Duties {
    /// Keeps the last line of a local container's output until its exit is reported.
    pub(super) fn last_log_read(&mut self, id: &str, line: &str) {
        if let Some(own) = self.own.get_mut(id) {
            own.last_log = Some(one_line(line.trim(), LOG_CHARS_MAX));
        }
    }
}

impl Core {
    /// Cuts the arguments out of an error that readers will see. The runtime quotes a program that
    /// it cannot find, which is the whole command line if that was given as one word.
    pub(super) fn without_arguments(&self, row: &InstanceRow, mut message: String) -> String {
        let reserved = self.duties.known_for(&self.cluster, row);
        let known = self.services.get(&row.service).into_iter().chain(&reserved);
        for container in known.flat_map(|known| known.row.specs()).map(|spec| &spec.template.container) {
            for word in container.entrypoint.iter().flatten().take(1).chain(container.args.first()) {
                if let Some((program, _)) = word.split_once(char::is_whitespace) {
                    let short = format!("{program} …");
                    message = message.replace(&format!("{word:?}"), &format!("{short:?}")).replace(word, &short);
                }
            }
        }
        message
    }

    /// Returns the reasons why a service does not run as requested. If a replica cannot be
    /// scheduled on any node, that reason comes first. Instance failures follow, newest first.
    #[must_use]
    pub fn causes(&self, name: &str, now: Ms) -> Vec<Cause> {
        let Some(known) = self.services.get(name) else { return Vec::new() };
        let finished = self.finished(name);
        let slots: Vec<Slot> = self.examined_slots(known).into_iter().filter(|slot| !finished.contains(slot)).collect();
        let unplaced = self.no_fit(name).map(|text| {
            let is_current = |row: &InstanceRow| row.revision == known.service.revision && !row.phase.ended();
            let runs = |slot: &Slot| self.instances_of(&known.row.id).any(|row| row.slot == *slot && is_current(row));
            let open = self.open_slots(known);
            let empty: Vec<&Slot> = open.iter().filter(|slot| !finished.contains(slot) && !runs(slot)).collect();
            let total = if open.len() < BLANK_MAX { 0 } else { self.replicas_at_once(&known.service) };
            let unexamined = usize::try_from(total).unwrap_or_default().saturating_sub(open.len());
            let hopeless = empty.iter().any(|slot| !self.can_ever_fit(known, slot));
            Cause {
                text,
                count: (empty.len() + unexamined).max(1),
                node: None,
                age_ms: 0,
                hopeless,
                crash_loop: false,
                last_log: None,
            }
        });
        let mut failures: BTreeMap<String, Cause> = BTreeMap::new();
        let grace_until = LazyCell::new(|| self.last_start_around(known, now).saturating_add(LOOP_GRACE_MS));
        for last in slots.iter().filter_map(|slot| self.last_end(known, slot)) {
            if !matches!(last.phase, Phase::Failed | Phase::Complete) || self.is_overcome(known, last, now) {
                continue;
            }
            let text = reason(last);
            let alike =
                |row: &&InstanceRow| row.slot == last.slot && row.revision == last.revision && reason(row) == text;
            let count = self.instances_of(&known.row.id).filter(|row| row.phase.ended()).filter(alike).count();
            // A node keeps only its last instances, but each has the number of failures before it.
            let count = if count < HISTORY_MAX { count } else { count.max(last.attempt as usize + 1) };
            let age_ms = now.saturating_sub(last.changed_ms);
            let node = self.nodes.get(&last.node).map_or(last.node.as_str(), Node::name).to_owned();
            let hopeless = self.is_hopeless(known, last);
            let first =
                Cause { text: text.clone(), count: 0, node: None, age_ms, hopeless, crash_loop: false, last_log: None };
            let cause = failures.entry(text).or_insert(first);
            cause.count += count;
            cause.hopeless |= hopeless;
            cause.crash_loop |= self.keeps_crashing(known, last, |row| row.created_ms >= *grace_until);
            if cause.node.is_none() || age_ms < cause.age_ms {
                (cause.node, cause.age_ms) = (Some(node), age_ms);
                cause.last_log.clone_from(&last.last_log);
            }
        }
        let mut failures: Vec<Cause> = failures.into_values().collect();
        failures.sort_by_key(|cause| cause.age_ms);
        unplaced.into_iter().chain(failures).collect()
    }

    /// Returns true if the failed instance `ended` has been replaced by a healthy one. If the
    /// replacement is a retry after failures, it must have been healthy for at least
    /// [`FORGET_AFTER_MS`].
    fn is_overcome(&self, known: &Known, ended: &InstanceRow, now: Ms) -> bool {
        // A node that has just started sees old instances for the first time, so it believes their
        // rows. Otherwise each failure of the past would be a problem again.
        let began = |row: &InstanceRow, seen: Ms| {
            let is_early = self.startup.settled_since().is_none_or(|at| seen <= at + FORGET_AFTER_MS);
            if is_early { seen.min(row.changed_ms) } else { seen }
        };
        let works = |row: &InstanceRow| {
            row.slot == ended.slot
                && row.revision == known.service.revision
                && self.standing_of(&known.service, row) != NodeEffect::Lost
                && self
                    .works_since
                    .get(&row.id)
                    .is_some_and(|seen| row.attempt == 0 || now >= began(row, *seen).saturating_add(FORGET_AFTER_MS))
        };
        self.instances_of(&known.row.id).any(works)
    }

    /// Returns whether the failure of the instance `ended` is permanent: a retry would fail in the
    /// same way, or the restart policy allows no retry.
    fn is_hopeless(&self, known: &Known, ended: &InstanceRow) -> bool {
        match ended.failure {
            Some(FailureKind::MissingImage | FailureKind::MissingProgram) => true,
            // If the registry rejected the login, a retry is hopeless only when this has happened
            // on every eligible node. Each node has its own credentials, and once any node has
            // pulled the image, the others can fetch it from that node.
            Some(FailureKind::RefusedLogin) => {
                let refused = |node: &Node| {
                    self.instances_of(&known.row.id)
                        .filter(|row| row.revision == known.service.revision && row.node == node.id)
                        .any(|row| row.failure == Some(FailureKind::RefusedLogin))
                };
                self.nodes().filter(|node| eligible(&known.service, node).is_ok()).all(refused)
            }
            Some(FailureKind::MissingSource) => self.lacks_source_everywhere(known, &ended.slot),
            Some(FailureKind::RefusedByPolicy | FailureKind::Other) | None => {
                ended.phase == Phase::Failed && after_end(&known.service.spec.restart_policy(), ended) == Next::Never
            }
        }
    }
}

/// Returns the last of a program's `lines` that is not blank. An error before that line is put in
/// front of it, because many programs log their shutdown after its cause.
#[must_use]
pub fn log_excerpt(lines: &[String]) -> Option<String> {
    let is_error = |line: &&str| ERROR_WORDS.iter().any(|word| line.to_lowercase().contains(word));
    let mut newest_first = lines.iter().rev().map(|line| line.trim()).filter(|line| !line.is_empty());
    let last = newest_first.next()?;
    let error = newest_first.find(is_error).filter(|_| !is_error(&last));
    Some(error.map_or_else(|| last.to_owned(), |error| format!("{error} … {last}")))
}

/// Returns the reason why an instance ended. The instance id and the container id in the text are
/// replaced by `ID`, so that equal reasons from different instances can be grouped.
pub(super) fn reason(row: &InstanceRow) -> String {
    let code = row.exit_code.unwrap_or_default();
    let text = match (row.phase, row.message.is_empty(), row.failure) {
        (Phase::Complete, ..) => {
            return "exit code 0, restarting (for a one-off task use --restart-condition none)".to_owned();
        }
        (_, true, Some(FailureKind::MissingProgram)) => {
            format!("exit code {code}: a program is missing or not executable")
        }
        (_, true, _) => format!("exit code {code}"),
        (_, false, _) => row.message.clone(),
    };
    let ids = [Some(row.id.as_str()), row.container.as_deref()];
    ids.into_iter().flatten().fold(text, |text, id| text.replace(id, "ID"))
}
