//! Injects the faults, and repairs them.

use super::checks::FOLLOW_WITHIN;
use super::{CONVERGE_WITHIN, DATABASE, Failure, Operator, POLL_EVERY, Running};
use crate::machine::Records;
use crate::mesh::Host;
use crate::os::{self, DiskFault};
use crate::plan::{Action, Feature, MISTAKE};
use kernel::sync::locked;
use kernel::time::since_boot;
use p2p::mesh::Intent;
use scheduler::condition::Kind;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

/// The time after the repair in which all nodes get all rows.
const SPREAD_WITHIN: Duration = Duration::from_secs(8);
const DOWN_AFTER: Duration = Duration::from_secs(6);
/// Paths below a host's data folder.
const TABLE: &str = "mesh/table.redb";
const VOLUMES: &str = "volumes";
pub(super) const COPIES: &str = "volumes/.mirrors";
const UNMOUNTED: &str = "unmounted";
const MOUNT_RECORD: &str = "volume-identities/.mount";

fn shows(host: &Host, kind: Kind) -> bool {
    host.conditions().is_ok_and(|all| all.iter().any(|condition| condition.kind == kind))
}

impl Operator {
    /// Returns the reason why the action must be left out, if there is one.
    pub(super) fn obstacle(&self, action: Action, host: usize) -> Option<String> {
        if let Some(lack) = action.lacks(&self.setup) {
            return Some(format!("it needs {lack}"));
        }
        if let Some((other, _)) = self.actions.iter().find(|(own, _)| own.excludes(action)) {
            return Some(format!("it cannot share a step with {other}"));
        }
        let nodes = self.setup.members();
        // An earlier action may have brought the data here, or taken the standby away.
        let is_first = self.actions.is_empty();
        let is_home = self.mesh.running(DATABASE).iter().any(|(home, _)| *home == host);
        let has_copy = !self.setup.has(Feature::Database) || is_first && (!is_home || self.setup.has(Feature::Standby));
        // Only the running learner notices the old disk image of an only voter.
        let has_image = action == Action::OldImage || self.actions.iter().any(|(own, _)| *own == Action::OldImage);
        let is_safe = match action {
            _ if has_image && nodes == 2 && !is_first => false,
            Action::Leave | Action::OldImage => has_copy && (nodes > 2 || !is_home),
            Action::LostCopies => is_first,
            Action::Clone if host >= nodes => return Some("its host is a worker".to_owned()),
            Action::Make(mistake) if !is_home && mistake.make.contains("HOST") => {
                return Some("it needs the database's host".to_owned());
            }
            Action::Replace => is_first && !is_home,
            _ => true,
        };
        (!is_safe).then(|| "it could destroy the only copy of something".to_owned())
    }

    pub(super) fn inject(&mut self, fault: Action, host: usize) -> Result<(), Failure> {
        let nodes = self.setup.nodes;
        let next = (host + 1) % nodes;
        let text = match fault {
            Action::PowerCutAtWrite => {
                let count = 1 + os::history() % 40;
                os::power_off_at_write(host, Some(count));
                format!("will lose power at its write {count} from now")
            }
            Action::PowerCutOfAll => {
                (0..nodes).for_each(os::power_off);
                self.mesh.hosts[host].start(Intent::Resume);
                "boots alone, after all hosts have lost power".to_owned()
            }
            Action::Reset => self.reboot(host, "", |_| Ok(())),
            Action::OldImage => {
                os::power_off(host);
                self.mesh.hosts[host].restore_disk();
                "loses power, and gets the disk that it had after the set-up".to_owned()
            }
            Action::MissingVolumes => self.reboot(host, " without its volumes", |data| {
                // The model has no mounts, so it writes the record that such a host would have.
                fs::create_dir_all(data.join(MOUNT_RECORD).with_file_name(""))?;
                fs::write(data.join(MOUNT_RECORD), data.join(VOLUMES).as_os_str().as_encoded_bytes())?;
                fs::create_dir_all(data.join(VOLUMES))?;
                if data.join(UNMOUNTED).exists() {
                    Ok(())
                } else {
                    fs::rename(data.join(VOLUMES), data.join(UNMOUNTED))
                }
            }),
            Action::LostCopies => {
                let _ = os::outside(|| fs::remove_dir_all(self.mesh.hosts[host].machine.roots.data.join(COPIES)));
                "loses its standby copies".to_owned()
            }
            Action::DamagedTable => {
                self.reboot(host, " with an unreadable table", |data| fs::write(data.join(TABLE), "no table"))
            }
            Action::FlippedBit => self.reboot(host, " with changed bits in its table's file", |data| {
                let mut bytes = fs::read(data.join(TABLE))?;
                for at in 0..bytes.len() {
                    bytes[at] ^= u8::from(bytes[at..].starts_with(b"RELEASE"));
                }
                fs::write(data.join(TABLE), bytes)
            }),
            Action::Replace => {
                self.mesh.hosts[host].replace();
                // A node that still counts as alive is not evicted without its drain.
                self.watch(DOWN_AFTER)?;
                self.must(&format!("node rm --force --yes {}", self.mesh.hosts[host].name))?;
                let intent = self.invitation(host)?;
                self.mesh.hosts[host].start(intent);
                "was evicted, and joins as an empty host".to_owned()
            }
            Action::Clone => {
                self.run_clone(host)?;
                "has had a clone, which is switched off".to_owned()
            }
            Action::RecoverTwice => {
                self.must("kv put --consistent probe 0")?;
                self.watch(FOLLOW_WITHIN)?;
                (0..nodes).for_each(|from| (0..nodes).for_each(|to| os::set_link(from, to, from == to)));
                self.watch(SPREAD_WITHIN)?;
                (0..2).for_each(|side| self.launch(None, side, 0, "lock recover --yes"));
                self.watch(FOLLOW_WITHIN)?;
                "and all others reach nobody".to_owned()
            }
            Action::RegistryOutage => {
                self.mesh.outside.set_outage(true);
                "and the others lose the registry".to_owned()
            }
            Action::KilledNode => {
                self.mesh.hosts[host].kill_node();
                "loses its node to SIGKILL".to_owned()
            }
            Action::KilledReplicas => {
                self.mesh.hosts[host].machine.kill_replicas();
                "loses its replicas to SIGKILL".to_owned()
            }
            Action::Pause => {
                os::pause(host, true);
                "is paused".to_owned()
            }
            Action::Disk(fault) => {
                os::set_disk(host, Some(fault));
                format!("gets a disk that is {fault:?}")
            }
            Action::Cut { to_all, outgoing, incoming } => {
                for other in (0..nodes).filter(|other| *other != host && (to_all || *other == next)) {
                    let directions = [(outgoing, host, other), (incoming, other, host)];
                    directions.into_iter().filter(|it| it.0).for_each(|(_, from, to)| os::set_link(from, to, false));
                }
                if to_all && outgoing && incoming {
                    self.cut_off.get_or_insert_with(|| (vec![host], since_boot()));
                }
                let directions = [(outgoing, "to"), (incoming, "from")].into_iter().filter(|it| it.0).map(|it| it.1);
                let others = if to_all { "the others" } else { &self.mesh.hosts[next].name };
                format!("loses all packets {} {others}", Vec::from_iter(directions).join(" and "))
            }
            Action::Split => {
                let side = vec![host, next];
                for other in (0..nodes).filter(|other| !side.contains(other)) {
                    let links = side.iter().flat_map(|own| [(*own, other), (other, *own)]);
                    links.for_each(|(from, to)| os::set_link(from, to, false));
                }
                self.cut_off.get_or_insert_with(|| (side, since_boot()));
                format!("and {} reach only each other", self.mesh.hosts[next].name)
            }
            Action::ClockJump(ms) => {
                os::set_skew(host, ms);
                format!("gets a clock that is wrong by {ms} ms")
            }
            Action::PowerCut => {
                os::power_off(host);
                "loses power".to_owned()
            }
            command => unreachable!("{command} is no fault"),
        };
        self.mesh.log.say(&format!("{} {text}", self.mesh.hosts[host].name));
        Ok(())
    }

    /// Checks that the clone of a host withdraws, and that the others report it.
    fn run_clone(&mut self, host: usize) -> Result<(), Failure> {
        let records = Arc::<Mutex<Records>>::default();
        let clone = self.mesh.boot_clone(host, Arc::clone(&records));
        self.within(FOLLOW_WITHIN, |operator| {
            let has_withdrawn =
                shows(&clone, Kind::NodeExpelled) && clone.machine.containers().values().all(|it| !it.runs());
            match operator.mesh.hosts.iter().any(|host| shows(host, Kind::NodeCloned)) && has_withdrawn {
                true => Ok(()),
                false => Err("hidden problem: the clone has not withdrawn, or nobody reports it".to_owned()),
            }
        })?;
        os::power_off(clone.index);
        match locked(&records).starts.iter().find(|(_, container)| container.lease.is_some()) {
            Some((_, container)) => Err(format!("single runs twice: the clone has started {}", container.service)),
            None => Ok(()),
        }
    }

    /// Cuts the power of a host, changes its data folder, and starts it again.
    fn reboot(&mut self, host: usize, how: &str, change: impl FnOnce(&Path) -> io::Result<()>) -> String {
        os::power_off(host);
        os::outside(|| change(&self.mesh.hosts[host].machine.roots.data)).expect("the host has these files");
        self.mesh.hosts[host].start(Intent::Resume);
        format!("loses power, and boots{how}")
    }

    /// Ends all faults, waits for the commands, and brings all nodes back into service.
    pub(super) fn repair(&mut self) -> Result<(), Failure> {
        self.mesh.log.say("all faults are repaired");
        self.allow_early_runs();
        for host in 0..self.setup.nodes {
            // A file system that has become read-only needs a reboot.
            if self.actions.contains(&(Action::Disk(DiskFault::ReadOnly), host)) {
                os::power_off(host);
            }
            os::power_off_at_write(host, None);
            os::set_disk(host, None);
            os::pause(host, false);
            os::set_skew(host, 0);
            (0..self.setup.nodes).for_each(|other| os::set_link(host, other, true));
            if self.actions.contains(&(Action::MissingVolumes, host)) {
                // The mount hides all that was written below it.
                self.reboot(host, "", |data| {
                    let _ = fs::remove_dir_all(data.join(VOLUMES));
                    let _ = fs::remove_file(data.join(MOUNT_RECORD));
                    fs::rename(data.join(UNMOUNTED), data.join(VOLUMES))
                });
            }
        }
        self.cut_off = None;
        self.mesh.outside.set_outage(false);
        self.start_all()?;
        self.end_defects()?;
        self.finish_leaves()?;
        for host in self.departed() {
            os::power_off(host);
            // The others still list a node that has left while it did not run.
            let other = self.mesh.hosts.iter().find(|other| other.is_member()).expect("one host leaves at a time");
            self.launch(None, other.index, 0, &format!("node rm --force --yes {}", self.mesh.hosts[host].name));
            self.start_all()?;
            self.mesh.log.say(&format!("an empty host joins as {}", self.mesh.hosts[host].name));
            self.mesh.hosts[host].replace();
            self.join(host)?;
        }
        if self.actions.iter().any(|(action, _)| matches!(action, Action::Drain(_) | Action::Exclude | Action::Make(_)))
        {
            // A node cannot undo a change that it has not heard of.
            self.watch(SPREAD_WITHIN)?;
        }
        for (action, host) in self.actions.clone() {
            if matches!(action, Action::Leave | Action::Replace) {
                self.mesh.hosts[host].save_disk();
            }
            let verb = match action {
                Action::Make(mistake) => {
                    let undo = self.fill(mistake.undo, MISTAKE, host);
                    self.launch(None, 0, 0, &undo);
                    self.promises.undos.insert(undo);
                    continue;
                }
                Action::Drain(_) | Action::Leave => "activate",
                Action::Exclude => "update --label-rm excluded",
                _ => continue,
            };
            self.launch(None, host % self.setup.members(), 0, &format!("node {verb} {}", self.mesh.hosts[host].name));
        }
        Ok(())
    }

    /// Repeats each leave that the others have heard of, but that has not deleted the host's state.
    fn finish_leaves(&mut self) -> Result<(), Failure> {
        for (action, host) in self.actions.clone() {
            if action == Action::Leave && self.mesh.hosts[host].is_member() {
                self.watch(SPREAD_WITHIN)?;
                if shows(&self.mesh.hosts[host], Kind::NodeExpelled) {
                    self.launch(Some(action), host, 0, "mesh leave --yes");
                    self.start_all()?;
                }
            }
        }
        Ok(())
    }

    fn departed(&self) -> Vec<usize> {
        let leaving = self
            .actions
            .iter()
            .filter(|(action, _)| matches!(action, Action::Leave | Action::Replace))
            .map(|(_, host)| *host);
        leaving.filter(|host| !self.mesh.hosts[*host].is_member()).collect()
    }

    /// Starts the nodes of all members, and waits until they answer and all commands have ended.
    pub(super) fn start_all(&mut self) -> Result<(), Failure> {
        let deadline = since_boot() + CONVERGE_WITHIN;
        while since_boot() < deadline {
            let stops = |running: &Running| running.action.is_some_and(Action::stops_node).then_some(running.host);
            let away = Vec::from_iter(self.running.iter().filter_map(stops).chain(self.departed()));
            let mut hosts = Vec::from_iter(self.mesh.hosts.iter_mut().filter(|host| !away.contains(&host.index)));
            hosts.iter_mut().for_each(|host| host.start(Intent::Resume));
            if self.running.is_empty() && hosts.iter().all(|host| host.conditions().is_ok()) {
                return Ok(());
            }
            self.watch(POLL_EVERY)?;
        }
        Err("no convergence: a command has not ended, or a node does not answer".to_owned())
    }
}
