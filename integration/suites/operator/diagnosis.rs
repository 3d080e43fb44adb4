//! Reads `mesh doctor`, decides whether its conditions fit a fault or a command, and finds hints.

use crate::mesh::rig::PATIENCE;
use crate::operator::clients::{Client, Entry};
use crate::operator::plan::{Action, Command, Fault, Release, Service};
use crate::operator::site::{NODES, Site};
use integration::eventually;
use serde_json::Value;
use std::fmt;

/// The kinds that describe a replica on its way up.
const STARTING: &[&str] = &["replica-starting", "replica-not-ready", "lease-awaited", "home-unconfirmed"];
/// The kinds that only inform, but whose work is not done.
const UNFINISHED: &[&str] = &["updating", "releasing", "awaiting-promotion", "replica-starting", "standby-missing"];

/// The result of `mesh doctor` on one node.
pub(crate) struct Report {
    pub(crate) node: usize,
    pub(crate) is_success: bool,
    conditions: Vec<Value>,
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
            let conditions = document["conditions"].as_array().cloned().unwrap_or_default();
            reports.push(Self { node, is_success: outcome.status.success(), conditions, stderr: outcome.stderr });
        }
        reports
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.is_success && self.problems().next().is_none() && !self.has(UNFINISHED)
    }

    /// Returns true if it has a condition of one of `kinds`, even one that only informs.
    pub(crate) fn has(&self, kinds: &[&str]) -> bool {
        self.conditions.iter().any(|condition| is_among(condition, kinds))
    }

    pub(crate) fn has_node_problem(&self) -> bool {
        self.problems().any(|condition| condition["subject"]["type"] == "node")
    }

    /// Returns the name and the cause of each loss.
    pub(crate) fn losses(&self) -> impl Iterator<Item = (&str, &str)> {
        let losses = self.problems().filter(|condition| condition["kind"] == "data-lost");
        losses.filter_map(|loss| loss["subject"]["name"].as_str().zip(loss["cause"].as_str()))
    }

    /// Returns the command line that begins with `command` in the hint of one of `kinds`.
    pub(crate) fn hint(&self, kinds: &[&str], command: &str) -> Option<String> {
        self.conditions.iter().filter(|condition| is_among(condition, kinds)).find_map(|condition| {
            let (_, rest) = condition["remedy"].as_str()?.split_once(&format!("shoal {command}"))?;
            Some(format!("{command}{}", rest.split([';', '`']).next()?))
        })
    }

    /// Returns true if `action` on `node` can make `client` fail, and a condition says so.
    pub(crate) fn names(&self, action: Action, node: usize, client: Client) -> bool {
        match action {
            Action::Fault(fault) => self.names_fault(fault, node, client),
            Action::Command(Command::Down(_)) if self.has_for_node(&["node-down", "node-stopped"], node) => true,
            Action::Command(command) => client.needs().any(|service| self.names_command(command, service)),
        }
    }

    /// Returns true if a condition says that a service has yet to start again after a repair.
    pub(crate) fn names_recovery(&self, client: Client) -> bool {
        self.is_starting(client) || client.needs().any(|service| self.has_for_service(&["replica-failing"], service))
    }

    fn is_starting(&self, client: Client) -> bool {
        client.needs().any(|service| self.has_for_service(STARTING, service))
    }

    fn names_fault(&self, fault: Fault, node: usize, client: Client) -> bool {
        let here = |kinds: &[&str]| self.has_for_node(kinds, node);
        let all_others = |kinds: &[&str]| (0..NODES).all(|other| other == node || self.has_for_node(kinds, other));
        let lacks_data =
            client.service() == Service::Database && self.has_for_service(&["volume-missing"], Service::Database);
        match fault {
            Fault::FullDisk => here(&["disk-full"]),
            Fault::HungDisk | Fault::ReadOnlyDisk => here(&["disk-failing"]),
            // The lease may end while the node restarts.
            Fault::FlippedBit | Fault::DamagedTable => {
                here(&["table-damaged"]) || client.service() == Service::Database && self.is_starting(client)
            }
            Fault::MissingVolumes | Fault::OldImageAtOnce if self.is_starting(client) => true,
            Fault::MissingVolumes | Fault::OldImageAtOnce => lacks_data,
            Fault::OldImage if lacks_data => true,
            Fault::Partition | Fault::PowerCutOfAll if self.node == node => {
                here(&["node-alone"]) || all_others(&["node-down"])
            }
            Fault::PowerCutOfAll | Fault::RegistryOutage => false,
            Fault::PowerCut | Fault::OldImage | Fault::KilledNode | Fault::Partition => {
                here(&["node-down"]) || self.has_for_node(&["node-alone"], self.node)
            }
            Fault::ClosedOverlayPort => self.names_path(node),
            Fault::BrokenLink => [node, (node + 1) % NODES]
                .into_iter()
                .any(|end| self.names_path(end) || self.has_for_node(&["node-down"], end)),
            Fault::FrozenProxy => {
                let is_through_it = matches!(client.entry, Entry::Route(_)) && client.node.is_none_or(|it| it == node);
                is_through_it && here(&["proxy-failing"])
            }
        }
    }

    /// If only one path is in use, either end may be the subject. The cause names both.
    fn names_path(&self, node: usize) -> bool {
        let name = format!("n{}", node + 1);
        self.of_kinds(&["path-broken"]).any(|path| path["cause"].as_str().is_some_and(|cause| cause.contains(&name)))
    }

    fn names_command(&self, command: Command, service: Service) -> bool {
        let has = |kinds: &[&str]| self.has_for_service(kinds, service);
        match command {
            Command::Drain("--leave-volumes") => has(&["volume-unavailable"]),
            Command::Drain("--move-volumes") | Command::Down(_) => {
                service == Service::Database && (has(&["volume-moving"]) || has(STARTING))
            }
            // Together with a fault, a missing label can prevent a new start.
            Command::RemoveLabel => has(&["unschedulable", "volume-unavailable"]),
            // The other commands must not make any client fail.
            _ if !command.deploys(service) => false,
            Command::Update(_, Release::MissingImage, _) => false,
            Command::Update(_, Release::Crashing, _) => has(&["update-failed", "replica-failing"]) || has(STARTING),
            Command::Update(_, Release::NeverReady, _) => has(&["update-failed"]) || has(STARTING),
            Command::Canary(Release::Failing) if service == Service::App => has(&["route-errors"]),
            _ => has(STARTING),
        }
    }

    /// Returns the conditions that do not merely inform.
    fn problems(&self) -> impl Iterator<Item = &Value> {
        self.conditions.iter().filter(|condition| condition["severity"] != "info")
    }

    fn of_kinds(&self, kinds: &[&str]) -> impl Iterator<Item = &Value> {
        self.problems().filter(move |condition| is_among(condition, kinds))
    }

    fn has_for_node(&self, kinds: &[&str], node: usize) -> bool {
        let name = format!("n{}", node + 1);
        self.of_kinds(kinds).any(|condition| condition["subject"]["name"] == name)
    }

    pub(crate) fn has_for_service(&self, kinds: &[&str], service: Service) -> bool {
        self.of_kinds(kinds).any(|condition| {
            let affected = condition["affects"].as_array().into_iter().flatten();
            affected.chain([&condition["subject"]["name"]]).any(|name| name == service.name())
        })
    }

    /// Returns the kind and subject of each problem, on one line.
    pub(crate) fn summary(&self) -> String {
        let brief =
            |condition: &Value| format!("{} {}", condition["kind"], condition["subject"]["name"]).replace('"', "");
        format!("n{} says {}", self.node + 1, self.problems().map(brief).collect::<Vec<_>>().join(", "))
    }
}

fn is_among(condition: &Value, kinds: &[&str]) -> bool {
    kinds.iter().any(|kind| condition["kind"] == *kind)
}

impl fmt::Debug for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}, success: {} {}", self.node + 1, self.is_success, self.stderr)?;
        self.conditions.iter().try_for_each(|condition| write!(f, "\n{condition}"))
    }
}
