//! Services with each partition class, and the promises of `docs/reference/partitions.md`.

use super::{Failure, Operator};
use crate::machine::Container;
use crate::mesh::IMAGE;
use crate::plan::{Action, Feature, Step};
use kernel::sync::locked;
use std::time::Duration;

/// A service without a volume, which is `single` at first.
pub(super) const LONE: &str = "extra-lone";
const HELD: &str = "extra-held";
const QUORATE: &str = "extra-quorate";
/// The flags that make a service `single`.
pub(super) const SINGLE: &str = "--partition single --lease 15s";
pub(super) const FENCING_TOKEN: &str = "SHOAL_FENCING_TOKEN";
const HOLD_FOR: Duration = Duration::from_secs(30);
/// The time after which a node knows that it is cut off.
const NOTICED_WITHIN: Duration = Duration::from_secs(6);
/// The time in which an update must pass a lease on. It is shorter than the lease.
const HANDOVER_WITHIN: Duration = Duration::from_secs(5);
/// The longest restart of a node process that must not cost a lease, in seconds.
const SHORT_RESTART_S: u64 = 2;

impl Operator {
    pub(super) fn create_classes(&self) -> Result<(), Failure> {
        let all = [
            format!("{LONE} {SINGLE}"),
            format!("{HELD} --replicas 3 --partition hold --hold-for {HOLD_FOR:?}"),
            format!("{QUORATE} --replicas 3 --partition majority --stop-after 15s"),
        ];
        let mut wanted = all.iter().filter(|_| self.setup.has(Feature::Classes));
        wanted.try_for_each(|flags| self.must(&format!("service create --detach --name {flags} {IMAGE}")).map(drop))
    }

    /// Returns these services, each with the numbers of replicas that it may have.
    pub(super) fn class_counts(&self) -> Vec<(&'static str, Vec<usize>)> {
        let all = [(LONE, self.promises.counts(LONE)), (HELD, vec![3]), (QUORATE, vec![3])];
        all.into_iter().filter(|_| self.setup.has(Feature::Classes)).collect()
    }

    /// Returns the time at which `host` was cut off from more than half of the voters, if it is.
    fn in_minority_since(&self, host: usize) -> Option<Duration> {
        let members = self.setup.members();
        let (side, since) = self.cut_off.as_ref()?;
        let inside = (0..members).filter(|member| side.contains(member) == side.contains(&host)).count();
        let may_lose_voter = self.actions.iter().any(|(action, _)| matches!(action, Action::Leave | Action::Replace));
        (2 * inside <= members && !may_lose_voter).then_some(*since)
    }

    /// Checks a container that has just started on `host`, after the `earlier` ones of its service.
    pub(super) fn check_class(
        &self,
        host: usize,
        new: &Container,
        earlier: &[(usize, Container)],
    ) -> Result<(), Failure> {
        let mut others = self.mesh.running(&new.service);
        let has_ended_since = |it: &Container| locked(&self.mesh.records).ends.get(&it.instance) > Some(&new.started);
        others.extend(earlier.iter().filter(|(_, other)| has_ended_since(other)).cloned());
        others.retain(|(_, other)| other.instance != new.instance && other.started <= new.started);
        let has_twin = others.iter().any(|(_, other)| other.slot == new.slot);
        let token = |it: &Container| it.values.get(FENCING_TOKEN)?.parse::<u64>().ok();
        let only_silences = |(action, _): &(Action, usize)| {
            matches!(action, Action::Cut { to_all: true, .. } | Action::Split | Action::KilledNode | Action::Pause)
        };
        // A rebalance may move a replica between hosts that reach each other.
        let is_silenced = |host: usize| {
            self.actions.iter().any(|(_, own)| *own == host)
                || self.cut_off.iter().any(|(side, _)| side.contains(&host))
        };
        let is_apart = |other: usize| is_silenced(other) != is_silenced(host);
        let has_silent_twin = others.iter().any(|(own, other)| other.slot == new.slot && is_apart(*own));
        let must_hold = self.actions.iter().all(only_silences) && new.started < self.promises.step_began + HOLD_FOR;
        let is_too_late = |since| has_twin && new.started > since || new.started > since + NOTICED_WITHIN;
        // An unreachable instance has not heard that its service is no longer `single`.
        let has_fault = self.actions.iter().any(|(action, _)| action.is_fault() || action.stops_node());
        let excludes = |other: &Container| new.lease.is_some() || other.lease.is_some() && !has_fault;
        if let Some((other, _)) = others.iter().find(|(_, other)| excludes(other)) {
            Err(format!("single runs twice: it also runs on {}", self.mesh.hosts[*other].name))
        } else if new.lease.is_some() && token(new) <= earlier.iter().filter_map(|(_, other)| token(other)).max() {
            Err(format!("token repeated: the fencing token {:?} is not the highest so far", token(new)))
        } else if new.service == HELD && has_silent_twin && must_hold {
            Err("hold ignored: an unreachable replica is replaced early".to_owned())
        } else if new.service == QUORATE && self.in_minority_since(host).is_some_and(is_too_late) {
            Err("minority acts: a smaller side starts a replica".to_owned())
        } else {
            Ok(())
        }
    }

    pub(super) fn check_minority_stopped(&self) -> Result<(), Failure> {
        match self.ready(QUORATE).find(|host| self.in_minority_since(*host).is_some()) {
            Some(host) => Err(format!("minority acts: {} ignores `stop_after`", self.mesh.hosts[host].name)),
            None => Ok(()),
        }
    }

    /// Checks that neither a short restart nor an update has waited for a lease to run out.
    pub(super) fn check_lease_kept(&self, step: &Step) -> Result<(), Failure> {
        let began = self.promises.step_began;
        let is_new = |it: &Container| it.service == LONE && it.lease.is_some() && it.started > began;
        let new = locked(&self.mesh.records).starts.iter().map(|(_, it)| it).find(|it| is_new(it)).map(|it| it.started);
        match (&self.actions[..], new) {
            ([(Action::KilledNode, _)], Some(_)) if step.hold_s <= SHORT_RESTART_S => {
                Err(format!("lease lost: a short restart has replaced {LONE}"))
            }
            ([(Action::Handover, _)], Some(at)) if at > began + HANDOVER_WITHIN => {
                Err(format!("lease lost: the successor of {LONE} has started after {:.1?}", at - began))
            }
            _ => Ok(()),
        }
    }
}
