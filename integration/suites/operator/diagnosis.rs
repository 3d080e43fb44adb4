//! Reads `mesh doctor`, and decides whether its conditions fit a fault or a command.

use crate::mesh::rig::PATIENCE;
use crate::operator::clients::{Client, Entry};
use crate::operator::plan::{Action, Command, Fault, Release, Service};
use crate::operator::site::{NODES, Site};
use integration::eventually;
use serde_json::Value;
use std::fmt;

/// The kinds that describe a replica on its way up.
const STARTING: &[&str] = &["updating", "replica-starting", "replica-not-ready"];

/// The result of `mesh doctor` on one node.
pub(crate) struct Report {
    pub(crate) node: usize,
    pub(crate) is_success: bool,
    /// The conditions that do not merely inform.
    problems: Vec<Value>,
    stderr: String,
}

impl Report {
    /// Asks all live nodes at once.
    pub(crate) fn of_live_nodes(site: &Site) -> Vec<Self> {
        let ask = |node: &usize| {
            let doctor = site.shoal(*node, "mesh doctor -o json");
            (*node, std::thread::spawn(move || doctor.run()))
        };
        let threads: Vec<_> = site.live.iter().map(ask).collect();
        let mut reports = Vec::new();
        for (node, thread) in threads {
            // A process that waits for a frozen disk would outlast the command's own deadline.
            eventually("`mesh doctor` ends", PATIENCE, || thread.is_finished().then_some(()));
            let outcome = thread.join().expect("`mesh doctor` ends");
            let document: Value = serde_json::from_str(&outcome.stdout).unwrap_or_default();
            let conditions = document["conditions"].as_array().into_iter().flatten();
            let problems = conditions.filter(|condition| condition["severity"] != "info").cloned().collect();
            reports.push(Self { node, is_success: outcome.status.success(), problems, stderr: outcome.stderr });
        }
        reports
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.is_success && self.problems.is_empty()
    }

    pub(crate) fn has_conflict(&self) -> bool {
        self.of_kinds(&["write-conflict"]).next().is_some()
    }

    pub(crate) fn has_failed_update(&self, service: Service) -> bool {
        self.has_for_service(&["update-failed", "rolled-back"], service)
    }

    /// Returns true if `action` on `node` can make `client` fail, and a condition says so.
    pub(crate) fn names(&self, action: Action, node: usize, client: Client) -> bool {
        match action {
            Action::Fault(fault) => self.names_fault(fault, node, client),
            Action::Command(command) => self.names_command(command, client.service()),
        }
    }

    /// Returns true if a condition says that `service` has yet to start again after a repair.
    pub(crate) fn names_recovery(&self, service: Service) -> bool {
        self.has_for_service(STARTING, service) || self.has_for_service(&["replica-failing"], service)
    }

    fn names_fault(&self, fault: Fault, node: usize, client: Client) -> bool {
        let here = |kinds: &[&str]| self.has_for_node(kinds, node);
        let all_others = |kinds: &[&str]| (0..NODES).all(|other| other == node || self.has_for_node(kinds, other));
        match fault {
            Fault::FullDisk => here(&["disk-full"]),
            Fault::FrozenDisk => here(&["disk-failing"]),
            Fault::FlippedBit | Fault::DamagedTable => here(&["table-damaged"]),
            Fault::MissingVolumes if client.service() == Service::Web => self.has_for_service(STARTING, Service::Web),
            Fault::MissingVolumes => self.has_for_service(&["volume-missing"], Service::Database),
            Fault::Partition | Fault::PowerCutOfAll if self.node == node => {
                here(&["node-alone"]) || all_others(&["node-down"])
            }
            Fault::PowerCutOfAll => false,
            Fault::PowerCut | Fault::KilledNode | Fault::Partition => {
                here(&["node-down"]) || self.has_for_node(&["node-alone"], self.node)
            }
            // If only one path is in use, either end may be the subject. The cause names both.
            Fault::ClosedOverlayPort => self.of_kinds(&["path-broken"]).any(|condition| {
                condition["cause"].as_str().is_some_and(|cause| cause.contains(&format!("n{}", node + 1)))
            }),
            Fault::FrozenProxy => client == Client { entry: Entry::Route, node } && here(&["proxy-failing"]),
        }
    }

    fn names_command(&self, command: Command, service: Service) -> bool {
        let kinds: &[&str] = match command {
            Command::Update(target, ..) | Command::Rollback(target) if target != service => &[],
            Command::Update(_, Release::Good, _) | Command::Rollback(_) | Command::Restore => STARTING,
            Command::Update(_, Release::Crashing, _) => &["update-failed", "rolled-back", "replica-failing"],
            Command::Update(_, Release::NeverReady, _) => &["update-failed", "rolled-back", "replica-not-ready"],
            Command::Drain("--leave-volumes") => &["volume-unavailable"],
            Command::Drain("--move-volumes") if service == Service::Database => {
                &["volume-moving", "replica-starting", "replica-not-ready"]
            }
            // These must not make any client fail.
            Command::Update(_, Release::MissingImage, _) | Command::Drain(_) => &[],
            // Together with a fault, a missing label can prevent a new start.
            Command::RemoveLabel => &["unschedulable", "volume-unavailable"],
        };
        self.has_for_service(kinds, service)
    }

    fn of_kinds(&self, kinds: &[&str]) -> impl Iterator<Item = &Value> {
        self.problems.iter().filter(move |condition| kinds.iter().any(|kind| condition["kind"] == *kind))
    }

    fn has_for_node(&self, kinds: &[&str], node: usize) -> bool {
        let name = format!("n{}", node + 1);
        self.of_kinds(kinds).any(|condition| condition["subject"]["name"] == name)
    }

    fn has_for_service(&self, kinds: &[&str], service: Service) -> bool {
        self.of_kinds(kinds).any(|condition| {
            let affected = condition["affects"].as_array().into_iter().flatten();
            affected.chain([&condition["subject"]["name"]]).any(|name| name == service.name())
        })
    }

    /// Returns the kind and subject of each problem, on one line.
    pub(crate) fn summary(&self) -> String {
        let brief =
            |condition: &Value| format!("{} {}", condition["kind"], condition["subject"]["name"]).replace('"', "");
        format!("n{} says {}", self.node + 1, self.problems.iter().map(brief).collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Debug for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}, success: {} {}", self.node + 1, self.is_success, self.stderr)?;
        self.problems.iter().try_for_each(|condition| write!(f, "\n{condition}"))
    }
}
