//! Runs one step: starts its actions, watches the clients, repairs the mesh and checks it.

use crate::mesh::rig::PATIENCE;
use crate::operator::clients::{self, Client, Clients, Entry};
use crate::operator::diagnosis::Report;
use crate::operator::plan::{Action, Command, Fault, Plan, Release, Service};
use crate::operator::site::{LABEL, NODES, SLOW, Site};
use integration::{Outcome, eventually, pace, soon};
use std::collections::BTreeSet;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The time for which a client may fail before `mesh doctor` must name the cause.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The time that a step waits for a first failure of a client.
const OBSERVATION: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct Step<'a> {
    site: &'a mut Site,
    clients: &'a Clients,
    began: Instant,
    /// The actions so far, each with the index of its node.
    actions: Vec<(Action, usize)>,
    running: Vec<(Command, JoinHandle<Outcome>)>,
    /// The services that a fault may stop, or whose stop a command has announced.
    may_stop: BTreeSet<Service>,
    /// The clients whose outage every live node has explained.
    diagnosed: BTreeSet<Client>,
    repaired: Option<Instant>,
}

impl<'a> Step<'a> {
    pub(crate) fn new(site: &'a mut Site, clients: &'a Clients) -> Self {
        Self {
            site,
            clients,
            began: Instant::now(),
            actions: Vec::new(),
            running: Vec::new(),
            may_stop: BTreeSet::new(),
            diagnosed: BTreeSet::new(),
            repaired: None,
        }
    }

    /// Returns true if the step caused a long outage. Panics if a check fails.
    pub(crate) fn run(mut self, plan: &Plan) -> bool {
        self.start(plan);
        self.observe();
        self.check_announcements();
        self.check_writes(Duration::ZERO);
        let had_outage = !self.diagnosed.is_empty();
        self.repair();
        self.await_health();
        self.check_announcements();
        assert_eq!(self.check_writes(PATIENCE), NODES, "the database must answer through every node");
        if plan.actions.is_empty() || self.commands().any(|command| command == Command::Restore) {
            self.site.back_up();
        }
        had_outage
    }

    fn log(&self, text: &str) {
        println!("  {:5.1} s  {}", self.began.elapsed().as_secs_f64(), text.trim().replace('\n', "\n           "));
    }

    fn commands(&self) -> impl Iterator<Item = Command> {
        self.actions.iter().filter_map(|(action, _)| match action {
            Action::Command(command) => Some(*command),
            Action::Fault(_) => None,
        })
    }

    fn start(&mut self, plan: &Plan) {
        let hosts = Service::ALL.map(|service| self.site.hosts_of(service));
        let [home] = hosts[0][..] else { panic!("the database must run on one node, but runs on {:?}", hosts[0]) };
        for (action, offset) in &plan.actions {
            if !self.actions.is_empty() {
                pace(plan.delay);
            }
            let node = (home + offset) % NODES;
            match *action {
                Action::Command(command) => self.spawn(command, node),
                Action::Fault(fault) => {
                    for (service, hosts) in Service::ALL.into_iter().zip(&hosts) {
                        // An earlier command may have moved the service to this node.
                        let is_hit = hosts.contains(&node) || self.commands().any(|command| command.moves(service));
                        if fault == Fault::PowerCutOfAll || is_hit && fault.stops(service) {
                            self.may_stop.insert(service);
                        }
                    }
                    self.site.inject(fault, node);
                    self.log(&format!("n{}: {fault:?}", node + 1));
                }
            }
            self.actions.push((*action, node));
        }
    }

    /// Starts a command on `node`, or on another node if that one is not live.
    fn spawn(&mut self, command: Command, node: usize) {
        let line = self.site.command_line(command, node);
        let live = &self.site.live;
        let node = *live.get(&node).or_else(|| live.first()).expect("one fault leaves a live node");
        self.log(&format!("n{}: shoal {line}", node + 1));
        let process = self.site.shoal(node, &line).deadline(2 * PATIENCE);
        self.running.push((command, std::thread::spawn(move || process.run())));
    }

    /// Watches the clients until `is_done` and all commands have ended.
    fn watch(&mut self, mut is_done: impl FnMut(&Self) -> bool) {
        let deadline = Instant::now() + SLOW;
        while !(self.running.is_empty() && is_done(self)) {
            assert!(Instant::now() < deadline, "clients still fail or a command still runs after {SLOW:?}");
            pace(POLL_INTERVAL);
            self.check_diagnosis();
            while let Some(at) = self.running.iter().position(|(_, thread)| thread.is_finished()) {
                let (command, thread) = self.running.remove(at);
                self.finish(command, &thread.join().expect("a command ends within its timeout"));
            }
        }
    }

    /// Records the announcements of a command. The command may have failed or refused.
    fn finish(&mut self, command: Command, outcome: &Outcome) {
        let output = format!("{}{}", outcome.stdout, outcome.stderr);
        self.log(&format!("{command:?}: {}\n{output}", outcome.status));
        assert!(!output.contains("  usage: ") && !output.contains("panicked"), "{} is broken", outcome.line);
        // A missing image can be found before anything stops, so a warning is no excuse.
        if !matches!(command, Command::Update(_, Release::MissingImage, _)) {
            for line in output.lines().filter(|line| line.contains("will be unavailable")) {
                self.may_stop.extend(Service::ALL.into_iter().filter(|service| line.contains(service.name())));
            }
        }
    }

    /// Waits until each client either succeeds or has had its outage explained.
    fn observe(&mut self) {
        let end = Instant::now() + OBSERVATION;
        self.watch(|step| {
            step.clients.have_tried_since(end)
                && step.clients.outages().keys().all(|client| step.diagnosed.contains(client))
        });
    }

    fn repair(&mut self) {
        for (action, node) in &self.actions {
            if let Action::Fault(fault) = action {
                self.site.repair(*fault, *node);
            }
        }
        for node in 0..NODES {
            if !self.site.live.contains(&node) {
                self.site.boot(node);
            }
        }
        self.site.mesh.all_alive();
        for (action, node) in self.actions.clone() {
            let line = match action {
                Action::Command(Command::Drain(_)) => "node activate self".to_owned(),
                Action::Command(Command::RemoveLabel) => format!("node update --label-add {LABEL} self"),
                Action::Command(Command::Update(service, release, _)) if release != Release::Good => {
                    self.spawn(Command::Rollback(service), node);
                    continue;
                }
                _ => continue,
            };
            eventually(&line, PATIENCE, || self.site.shoal(node, &line).run().status.success().then_some(()));
        }
        self.log("repaired");
        self.repaired = Some(Instant::now());
        self.diagnosed.clear();
    }

    /// Waits until all clients succeed and `mesh doctor` is clean on every node.
    fn await_health(&mut self) {
        let deadline = Instant::now() + SLOW;
        let changed = |service: &Service| self.commands().any(|command| command.deploys(*service));
        let mut deployed: Vec<Service> = Service::ALL.into_iter().filter(changed).collect();
        loop {
            let now = Instant::now();
            self.watch(|step| step.clients.have_tried_since(now + POLL_INTERVAL));
            let reports = Report::of_live_nodes(self.site);
            if reports.iter().all(Report::is_clean) && self.clients.outages().is_empty() {
                return;
            }
            assert!(Instant::now() < deadline, "the mesh is not healthy {SLOW:?} after the repair: {reports:#?}");
            // Commands on different nodes may conflict. Faults alone must not cause a conflict.
            if self.commands().next().is_some() && reports.iter().all(Report::has_conflict) {
                self.log(&format!("resolving conflicts: {:?}", reports[0]));
                self.site.resolve_conflicts();
            }
            // An update that failed stays failed. The operator answers with one good release.
            let has_failed = |service: &Service| reports.iter().all(|report| report.has_failed_update(*service));
            if let Some(at) = deployed.iter().position(has_failed) {
                self.spawn(Command::Update(deployed.remove(at), Release::Good, ""), 0);
            }
        }
    }

    /// Checks that every live node explains each outage that has lasted too long.
    fn check_diagnosis(&mut self) {
        let mut outages = self.clients.outages();
        outages.retain(|client, outage| {
            let since = outage.first.max(self.repaired.unwrap_or(outage.first));
            outage.latest > since + SILENCE_MAX && !self.diagnosed.contains(client)
        });
        if outages.is_empty() {
            return;
        }
        let requested_at = Instant::now();
        let was_down = Service::ALL.map(|service| (service, self.clients.is_down_after(service, self.began)));
        let reports = Report::of_live_nodes(self.site);
        // A report may be clean because the outage has just ended. Only a later failure counts.
        let answered = Instant::now();
        let is_explained = |client: &Client, report: &Report| {
            let is_named = self.actions.iter().any(|(action, node)| report.names(*action, *node, *client));
            is_named || self.repaired.is_some() && report.names_recovery(client.service())
        };
        let is_wrong = |client: &Client, report: &Report| {
            let service = client.service();
            let is_down = was_down.contains(&(service, true)) && self.clients.is_down_after(service, self.began);
            !is_explained(client, report) || is_down && report.is_success
        };
        let mut diagnosed = Vec::new();
        for (client, outage) in &outages {
            let wrong: Vec<&Report> = reports.iter().filter(|report| is_wrong(client, report)).collect();
            if wrong.is_empty() {
                diagnosed.push(*client);
            }
            // A node that has just booted has not seen the outage for long. It must report a
            // problem now, and name the cause in a later round.
            let is_early =
                |report: &Report| !report.is_success && requested_at < self.site.booted[report.node] + SILENCE_MAX;
            let Some(report) = wrong.into_iter().find(|report| !is_early(report)) else { continue };
            eventually("the clients go on", PATIENCE, || self.clients.have_tried_since(answered).then_some(()));
            assert!(
                self.clients.outages().get(client).is_none_or(|outage| outage.latest < answered),
                "{client:?} has failed for {:.1?} ({}), but `mesh doctor` succeeds or names no cause that fits: {report:#?}",
                outage.latest - outage.first,
                outage.error,
            );
        }
        let summaries: Vec<String> = reports.iter().map(Report::summary).collect();
        self.log(&format!("{} failing clients explained: {}", diagnosed.len(), summaries.join("; ")));
        self.diagnosed.extend(diagnosed);
    }

    fn check_announcements(&self) {
        for service in self.clients.take_stopped().difference(&self.may_stop) {
            assert!(
                self.commands().next().is_none(),
                "{} lost its last serving replica, and no command said that it will be unavailable",
                service.name()
            );
        }
    }

    /// Reads through every node whose writer succeeds within `timeout`, because each might lead to
    /// another copy of the database. Returns the number of these nodes.
    fn check_writes(&self, timeout: Duration) -> usize {
        let acknowledged = self.clients.acknowledged();
        let mut checked = 0;
        for (index, node) in self.site.mesh.nodes.iter().enumerate() {
            let writer = Client { entry: Entry::Port(Service::Database), node: index };
            let read = || {
                let is_served = !self.clients.outages().contains_key(&writer);
                is_served.then(|| clients::stored(&self.site.mesh, node.address).ok())?
            };
            let Some(stored) = soon(timeout, read) else { continue };
            checked += 1;
            let lost: Vec<&u64> = acknowledged.difference(&stored).collect();
            assert!(
                lost.is_empty(),
                "{} of {} acknowledged writes are missing through {}, from number {} on",
                lost.len(),
                acknowledged.len(),
                node.name,
                lost[0]
            );
        }
        checked
    }
}
