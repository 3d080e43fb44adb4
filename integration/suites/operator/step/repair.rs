//! The operator's part of a step: repairs the faults, and obeys the hints of `mesh doctor`.

use super::{POLL_INTERVAL, Step};
use crate::operator::diagnosis::Report;
use crate::operator::plan::{Action, Command, Plan, Reaction, Release, Service};
use crate::operator::site::{NODES, SLOW, WAIT};
use crate::operator::stack::LABEL;
use integration::scaled;
use std::time::{Duration, Instant};

/// The time for which a patient operator leaves a hint to the mesh.
const HINT_PATIENCE: Duration = Duration::from_secs(15);
/// The time after which a mesh that may have no standby is not expected to advise anything. A hung
/// disk counts as failed before that.
const HINT_WITHIN: Duration = Duration::from_secs(50);

/// The kinds whose hints can bring the database back without its node.
const WITHOUT_HOME: &[&str] = &["disk-failing", "standby-not-promoted", "volume-missing", "volume-unavailable"];
const AWAITING: &[&str] = &["awaiting-promotion", "promotion-blocked"];
/// The conditions that outlast their cause, each with the command of its hint.
const CHORES: [(&[&str], &str); 5] = [
    (&["data-lost"], "mesh acknowledge"),
    (&["backup-failed", "backup-overdue", "backup-copies-missing"], "backup create"),
    (&["backup-incomplete"], "backup mesh create"),
    (&["job-failed", "run-skipped"], "job run"),
    (&["receiver-failing"], "alert test"),
];

/// Returns the command line of a hint, if all nodes give it.
fn hint(reports: &[Report], kinds: &[&str], command: &str) -> Option<String> {
    let line = reports.first()?.hint(kinds, command)?;
    reports.iter().all(|report| report.hint(kinds, command).as_ref() == Some(&line)).then_some(line)
}

impl Step<'_> {
    /// Repairs everything, a lasting fault last, and waits until the mesh is healthy.
    pub(super) fn recover(&mut self, plan: &Plan) {
        let planned = self.actions.clone();
        match plan.lasting() {
            Some(at) => {
                let mut others = planned.clone();
                let (_, node) = others.remove(at);
                self.repair(&others, Some(node));
                let may_lack_standby = others.iter().any(|(action, _)| action.withdraws_node());
                let patience = if plan.reaction == Reaction::Obey { Duration::ZERO } else { HINT_PATIENCE };
                self.serve_without(node, patience, may_lack_standby);
                self.check_commits(Duration::ZERO);
                self.repair(&planned[at..=at], None);
            }
            None => self.repair(&planned, None),
        }
        self.await_health();
    }

    /// Repairs the faults among `actions`. Brings all nodes but `spared` back into service.
    fn repair(&mut self, actions: &[(Action, usize)], spared: Option<usize>) {
        for (action, node) in actions {
            if let Action::Fault(fault) = action {
                self.site.repair(*fault, *node);
            }
        }
        let nodes: Vec<usize> = (0..NODES).filter(|node| Some(*node) != spared).collect();
        for node in &nodes {
            if !self.site.live.contains(node) {
                self.site.boot(*node);
            }
        }
        self.site.await_agreement(&nodes);
        for (action, node) in self.actions.iter().filter(|(_, node)| nodes.contains(node)) {
            let line = match action {
                Action::Command(Command::Drain(_)) => "node activate self".to_owned(),
                Action::Command(Command::RemoveLabel) => format!("node update --label-add {LABEL} self"),
                _ => continue,
            };
            let _ = self.site.shoal(*node, &line).ok();
        }
        self.log(&spared.map_or_else(|| "repaired".to_owned(), |node| format!("repaired, except for n{}", node + 1)));
        self.repaired = Some(Instant::now());
        self.diagnosed.clear();
        self.answers.clear();
    }

    /// Waits for the running commands and for a request of each client, and then asks the nodes.
    fn next_reports(&mut self) -> Vec<Report> {
        let now = Instant::now();
        self.watch(|step| step.clients.have_tried_since(now + 2 * POLL_INTERVAL));
        let reports = Report::of_live_nodes(self.site);
        self.losses.note(&reports);
        reports
    }

    /// Waits until the clients of all other nodes and of the floating address succeed. The operator
    /// obeys one hint about the database, once it has been shown for the time `patience`.
    fn serve_without(&mut self, node: usize, patience: Duration, may_lack_standby: bool) {
        let began = Instant::now();
        let mut shown: Option<Instant> = None;
        let mut obeyed: Option<String> = None;
        loop {
            let mut reports = self.next_reports();
            reports.retain(|report| report.node != node);
            let mut outages = self.clients.outages();
            outages.retain(|client, _| client.node != Some(node));
            if outages.is_empty() {
                return;
            }
            let is_late = began.elapsed() > scaled(SLOW);
            assert!(!is_late, "check 7: clients fail without n{}, after the hint {obeyed:?}: {reports:#?}", node + 1);
            self.correct_updates(&reports);
            if obeyed.is_some() || outages.keys().all(|client| client.service() != Service::Database) {
                continue;
            }
            // A hint that offers both names the move first, because that loses nothing.
            let drain = format!("node drain --move-volumes {}", self.site.mesh.nodes[node].name);
            let advice = hint(&reports, WITHOUT_HOME, &drain).map(|line| (Command::Drain("--move-volumes"), line));
            // `--force` stands for the answer to the command's question.
            let promote = |line: String| (Command::PromoteStandby, line + " --force");
            let Some((command, line)) = advice.or_else(|| hint(&reports, WITHOUT_HOME, "volume failover").map(promote))
            else {
                if may_lack_standby && began.elapsed() > HINT_WITHIN {
                    self.remarks.insert("[no hint]".to_owned());
                    return;
                }
                continue;
            };
            if shown.get_or_insert_with(Instant::now).elapsed() >= patience {
                if command != Command::PromoteStandby {
                    self.losses.note_move();
                }
                self.actions.push((Action::Command(command), node));
                self.obey(command, &line, &reports);
                obeyed = Some(line);
            }
        }
    }

    /// Waits until all clients succeed and `mesh doctor` is clean on every node.
    fn await_health(&mut self) {
        let began = Instant::now();
        loop {
            let reports = self.next_reports();
            let is_served = self.clients.outages().is_empty();
            if is_served && reports.iter().all(Report::is_clean) {
                return;
            }
            assert!(began.elapsed() < scaled(SLOW), "check 3: the mesh is not healthy after the repair: {reports:#?}");
            // Commands on different nodes may conflict. Faults alone must not cause a conflict.
            if self.has_command && reports.iter().all(|report| report.has(&["write-conflict"])) {
                self.log(&format!("resolving conflicts: {:?}", reports[0]));
                self.site.resolve_conflicts();
            }
            self.correct_updates(&reports);
            if is_served && !reports.iter().any(Report::has_node_problem) {
                self.correct_release(&reports);
                self.losses.check_mail(&self.site.inbox);
                for line in CHORES.into_iter().filter_map(|(kinds, command)| hint(&reports, kinds, command)) {
                    self.obey(Command::Chore, &line, &reports);
                }
            }
        }
    }

    /// Ends the updates that wait for the operator: those with canaries, and those that failed.
    fn correct_updates(&mut self, reports: &[Report]) {
        let (command, verb) = match self.commands().any(|command| command == Command::Canary(Release::Failing)) {
            true => (Command::Rollback(Service::App), "service rollback"),
            false => (Command::PromoteCanary, "service promote"),
        };
        if let Some(line) = hint(reports, AWAITING, verb) {
            self.obey(command, &format!("{line} {WAIT}"), reports);
        }
        // A release rolls its own updates back.
        if reports.iter().any(|report| report.has(&["releasing"])) {
            return;
        }
        for service in Service::ALL {
            let line = hint(reports, &["update-failed"], &format!("service rollback {}", service.name()));
            let Some(line) = line.filter(|_| self.commands().any(|command| command.deploys(service))) else { continue };
            // The hint offers a corrected update as the other way out.
            if !self.obey(Command::Rollback(service), &format!("{line} {WAIT}"), reports) {
                self.correct(Command::Update(service, Release::Good, ""), reports);
            }
        }
    }

    /// Answers a failed release or migration with a good deploy, as their hints say.
    fn correct_release(&mut self, reports: &[Report]) {
        let has_failed = |report: &Report| {
            (report.has(&["release-failed"]) || report.hint(&["job-failed"], "stack deploy").is_some())
                && !report.has(&["releasing", "updating", "update-failed"])
        };
        if self.has_command && self.running.is_empty() && reports.iter().all(has_failed) {
            // The deploy would hide a reversal.
            self.site.successes.check(&self.site.mesh);
            self.correct(Command::Deploy(Release::Good), reports);
        }
    }

    /// Starts a command of the operator's own, unless it has run since the repair.
    fn correct(&mut self, command: Command, reports: &[Report]) {
        if self.answers.insert(format!("{command:?}")) {
            self.spawn(command, reports[0].node);
        }
    }

    /// Starts the command line of a hint. Returns false if it has already run since the repair.
    fn obey(&mut self, command: Command, line: &str, reports: &[Report]) -> bool {
        let is_new = self.answers.insert(line.to_owned());
        if is_new {
            self.remarks.insert(format!("[{}]", line.split(' ').take(2).collect::<Vec<_>>().join(" ")));
            self.launch(command, reports[0].node, 0, line, "");
        }
        is_new
    }
}
