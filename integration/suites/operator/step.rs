//! Runs one step: starts its actions, watches the clients, repairs the mesh and checks it.

mod repair;

use crate::mesh::rig::PATIENCE;
use crate::operator::clients::{self, Client, Clients, Commit, Entry};
use crate::operator::diagnosis::Report;
use crate::operator::losses::Losses;
use crate::operator::new_hosts;
use crate::operator::plan::{Action, Command, Fault, Plan, Release, Service};
use crate::operator::site::{NODES, SLOW, Site};
use crate::operator::stack::LEASE;
use integration::{Outcome, eventually, pace, scaled, soon};
use std::collections::BTreeSet;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The time for which a client may fail before `mesh doctor` must name the cause.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The time that a step waits for a first failure of a client.
const OBSERVATION: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A command that has not ended.
struct Running {
    command: Command,
    node: usize,
    /// The number of its version, secret or user.
    number: u32,
    began: Instant,
    thread: JoinHandle<(Outcome, Instant)>,
}

pub(crate) struct Step<'a> {
    site: &'a mut Site,
    clients: &'a Clients,
    began: Instant,
    /// The actions so far, each with the index of its node.
    actions: Vec<(Action, usize)>,
    /// True if the plan has a command.
    has_command: bool,
    running: Vec<Running>,
    /// The services that a fault may stop, or whose stop a command has announced.
    may_stop: BTreeSet<Service>,
    /// The clients whose outage every live node has explained.
    diagnosed: BTreeSet<Client>,
    repaired: Option<Instant>,
    /// The answers of the operator since the latest repair. None is given twice.
    answers: BTreeSet<String>,
    losses: Losses,
    /// The findings for the line about this step.
    remarks: BTreeSet<String>,
}

impl<'a> Step<'a> {
    pub(crate) fn new(site: &'a mut Site, clients: &'a Clients) -> Self {
        Self {
            site,
            clients,
            began: Instant::now(),
            actions: Vec::new(),
            has_command: false,
            running: Vec::new(),
            may_stop: BTreeSet::new(),
            diagnosed: BTreeSet::new(),
            repaired: None,
            answers: BTreeSet::new(),
            losses: Losses::default(),
            remarks: BTreeSet::new(),
        }
    }

    /// Returns remarks on the course of the step. Panics if a check fails.
    pub(crate) fn run(mut self, plan: &Plan) -> String {
        if plan.needs_new_hosts {
            new_hosts::check(self.site, self.clients);
        }
        self.start(plan);
        self.observe();
        self.check_announcements();
        self.check_commits(Duration::ZERO);
        self.recover(plan);
        self.check_announcements();
        assert_eq!(self.check_commits(PATIENCE), NODES, "check 3: the database must answer through every node");
        self.losses.check();
        self.site.successes.check(&self.site.mesh);

        self.site.successes.forget_canaries();
        self.site.remove_old_volumes();
        for (action, node) in &self.actions {
            match action {
                Action::Command(Command::Restore) => self.site.back_up(),
                Action::Fault(Fault::OldImage | Fault::OldImageAtOnce) => self.site.save_disks(&[*node]),
                _ => {}
            }
        }
        if self.losses.count() > 0 {
            self.remarks.insert(format!("[{} commits given up]", self.losses.commits.len()));
        }
        Vec::from_iter(self.remarks).join(" ")
    }

    fn log(&self, text: &str) {
        self.site.log(&format!("{:5.1} s  {text}", self.began.elapsed().as_secs_f64()));
    }

    fn commands(&self) -> impl Iterator<Item = Command> {
        self.actions.iter().filter_map(|(action, _)| match action {
            Action::Command(command) => Some(*command),
            Action::Fault(_) => None,
        })
    }

    fn start(&mut self, plan: &Plan) {
        let placement = self.site.placement();
        let roles = self.site.roles(&placement);
        for (action, role) in &plan.actions {
            if !self.actions.is_empty() {
                pace(plan.delay);
            }
            let node = roles[*role];
            match *action {
                Action::Command(command) => self.spawn(command, node),
                Action::Fault(fault) => {
                    for (service, hosts) in Service::ALL.into_iter().zip(&placement) {
                        // An earlier command may have moved the service to this node.
                        let is_hit = hosts.contains(&node) || self.commands().any(|command| command.moves(service));
                        if fault == Fault::PowerCutOfAll || is_hit && fault.stops(service) {
                            self.may_stop.insert(service);
                        }
                    }
                    self.losses.crashed.extend(fault.is_crash().then_some(node));
                    self.site.inject(fault, node);
                    self.log(&format!("n{}: {fault:?}", node + 1));
                }
            }
            self.actions.push((*action, node));
        }
        self.has_command = self.commands().count() > 0;
        // Without two votes, the lease ends wherever the database runs. Two faults can also leave
        // its home on the smaller side.
        let absent: Vec<&Action> = plan.actions.iter().map(|(action, _)| action).filter(|it| it.takes_vote()).collect();
        let faults = absent.iter().filter(|action| matches!(action, Action::Fault(_))).count();
        if absent.len() > 1 && faults > 0 {
            self.may_stop.insert(Service::Database);
        }
        if faults > 1 {
            self.losses.crashed.insert(roles[0]);
        }
    }

    /// Starts a command on `node`, or on another node if that one is not live.
    fn spawn(&mut self, command: Command, node: usize) {
        let live = &self.site.live;
        let runner = *live.get(&node).or_else(|| live.first()).expect("one action leaves a live node");
        let number = match command {
            Command::TwoDeploys => {
                self.spawn(Command::Deploy(Release::Good), node);
                return self.spawn(Command::Deploy(Release::Good), (runner + 1) % NODES);
            }
            Command::Down(_) if runner != node => return self.log("the node to stop does not run"),
            Command::RemoveUser => {
                let Some(number) = self.site.successes.take_user() else { return self.spawn(Command::AddUser, node) };
                number
            }
            _ => self.site.next_number(),
        };
        if matches!(command, Command::Down(_)) {
            self.site.live.remove(&node);
        }
        let (line, input) = self.site.command_line(command, node, number);
        self.launch(command, runner, number, &line, &input);
    }

    fn launch(&mut self, command: Command, node: usize, number: u32, line: &str, input: &str) {
        self.log(&format!("n{}: {command:?} {number}: shoal {line}", node + 1));
        let process = self.site.shoal(node, line).input(input).deadline(3 * PATIENCE);
        let began = Instant::now();
        let thread = std::thread::spawn(move || (process.run(), Instant::now()));
        self.running.push(Running { command, node, number, began, thread });
    }

    /// Watches the clients until `is_done` and all commands have ended.
    fn watch(&mut self, mut is_done: impl FnMut(&Self) -> bool) {
        let deadline = Instant::now() + scaled(SLOW);
        while !(self.running.is_empty() && is_done(self)) {
            assert!(Instant::now() < deadline, "clients still fail or a command still runs after {SLOW:?}");
            pace(POLL_INTERVAL);
            self.check_diagnosis();
            while let Some(at) = self.running.iter().position(|running| running.thread.is_finished()) {
                let running = self.running.remove(at);
                self.finish(running);
            }
        }
    }

    /// Records the result and the announcements of a command. It may have failed or refused.
    fn finish(&mut self, running: Running) {
        let Running { command, node, number, began, thread } = running;
        let (outcome, ended) = thread.join().expect("a command ends within its timeout");
        let output = format!("{}{}", outcome.stdout, outcome.stderr);
        self.log(&format!("{command:?} {number}: {}\n{output}", outcome.status));
        assert!(!output.contains("  usage: ") && !output.contains("panicked"), "{} is broken", outcome.line);
        self.site.successes.record(command, number, &(began..ended), &outcome);
        match command {
            Command::Down(flag) => self.site.end_stop(node, began, flag == "--reboot" && outcome.status.success()),
            Command::PromoteStandby => self.losses.note_promotion(&output),
            _ => {}
        }
        // A missing image can be found before anything stops, so a warning is no excuse.
        if !matches!(command, Command::Update(_, Release::MissingImage, _)) {
            for line in output.lines().filter(|line| line.contains("will be unavailable")) {
                self.may_stop.extend(Service::ALL.into_iter().filter(|service| line.contains(service.name())));
            }
        }
    }

    /// Waits until each client either succeeds or has had its outage explained.
    fn observe(&mut self) {
        // A broken link would show only at the end of the lease.
        let has_broken_link = self.actions.iter().any(|(action, _)| *action == Action::Fault(Fault::BrokenLink));
        let end = Instant::now() + if has_broken_link { LEASE + OBSERVATION } else { OBSERVATION };
        // A reboot takes the host away only when its command has ended.
        self.watch(|_| true);
        let end = end.max(Instant::now());
        self.watch(|step| {
            step.clients.have_tried_since(end)
                && step.clients.outages().keys().all(|client| step.diagnosed.contains(client))
        });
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
        let holders = self.site.address_holders();
        let requested_at = Instant::now();
        let was_down = Service::ALL.map(|service| (service, self.clients.is_down_after(service, self.began)));
        let reports = Report::of_live_nodes(self.site);
        // A report may be clean because the outage has just ended. Only a later failure counts.
        let answered = Instant::now();
        let mut causes = self.actions.clone();
        // After a power cut of all nodes, the repair leaves a node with a lasting fault off.
        if self.repaired.is_some() && causes.iter().any(|(action, _)| *action == Action::Fault(Fault::PowerCutOfAll)) {
            let off = (0..NODES).filter(|node| !self.site.live.contains(node));
            causes.extend(off.map(|node| (Action::Fault(Fault::PowerCut), node)));
        }
        let is_explained = |client: &Client, report: &Report| {
            let is_named = causes.iter().any(|(action, node)| report.names(*action, *node, *client));
            is_named || self.repaired.is_some() && report.names_recovery(*client)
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
            let has_ended = self.clients.outages().get(client).is_none_or(|outage| outage.latest < answered);
            // A move of the floating address resets connections, and the reports are older than it.
            // The next round asks again.
            assert!(
                has_ended || client.node.is_none() && self.site.address_holders() != holders,
                "check 3: {client:?} has failed for {:.1?} ({}), but `mesh doctor` succeeds or names no cause that \
                 fits: {report:#?}",
                outage.latest - outage.first,
                outage.error,
            );
        }
        let summaries: Vec<String> = reports.iter().map(Report::summary).collect();
        self.log(&format!("{} failing clients explained: {}", diagnosed.len(), summaries.join("; ")));
        self.diagnosed.extend(diagnosed);
        self.remarks.insert("[long outage]".to_owned());
    }

    fn check_announcements(&self) {
        for service in self.clients.take_stopped().difference(&self.may_stop) {
            // Two faults can hide all replicas of the other services from all nodes.
            assert!(
                !self.has_command && *service != Service::Database,
                "check 2: {} lost its last serving replica, but no fault hit it, and no command said that it will be \
                 unavailable",
                service.name()
            );
        }
    }

    /// Reads through every node whose writer succeeds within `timeout`, because each might lead to
    /// another copy of the database. Returns the number of these nodes.
    fn check_commits(&mut self, timeout: Duration) -> usize {
        let mut checked = 0;
        for index in 0..NODES {
            let mut missing = self.clients.acknowledged();
            let writer = Client { entry: Entry::Port(Service::Database), node: Some(index) };
            let read = || {
                let is_served = !self.clients.outages().contains_key(&writer);
                is_served.then(|| clients::stored(&self.site.mesh, self.site.mesh.nodes[index].address).ok())?
            };
            let Some(stored) = soon(timeout, read) else { continue };
            checked += 1;
            missing.retain(|commit| !stored.contains(&commit.number));
            self.account_for(missing);
        }
        checked
    }

    /// Checks that the mesh states the loss of the `missing` commits, and then gives them up.
    fn account_for(&mut self, missing: Vec<Commit>) {
        let Some((first, last)) = missing.first().zip(missing.last()) else { return };
        let lost = format!("{} acknowledged commits are lost, from {first:?} to {last:?}", missing.len());
        self.log(&lost);
        assert!(!self.losses.crashed.is_empty(), "check 4: no node has failed, but {lost}");
        let is_stated = soon(PATIENCE, || {
            self.losses.note(&Report::of_live_nodes(self.site));
            self.losses.cover(&missing).then_some(())
        });
        assert!(self.losses.count() > 0, "check 6: there is no loss to mail, but {lost}");
        assert!(is_stated.is_some(), "check 1: {lost}, and some are outside of the stated periods");
        self.clients.forget(&missing);
        self.losses.commits.extend(missing);
    }
}
