//! Compares what the hosts really do with what the commands and the conditions have said.

use super::address::ADDRESS;
use super::classes::FENCING_TOKEN;
use super::commands::{BACKUP_EVERY, STEADY};
use super::faults::COPIES;
use super::jobs::{FIRST, SECOND, SINGLE_JOB};
use super::promises::RISING;
use super::{APP, DATABASE, Failure, MIGRATION, Operator, SCALED, VOLUME};
use crate::machine::{Container, ROWS};
use crate::mesh::Host;
use crate::os::{self, DiskFault};
use crate::plan::{Action, Feature, SERVICE, Step};
use client::request;
use container::HealthStatus;
use kernel::sync::locked;
use kernel::time::{now_ms, since_boot};
use p2p::membership::Liveness;
use p2p::table::Table;
use scheduler::condition::{Condition, Kind};
use service::RebalanceConfig;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time that containers get to follow a mesh that reports no problem.
pub(super) const FOLLOW_WITHIN: Duration = Duration::from_secs(30);
/// The time in which the nodes must report a mistake. Some parts try several times first.
pub(super) const NOTICE_WITHIN: Duration = Duration::from_secs(300);
/// The least hold of a long step.
const LONG_S: u64 = 20;
/// The further time in which other hosts must take over. A disk counts as failed before that.
const FAILOVER_WITHIN: Duration = Duration::from_secs(60);
/// The ends of a stated period are rounded to seconds.
const ROUNDING_MS: u64 = 2_000;
/// The time after the removal of the shop within which the mesh must have stopped writing.
const QUIET_AFTER: Duration = Duration::from_secs(70);
const QUIET_FOR: Duration = Duration::from_secs(70);

impl Operator {
    /// Checks a mesh that reports no problem.
    pub(super) fn check(&mut self) -> Result<(), Failure> {
        self.within(FOLLOW_WITHIN, Self::check_workers)?;
        self.within(FOLLOW_WITHIN, Self::check_services)?;
        self.check_successes()?;
        self.within(FOLLOW_WITHIN, Self::check_objects)?;
        self.within(FOLLOW_WITHIN, Self::check_volumes)?;
        self.within(FOLLOW_WITHIN, Self::check_standby)?;
        self.within(FOLLOW_WITHIN, |operator| operator.check_address(&[]))?;
        self.check_steady_alert()?;
        self.check_runs()?;
        self.check_commits()
    }

    pub(super) fn within(
        &mut self,
        time: Duration,
        check: impl Fn(&Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let deadline = since_boot() + time;
        while check(self).is_err() && since_boot() < deadline {
            self.watch(Duration::from_secs(1))?;
        }
        check(self)
    }

    /// Checks the containers that have started since the last call. All run for longer than that.
    pub(super) fn check_starts(&mut self) -> Result<(), Failure> {
        let starts = locked(&self.mesh.records).starts[self.checked_starts..].to_vec();
        for (host, container) in starts {
            let earlier = Vec::from_iter(
                locked(&self.mesh.records).starts[..self.checked_starts]
                    .iter()
                    .filter(|(_, other)| other.service == container.service)
                    .cloned(),
            );
            self.checked_starts += 1;
            let checked = self.check_class(host, &container, &earlier);
            let checked = checked.and_then(|()| self.check_run(&container, &earlier));
            checked.and_then(|()| self.check_order(&container)).map_err(|failure| {
                format!("{failure} ({} {} on {})", container.service, container.slot, self.mesh.hosts[host].name)
            })?;
        }
        Ok(())
    }

    /// Checks that the application of a deploy waits for its migration, and that this runs once.
    fn check_order(&self, new: &Container) -> Result<(), Failure> {
        let is_own = |it: &&Container| it.values.get("DEPLOY") == new.values.get("DEPLOY") && it.started < new.started;
        let migrated = locked(&self.mesh.records).succeeded(MIGRATION).find(is_own).map(|it| it.started);
        match (new.service.as_str(), migrated) {
            (APP, None) if self.setup.has(Feature::Migration) => {
                Err(format!("out of order: the migration of deploy {} has not succeeded", new.values["DEPLOY"]))
            }
            (MIGRATION, Some(at)) if at > self.promises.calm_since => {
                Err(format!("job repeated: the migration of deploy {} has succeeded before", new.values["DEPLOY"]))
            }
            _ => Ok(()),
        }
    }

    /// Returns the hosts of the ready containers of a service.
    pub(super) fn ready(&self, service: &str) -> impl Iterator<Item = usize> + use<> {
        let running = self.mesh.running(service).into_iter();
        running.filter(|(_, container)| container.health == HealthStatus::Healthy).map(|(host, _)| host)
    }

    fn services(&self) -> impl Iterator<Item = &'static str> + use<> {
        [APP].into_iter().chain(self.setup.has(Feature::Database).then_some(DATABASE))
    }

    pub(super) fn note_outages(&mut self) {
        let stopped = Vec::from_iter(self.services().filter(|service| self.ready(service).next().is_none()));
        self.promises.outages.extend(stopped);
    }

    /// Checks that no service has stopped unannounced, unless a fault may have stopped it.
    pub(super) fn check_outages(&self) -> Result<(), Failure> {
        let may_stop = |(action, _): &(Action, usize)| match action {
            Action::Cut { to_all: false, .. } => self.setup.members() < 3 || self.actions.len() > 1,
            _ => action.may_harm(),
        };
        let has_fault = self.actions.iter().any(may_stop);
        match self.promises.outages.difference(&self.promises.announced).next().filter(|_| !has_fault) {
            Some(service) => Err(format!("silent outage: no command has said that {service} will be unavailable")),
            None => Ok(()),
        }
    }

    /// Lets the only fault of a long step last, until the other hosts serve by themselves and have
    /// finished a good update.
    pub(super) fn check_failover(&mut self, step: &Step) -> Result<(), Failure> {
        let is_update = |action| matches!(action, Action::Update("app", "good", _));
        let Some(&(fault, host)) = self.actions.iter().find(|(action, _)| action.is_fault()) else { return Ok(()) };
        let is_harmless = |&(action, own): &(Action, usize)| match action {
            Action::Add(_) | Action::Remove(_) | Action::Backup => true,
            Action::MoveVolume | Action::Drain("--move-volumes") => own == host,
            _ => is_update(action) || (action, own) == (fault, host),
        };
        if !self.actions.iter().all(is_harmless) {
            return Ok(());
        }
        let is_cut_off = matches!(fault, Action::PowerCut | Action::Cut { to_all: true, .. } | Action::Split);
        let away = self.cut_off.as_ref().map_or_else(|| vec![host], |(side, _)| side.clone());
        let has_bad_disk = matches!(fault, Action::Disk(DiskFault::ReadOnly | DiskFault::Hung));
        if self.setup.members() <= 2 * away.len() || step.hold_s < LONG_S {
            return Ok(());
        } else if matches!(fault, Action::Cut { to_all: false, .. }) {
            let down = self.mesh.hosts[host].conditions()?.into_iter().find(|it| it.kind == Kind::NodeDown);
            down.map_or(Ok(()), |down| Err(format!("no relay: {}", down.cause)))?;
            let is_drained = self.actions.iter().any(|(action, _)| matches!(action, Action::Drain(_)));
            return self.within(FOLLOW_WITHIN, |operator| {
                match operator.services().find(|it| operator.ready(it).next().is_none()) {
                    Some(service) if !is_drained => {
                        Err(format!("no progress: {service} stays down beside one broken link"))
                    }
                    _ => Ok(()),
                }
            });
        } else if !is_cut_off && !has_bad_disk {
            return Ok(());
        }
        let is_there = |own: &usize| !away.contains(own) && !away.contains(&(own % self.setup.members()));
        let has_update = self.actions.iter().any(|(action, own)| is_update(*action) && is_there(own));
        // A side of two hosts may have both the volume and its standby.
        let databases = usize::from(self.setup.has(Feature::Standby) && away.len() == 1);
        self.within(FAILOVER_WITHIN, |operator| {
            operator.check_minority_stopped()?;
            let wanted = [(APP, vec![2]), (DATABASE, vec![databases])].into_iter().chain(operator.class_counts());
            let lacks = |(service, counts): &(&str, Vec<usize>)| {
                let ready = operator.ready(service).filter(|own| !away.contains(own)).count();
                counts.iter().all(|count| ready < *count)
            };
            match wanted.into_iter().find(lacks) {
                Some((service, _)) => Err(format!("no failover: {service} lacks a replica on the other hosts")),
                None if has_update && !operator.promises.has_updated => {
                    Err("no progress: the update has not succeeded on the other hosts".to_owned())
                }
                None => operator.check_address(&away),
            }
        })
    }

    /// Returns the number of migrations that have started.
    pub(super) fn migrations(&self) -> usize {
        locked(&self.mesh.records).starts.iter().filter(|(_, container)| container.service == MIGRATION).count()
    }

    /// Checks that only a deploy starts a migration.
    pub(super) fn check_migrations(&self) -> Result<(), Failure> {
        let has_fault = self.actions.iter().any(|(action, _)| action.may_harm());
        match self.migrations() > self.promises.migrations && !self.promises.may_migrate && !has_fault {
            true => Err("job repeated: a migration has run without a deploy".to_owned()),
            false => Ok(()),
        }
    }

    /// Checks that no condition calls the data missing while no fault has touched it.
    pub(super) fn check_alarms(&self, conditions: &[Condition]) -> Result<(), Failure> {
        let takes_data = |(action, _): &(Action, usize)| matches!(action, Action::OldImage | Action::MissingVolumes);
        match conditions.iter().find(|condition| condition.kind == Kind::VolumeMissing) {
            Some(condition) if !self.actions.iter().any(takes_data) => Err(format!("false alarm: {}", condition.cause)),
            _ => Ok(()),
        }
    }

    /// Checks that the receiver knows of each loss.
    pub(super) fn check_alerts(&mut self) -> Result<(), Failure> {
        self.within(FOLLOW_WITHIN, |operator| {
            let mut periods = operator.promises.losses.values().filter(|_| operator.setup.has(Feature::Receiver));
            let unknown = periods.find(|period| !operator.mesh.outside.has_received(period));
            unknown.map_or(Ok(()), |period| Err(format!("no alert: the receiver does not know the loss of {period}")))
        })
    }

    /// Checks that no fault has ended an alert whose cause lasts, or has made it begin again.
    fn check_steady_alert(&mut self) -> Result<(), Failure> {
        let notices = self.mesh.outside.take_notices(STEADY);
        // These bring back a table from before the alert.
        let may_forget = self.actions.iter().any(|(action, _)| action.destroys() || *action == Action::Restore);
        // Nodes that are apart when the alert begins cannot agree on its start.
        let is_new = self.promises.alert_start.is_none() && self.actions.iter().any(|(action, _)| action.may_harm());
        let may_differ = may_forget || is_new;
        for notice in notices {
            let start = self.promises.alert_start.replace(notice["startsAt"].clone());
            if notice["status"] != "firing" || start.is_some_and(|start| start != notice["startsAt"] && !may_differ) {
                return Err(format!("alert flaps: the receiver has got {notice}"));
            }
        }
        Ok(())
    }

    /// Checks the further objects on one of the nodes.
    fn check_objects(&self) -> Result<(), Failure> {
        let host = &self.mesh.hosts[self.number as usize % self.setup.members()];
        let mut lists = BTreeMap::new();
        for (&(object, number), exists) in &self.promises.objects {
            let list = lists.entry(object).or_insert_with(|| host.shoal(&format!("{} ls", object.noun)).wait().1);
            let name = object.name(number);
            if list.split_whitespace().any(|word| word == name) != *exists {
                let state = if *exists { "gone" } else { "back" };
                return Err(format!("success reversed: {} {name} is {state} on {}", object.noun, host.name));
            }
        }
        Ok(())
    }

    pub(super) fn check_successes(&mut self) -> Result<(), Failure> {
        self.within(FOLLOW_WITHIN, |operator| {
            for (_, container) in operator.mesh.running(APP) {
                let image = operator.promises.images.iter().find(|(digest, _)| container.image.ends_with(*digest));
                let value = |name: &str| match name {
                    "image" => image.map_or(0, |(_, number)| *number),
                    _ => container.values[name].parse::<u32>().expect("each value is a number"),
                };
                let deploy = value("DEPLOY");
                let least = |name| operator.promises.least(name);
                if let Some(name) = RISING.into_iter().find(|name| value(name) < least(name)) {
                    return Err(format!(
                        "success reversed: the application has {name} {} after {}",
                        value(name),
                        least(name)
                    ));
                } else if value("settings") != deploy {
                    return Err(format!(
                        "mixed release: deploy {deploy} runs with the config of {}",
                        value("settings")
                    ));
                } else if operator.promises.refused_deploys.contains(&deploy) {
                    return Err(format!("refusal ignored: deploy {deploy} runs"));
                }
            }
            Ok(())
        })
    }

    /// Checks that each worker sees the nodes as a member does. A worker reports no conditions.
    fn check_workers(&self) -> Result<(), Failure> {
        let nodes = |host: &Host| -> Result<BTreeSet<_>, Failure> {
            let all = host.call(&request::Members)?.into_iter().map(|view| view.member);
            Ok(all.filter(|it| it.liveness != Liveness::Left).map(|it| (it.id, it.liveness, it.epoch)).collect())
        };
        for host in self.mesh.hosts.iter().filter(|host| host.is_worker) {
            let (own, expected) = (nodes(host)?, nodes(&self.mesh.hosts[0])?);
            if own != expected {
                return Err(format!("hidden problem: the worker {} sees {own:?} instead of {expected:?}", host.name));
            }
        }
        Ok(())
    }

    fn check_services(&self) -> Result<(), Failure> {
        let databases = usize::from(self.setup.has(Feature::Database));
        let extras = self.promises.objects.iter().filter(|((object, _), _)| *object == SERVICE);
        let extras = extras.map(|((object, number), exists)| (object.name(*number), usize::from(*exists)));
        let extras = extras.chain([(DATABASE.to_owned(), databases)]).map(|(name, count)| (name, vec![count]));
        let scaled = self.setup.has(Feature::Autoscale).then(|| (SCALED, self.promises.counts(SCALED)));
        let others = self.class_counts().into_iter().chain(scaled).chain([(APP, vec![2, 3])]);
        for (service, wanted) in extras.chain(others.map(|(name, counts)| (name.to_owned(), counts))) {
            let running = self.mesh.running(&service);
            let ready = running.iter().filter(|(_, container)| container.health == HealthStatus::Healthy).count();
            if !wanted.contains(&ready) || ready < running.len() {
                return Err(format!(
                    "hidden problem: {service} has {} containers, of which {ready} are ready",
                    running.len()
                ));
            }
        }
        Ok(())
    }

    /// Checks that no move and no promotion has left a second volume of the database's name.
    fn check_volumes(&self) -> Result<(), Failure> {
        let has_volume = |host: &&Host| os::outside(|| host.machine.roots.data.join("volumes").join(VOLUME).exists());
        match Vec::from_iter(self.mesh.hosts.iter().filter(has_volume))[..] {
            [first, second, ..] => Err(format!("leftover: {} and {} have a volume {VOLUME}", first.name, second.name)),
            _ => Ok(()),
        }
    }

    /// Checks that a host has a standby copy, because no condition says otherwise.
    fn check_standby(&self) -> Result<(), Failure> {
        let has_copy = |host: &Host| {
            let mut copies = std::fs::read_dir(host.machine.roots.data.join(COPIES)).into_iter().flatten().flatten();
            copies.any(|copy| copy.path().extension().is_none() && copy.path().join("trees").exists())
        };
        match !self.setup.has(Feature::Standby) || os::outside(|| self.mesh.hosts.iter().any(has_copy)) {
            true => Ok(()),
            false => Err("hidden problem: no host has a standby copy".to_owned()),
        }
    }

    /// Checks that each commit which the database lacks is in a period that a condition has stated.
    fn check_commits(&mut self) -> Result<(), Failure> {
        let losses = std::mem::take(&mut self.promises.losses);
        if !losses.is_empty() && !self.actions.iter().any(|(action, _)| action.may_harm()) {
            return Err("planned loss: writes were given up, although nothing has failed".to_owned());
        }
        let Some((home, _)) = self.mesh.running(DATABASE).pop() else { return Ok(()) };
        let rows = self.read_rows(home, VOLUME);
        let skew =
            |(action, _): &(Action, usize)| if let Action::ClockJump(ms) = action { ms.unsigned_abs() } else { 0 };
        let slack = ROUNDING_MS + self.actions.iter().map(skew).sum::<u64>();
        for (row, time) in locked(&self.mesh.records).acknowledged.extract_if(.., |row, _| !rows.contains(row)) {
            let age = since_boot() - time;
            let at = now_ms() - u64::try_from(age.as_millis()).expect("a run is short");
            if !losses.keys().any(|(from, until)| (from - slack..until + slack).contains(&at)) {
                return Err(format!("commit lost: row {row} of {age:.1?} ago is in no stated period"));
            }
        }
        Ok(())
    }

    fn read_rows(&self, host: usize, volume: &str) -> BTreeSet<u64> {
        let path = self.mesh.hosts[host].machine.roots.data.join(format!("volumes/{volume}/_data/{ROWS}"));
        let rows = os::outside(|| std::fs::read_to_string(path)).unwrap_or_default();
        rows.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Waits for the next scheduled backup, and checks that it has all earlier rows.
    fn check_backup(&mut self) -> Result<(), Failure> {
        let began = since_boot();
        self.watch(BACKUP_EVERY + FOLLOW_WITHIN)?;
        let copy = format!("{VOLUME}-restored");
        self.must(&format!("backup restore {VOLUME} --as n1:{copy}"))?;
        let rows = self.read_rows(0, &copy);
        let is_missing = |(row, time): &(&u64, &Duration)| **time < began && !rows.contains(row);
        match locked(&self.mesh.records).acknowledged.iter().find(is_missing) {
            Some((row, time)) => {
                Err(format!("backup incomplete: it lacks row {row} of {:.0?} ago", since_boot() - *time))
            }
            None => Ok(()),
        }
    }

    /// Replaces all hosts by empty ones, and checks that a backup brings everything back.
    fn check_new_hosts(&mut self) -> Result<(), Failure> {
        let key = self.file("recovery-key", &self.must_tell("backup key")?);
        let repository = self.mesh.top.join("repository").display().to_string();
        let began = since_boot();
        self.must(&format!("backup mesh create --to {repository}"))?;
        self.check_starts()?;
        self.mesh.log.say("empty hosts replace all hosts");
        self.mesh.hosts.iter_mut().for_each(Host::replace);
        // The new mesh knows nothing of later commits and runs, and counts its leases from 1.
        locked(&self.mesh.records).acknowledged.retain(|_, time| *time < began);
        locked(&self.mesh.records).starts.iter_mut().for_each(|(_, it)| _ = it.values.remove(FENCING_TOKEN));
        self.promises.calm_since = Duration::MAX;
        self.form_mesh()?;
        self.actions.push((Action::Restore, 0));
        self.must(&format!("backup mesh restore --from {repository} --key-file {key}"))?;
        self.converge()?;
        self.promises.losses.clear();
        self.check()
    }

    /// Removes everything. Checks that nothing of it is left, and that the mesh stops writing. With
    /// `is_thorough`, it must also be quiet before that.
    pub(crate) fn finish(&mut self, is_thorough: bool) -> Result<(), Failure> {
        self.mesh.log.say("--- removal");
        self.actions.clear();
        let periodic = ["shop_report", FIRST, SECOND, SINGLE_JOB, "standby", "backup", "notification/"];
        match is_thorough.then(|| self.check_quiet(&periodic)).transpose() {
            Err(failure) if failure.starts_with("not quiet") => {
                // Replicas move back this long after the return of a node.
                self.watch(Duration::from_millis(RebalanceConfig::default().after_ms))?;
                self.check_quiet(&periodic)?;
            }
            first => drop(first?),
        }
        if self.setup.has(Feature::Database) && locked(&self.mesh.records).acknowledged.is_empty() {
            return Err("commit lost: the database has no row".to_owned());
        }
        if self.setup.has(Feature::Backup) {
            self.check_backup()?;
        }
        // A worker makes no backups.
        if self.setup.has(Feature::NewHosts) && !self.ready(DATABASE).any(|host| self.mesh.hosts[host].is_worker) {
            self.check_new_hosts()?;
        }
        if self.setup.has(Feature::Address) {
            self.must(&format!("address rm {ADDRESS}"))?;
        }
        if self.setup.has(Feature::Receiver) {
            self.within(NOTICE_WITHIN, |operator| match operator.mesh.outside.has_received(STEADY) {
                true => Ok(()),
                false => Err(format!("no alert: the receiver does not know {STEADY}")),
            })?;
            self.must(&format!("alert rules rm {STEADY}"))?;
        }
        self.must("stack rm --yes shop")?;
        for service in self.must("service ls --quiet")?.lines() {
            self.must(&format!("service rm {service}"))?;
        }
        let objects = self.promises.objects.keys().chain(&self.promises.doubtful);
        let removals = objects.map(|(object, number)| object.removal(*number));
        for line in removals.chain(self.promises.undos.iter().cloned()) {
            // It may be gone.
            self.mesh.hosts[0].shoal(&line).wait();
        }
        let after = self.check_quiet(&[])?;
        if let Some(left) = self.mesh.hosts.iter().flat_map(|host| host.machine.containers().into_values()).next() {
            return Err(format!("leftover: a container of {}", left.service));
        }
        if let Some(host) = os::holders(ADDRESS).0.first() {
            return Err(format!("leftover: {} has the floating address", self.mesh.hosts[*host].name));
        }
        // The volume and the project stay, and so do the logs of changes and notifications.
        let stays = |key: &str| {
            key.contains(VOLUME)
                || ["audit/", "account/project/", "account/settings/", "notification/history/"]
                    .iter()
                    .any(|it| key.starts_with(it))
        };
        let names = [APP, DATABASE, MIGRATION, "shop_report", "shop_settings", "shop_default", "extra", STEADY];
        for (key, row) in after.iter().filter(|(key, _)| !stays(key)) {
            let is_alert = key.starts_with("alert/") && !row.contains("path-unknown") && !row.contains("Watchdog");
            if is_alert || key.ends_with("/shop") || names.iter().any(|name| key.contains(name) || row.contains(name)) {
                return Err(format!("leftover: the row {key} {row}"));
            }
        }
        Ok(())
    }

    /// Checks that the mesh writes no row for a while, except those with one of the `periodic`
    /// words. Returns the rows.
    fn check_quiet(&mut self, periodic: &[&str]) -> Result<BTreeMap<String, String>, Failure> {
        self.watch(QUIET_AFTER)?;
        let before = self.rows();
        self.watch(QUIET_FOR)?;
        let after = self.rows();
        // Tombstones are collected at the end of their period, and relays are kept for ten minutes.
        let relays = |row: Option<&String>| row.map_or(0, |row| row.matches("p2p-circuit").count());
        let is_late = |key: &String| key.starts_with("tombstones/") || relays(after.get(key)) < relays(before.get(key));
        let is_periodic = |key: &str, row: &str| periodic.iter().any(|word| key.contains(word) || row.contains(word));
        match after.iter().find(|(key, row)| before.get(*key) != Some(row) && !is_late(key) && !is_periodic(key, row)) {
            Some((key, row)) => Err(format!("not quiet: the idle mesh has written {key} {row}")),
            None => Ok(after),
        }
    }

    /// Returns the rows of the first node.
    fn rows(&self) -> BTreeMap<String, String> {
        let table = locked(&self.mesh.hosts[0].table).clone().expect("the node has started");
        let rows = Table::all().flat_map(|it| futures::executor::block_on(table.rows(it)).expect("the node runs"));
        rows.map(|row| (row.key.to_string(), format!("{} {:?}", String::from_utf8_lossy(&row.body.0), row.version)))
            .collect()
    }
}
