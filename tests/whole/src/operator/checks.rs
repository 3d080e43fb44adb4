//! Compares what the hosts really do with what the commands and the conditions have said.

use super::commands::BACKUP_EVERY;
use super::faults::COPIES;
use super::promises::RISING;
use super::{APP, DATABASE, Failure, Operator, VOLUME};
use crate::machine::ROWS;
use crate::mesh::Host;
use crate::os::{self, DiskFault};
use crate::plan::{Action, Feature, Object, Step};
use container::HealthStatus;
use kernel::sync::locked;
use kernel::time::{now_ms, since_boot};
use p2p::table::Table;
use scheduler::condition::{Condition, Kind};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time that containers get to follow a mesh that reports no problem.
const FOLLOW_WITHIN: Duration = Duration::from_secs(30);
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
        self.within(FOLLOW_WITHIN, Self::check_services)?;
        self.check_successes()?;
        self.within(FOLLOW_WITHIN, Self::check_objects)?;
        self.within(FOLLOW_WITHIN, Self::check_volumes)?;
        self.within(FOLLOW_WITHIN, Self::check_standby)?;
        self.check_commits()
    }

    fn within(&mut self, time: Duration, check: impl Fn(&Self) -> Result<(), Failure>) -> Result<(), Failure> {
        let deadline = since_boot() + time;
        while check(self).is_err() && since_boot() < deadline {
            self.watch(Duration::from_secs(1))?;
        }
        check(self)
    }

    pub(super) fn check_single(&self) -> Result<(), Failure> {
        match Vec::from_iter(self.mesh.running(DATABASE).iter().map(|(host, _)| &self.mesh.hosts[*host].name))[..] {
            [first, second, ..] if self.setup.has(Feature::Single) => {
                Err(format!("single runs twice: on {first} and {second}"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the hosts of the ready containers of a service.
    fn ready(&self, service: &str) -> impl Iterator<Item = usize> + use<> {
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
            Action::Cut { to_all: false, .. } => self.setup.nodes < 3 || self.actions.len() > 1,
            Action::RegistryOutage | Action::ClockJump(_) => false,
            _ => action.is_fault(),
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
        let is_cut_off = matches!(fault, Action::PowerCut | Action::Cut { to_all: true, .. });
        let has_bad_disk = matches!(fault, Action::Disk(DiskFault::ReadOnly | DiskFault::Hung));
        if self.setup.nodes < 3 || step.hold_s < LONG_S {
            return Ok(());
        } else if matches!(fault, Action::Cut { to_all: false, .. }) {
            let down = self.mesh.hosts[host].conditions()?.into_iter().find(|it| it.kind == Kind::NodeDown);
            return down.map_or(Ok(()), |down| Err(format!("no relay: {}", down.cause)));
        } else if !is_cut_off && !has_bad_disk {
            return Ok(());
        }
        let has_update = self.actions.iter().any(|(action, own)| is_update(*action) && *own != host);
        self.within(FAILOVER_WITHIN, |operator| {
            let wanted = [(APP, 2), (DATABASE, usize::from(operator.setup.has(Feature::Standby)))];
            let lacks =
                |(service, count): &(&str, usize)| operator.ready(service).filter(|own| *own != host).count() < *count;
            match wanted.into_iter().find(lacks) {
                Some((service, _)) => Err(format!("no failover: {service} lacks a replica on the other hosts")),
                None if has_update && !operator.promises.has_updated => {
                    Err("no progress: the update has not succeeded on the other hosts".to_owned())
                }
                None => Ok(()),
            }
        })
    }

    /// Returns the number of migrations that have started.
    pub(super) fn migrations(&self) -> u32 {
        locked(&self.mesh.records).starts.get("shop_migrate").copied().unwrap_or(0)
    }

    /// Checks that only a deploy starts a migration.
    pub(super) fn check_migrations(&self) -> Result<(), Failure> {
        let has_fault = self.actions.iter().any(|(action, _)| action.is_fault());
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

    /// Checks the further objects on one of the nodes.
    fn check_objects(&self) -> Result<(), Failure> {
        let host = &self.mesh.hosts[self.number as usize % self.setup.nodes];
        let mut lists = BTreeMap::new();
        for (&(object, number), exists) in &self.promises.objects {
            let list = lists.entry(object).or_insert_with(|| host.shoal(&format!("{} ls", object.noun())).wait().1);
            let name = object.name(number);
            if list.split_whitespace().any(|word| word == name) != *exists {
                let state = if *exists { "gone" } else { "back" };
                return Err(format!("success reversed: {} {name} is {state} on {}", object.noun(), host.name));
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

    fn check_services(&self) -> Result<(), Failure> {
        let databases = usize::from(self.setup.has(Feature::Database));
        let extras = self.promises.objects.iter().filter(|((object, _), _)| *object == Object::Service);
        let extras = extras.map(|((object, number), exists)| (object.name(*number), usize::from(*exists)));
        let extras = extras.chain([(DATABASE.to_owned(), databases)]).map(|(name, count)| (name, count..=count));
        for (service, wanted) in extras.chain([(APP.to_owned(), 2..=3)]) {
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
        if !losses.is_empty() && !self.actions.iter().any(|(action, _)| action.is_fault()) {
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

    /// Removes everything. Checks that nothing of it is left, and that the mesh stops writing.
    pub(crate) fn finish(&mut self) -> Result<(), Failure> {
        self.mesh.log.say("--- removal");
        self.actions.clear();
        if self.setup.has(Feature::Database) && locked(&self.mesh.records).acknowledged.is_empty() {
            return Err("commit lost: the database has no row".to_owned());
        }
        if self.setup.has(Feature::Backup) {
            self.check_backup()?;
        }
        self.must("stack rm --yes shop")?;
        for service in self.must("service ls --quiet")?.lines() {
            self.must(&format!("service rm {service}"))?;
        }
        let objects = self.promises.objects.keys().chain(&self.promises.doubtful);
        for &(object, number) in objects.filter(|(object, _)| *object != Object::Service) {
            // It may be gone.
            self.mesh.hosts[0].shoal(&format!("{} rm {}", object.noun(), object.name(number))).wait();
        }
        self.watch(QUIET_AFTER)?;
        if let Some(left) = self.mesh.hosts.iter().flat_map(|host| host.machine.containers().into_values()).next() {
            return Err(format!("leftover: a container of {}", left.service));
        }
        let before = self.rows();
        self.watch(QUIET_FOR)?;
        let after = self.rows();
        // Tombstones are collected at the end of their period, and relays are kept for ten minutes.
        let relays = |row: Option<&String>| row.map_or(0, |row| row.matches("p2p-circuit").count());
        let is_late = |key: &String| key.starts_with("tombstones/") || relays(after.get(key)) < relays(before.get(key));
        if let Some((key, row)) = after.iter().find(|(key, row)| before.get(*key) != Some(row) && !is_late(key)) {
            return Err(format!("not quiet: the idle mesh has written {key} {row}"));
        }
        // The volume and the project stay, and so do the logs of changes and notifications.
        let stays = |key: &str| {
            key.contains(VOLUME)
                || ["audit/", "account/project/", "account/settings/", "notification/history/"]
                    .iter()
                    .any(|it| key.starts_with(it))
        };
        let names = [APP, DATABASE, "shop_migrate", "shop_report", "shop_settings", "shop_default", "extra"];
        for (key, row) in after.iter().filter(|(key, _)| !stays(key)) {
            if key.ends_with("/shop") || names.iter().any(|name| key.contains(name) || row.contains(name)) {
                return Err(format!("leftover: the row {key} {row}"));
            }
        }
        Ok(())
    }

    /// Returns the rows of the first node.
    fn rows(&self) -> BTreeMap<String, String> {
        let table = locked(&self.mesh.hosts[0].table).clone().expect("the node has started");
        let rows = Table::all().flat_map(|it| futures::executor::block_on(table.rows(it)).expect("the node runs"));
        rows.map(|row| (row.key.to_string(), format!("{} {:?}", String::from_utf8_lossy(&row.body.0), row.version)))
            .collect()
    }
}
