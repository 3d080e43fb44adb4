//! Derives the risks of a mesh from its state. This module does no I/O.

use client::view::{
    BackupStatus, CertificateView, FailureCost, LostVolume, Origin, Risk, RiskKind, RiskReport, without_folder,
};
use scheduler::condition::{Subject, SubjectType, TEXT_CHARS_MAX, one_line};
use scheduler::core::Core;
use scheduler::failure::{Impact, ImpactKind, StoredVolume, change_advice};
use service::{BackupPolicy, BackupTarget, Ms, NodeId, NodeLiveness, ServiceRow};
use std::collections::{BTreeMap, BTreeSet};

const DAY_MS: Ms = 24 * 3_600_000;
/// The time before its end at which a certificate that nothing renews is a risk.
const EXPIRING_MS: Ms = 30 * DAY_MS;
/// The age at which a verification no longer counts. A policy verifies each week by default.
const VERIFIED_MS: Ms = 31 * DAY_MS;
/// The target in advice. The user must complete it.
const BUCKET: &str = "s3:HOST/BUCKET";

/// The state from which the risks follow.
#[derive(Debug, Default)]
pub(super) struct Facts {
    now: Ms,
    nodes: BTreeMap<NodeId, NodeInfo>,
    /// The number of nodes that are no workers.
    members: usize,
    services: BTreeMap<String, ServiceInfo>,
    volumes: Vec<StoredVolume>,
    pub(super) scenarios: Vec<Scenario>,
    pub(super) backups: Vec<BackupStatus>,
    pub(super) certificates: Vec<CertificateView>,
    pub(super) has_receiver: bool,
}

#[derive(Debug)]
struct NodeInfo {
    name: String,
    site: String,
    is_down: bool,
}

#[derive(Debug)]
struct ServiceInfo {
    id: String,
    /// The advice to add a backup policy, if it has none.
    add_policy: Option<String>,
    add_bucket: String,
}

/// The loss of one host or one site.
#[derive(Debug)]
pub(super) struct Scenario {
    name: String,
    is_site: bool,
    pub(super) lost: BTreeSet<NodeId>,
    pub(super) impacts: Vec<Impact>,
}

/// The risks so far. The first one of a kind and a subject stays.
#[derive(Default)]
struct Risks(BTreeMap<(RiskKind, Subject), Risk>);

impl Risks {
    fn add(&mut self, kind: RiskKind, subject: Subject, cause: &str, remedy: &str) {
        let [cause, remedy] = [cause, remedy].map(|text| one_line(text, TEXT_CHARS_MAX));
        self.0.entry((kind, subject.clone())).or_insert(Risk { kind, subject, cause, remedy, accepted: None });
    }
}

impl ServiceInfo {
    fn of(row: &ServiceRow, members: usize) -> Self {
        let spec = &row.spec;
        // The only member has no other store for the target `mesh`.
        let mut targets = Vec::from_iter(spec.backup.iter().flat_map(BackupPolicy::targets).map(ToString::to_string));
        targets.retain(|target| members > 1 || *target != BackupTarget::Mesh.to_string());
        targets.push(BUCKET.to_owned());
        let schedule = spec.backup.as_ref().map_or("@daily", |policy| &policy.schedule);
        let keys = format!("x-mesh: {{backup: {{schedule: {schedule:?}, to: {targets:?}, credentials: SECRET}}}}");
        let flags =
            format!("--backup '{schedule}' --backup-to {} --backup-credentials SECRET", targets.join(" --backup-to "));
        let add_bucket = change_advice(spec, &keys, &flags);
        let add_policy = spec.backup.is_none().then(|| match members {
            0 | 1 => add_bucket.clone(),
            _ => change_advice(spec, r#"x-mesh: {backup: "@daily"}"#, "--backup @daily"),
        });
        Self { id: row.id.clone(), add_policy, add_bucket }
    }
}

impl Facts {
    /// Takes the scheduler's part of the facts. The scenarios have no impacts yet.
    pub(super) fn of(core: &Core, now: Ms) -> Self {
        let mut facts = Self { now, volumes: core.stored_volumes(), ..Self::default() };
        for node in core.nodes().filter(|node| !core.is_gone(&node.id)) {
            let is_down = node.liveness == NodeLiveness::Down && !node.away;
            let info = NodeInfo { name: node.name().to_owned(), site: node.facts.site.clone(), is_down };
            facts.nodes.insert(node.id.clone(), info);
        }
        facts.members = core.trusted().filter(|node| !core.is_gone(&node.id)).count();
        for (row, _) in core.services() {
            facts.services.insert(row.spec.name.clone(), ServiceInfo::of(row, facts.members));
        }
        facts.scenarios = scenarios(&facts.nodes);
        facts
    }

    /// Returns the id of the service that has `risk`, or an empty text for another subject.
    pub(super) fn service_id(&self, risk: &Risk) -> &str {
        let service = self.services.get(&risk.subject.name).filter(|_| risk.subject.of_type == SubjectType::Service);
        service.map_or("", |service| &service.id)
    }

    pub(super) fn report(&self) -> RiskReport {
        let mut risks = Risks::default();
        let mesh = || SubjectType::Mesh.named("mesh");
        self.volumes.iter().for_each(|volume| self.check_copies(volume, &mut risks));
        if !self.has_receiver && !self.services.is_empty() {
            risks.add(RiskKind::NoReceiver, mesh(), "alerts reach nobody", "shoal alert receiver create NAME URL");
        }
        for certificate in self.certificates.iter().filter(|it| it.origin == Origin::Own) {
            let left_ms = certificate.not_after_ms.and_then(|end_ms| end_ms.checked_sub(self.now));
            if let Some(left_ms) = left_ms.filter(|left_ms| *left_ms < EXPIRING_MS) {
                let name = &certificate.name;
                let cause = format!("it expires within {} days, and nothing renews it", left_ms / DAY_MS + 1);
                let remedy = format!("shoal route cert create --name '{name}' CHAIN KEY");
                risks.add(RiskKind::CertificateExpiring, SubjectType::Certificate.named(name), &cause, &remedy);
            }
        }
        if self.nodes.len() > 1 {
            self.scenarios.iter().for_each(|scenario| check_outages(scenario, &mut risks));
        }
        if self.members == 1 {
            let cause = "the mesh and its state depend on its only member";
            risks.add(RiskKind::SingleHost, mesh(), cause, "as an operator, add members: shoal mesh add USER@HOST");
        }
        let failures = self.scenarios.iter().map(|scenario| self.cost(scenario)).collect();
        RiskReport { risks: risks.0.into_values().collect(), failures }
    }

    fn backups_of<'a>(&'a self, volume: &'a StoredVolume) -> impl Iterator<Item = &'a BackupStatus> {
        let node = self.nodes.get(&volume.node).map(|node| &node.name);
        self.backups.iter().filter(move |backup| Some(&backup.node) == node && backup.volumes.contains(&volume.name))
    }

    /// Returns true if a copy of `backup` is in a bucket, or on a node that passes `test`.
    fn has_copy(&self, backup: &BackupStatus, test: impl Fn(&NodeId, &NodeInfo) -> bool) -> bool {
        backup.copies.iter().any(|copy| {
            let place = without_folder(copy);
            place == copy || self.nodes.iter().any(|(id, node)| node.name == place && test(id, node))
        })
    }

    fn check_copies(&self, volume: &StoredVolume, risks: &mut Risks) {
        let (Some(service), Some(home)) = (self.services.get(&volume.service), self.nodes.get(&volume.node)) else {
            return;
        };
        let name = &volume.name;
        let mut add = |kind, cause: String, remedy: &str| {
            risks.add(kind, SubjectType::Service.named(&volume.service), &cause, remedy);
        };
        let made: Vec<&BackupStatus> = self.backups_of(volume).filter(|backup| backup.last_ms.is_some()).collect();
        let Some(first) = made.first() else {
            match &service.add_policy {
                _ if self.backups_of(volume).next().is_some() => {
                    let remedy = format!("shoal backup create {}:{name}", home.name);
                    add(RiskKind::NoBackup, format!("volume {name} has no backup yet"), &remedy);
                }
                // The policy leaves it out on purpose, or `backup-incomplete` reports that.
                None => {}
                Some(_) if name.starts_with('/') => {
                    let remedy = "keep the data in a named volume, or mount the path read-only";
                    add(RiskKind::NoBackup, format!("shoal cannot back up the host path {name}"), remedy);
                }
                Some(remedy) => add(RiskKind::NoBackup, format!("volume {name} has no backup"), remedy),
            }
            return;
        };
        if !made.iter().any(|backup| self.has_copy(backup, |_, node| node.site != home.site)) {
            let cause = format!("volume {name} and all copies of its last backup are at one site");
            // The volume may have moved to the site of those copies since.
            let can_copy = made.iter().any(|backup| backup.target == "mesh")
                && self.nodes.values().any(|node| node.site != home.site && !node.is_down);
            let again =
                can_copy.then(|| format!("`shoal backup create {}:{name}`; if that does not help, ", home.name));
            add(RiskKind::NoOffsiteCopy, cause, &(again.unwrap_or_default() + &service.add_bucket));
        }
        if !made.iter().any(|backup| backup.verified_ms.is_some_and(|at| self.now.saturating_sub(at) < VERIFIED_MS)) {
            let place = if first.target.starts_with('/') { format!(" on {}", home.name) } else { String::new() };
            let remedy = format!("as an operator{place}: shoal backup verify --from {}", first.target);
            add(
                RiskKind::BackupUnverified,
                format!("the backups of volume {name} have no recent verification"),
                &remedy,
            );
        }
    }

    fn cost(&self, scenario: &Scenario) -> FailureCost {
        let is_left = |id: &NodeId, node: &NodeInfo| !node.is_down && !scenario.lost.contains(id);
        let lose = |volume: &StoredVolume| {
            let standby = volume.standby.iter().filter(|(id, _)| self.nodes.get(id).is_some_and(|it| is_left(id, it)));
            let backups = self.backups_of(volume).filter(|backup| self.has_copy(backup, is_left));
            let copy_ms = standby.map(|(_, at)| *at).chain(backups.filter_map(|backup| backup.last_ms)).max();
            LostVolume { service: volume.service.clone(), name: volume.name.clone(), copy_ms }
        };
        let mut volumes: Vec<_> = self.volumes.iter().filter(|it| scenario.lost.contains(&it.node)).map(lose).collect();
        volumes.sort_by_key(|volume| volume.copy_ms);
        let Scenario { name, is_site, impacts, lost: _ } = scenario;
        FailureCost { name: name.clone(), is_site: *is_site, impacts: impacts.clone(), volumes }
    }
}

/// Returns the hosts that run, by name, and then their sites if there are several.
fn scenarios(nodes: &BTreeMap<NodeId, NodeInfo>) -> Vec<Scenario> {
    let scenario = |name: &str, is_site, lost| Scenario { name: name.to_owned(), is_site, lost, impacts: Vec::new() };
    let mut all = Vec::new();
    let mut sites: BTreeMap<&str, BTreeSet<NodeId>> = BTreeMap::new();
    for (id, node) in nodes.iter().filter(|(_, node)| !node.is_down) {
        all.push(scenario(&node.name, false, BTreeSet::from([id.clone()])));
        sites.entry(&node.site).or_default().insert(id.clone());
    }
    all.sort_by(|one, other| one.name.cmp(&other.name));
    if nodes.values().any(|node| sites.keys().any(|site| *site != node.site)) {
        all.extend(sites.into_iter().map(|(site, lost)| scenario(site, true, lost)));
    }
    all
}

/// Adds the risks of one scenario. Those of all hosts must precede those of sites.
fn check_outages(scenario: &Scenario, risks: &mut Risks) {
    for Impact { kind, subject, cause, remedy, replicas: _ } in &scenario.impacts {
        let name = &scenario.name;
        let (kind, cause) = match (kind, scenario.is_site) {
            (ImpactKind::Down, false) => (RiskKind::HostOutage, format!("it is down without {name}: {cause}")),
            (ImpactKind::Interrupted, false) => {
                (RiskKind::SingleReplica, format!("the loss of {name} interrupts it: {cause}"))
            }
            (ImpactKind::Down, true) if !risks.0.contains_key(&(RiskKind::HostOutage, subject.clone())) => {
                (RiskKind::SiteOutage, format!("it is down without the site {name}: {cause}"))
            }
            (ImpactKind::Down | ImpactKind::Interrupted | ImpactKind::Reduced, _) => continue,
        };
        remedy.iter().for_each(|remedy| risks.add(kind, subject.clone(), &cause, remedy));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    const NOW: Ms = 100 * DAY_MS;

    /// Returns a mesh with n1 and n2 at one site and n3 at another. The volume `data` is on n1.
    fn facts(copies: &[&str], verified_ms: Option<Ms>) -> Facts {
        let node = |(name, site): (&str, &str)| {
            (NodeId::new(name), NodeInfo { name: name.to_owned(), site: site.to_owned(), is_down: false })
        };
        let nodes = [("n1", "a"), ("n2", "a"), ("n3", "b")].map(node).into();
        let service = ServiceInfo { id: "id".to_owned(), add_policy: None, add_bucket: String::new() };
        let backup = json!({
            "service": "db", "stack": "", "replica": "db.1", "node": "n1", "volumes": ["data"], "target": "mesh",
            "last_ms": (!copies.is_empty()).then_some(7), "duration_ms": 0, "frozen_ms": 0, "bytes": 0,
            "copies": copies, "verified_ms": verified_ms, "is_overdue": false, "failures": 0,
        });
        let standby = Some((NodeId::new("n2"), 9));
        Facts {
            now: NOW,
            members: 3,
            scenarios: scenarios(&nodes),
            nodes,
            services: [("db".to_owned(), service)].into(),
            volumes: vec![StoredVolume { service: "db".into(), name: "data".into(), node: NodeId::new("n1"), standby }],
            backups: vec![from_value(backup).unwrap()],
            certificates: Vec::new(),
            has_receiver: true,
        }
    }

    fn kinds(facts: &Facts) -> Vec<String> {
        facts.report().risks.iter().map(|risk| risk.kind.to_string()).collect()
    }

    #[test]
    fn a_backup_must_exist_be_at_another_site_and_be_verified() {
        assert_eq!(kinds(&facts(&[], None)), ["no-backup"]);
        assert_eq!(kinds(&facts(&["n2:/store", "gone:/store"], Some(NOW))), ["no-offsite-copy"]);
        assert_eq!(kinds(&facts(&["n3:/store"], Some(NOW - VERIFIED_MS))), ["backup-unverified"]);
        assert_eq!(kinds(&facts(&["s3:http://host:9000/bucket"], Some(NOW))), [""; 0]);
    }

    #[test]
    fn a_new_backup_is_advised_only_if_it_can_reach_another_site() {
        let mut facts = facts(&["n2:/store"], Some(NOW));
        assert!(facts.report().risks[0].remedy.contains("shoal backup create n1:data"));
        facts.nodes.remove(&NodeId::new("n3"));
        assert!(!facts.report().risks[0].remedy.contains("shoal backup create"));
    }

    #[test]
    fn only_the_copies_outside_a_failure_limit_its_loss() {
        let copies = |facts: &Facts| {
            let failures = facts.report().failures.into_iter();
            Vec::from_iter(
                failures.filter_map(|cost| Some(format!("{} {:?}", cost.name, cost.volumes.first()?.copy_ms))),
            )
        };
        assert_eq!(copies(&facts(&["n2:/store"], None)), ["n1 Some(9)", "a None"]);
        let mut facts = facts(&["n3:/store"], None);
        assert_eq!(copies(&facts), ["n1 Some(9)", "a Some(7)"]);
        facts.nodes.values_mut().skip(1).for_each(|node| node.is_down = true);
        assert_eq!(copies(&facts), ["n1 None", "a None"]);
    }

    #[test]
    fn the_last_site_that_runs_can_be_lost_and_a_single_member_is_always_a_risk() {
        let mut facts = facts(&["n3:/store"], Some(NOW));
        facts.nodes.values_mut().skip(2).for_each(|node| node.is_down = true);
        assert_eq!(Vec::from_iter(scenarios(&facts.nodes).into_iter().map(|it| it.name)), ["n1", "n2", "a"]);
        assert_eq!(kinds(&Facts { members: 1, ..Facts::default() }), ["single-host"]);
    }

    #[test]
    fn only_a_certificate_that_nothing_renews_is_a_risk_before_its_end() {
        for (origin, days, is_risk) in [(Origin::Own, 29, true), (Origin::Own, 31, false), (Origin::Acme, 29, false)] {
            let mut facts = facts(&["n3:/store"], Some(NOW));
            let end_ms = NOW + days * DAY_MS;
            let view = json!({
                "name": "a.test", "origin": origin, "names": [], "state": "valid", "issuer": "", "not_after_ms": end_ms,
            });
            facts.certificates.push(from_value(view).unwrap());
            assert_eq!(kinds(&facts) == ["certificate-expiring"], is_risk, "{origin:?}, {days}");
        }
    }
}
