//! The parts of each answer that a project member sees; see [`Visible`].
//!
//! The large views are destructured without `..`, so a new field needs a decision here.

use crate::permission::{Names, Rights, Visible};
use crate::view;
use routes::route::{Route, Source};
use scheduler::condition::{Condition, Kind, SubjectType, TEXT_CHARS_MAX, one_line};
use service::STACK_LABEL;
use service::stack::{StackRelease, WIDER_RELEASE};
use std::collections::BTreeMap;

/// The words that stand for an object of which the caller must not learn.
const FOREIGN: &str = "something outside your projects";
/// The remedy for a problem whose details the caller must not learn.
const ASK_OPERATOR: &str = "ask an operator of the mesh to run `shoal mesh doctor`";

/// Returns the name of an object, and the stack of which its labels make it a part.
fn with_stack<'a>(name: &'a str, labels: &'a BTreeMap<String, String>) -> Vec<Option<&'a str>> {
    std::iter::once(name).chain(labels.get(STACK_LABEL).map(String::as_str)).map(Some).collect()
}

impl Names for service::ServiceSpec {
    fn names(&self) -> Vec<Option<&str>> {
        with_stack(&self.name, &self.labels)
    }
}

impl Names for container::overlay::Overlay {
    fn names(&self) -> Vec<Option<&str>> {
        with_stack(&self.name, &self.labels)
    }
}

impl Names for view::FileCreate {
    fn names(&self) -> Vec<Option<&str>> {
        with_stack(&self.name, &self.labels)
    }
}

impl Names for view::FileUpdate {
    fn names(&self) -> Vec<Option<&str>> {
        self.labels.iter().filter_map(|labels| labels.get(STACK_LABEL)).map(|stack| Some(stack.as_str())).collect()
    }
}

impl Names for view::StackDefinition {
    fn names(&self) -> Vec<Option<&str>> {
        let services = self.services.iter().map(|spec| &spec.name);
        let networks = self.networks.iter().map(|network| &network.name);
        let files = self.files.iter().map(|file| &file.name);
        services.chain(networks).chain(files).map(|name| Some(name.as_str())).collect()
    }
}

crate::visible! {
    crate::Binary,
    scheduler::core::runs::RunView,
    scheduler::core::runs::ScheduleStatus,
    scheduler::disruption::DisruptionPlan,
    service::history::RevisionSummary,
    view::AuthorityView,
    view::ProjectView: name,
    view::RobotView: project,
    view::ProjectSettings,
    view::IssuedToken,
    view::AuditEntry,
    // The node limits these four queries before it evaluates them.
    view::EventsView,
    view::MetricsView,
    view::LogsView,
    view::QueryView,
    view::TrustRuleView: project,
    view::RegistryUsage: project,
    view::RepositoryView: name,
    view::RetentionEntry: repository,
    view::TagView,
    view::StackImages,
    view::AdoptedVolume,
    view::RemovedNetwork,
    view::ConsistentKeyView: key,
    view::CopyState: volume,
    view::Deployment,
    view::Done,
    view::KvView: key,
    view::LockAttempt: lock.name,
    view::LockView: name,
    view::LogView: task,
    // The node that tries the path considers only the member's project.
    view::PathCheck,
    view::ProxySettings,
    view::QuotaView: stack,
    view::RouteView: ingress.service,
    view::VolumeDetails: name,
    // The operation that opens a stream confines its content.
    crate::payload::Stream,
    view::VolumeStandby: volume,
}

impl Visible for Condition {
    /// A problem of a node or of another object is only named, and only if it affects the caller.
    fn restrict(&mut self, rights: &Rights) -> bool {
        let is_own = |subject: &scheduler::condition::Subject| {
            use SubjectType::{Loss, Route, Service, Stack, Volume};
            matches!(subject.of_type, Service | Stack | Volume | Route | Loss) && rights.sees(&subject.name)
        };
        let is_node = |of_type| matches!(of_type, SubjectType::Node | SubjectType::Path);
        let Self { kind, severity: _, subject, cause, message, since_ms: _, remedy, affects, caused_by } = self;
        if let Some(message) = message.take() {
            *cause = one_line(&message.render(rights), TEXT_CHARS_MAX);
        }
        // A service can inherit the remedy for a node's disk, which names any volume on that disk.
        let is_of_disk = caused_by.as_ref().is_some_and(|root| matches!(root.kind, Kind::DiskFull | Kind::DiskFailing));
        if is_of_disk && subject.of_type == SubjectType::Service {
            ASK_OPERATOR.clone_into(remedy);
        }
        affects.retain(|service| rights.sees(service));
        let root = caused_by.as_mut().map(|root| &mut root.subject);
        for subject in root.into_iter().chain([&mut *subject]).filter(|it| !is_own(it) && !is_node(it.of_type)) {
            *subject = SubjectType::Mesh.named(FOREIGN);
        }
        if is_own(subject) {
            return true;
        }
        *cause = format!("it has the problem {kind}");
        ASK_OPERATOR.clone_into(remedy);
        !affects.is_empty()
    }
}

impl Visible for view::ServiceView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self {
            service,
            revision: _,
            running: _,
            wanted: _,
            current: _,
            finished: _,
            job: _,
            schedule,
            scale: _,
            rollout: _,
            rollback: _,
            last_rollback: _,
            no_fit: _,
            causes: _,
            conditions,
            guarantee: _,
            durability: _,
            warnings: _,
            effects: _,
            virtual_addresses: _,
            lost_ports: _,
            conflicts: _,
            backups,
        } = self;
        backups.restrict(rights);
        conditions.restrict(rights);
        schedule.restrict(rights);
        rights.sees(&service.spec.name)
    }
}

impl Visible for view::BackupStatus {
    fn restrict(&mut self, rights: &Rights) -> bool {
        self.copies = self.copies.iter().map(|name| view::without_folder(name).to_owned()).collect();
        rights.sees(&self.service)
    }
}

impl Visible for view::RiskReport {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let is_own = |subject: &scheduler::condition::Subject| {
            subject.of_type == SubjectType::Service && rights.sees(&subject.name)
        };
        let Self { risks, failures } = self;
        // This risk stands for the outages of all services.
        risks.retain(|risk| is_own(&risk.subject) || risk.kind == view::RiskKind::SingleHost);
        for view::FailureCost { name: _, is_site: _, impacts, volumes } in failures {
            impacts.retain(|impact| is_own(&impact.subject));
            volumes.retain(|volume| rights.sees(&volume.service));
        }
        true
    }
}

impl Visible for view::JobView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        self.status.restrict(rights) && self.conditions.restrict(rights) && rights.sees(&self.name)
    }
}

impl Visible for view::InstanceView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let row = &mut self.instance;
        // These are the ids of the instances that it preempts.
        row.awaits.iter_mut().for_each(String::clear);
        row.preempted_by.iter_mut().filter(|name| !rights.sees(name)).for_each(|name| FOREIGN.clone_into(name));
        rights.sees(&row.service)
    }
}

impl Visible for view::RoutesView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { ports, services } = self;
        services.retain(|name, _| rights.sees(name));
        ports.restrict(rights)
    }
}

impl Visible for view::FileView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        self.services.retain(|name| rights.sees(name));
        rights.sees(&self.name)
    }
}

impl Visible for view::FileChange {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { file, changed: _, updated_services, written_ms, releases, failures: _, warnings: _, durability: _ } =
            self;
        releases.retain(|stack, _| rights.sees(stack));
        releases.retain(|_, release| release.restrict(rights));
        updated_services.retain(|name| rights.sees(name));
        written_ms.retain(|name, _| rights.sees(name));
        file.restrict(rights)
    }
}

fn sees_release(release: &StackRelease, rights: &Rights) -> bool {
    release.scope.as_ref().is_none_or(|scope| rights.sees(scope))
}

impl Visible for StackRelease {
    fn restrict(&mut self, rights: &Rights) -> bool {
        if !sees_release(self, rights) {
            for text in [&mut self.changes, &mut self.message].into_iter().filter(|text| !text.is_empty()) {
                WIDER_RELEASE.clone_into(text);
            }
            self.images.clear();
        }
        self.failed_service.take_if(|name| !rights.sees(name));
        true
    }
}

impl Visible for view::StackChange {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { steps: _, warnings: _, effects: _, release } = self;
        release.restrict(rights)
    }
}

impl Visible for view::StackView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { name, releases, driver: _, merging: _, progress } = self;
        progress.retain(|service, _| rights.sees(service));
        if releases.last().is_some_and(|release| !sees_release(release, rights)) {
            progress.values_mut().for_each(|line| WIDER_RELEASE.clone_into(line));
        }
        releases.restrict(rights);
        rights.sees(name)
    }
}

impl Visible for view::NetworkView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { network, services, containers, warnings: _ } = self;
        services.retain(|name| rights.sees(name));
        containers.clear();
        rights.sees(&network.name)
    }
}

/// A route from labels or from a compose file belongs to the project of its service.
fn sees_route(route: &Route, rights: &Rights) -> bool {
    match &route.source {
        Source::Command => rights.sees(&route.name),
        Source::Compose(owner) | Source::Traefik(owner) => rights.sees(owner),
    }
}

impl Visible for view::RouteDetails {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { route, pools, warnings: _ } = self;
        pools.retain(|pool| rights.sees(&pool.endpoint.service));
        sees_route(route, rights)
    }
}

impl Visible for view::RouteList {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { routes, proxy, traefik, warnings } = self;
        for error in proxy.ports.iter_mut().flat_map(|port| &mut port.error) {
            *error = format!("the proxy cannot open this port; {ASK_OPERATOR}");
        }
        traefik.iter_mut().for_each(|name| FOREIGN.clone_into(name));
        warnings.clear();
        routes.restrict(rights)
    }
}

impl Visible for view::RouteChange {
    fn restrict(&mut self, rights: &Rights) -> bool {
        sees_route(&self.route, rights)
    }
}

impl Visible for view::NodeStats {
    fn restrict(&mut self, rights: &Rights) -> bool {
        self.stats.iter_mut().for_each(|stats| stats.routes.retain(|route| rights.sees(&route.name)));
        true
    }
}

impl Visible for view::VolumesView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { volumes, silent: _, standbys } = self;
        volumes.restrict(rights) && standbys.restrict(rights)
    }
}

impl Visible for view::VolumeView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        let Self { node: _, node_name: _, volume, slots: _, unneeded, loss, standby: _, copy_of: _, backups } = self;
        loss.iter_mut().filter(|name| !rights.sees(name)).for_each(|name| FOREIGN.clone_into(name));
        backups.restrict(rights);
        if !volume.service.is_empty() && !rights.sees(&volume.service) {
            volume.service.clear();
            *unneeded = None;
        }
        rights.sees(&volume.name)
    }
}

impl Visible for view::VolumePromotion {
    fn restrict(&mut self, rights: &Rights) -> bool {
        self.volumes.retain(|name| rights.sees(name));
        true
    }
}

/// Returns true if the row `id` of `table` is about an object that `rights` cover. Only these
/// tables have rows that are named after their object and mention no other.
pub fn sees_row(rights: &Rights, table: &str, id: &str) -> bool {
    matches!(table, "kv" | "volume-home") && rights.sees(id)
}

impl Visible for view::RowView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        sees_row(rights, &self.table, &self.id)
    }
}

impl Visible for view::NodeView {
    fn restrict(&mut self, rights: &Rights) -> bool {
        self.means = None;
        self.volumes.retain(|name, _| rights.sees(name));
        self.volumes.values_mut().for_each(|tasks| tasks.retain(|task| rights.sees(task)));
        self.conditions.restrict(rights)
    }
}

impl Visible for view::MemberView {
    fn restrict(&mut self, _: &Rights) -> bool {
        self.means = None;
        true
    }
}

impl Visible for view::StatusView {
    fn restrict(&mut self, _: &Rights) -> bool {
        self.status.quarantined.clear();
        self.status.alarms.clear();
        self.status.counters.clear();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use access::ProjectRole;

    fn member() -> Rights {
        let mut rights = Rights::default();
        rights.projects.insert("test".to_owned(), ProjectRole::Viewer);
        rights
    }

    #[test]
    fn a_problem_of_a_node_is_only_named_and_only_if_it_affects_the_caller() {
        let condition = |affects: &[&str]| -> Condition {
            let subject = serde_json::json!({"type": "node", "name": "test-1"});
            let value = serde_json::json!({
                "kind": "drain-blocked", "severity": "warning", "subject": subject, "cause": "prod_db has a volume",
                "since_ms": 1, "remedy": "shoal service rm prod_db", "affects": affects,
            });
            serde_json::from_value(value).unwrap()
        };
        let mut all = vec![condition(&["prod_db"]), condition(&["prod_db", "test_db"])];
        all.restrict(&member());
        assert!(all.len() == 1 && !format!("{all:?}").contains("prod"), "{all:?}");
    }
}
