//! Turns the findings of all nodes into conditions of nodes, routes, certificates and mirrors.

use super::nodes::{about, free_space};
use super::{Diagnosis, listed};
use crate::condition::report::Symptom;
use crate::condition::{Condition, Kind, Severity, SubjectType, TEXT_CHARS_MAX, one_line};
use service::{Node, NodeLiveness};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Returns the advice to double a node's conntrack table of `size` entries.
fn larger_table(node: &str, size: u32) -> String {
    let size = size.saturating_mul(2);
    format!("as root on {node}: sysctl -w net.netfilter.nf_conntrack_max={size}, then restart the node")
}

fn kernel_limit(node: &Node, resource: &str, setting: &str, limit: u64) -> Condition {
    let name = node.name();
    let cause = format!("{name} is running out of {resource}, which all containers share: {setting} is {limit}");
    let larger = limit.saturating_mul(2);
    about(node, Kind::KernelLimitReached, &cause)
        .remedy(&format!("stop the container that uses them; or as root on {name}: sysctl -w {setting}={larger}"))
}

fn controller(node: &Node, controller: &str, is_overdue: bool) -> Condition {
    let name = node.name();
    let (problem, remedy) = match is_overdue {
        true => ("does not finish its pass", "check the disk and the engine, then restart the node; details"),
        false => ("keeps failing", "the node keeps trying; read the error"),
    };
    about(node, Kind::ControllerFailing, &format!("the controller \"{controller}\" on {name} {problem}"))
        .remedy(&format!("{remedy} on {name}: shoal mesh status --controllers"))
}

impl Diagnosis<'_> {
    /// Adds a condition for each finding. Equal findings of several nodes become one.
    pub(super) fn examine_findings(&mut self) {
        let mut merged: BTreeMap<_, (Condition, Vec<&str>)> = BTreeMap::new();
        for (node, finding) in self.findings() {
            if let Symptom::DiskShare { project_id } = &finding.symptom {
                let stopped = self.stopped_services(node, project_id);
                self.found.extend(stopped.into_iter().map(|condition| condition.since(finding.since_ms)));
            }
            let Some(condition) = self.describe(node, &finding.symptom) else { continue };
            let identity = (condition.key(), condition.cause.clone());
            let (condition, observers) = merged.entry(identity).or_insert_with(|| (condition, Vec::new()));
            condition.since_ms = condition.since_ms.min(finding.since_ms);
            observers.push(node.name());
        }
        for (mut condition, observers) in merged.into_values() {
            if condition.subject.of_type == SubjectType::Route {
                condition.cause += &one_line(&format!(" (on {})", listed(observers)), TEXT_CHARS_MAX);
            }
            self.found.push(condition);
        }
    }

    /// Describes the services on `node` of a project that has exceeded its share of the disk.
    fn stopped_services(&self, node: &Node, project_id: &str) -> Vec<Condition> {
        let name = node.name();
        let cause = format!("{name} runs no replica of the project, whose data exceeds its quota or fills the disk");
        let remedy = format!(
            "find the data: shoal volume ls; save it: shoal volume export; remove it: shoal service rm SERVICE, \
             then shoal volume rm {name}:VOLUME"
        );
        let mut found = Vec::new();
        for (row, _) in self.core.services().filter(|(row, _)| row.spec.project_id() == Some(project_id)) {
            if self.core.instances_of(&row.id).any(|instance| instance.node == node.id) {
                let subject = SubjectType::Service.named(&row.spec.name);
                let condition = Condition::new(Kind::DiskShareExceeded, subject, &cause).remedy(&remedy);
                found.push(self.failing(condition, [&row.spec.name]));
            }
        }
        found
    }

    /// Returns a condition if the other members refuse this node.
    pub(super) fn own_expulsion(&self) -> Option<Condition> {
        let me = self.core.nodes.get(&self.core.me)?;
        let finding =
            self.findings_of(me)?.iter().find(|finding| matches!(finding.symptom, Symptom::Expelled { .. }))?;
        Some(self.describe(me, &finding.symptom)?.since(finding.since_ms))
    }

    /// Returns true if a node misses a voter, which only a leader with a majority reports.
    fn has_leader_of_locks(&self) -> bool {
        self.findings().iter().any(|(_, finding)| matches!(finding.symptom, Symptom::LocksVoterMissing { .. }))
    }

    /// Describes a holder whose heartbeats do not reach `node`. They take no relay, so they can
    /// fail while the path between the containers works.
    fn unheard_holder(&self, node: &Node, ip: IpAddr, host: IpAddr) -> Condition {
        let mut members = self.core.nodes().filter(|other| other.liveness != NodeLiveness::Left);
        let holder = members.find(|other| other.facts.host_addresses.contains(&host));
        let root = holder.and_then(|holder| match holder.liveness {
            NodeLiveness::Alive => self.cut_off.get(&holder.id)?.get(&node.id),
            _ => self.node_faults.get(&holder.id),
        });
        let name = node.name();
        let other = holder.map_or_else(|| host.to_string(), |holder| holder.name().to_owned());
        let cause = format!("{other} holds it, but its heartbeats do not reach {name}");
        Condition::new(Kind::AddressFailing, SubjectType::Address.named(&ip.to_string()), &cause)
            .remedy(&format!("repair the direct link between {other} and {name}, and open 4790/udp in both directions"))
            .caused_by(root)
    }

    /// The subject is the stack with the project's name, which every member of the project sees.
    fn connection_share(&self, node: &str, id: &str, size: u32) -> Option<Condition> {
        let specs = || self.core.services().map(|(row, _)| &row.spec).filter(|spec| spec.project_id() == Some(id));
        let project = specs().next()?.project()?;
        let cause =
            format!("project {project} is at or near its share of open or new connections on {node}, so some may fail");
        let remedy = format!("reuse connections, keep fewer open, or use more nodes; or {}", larger_table(node, size));
        let condition = Condition::new(Kind::ConnectionShareUsed, SubjectType::Stack.named(project), &cause);
        Some(Condition { affects: specs().map(|spec| spec.name.clone()).collect(), ..condition.remedy(&remedy) })
    }

    /// Returns the condition of another member, if all except `node` are absent as they announced.
    fn planned_solitude(&self, node: &Node) -> Option<&Condition> {
        let others: Vec<&Node> =
            self.core.nodes().filter(|other| other.id != node.id && other.liveness != NodeLiveness::Left).collect();
        if others.iter().any(|other| other.absence().is_none()) {
            return None;
        }
        self.node_faults.get(&others.first()?.id)
    }

    fn describe(&self, node: &Node, symptom: &Symptom) -> Option<Condition> {
        let name = node.name();
        let fault = self.node_faults.get(&node.id);
        let mesh = SubjectType::Mesh.named("mesh");
        Some(match symptom {
            Symptom::Expelled { reason } => {
                about(node, Kind::NodeExpelled, reason).severity(Severity::Critical).remedy(
                    "if a copy of this host runs, switch it off and restart this node; if this node has left or was \
                     evicted: shoal backup mesh create FILE, shoal mesh leave, then shoal mesh up --join TOKEN",
                )
            }
            Symptom::Cloned { text } => Condition::new(Kind::NodeCloned, mesh, text)
                .remedy("switch the copy off; evict the node only if its key was stolen"),
            Symptom::Alone { text } => about(node, Kind::NodeAlone, text)
                .remedy(
                    "check its network, and start the others: shoal mesh up --detach; for each that is \
                     gone for good: shoal node rm NAME",
                )
                .caused_by(self.planned_solitude(node)),
            // The condition of its table names the cause.
            Symptom::Unsettled | Symptom::Accounts { error: None }
                if node.facts.table_repair.as_ref().is_some_and(|it| it.repaired_ms.is_none()) =>
            {
                return None;
            }
            Symptom::Unsettled => {
                let cause = format!("{name} does not finish its start, so it runs no new replicas and no rules");
                about(node, Kind::NodeUnknown, &cause)
                    .remedy(&format!("check that shoal ps works on {name}, and read the log of its node"))
                    .caused_by(fault)
            }
            Symptom::TableOutdated { text } => about(node, Kind::TableDamaged, text).remedy(&format!(
                "the volumes on {name} may be as old: compare them with their backups (shoal backup ls NAME)"
            )),
            // Each of the project's services has its own condition.
            Symptom::DiskShare { .. } => return None,
            Symptom::DiskLow { inodes } => {
                let resource = if *inodes { "inodes" } else { "space" };
                about(node, Kind::DiskLow, &format!("the data directory of {name} is running out of {resource}"))
                    .remedy(&free_space(node))
                    .caused_by(fault)
            }
            Symptom::Inventory { error } => about(node, Kind::InventoryFailing, &format!("{name} {error}"))
                .remedy(&format!("correct that on {name}; the node keeps trying"))
                .caused_by(fault),
            Symptom::ProjectLimits { error } => {
                about(node, Kind::ProjectLimitsFailing, &format!("{name} does not enforce a project's limits: {error}"))
                    .remedy("enable the cgroup controllers memory and pids; if a quota was lowered, restart the project's replicas")
            }
            Symptom::UserNamespace { reason } => {
                let summary = format!(
                    "{name} runs a project's replica without a user namespace, so it shares the limits of the host's \
                     users, such as inotify instances: {reason}"
                );
                about(node, Kind::UserNamespaceMissing, &summary)
                    .remedy("correct that, or add user-namespace to the project's --relax; then replace the replicas")
            }
            Symptom::Network { error } => {
                let local = self.core.instances().filter(|row| row.node == node.id && row.works());
                self.failing(about(node, Kind::NetworkFailing, error), local.map(|row| &row.service))
                    .remedy(&format!("check the host: shoal mesh doctor on {name}"))
                    .caused_by(fault)
            }
            Symptom::HostNetwork { cause, remedy } => {
                about(node, Kind::HostNetworkConflict, cause).remedy(&format!("on {name}: {remedy}")).caused_by(fault)
            }
            Symptom::ConntrackFull { size } => {
                let cause = format!("{name} uses over 90 % of its {size} conntrack entries; a full table drops new connections");
                about(node, Kind::ConntrackFull, &cause)
                    .remedy(&format!("block a flood before it reaches the host; or {}", larger_table(name, *size)))
            }
            Symptom::KernelLimit { resource, setting, limit } => kernel_limit(node, resource, setting, *limit),
            Symptom::ConnectionLimits { error } => {
                let cause = format!("{name} does not fully limit the connections of projects: {error}");
                about(node, Kind::ConnectionLimitsFailing, &cause).remedy(&format!(
                    "on {name}: modprobe -a nft_connlimit nft_limit nf_conntrack_netlink, or install a kernel \
                     with the missing option; then restart the node"
                ))
            }
            Symptom::ConnectionShare { project_id, size } => self.connection_share(name, project_id, *size)?,
            Symptom::Proxy { error, services } => self
                .failing(about(node, Kind::ProxyFailing, &format!("the HTTP proxy fails: {error}")), services)
                .remedy(&format!("the node restarts it; if this lasts: shoal route ls on {name}"))
                .caused_by(fault),
            Symptom::PortHeld { text, services } => self
                .failing(about(node, Kind::PortHeld, &format!("{text} on {name}")), services)
                .severity(Severity::Warning)
                .remedy("stop that program, or use another port"),
            Symptom::Overlap { text, is_wider } => about(node, Kind::RangeOverlap, text)
                .severity(if *is_wider { Severity::Info } else { Severity::Warning })
                .remedy("containers cannot reach machines with such addresses: change that route, or create the network or the mesh anew with --subnet or --range"),
            Symptom::Address { ip, error } => {
                let subject = SubjectType::Address.named(&ip.to_string());
                Condition::new(Kind::AddressFailing, subject, &format!("{name} cannot hold it: {error}"))
                    .remedy(&format!("correct that on {name}, or remove the address: shoal address rm {ip}"))
            }
            Symptom::HolderUnheard { ip, host } => self.unheard_holder(node, *ip, *host),
            Symptom::Holders { ip, cause } => {
                Condition::new(Kind::AddressUnheld, SubjectType::Address.named(&ip.to_string()), cause)
                    .severity(Severity::Critical)
                    .remedy("shoal address ls shows its candidates, which must share a LAN and reach each other on 4790/udp")
            }
            Symptom::LocksSplit { text } => Condition::new(Kind::LocksSplit, mesh, text)
                .severity(Severity::Critical)
                .remedy("continue with the more advanced one: shoal lock recover"),
            // That voter is cut off from a group that works, and a recovery would split the group.
            Symptom::LocksNoMajority { .. } if self.has_leader_of_locks() => return None,
            Symptom::LocksNoMajority { text } => Condition::new(Kind::LocksNoMajority, mesh, text)
                .severity(Severity::Critical)
                .remedy("bring any missing voters back; if they or their logs are lost for good: shoal lock recover"),
            Symptom::LocksDisk { error, file } => about(node, Kind::LocksDiskFailing, &format!("{name}: {error}"))
                .remedy(&format!("repair the disk; if {file} is damaged and shoal lock status shows a leader, delete it"))
                .caused_by(fault),
            Symptom::LocksVoterMissing { text } => Condition::new(Kind::LocksVoterMissing, mesh, text)
                .remedy("bring them back, or add a node that can replace them; details: shoal lock status"),
            Symptom::LocksStoreFull { text } => Condition::new(Kind::LocksStoreFull, mesh, text)
                .remedy("delete what is not needed; shoal kv ls --consistent lists the keys"),
            Symptom::RowsUnreadable => about(node, Kind::RowsUnreadable, "some rows come from a newer version")
                .remedy(&format!("upgrade {name}; shoal mesh status there names the rows")),
            Symptom::RouteInvalid { route, fault, services } => self
                .failing(Condition::new(Kind::RouteInvalid, SubjectType::Route.named(route), fault), services)
                .remedy("correct the route; shoal route ls shows where it is defined"),
            Symptom::RouteNoBackend { route, target } => self.no_backend(route, target)?,
            Symptom::RouteErrors { route, services } => self.route_errors(route, services),
            Symptom::Certificate { name, error, is_usable } => {
                Condition::new(Kind::CertificateFailing, SubjectType::Certificate.named(name), error)
                    .severity(if *is_usable { Severity::Warning } else { Severity::Critical })
                    .remedy("details: shoal route cert ls")
            }
            Symptom::Template { service, error } => {
                Condition::new(Kind::TemplateFailing, SubjectType::Service.named(service), error)
                    .remedy("correct the data that it reads, or the template: shoal config update NAME FILE")
            }
            Symptom::RegistryCopies { is_unavailable } => {
                let (severity, cause) = match is_unavailable {
                    true => (Severity::Critical, "some blobs of the registry are on no live member"),
                    false => (Severity::Warning, "some blobs of the registry are on one live member only"),
                };
                Condition::new(Kind::RegistryCopiesMissing, SubjectType::Mesh.named("registry"), cause)
                    .severity(severity)
                    .remedy("start the members that are down, or push the images again; see: shoal registry status")
            }
            Symptom::Registry { error } => about(node, Kind::RegistryFailing, &format!("the registry on {name}: {error}"))
                .remedy("repair the node's disk or its connections; the node keeps trying: shoal registry status"),
            Symptom::RegistryProject { project, error } => {
                Condition::new(Kind::RegistryProjectFailing, SubjectType::Mesh.named(project), &format!("{name}: {error}"))
                    .remedy(&format!("correct the cause or the settings; see: shoal project inspect {project}"))
            }
            Symptom::Mirror { name, error } => {
                Condition::new(Kind::MirrorFailing, SubjectType::Mirror.named(name), error)
                    .remedy(&format!("details: shoal image mirror status {name}"))
            }
            Symptom::Backup { kind, subject, cause, remedy } => {
                let condition = Condition::new(*kind, subject.of_type.named(&subject.name), cause).remedy(remedy);
                let service = (subject.of_type == SubjectType::Service).then_some(&subject.name);
                self.failing(condition, service).severity(Severity::Warning)
            }
            Symptom::StoreNotCopied { error } => about(node, Kind::BackupCopiesMissing, error)
                .remedy("correct that; the node tries again each minute, and keeps its snapshots meanwhile"),
            Symptom::Forward { name: target, error } => {
                Condition::new(Kind::ForwardFailing, SubjectType::Forward.named(target), &format!("{name}: {error}"))
                    .remedy("repair the target or add it again; details: shoal forward ls")
            }
            Symptom::Rule { name, error } => Condition::new(Kind::RuleFailing, SubjectType::Rule.named(name), error)
                .remedy("correct the rule and load its file again; details: shoal alert rules ls"),
            Symptom::Receiver { name, error } => {
                Condition::new(Kind::ReceiverFailing, SubjectType::Receiver.named(name), error)
                    .remedy(&format!("repair it or add it again, then: shoal alert test {name}"))
            }
            Symptom::ConsulApi { error } => {
                about(node, Kind::ConsulApiFailing, &format!("Consul's API on {name}: {error}"))
                    .remedy("stop the program that has the port, or choose another: shoal mesh up --consul IP:PORT")
            }
            Symptom::Accounts { error: Some(error) } => about(node, Kind::AccountsFailing, &format!("{name}: {error}"))
                .remedy("repair or remove that file, then restart the node: shoal mesh down; shoal mesh up --detach"),
            Symptom::Accounts { error: None } => {
                about(node, Kind::AccountsFailing, &format!("`image serve` on {name} has other accounts than the mesh"))
                    .severity(Severity::Info)
                    .remedy("remove the folder data/accounts there, and restart the node; on a worker, or in a mesh without \
                         accounts, that opens the registry to all")
            }
            Symptom::Robots { names } => {
                let cause = format!("these robot accounts expire soon or have expired: {}", names.join(", "));
                Condition::new(Kind::RobotExpiring, mesh, &cause)
                    .remedy("replace them: shoal robot create, then shoal robot rm; shoal robot ls shows the dates")
            }
            Symptom::Oidc { issuer, error } => {
                Condition::new(Kind::OidcFailing, SubjectType::Mesh.named(issuer), &format!("{name}: {error}"))
                    .remedy("repair the issuer or correct its settings, then log in again; details: shoal oidc ls")
            }
            Symptom::VolumeServer { server, volumes } => {
                let cause = format!("the NFS server {server} does not answer {name}, which mounts {volumes} from it");
                about(node, Kind::VolumeServerAway, &cause)
                    .severity(Severity::Critical)
                    .remedy("repair the server or the network; containers that use these volumes continue by themselves")
            }
            Symptom::Controller { name, is_overdue } => controller(node, name, *is_overdue).caused_by(fault),
            Symptom::Gelf { error } => about(node, Kind::GelfFailing, &format!("GELF on {name}: {error}"))
                .remedy(&format!("correct that, or choose another address on {name}: shoal mesh up --gelf IP:PORT")),
            Symptom::Registrator { subject, error } => {
                about(node, Kind::RegistratorInvalid, &format!("{subject} on {name}: {error}"))
                    .remedy(&format!("correct the variable or label of {subject}, or set SERVICE_IGNORE=true"))
            }
            Symptom::Registration { error } => about(node, Kind::RegistrationFailing, &format!("{name}: {error}"))
                .remedy(&format!("correct that on {name}, then register again: consul services register FILE"))
                .caused_by(fault),
            Symptom::ConsulDns { error } => about(node, Kind::ConsulDnsFailing, &format!("{name}: {error}")).remedy(
                &format!("correct that, or choose another address on {name}: shoal mesh up --consul-dns IP:PORT"),
            ),
            Symptom::AccessLog { error, is_overload } => {
                about(node, Kind::AccessLogIncomplete, &format!("{name}: {error}"))
                    .severity(if *is_overload { Severity::Info } else { Severity::Warning })
                    .remedy("the latest requests are still in shoal route logs")
                    .caused_by(fault)
            }
            Symptom::ClockSkew { peer } => {
                let cause = format!("its clock differs from that of {name} by more than a second");
                about(self.core.nodes.get(peer)?, Kind::ClockSkew, &cause)
                    .remedy("run an NTP client on each host: timedatectl set-ntp true")
            }
            Symptom::Other => about(node, Kind::Other, &format!("{name} reports a problem of a newer release"))
                .severity(Severity::Unknown)
                .remedy(&format!("ask that node: shoal mesh doctor on {name}")),
            Symptom::Path { .. } | Symptom::Unreached { .. } => return None,
        })
    }

    /// Marks a condition as one that fails the clients of `services`.
    fn failing<'a>(&self, condition: Condition, services: impl IntoIterator<Item = &'a String>) -> Condition {
        let affects = services.into_iter().filter(|name| self.core.services.contains_key(*name)).cloned().collect();
        Condition { affects, ..condition.severity(Severity::Critical) }
    }

    fn no_backend(&self, route: &str, target: &String) -> Option<Condition> {
        let is_stopped = |(_, service): (_, &service::Service)| service.spec.replicas() == Some(0);
        if self.core.service(target).is_some_and(is_stopped) {
            return None;
        }
        let cause = format!("its target {target} has no ready backend");
        // Only the routes that services define have such names.
        let removal =
            if route.contains('@') { " from its service".to_owned() } else { format!(": shoal route rm {route}") };
        let remedy = match self.core.service(target) {
            Some(_) => format!("find the cause: shoal service explain {target}"),
            None => format!("start {target}, or remove the route{removal}"),
        };
        let condition = Condition::new(Kind::RouteNoBackend, SubjectType::Route.named(route), &cause).remedy(&remedy);
        Some(self.explained(self.failing(condition, [target])))
    }

    fn route_errors(&self, route: &str, services: &BTreeSet<String>) -> Condition {
        let cause = "at least a quarter of the recent answers had a status of 500 or more";
        let condition = Condition::new(Kind::RouteErrors, SubjectType::Route.named(route), cause)
            .remedy("find the failing requests: shoal grep 'source:access status:>=500'");
        self.explained(self.failing(condition, services))
    }

    /// Makes the condition of a route a consequence of an outage of its services, if they have one.
    fn explained(&self, condition: Condition) -> Condition {
        let outage = self
            .found
            .iter()
            .filter(|other| other.severity == Severity::Critical || other.kind == Kind::ReplicaStarting)
            .find(|other| !other.affects.is_disjoint(&condition.affects));
        let caused_by = outage.map(|outage| outage.caused_by.clone().unwrap_or_else(|| outage.key()));
        Condition { caused_by, ..condition }
    }
}
