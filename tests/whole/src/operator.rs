//! Runs the steps of a seed on a shop: an application with a secret and a config, and the features
//! that the seed adds. After each step, the operator repairs the faults and obeys the hints.

mod address;
mod checks;
mod classes;
mod commands;
mod faults;
mod hints;
mod jobs;
mod mistakes;
mod promises;
mod robot;

use crate::driver::LEFT_OUT;
use crate::mesh::{Command, Host, Mesh};
use crate::os::{self, DiskFault};
use crate::plan::{Action, Feature, Setup, Step};
use kernel::time::since_boot;
use p2p::mesh::Intent;
use promises::Promises;
use robot::Robot;
use std::time::Duration;

const APP: &str = "shop_app";
const DATABASE: &str = "shop_db";
const MIGRATION: &str = "shop_migrate";
const SCALED: &str = "extra-scaled";
const VOLUME: &str = "shop_data";
const SECRET: &str = "shop_key";
const WAIT: &str = "--wait-timeout 100s";
/// The time that a standby copy takes at most.
const COPY_TIME: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(250);
/// The time after the repair within which all nodes must report a healthy mesh.
const CONVERGE_WITHIN: Duration = Duration::from_secs(300);
/// The text of a check that has failed. Its first words, up to a colon, name the check.
pub(crate) type Failure = String;

/// A command that has not ended.
struct Running {
    command: Command,
    action: Option<Action>,
    host: usize,
    /// The number of its version, secret or service.
    number: u32,
    began: Duration,
}

pub(crate) struct Operator {
    mesh: Mesh,
    setup: Setup,
    /// The time of the set-up, in ms since 1970.
    created_ms: u64,
    number: u32,
    running: Vec<Running>,
    /// The actions of the present step, each with its host.
    actions: Vec<(Action, usize)>,
    /// The hosts that the present step has cut off from all others, with the time.
    cut_off: Option<(Vec<usize>, Duration)>,
    /// The number of containers whose start has been checked.
    checked_starts: usize,
    promises: Promises,
    robot: Option<Robot>,
}

impl Operator {
    /// Forms the mesh and deploys the shop.
    pub(crate) fn set_up(mesh: Mesh, setup: Setup) -> Result<Self, Failure> {
        let mut operator = Self {
            mesh,
            setup,
            created_ms: kernel::time::now_ms(),
            number: 0,
            running: Vec::new(),
            actions: Vec::new(),
            cut_off: None,
            checked_starts: 0,
            promises: Promises::default(),
            robot: None,
        };
        operator.form_mesh()?;
        operator.open_shop()?;
        operator.converge()?;
        operator.add_address()?;
        operator.check()?;
        operator.must(&format!("backup mesh create --without-keys {}", operator.backup_file()))?;
        (0..operator.setup.nodes).for_each(|host| operator.mesh.hosts[host].save_disk());
        operator.await_next_standby()?;
        Ok(operator)
    }

    fn form_mesh(&mut self) -> Result<(), Failure> {
        self.start_node(0, Intent::ResumeOrCreate)?;
        (1..self.setup.nodes).try_for_each(|host| self.join(host))?;
        self.converge()
    }

    /// Nothing but a newer standby copy tells an old disk image from a power cut.
    fn await_next_standby(&mut self) -> Result<(), Failure> {
        self.watch(if self.setup.has(Feature::Standby) { self.standby_interval() + COPY_TIME } else { Duration::ZERO })
    }

    pub(crate) fn run(&mut self, step: &Step) -> Result<(), Failure> {
        self.mesh.log.say(&format!("--- {step}"));
        self.actions.clear();
        self.promises.begin_step(step, self.migrations());
        let home = self.mesh.running(DATABASE).first().map_or(0, |(host, _)| *host);
        for (index, (action, role)) in step.actions.iter().enumerate() {
            match step.delay_ms {
                _ if index == 0 => {}
                Some(ms) => self.watch(Duration::from_millis(ms))?,
                None => {
                    self.mesh.log.say(if os::await_volume() { "a volume has arrived" } else { "no volume arrives" })
                }
            }
            let host = (home + role) % self.setup.nodes;
            if let Some(obstacle) = self.obstacle(*action, host) {
                self.mesh.log.say(&format!("{action}{LEFT_OUT}{obstacle}"));
                continue;
            }
            self.actions.push((*action, host));
            if action.is_fault() { self.inject(*action, host)? } else { self.command(*action, host)? }
        }
        self.watch(Duration::from_secs(step.hold_s))?;
        self.check_failover(step)?;
        self.check_mistake()?;
        self.check_isolation()?;
        self.repair()?;
        self.converge()?;
        self.check_outages()?;
        self.check_migrations()?;
        self.check_lease_kept(step)?;
        self.check()
    }

    fn is_stuck(&self, host: usize) -> bool {
        [Action::Pause, Action::Disk(DiskFault::Hung)].iter().any(|fault| self.actions.contains(&(*fault, host)))
    }

    /// Returns the members that run, and that have no fault.
    fn sound_hosts(&self) -> impl Iterator<Item = &Host> {
        let has_fault = |host: &Host| self.actions.iter().any(|(action, own)| *own == host.index && action.is_fault());
        self.mesh.hosts.iter().filter(move |host| host.has_node() && !host.is_worker && !has_fault(host))
    }

    /// Writes a file for a command, and returns its path.
    fn file(&self, name: &str, content: &str) -> String {
        let path = self.mesh.top.join(format!("{name}-{}", self.number));
        std::fs::write(&path, content).expect("the machine has space");
        path.display().to_string()
    }

    fn launch(&mut self, action: Option<Action>, host: usize, number: u32, line: &str) {
        let command = self.mesh.hosts[host].shoal(line);
        self.running.push(Running { command, action, host, number, began: since_boot() });
    }

    /// Runs a command on a healthy mesh, and returns its output.
    fn must(&self, line: &str) -> Result<String, Failure> {
        let host = self.mesh.hosts.iter().find(|host| host.has_node()).expect("a node runs");
        match host.shoal(line).wait() {
            (0, output) => Ok(output),
            (code, output) => Err(format!("command failed: `shoal {line}` has ended with {code}: {output}")),
        }
    }

    /// Runs such a command, and returns the token or key that it prints.
    fn must_tell(&self, line: &str) -> Result<String, Failure> {
        Ok(self.must(line)?.lines().find(|line| !line.contains(' ')).unwrap_or_default().to_owned())
    }

    /// Lets time pass, and notes the commands and nodes that end meanwhile.
    fn watch(&mut self, time: Duration) -> Result<(), Failure> {
        let end = since_boot() + time;
        while let Some(left) = end.checked_sub(since_boot()) {
            std::thread::sleep(left.min(POLL_EVERY));
            self.check_starts()?;
            self.note_outages();
            for running in Vec::from_iter(self.running.extract_if(.., |running| running.command.has_ended())) {
                let Running { command, action, host, number, began } = running;
                let (code, output) = command.wait();
                self.mesh
                    .log
                    .say(&format!("the command on {} has ended with {code}\n{output}", self.mesh.hosts[host].name));
                let is_alone = |own: &Action| matches!(self.actions[..], [(only, _)] if only == *own);
                let has_failed = code != 0 && action.filter(is_alone).is_some_and(Action::must_succeed);
                if has_failed || output.contains("usage: ") || output.contains("Usage: ") {
                    return Err(format!("command failed: {output}"));
                }
                if let Some(Action::Make(mistake)) = action {
                    self.complete(mistake, host)?;
                }
                // A host that has left keeps the projects as its own, so its success says nothing.
                let is_apart =
                    matches!(action, Some(Action::Add(_) | Action::Remove(_))) && !self.mesh.hosts[host].is_member();
                self.promises.record(action, number, began, if is_apart { 1 } else { code }, &output);
                if code == 0 && action == Some(Action::Down { reboots: true }) {
                    os::sync(host);
                    os::power_off(host);
                }
            }
            for host in &mut self.mesh.hosts {
                let index = host.index;
                let own = || self.actions.iter().filter(|(_, own)| *own == index).map(|(action, _)| action);
                let may_fail = own().any(|action| matches!(action, Action::Disk(_) | Action::Replace | Action::Leave));
                let may_stop = own().any(|action| action.stops_node() || *action == Action::Replace);
                if let Some(backtrace) = os::take_blocking_write(index).filter(|_| !may_stop) {
                    self.mesh.log.say(&backtrace);
                    return Err(format!("task blocks: it writes to the disk of {}, which may hang", host.name));
                }
                match host.reap() {
                    Some(Err(error)) if !may_fail => return Err(format!("node died: {}: {error}", host.name)),
                    Some(Ok(())) if !may_stop => return Err(format!("node died: {} has stopped", host.name)),
                    Some(result) => self.mesh.log.say(&format!("the node of {} has ended: {result:?}", host.name)),
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Returns the intent with which an empty host joins.
    fn invitation(&self, host: usize) -> Result<Intent, Failure> {
        let role = if self.mesh.hosts[host].is_worker { "--role worker" } else { "" };
        self.must_tell(&format!("mesh token create --quiet {role}")).map(Intent::Join)
    }

    fn join(&mut self, host: usize) -> Result<(), Failure> {
        self.start_node(host, self.invitation(host)?)
    }

    fn start_node(&mut self, host: usize, intent: Intent) -> Result<(), Failure> {
        self.mesh.hosts[host].start(intent);
        let deadline = since_boot() + CONVERGE_WITHIN;
        while let Err(error) = self.mesh.hosts[host].conditions() {
            if since_boot() > deadline {
                return Err(format!("no convergence: the node does not answer: {error}"));
            }
            self.watch(POLL_EVERY)?;
        }
        Ok(())
    }
}
