//! Runs the steps of a seed on a shop: an application with a secret and a config, and the features
//! that the seed adds. After each step, the operator repairs the faults and obeys the hints.

mod checks;

use crate::mesh::{Command, IMAGE, Mesh};
use crate::os::{self, DiskFault};
use crate::plan::{Action, Database, Setup, Step};
use checks::Promises;
use kernel::time::since_boot;
use p2p::mesh::Intent;
use scheduler::condition::{Condition, Kind};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const APP: &str = "shop_app";
const DATABASE: &str = "shop_db";
const VOLUME: &str = "shop_data";
const WAIT: &str = "--wait-timeout 100s";
const POLL_EVERY: Duration = Duration::from_millis(250);
const ASK_EVERY: Duration = Duration::from_secs(2);
/// The time after the repair within which all nodes must report a healthy mesh.
const CONVERGE_WITHIN: Duration = Duration::from_secs(300);
/// The time for which a hint is shown before the operator obeys it.
const PATIENCE: Duration = Duration::from_secs(20);
/// The conditions that outlast their cause, each with the command of its hint.
const HINTS: [(Kind, &str); 8] = [
    (Kind::DataLost, "mesh acknowledge"),
    (Kind::JobFailed, "job run"),
    (Kind::RunSkipped, "job run"),
    (Kind::UpdateFailed, "service rollback"),
    (Kind::StandbyNotPromoted, "volume failover"),
    (Kind::VolumeMissing, "volume failover"),
    (Kind::StandbyFailing, "volume failover"),
    (Kind::VolumeUnavailable, "volume failover"),
];
/// The conditions that are no problem, but end by themselves.
const UNFINISHED: [Kind; 4] = [Kind::Updating, Kind::Releasing, Kind::VolumeMoving, Kind::ReplicaStarting];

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
    number: u32,
    running: Vec<Running>,
    /// The actions of the present step, each with its host.
    actions: Vec<(Action, usize)>,
    promises: Promises,
    /// The kinds of all conditions that a node has shown.
    pub(crate) kinds: BTreeSet<Kind>,
}

impl Operator {
    /// Forms the mesh and deploys the shop.
    pub(crate) fn set_up(mesh: Mesh, setup: Setup) -> Result<Self, Failure> {
        let promises = Promises::default();
        let mut operator =
            Self { mesh, setup, number: 0, running: Vec::new(), actions: Vec::new(), promises, kinds: BTreeSet::new() };
        operator.start_node(0, Intent::ResumeOrCreate)?;
        for host in 1..setup.nodes {
            let token = operator.must("mesh token create --quiet")?;
            operator.start_node(host, Intent::Join(token.trim().to_owned()))?;
        }
        operator.converge()?;
        operator.must(&format!("secret create key {}", operator.file("key", "0")))?;
        operator.act(Action::Deploy("good"), 0)?;
        operator.converge()?;
        operator.check()?;
        operator.mesh.hosts.iter_mut().for_each(crate::mesh::Host::save_disk);
        Ok(operator)
    }

    pub(crate) fn run(&mut self, step: &Step) -> Result<(), Failure> {
        self.mesh.log.say(&format!("--- {step}"));
        self.actions.clear();
        self.promises.begin_step();
        let home = self.mesh.running(DATABASE).first().map_or(0, |(host, _)| *host);
        for (index, (action, role)) in step.actions.iter().enumerate() {
            if index > 0 {
                self.watch(Duration::from_millis(step.delay_ms))?;
            }
            let host = (home + role) % self.setup.nodes;
            self.actions.push((*action, host));
            self.act(*action, host)?;
        }
        self.watch(Duration::from_secs(step.hold_s))?;
        self.check_failover(step)?;
        self.repair()?;
        self.converge()?;
        self.check_outages()?;
        self.check()
    }

    /// Writes a file for a command, and returns its path.
    fn file(&self, name: &str, content: &str) -> String {
        let path = self.mesh.top.join(format!("{name}-{}", self.number));
        std::fs::write(&path, content).expect("the machine has space");
        path.display().to_string()
    }

    fn compose_file(&self, release: &str) -> String {
        let number = self.number.to_string();
        let check = json!({"test": ["CMD", "check"], "interval": "1s"});
        let rollout = |order| json!({"order": order, "monitor": "2s"});
        let deploy = |replicas, order| json!({"replicas": replicas, "restart_policy": {"delay": "1s"}, "update_config": rollout(order), "rollback_config": rollout(order)});
        let environment = json!({"RELEASE": release, "VERSION": number, "DEPLOY": number});
        let mut services = json!({"app": {
            "image": IMAGE,
            "environment": environment,
            "secrets": [{"source": "key", "target": "key"}],
            "configs": [{"source": "settings", "target": "/settings"}],
            "healthcheck": check,
            "deploy": deploy(2, "start-first"),
        }});
        if self.setup.database > Database::Absent {
            let mesh = match self.setup.database {
                Database::Standby if self.setup.nodes > 1 => {
                    json!({"partition": "single", "lease": "10s", "standby": {"every": "5s", "max_loss": "120s"}})
                }
                Database::Standby | Database::Single => json!({"partition": "single", "lease": "10s"}),
                Database::Plain | Database::Absent => json!({}),
            };
            let deploy = deploy(1, "stop-first");
            services["db"] = json!({"image": IMAGE, "volumes": ["data:/data"], "healthcheck": check, "deploy": deploy, "x-mesh": mesh});
        }
        if self.setup.has_migration {
            services["migrate"] = json!({"image": IMAGE, "environment": environment, "secrets": ["key"]});
            services["app"]["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
        }
        if self.setup.has_schedule {
            services["report"] = json!({"image": IMAGE, "x-mesh": {"job": {"cron": "@every 30s", "history": 5}}});
        }
        let file = json!({
            "x-mesh": {"on_failure": "rollback"},
            "services": services,
            "volumes": {"data": {}},
            "secrets": {"key": {"external": true}},
            "configs": {"settings": {"content": number}},
        });
        self.file("compose", &file.to_string())
    }

    fn act(&mut self, action: Action, host: usize) -> Result<(), Failure> {
        if action.is_fault() {
            self.inject(action, host);
            return Ok(());
        }
        self.number += 1;
        let mut number = self.number;
        let name = &self.mesh.hosts[host].name;
        let line = match action {
            Action::Deploy(release) => format!("stack deploy -c {} shop {WAIT}", self.compose_file(release)),
            Action::Update(service, release, flags) => format!(
                "service update shop_{service} --env-add RELEASE={release} --env-add VERSION={number} --update-deadline \
                 {} {flags} {WAIT}",
                if release == "good" { "60s" } else { "8s" }
            ),
            Action::Rollback => format!("service rollback {APP} {WAIT}"),
            Action::Rotate => format!("secret update key {} {WAIT}", self.file("key", &number.to_string())),
            Action::Drain(flag) => format!("node drain {name} {flag} {WAIT}"),
            Action::MoveVolume => format!("volume move {name}:{VOLUME}"),
            Action::Down { reboots } => format!("mesh down --yes{}", if reboots { " --reboot" } else { "" }),
            Action::RemoveService if let Some(existing) = self.promises.take_service() => {
                number = existing;
                format!("service rm {}", checks::extra_service(number))
            }
            _ => format!("service create --detach --name {} {IMAGE}", checks::extra_service(number)),
        };
        let action = if line.starts_with("service create") { Action::AddService } else { action };
        let mut candidates = (0..self.setup.nodes).map(|offset| (host + offset) % self.setup.nodes);
        let is_own = matches!(action, Action::Down { .. });
        let host = candidates.find(|host| is_own || self.mesh.hosts[*host].has_node()).unwrap_or(host);
        self.launch(Some(action), host, number, &line);
        Ok(())
    }

    fn inject(&mut self, fault: Action, host: usize) {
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
                "and all other hosts lose power".to_owned()
            }
            // The only copy of the mesh or of its data cannot come back.
            Action::OldImage if nodes > 1 && self.mesh.running(DATABASE).iter().all(|(home, _)| *home != host) => {
                os::power_off(host);
                self.mesh.hosts[host].restore_disk();
                "loses power, and gets the disk that it had after the set-up".to_owned()
            }
            Action::KilledNode => {
                self.mesh.hosts[host].kill_node();
                "loses its node to SIGKILL".to_owned()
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
                let directions = [(outgoing, "to"), (incoming, "from")].into_iter().filter(|it| it.0).map(|it| it.1);
                let others = if to_all { "the others" } else { &self.mesh.hosts[next].name };
                format!("loses all packets {} {others}", Vec::from_iter(directions).join(" and "))
            }
            Action::ClockJump(ms) => {
                os::set_skew(host, ms);
                format!("gets a clock that is wrong by {ms} ms")
            }
            _ => {
                os::power_off(host);
                "loses power".to_owned()
            }
        };
        self.mesh.log.say(&format!("{} {text}", self.mesh.hosts[host].name));
    }

    fn launch(&mut self, action: Option<Action>, host: usize, number: u32, line: &str) {
        let command = self.mesh.hosts[host].shoal(line);
        self.running.push(Running { command, action, host, number, began: since_boot() });
    }

    /// Runs a command on a healthy mesh, and returns its output.
    fn must(&self, line: &str) -> Result<String, Failure> {
        match self.mesh.hosts[0].shoal(line).wait() {
            (0, output) => Ok(output),
            (code, output) => Err(format!("command failed: `shoal {line}` has ended with {code}: {output}")),
        }
    }

    /// Lets time pass, and notes the commands and nodes that end meanwhile.
    fn watch(&mut self, time: Duration) -> Result<(), Failure> {
        let end = since_boot() + time;
        while let Some(left) = end.checked_sub(since_boot()) {
            std::thread::sleep(left.min(POLL_EVERY));
            self.check_single()?;
            self.note_outages();
            for running in Vec::from_iter(self.running.extract_if(.., |running| running.command.has_ended())) {
                let Running { command, action, host, number, began } = running;
                let (code, output) = command.wait();
                self.mesh
                    .log
                    .say(&format!("the command on {} has ended with {code}\n{output}", self.mesh.hosts[host].name));
                if output.contains("usage: ") || output.contains("Usage: ") {
                    return Err(format!("command failed: {output}"));
                }
                self.promises.record(action, number, began, code, &output);
                if code == 0 && action == Some(Action::Down { reboots: true }) {
                    os::sync(host);
                    os::power_off(host);
                }
            }
            for host in &mut self.mesh.hosts {
                let own = || self.actions.iter().filter(|(_, own)| *own == host.index).map(|(action, _)| action);
                let may_fail = own().any(|action| matches!(action, Action::Disk(_)));
                let may_stop = own().any(|action| matches!(action, Action::Down { .. }));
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

    /// Ends all faults, waits for the commands, and brings all nodes back into service.
    fn repair(&mut self) -> Result<(), Failure> {
        self.mesh.log.say("all faults are repaired");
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
        }
        let deadline = since_boot() + CONVERGE_WITHIN;
        loop {
            let stops = |running: &Running| matches!(running.action, Some(Action::Down { .. })).then_some(running.host);
            let stopping = Vec::from_iter(self.running.iter().filter_map(stops));
            let hosts = self.mesh.hosts.iter_mut().filter(|host| !stopping.contains(&host.index));
            hosts.for_each(|host| host.start(Intent::Resume));
            if self.running.is_empty() && self.mesh.hosts.iter().all(|host| host.conditions().is_ok()) {
                break;
            } else if since_boot() > deadline {
                return Err("no convergence: a command has not ended, or a node does not answer".to_owned());
            }
            self.watch(POLL_EVERY)?;
        }
        for (_, host) in self.actions.clone().into_iter().filter(|(action, _)| matches!(action, Action::Drain(_))) {
            self.launch(None, host, 0, "node activate self");
        }
        Ok(())
    }

    /// Obeys hints until all nodes report a healthy mesh.
    fn converge(&mut self) -> Result<(), Failure> {
        let began = since_boot();
        let mut shown = (Vec::new(), began);
        let mut is_healthy = false;
        loop {
            self.watch(ASK_EVERY)?;
            let mut open = Vec::new();
            let mut silent = Vec::new();
            for host in &mut self.mesh.hosts {
                host.start(Intent::Resume);
                match host.conditions() {
                    Ok(conditions) => open.extend(conditions),
                    Err(error) => silent.push(format!("{} does not answer: {error}", host.name)),
                }
            }
            // There is no overlay network, so nothing answers its probes.
            open.retain(|condition| condition.kind != Kind::PathUnknown);
            self.kinds.extend(open.iter().map(|condition| condition.kind));
            self.promises.note_losses(&open);
            open.retain(|condition| condition.is_problem() || UNFINISHED.contains(&condition.kind));
            open.sort_by_key(Condition::key);
            open.dedup_by_key(|condition| condition.key());
            // Nodes exchange their problems with a delay, so one clean round proves nothing.
            let is_clean = open.is_empty() && silent.is_empty() && self.running.is_empty();
            if std::mem::replace(&mut is_healthy, is_clean) && is_clean {
                return Ok(());
            }
            let lines = open.iter().map(|it| format!("{} {}: {}; {}", it.kind, it.subject.name, it.cause, it.remedy));
            let lines = Vec::from_iter(lines.chain(silent)).join("\n");
            let keys = Vec::from_iter(open.iter().map(Condition::key));
            if keys != shown.0 {
                self.mesh.log.say(&format!("the nodes report:\n{lines}"));
                shown = (keys, since_boot());
            }
            if since_boot() > began + CONVERGE_WITHIN {
                let kinds = Vec::from_iter(open.iter().map(|it| it.kind.to_string())).join(", ");
                return Err(format!("no convergence ({kinds}): {lines}"));
            }
            let is_patient =
                !open.iter().all(|it| [Kind::DataLost, Kind::ReleaseFailed, Kind::WriteConflict].contains(&it.kind));
            if self.running.is_empty() && (!is_patient || since_boot() > shown.1 + PATIENCE) {
                shown.1 = since_boot();
                self.obey(&open)?;
            }
        }
    }

    /// Starts the command that the first of the conditions with a known hint asks for.
    fn obey(&mut self, open: &[Condition]) -> Result<(), Failure> {
        let has = |kind| open.iter().any(|condition| condition.kind == kind);
        let hint = |(kind, command): (Kind, &str)| {
            let remedies = open.iter().filter(|condition| condition.kind == kind).map(|condition| &condition.remedy);
            let (_, rest) = remedies.filter_map(|remedy| remedy.split_once(&format!("shoal {command}"))).next()?;
            Some(format!("{command}{}", rest.split([';', '`']).next()?))
        };
        if has(Kind::WriteConflict) && self.actions.iter().any(|(action, _)| !action.is_fault()) {
            let listed = self.must("mesh conflicts ls -o json")?;
            let listed: Vec<serde_json::Value> = serde_json::from_str(&listed).map_err(|error| error.to_string())?;
            for id in listed.iter().filter_map(|conflict| conflict["id"].as_str()) {
                self.launch(None, 0, 0, &format!("mesh conflicts resolve {id}"));
            }
        } else if let Some(line) = HINTS.into_iter().find_map(hint).filter(|_| !has(Kind::Releasing)) {
            let action = (line == format!("service rollback {APP}")).then_some(Action::Rollback);
            // `--force` stands for the answer to the command's question.
            self.launch(action, 0, 0, &if line.starts_with("volume failover") { line + " --force" } else { line });
        } else if (has(Kind::ReleaseFailed) || has(Kind::JobFailed)) && !UNFINISHED.into_iter().any(has) {
            // The deploy would hide a reversal.
            self.check_successes()?;
            self.act(Action::Deploy("good"), 0)?;
        }
        Ok(())
    }
}
