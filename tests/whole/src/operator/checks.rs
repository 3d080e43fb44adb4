//! Compares what the hosts really do with what the commands and the conditions have said.

use super::{APP, DATABASE, Failure, Operator, VOLUME};
use crate::machine::ROWS;
use crate::os::{self, DiskFault};
use crate::plan::{Action, Database, Step};
use container::HealthStatus;
use kernel::sync::locked;
use kernel::time::{now_ms, since_boot};
use p2p::table::Table;
use scheduler::condition::{Condition, Kind};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// The exit code of a deploy that another one has kept from beginning.
const REFUSED: u8 = 5;
/// The time that containers get to follow a mesh that reports no problem.
const FOLLOW_WITHIN: Duration = Duration::from_secs(30);
/// The time in which other hosts must take over. A read-only disk counts as failed before that.
const FAILOVER_WITHIN_S: u64 = 70;
/// The ends of a stated period are rounded to seconds.
const ROUNDING_MS: u64 = 2_000;
/// The time after the removal of the shop within which the mesh must have stopped writing.
const QUIET_AFTER: Duration = Duration::from_secs(70);
const QUIET_FOR: Duration = Duration::from_secs(70);

/// The attempt of a command to set a number that the application gets. Each sets a higher one.
struct Change {
    /// The name of the variable or the secret.
    name: &'static str,
    /// The new value, or 0 if the operator has asked for an earlier one.
    number: u32,
    time: Range<Duration>,
    has_succeeded: bool,
}

/// All that the mesh has told the operator.
#[derive(Default)]
pub(super) struct Promises {
    changes: Vec<Change>,
    refused_deploys: BTreeSet<u32>,
    /// For the number of each further service, whether it exists.
    services: BTreeMap<u32, bool>,
    /// The periods whose writes are given up, in ms since 1970.
    losses: BTreeSet<(u64, u64)>,
    /// The services that had no ready container during this step, and those of which a command said
    /// so.
    outages: BTreeSet<&'static str>,
    announced: BTreeSet<&'static str>,
}

pub(super) fn extra_service(number: u32) -> String {
    format!("extra{number}")
}

impl Promises {
    pub(super) fn record(&mut self, action: Option<Action>, number: u32, began: Duration, code: u8, output: &str) {
        let is_refused = output.contains("Nothing was changed");
        for line in output.lines().filter(|line| !is_refused && line.contains("will be unavailable")) {
            self.announced.extend([APP, DATABASE].into_iter().filter(|service| line.contains(service)));
            self.announced.extend(line.contains(VOLUME).then_some(DATABASE));
        }
        let mut add = |name, number| {
            self.changes.push(Change { name, number, time: began..since_boot(), has_succeeded: code == 0 })
        };
        match action {
            Some(Action::Deploy(_)) if code == REFUSED => _ = self.refused_deploys.insert(number),
            Some(Action::Deploy(_) | Action::Update("app", ..)) => add("VERSION", number),
            Some(Action::Rotate) => add("key", number),
            Some(Action::Rollback) => ["VERSION", "key"].into_iter().for_each(|name| add(name, 0)),
            Some(Action::AddService | Action::RemoveService) if code == 0 => {
                self.services.insert(number, action == Some(Action::AddService));
            }
            _ => {}
        }
    }

    pub(super) fn begin_step(&mut self) {
        self.outages.clear();
        self.announced.clear();
    }

    /// Returns a service to remove, and expects nothing of it until the removal has succeeded.
    pub(super) fn take_service(&mut self) -> Option<u32> {
        let number = *self.services.iter().find(|(_, exists)| **exists)?.0;
        self.services.remove(&number).map(|_| number)
    }

    pub(super) fn note_losses(&mut self, conditions: &[Condition]) {
        let period = |condition: &Condition| {
            let words = Vec::from_iter(condition.cause.split_once("the writes from ")?.1.split(' ').take(3));
            let [from, "to", until] = words[..] else { return None };
            let ms = |text| text::time::parse(text, 0).map(|ns| ns / 1_000_000);
            ms(from).zip(ms(until))
        };
        self.losses.extend(conditions.iter().filter(|condition| condition.kind == Kind::DataLost).filter_map(period));
    }

    /// Returns the lowest value that `name` may have. A success overrules all changes that ended
    /// before it began.
    fn least(&self, name: &str) -> u32 {
        let changes = || self.changes.iter().filter(|change| change.name == name);
        let latest = changes().filter(|change| change.has_succeeded).map(|change| change.time.start).max();
        let open = changes().filter(|change| latest.is_some_and(|latest| change.time.end >= latest));
        open.map(|change| change.number).min().unwrap_or(0)
    }
}

impl Operator {
    /// Checks a mesh that reports no problem.
    pub(super) fn check(&mut self) -> Result<(), Failure> {
        self.eventually(Self::check_services)?;
        self.check_successes()?;
        self.check_commits()
    }

    fn eventually(&mut self, check: fn(&Self) -> Result<(), Failure>) -> Result<(), Failure> {
        let deadline = since_boot() + FOLLOW_WITHIN;
        while check(self).is_err() && since_boot() < deadline {
            self.watch(Duration::from_secs(1))?;
        }
        check(self)
    }

    pub(super) fn check_single(&self) -> Result<(), Failure> {
        match Vec::from_iter(self.mesh.running(DATABASE).iter().map(|(host, _)| &self.mesh.hosts[*host].name))[..] {
            [first, second, ..] if self.setup.database >= Database::Single => {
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
        [APP].into_iter().chain((self.setup.database > Database::Absent).then_some(DATABASE))
    }

    pub(super) fn note_outages(&mut self) {
        let stopped = Vec::from_iter(self.services().filter(|service| self.ready(service).next().is_none()));
        self.promises.outages.extend(stopped);
    }

    /// Checks that commands alone have stopped no service without saying so.
    pub(super) fn check_outages(&self) -> Result<(), Failure> {
        let has_fault = self.actions.iter().any(|(action, _)| action.is_fault());
        match self.promises.outages.difference(&self.promises.announced).next().filter(|_| !has_fault) {
            Some(service) => Err(format!("silent outage: no command has said that {service} will be unavailable")),
            None => Ok(()),
        }
    }

    /// Checks that the other hosts serve by themselves if only one has failed for long.
    pub(super) fn check_failover(&self, step: &Step) -> Result<(), Failure> {
        let [(fault, host)] = self.actions[..] else { return Ok(()) };
        let is_cut_off = matches!(fault, Action::PowerCut | Action::Cut { to_all: true, .. });
        let has_bad_disk = fault == Action::Disk(DiskFault::ReadOnly);
        let has_standby = self.setup.database == Database::Standby;
        let moves =
            |service: &&str| if *service == APP { is_cut_off } else { has_standby && (is_cut_off || has_bad_disk) };
        let stuck = self.services().filter(moves).find(|service| self.ready(service).all(|own| own == host));
        match stuck.filter(|_| self.setup.nodes > 2 && step.hold_s >= FAILOVER_WITHIN_S) {
            Some(service) => Err(format!("no failover: {service} runs on no other host after {} s", step.hold_s)),
            None => Ok(()),
        }
    }

    pub(super) fn check_successes(&mut self) -> Result<(), Failure> {
        self.eventually(|operator| {
            for (_, container) in operator.mesh.running(APP) {
                let value = |name: &str| container.values[name].parse::<u32>().expect("each value is a number");
                let deploy = value("DEPLOY");
                let least = |name| operator.promises.least(name);
                if let Some(name) = ["VERSION", "key"].into_iter().find(|name| value(name) < least(name)) {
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
        let databases = usize::from(self.setup.database > Database::Absent);
        let extras =
            self.promises.services.iter().map(|(number, exists)| (extra_service(*number), usize::from(*exists)));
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

    /// Checks that each commit which the database lacks is in a period that a condition has stated.
    fn check_commits(&mut self) -> Result<(), Failure> {
        let losses = std::mem::take(&mut self.promises.losses);
        if !losses.is_empty() && !self.actions.iter().any(|(action, _)| action.is_fault()) {
            return Err("planned loss: writes were given up, although nothing has failed".to_owned());
        }
        let Some((home, _)) = self.mesh.running(DATABASE).pop() else { return Ok(()) };
        let path = self.mesh.hosts[home].machine.roots.data.join(format!("volumes/{VOLUME}/_data/{ROWS}"));
        let rows = os::outside(|| std::fs::read_to_string(path)).unwrap_or_default();
        let rows = BTreeSet::from_iter(rows.lines().filter_map(|line| line.parse::<u64>().ok()));
        let skew =
            |(action, _): &(Action, usize)| if let Action::ClockJump(ms) = action { ms.unsigned_abs() } else { 0 };
        let slack = ROUNDING_MS + self.actions.iter().map(skew).sum::<u64>();
        for (row, time) in locked(&self.mesh.commits).acknowledged.extract_if(.., |row, _| !rows.contains(row)) {
            let age = since_boot() - time;
            let at = now_ms() - u64::try_from(age.as_millis()).expect("a run is short");
            if !losses.iter().any(|(from, until)| (from - slack..until + slack).contains(&at)) {
                return Err(format!("commit lost: row {row} of {age:.1?} ago is in no stated period"));
            }
        }
        Ok(())
    }

    /// Removes everything. Checks that nothing of it is left, and that the mesh stops writing.
    pub(crate) fn finish(&mut self) -> Result<(), Failure> {
        self.mesh.log.say("--- removal");
        self.actions.clear();
        if self.setup.database > Database::Absent && locked(&self.mesh.commits).acknowledged.is_empty() {
            return Err("commit lost: the database has no row".to_owned());
        }
        self.must("stack rm --yes shop")?;
        for service in self.must("service ls --quiet")?.lines() {
            self.must(&format!("service rm {service}"))?;
        }
        self.watch(QUIET_AFTER)?;
        if let Some(left) = self.mesh.hosts.iter().flat_map(|host| host.machine.containers().into_values()).next() {
            return Err(format!("leftover: a container of {}", left.service));
        }
        let before = self.rows();
        self.watch(QUIET_FOR)?;
        let after = self.rows();
        // The collection of tombstones waits for the end of their period.
        let mut written = after.iter().filter(|(key, row)| before.get(*key) != Some(row));
        if let Some((key, row)) = written.find(|(key, _)| !key.starts_with("tombstones/")) {
            return Err(format!("not quiet: the idle mesh has written {key} {row}"));
        }
        // The volume stays, and so does the audit log.
        let names = [APP, DATABASE, "shop_migrate", "shop_report", "shop_settings", "shop_default", "extra"];
        for (key, row) in after.iter().filter(|(key, _)| !key.starts_with("audit/") && !key.contains(VOLUME)) {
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
        rows.map(|row| (row.key.to_string(), format!("{:?} {}", row.version, String::from_utf8_lossy(&row.body.0))))
            .collect()
    }
}
