//! The names of the mesh that one client may see.
//!
//! Each name `web` of a service has these further forms:
//!
//! - `tasks.web`: all ready replicas.
//! - `2.web` and `web.2`: one replica, whether it is ready or not.
//! - `_80._tcp.web` and `_http._tcp.web`: SRV records.

use super::index::Index;
use super::without_network;
use crate::dns::Server;
use container::overlay::NETWORK;
use container::overlay::directory::{Name, Replica, Target, Zone};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The suffix of the domains of stacks, and of fully qualified names.
const MESH: &str = ".mesh";

/// The names among which one step of a lookup searches.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reach {
    /// Those of the client's stack.
    Stack,
    /// Those that all containers of a network see.
    Networks,
    /// Those on the network `mesh` that spell out another stack, as `shop_db` does.
    OtherStacks,
}

#[derive(Debug)]
pub(super) struct View<'a> {
    directory: &'a Index,
    /// The client's networks, or `None` for the host, which sees all.
    networks: Option<&'a BTreeSet<String>>,
    /// The client's DNS domain.
    domain: &'a str,
    /// The project to which the client is confined.
    project: Option<&'a str>,
}

impl<'a> View<'a> {
    pub(super) fn of_host(directory: &'a Index) -> Self {
        Self { directory, networks: None, domain: "", project: None }
    }

    pub(super) fn of_container(directory: &'a Index, networks: &'a BTreeSet<String>, domain: &'a str) -> Self {
        Self { directory, networks: Some(networks), domain, project: None }
    }

    pub(super) fn confined_to(self, project: Option<&'a str>) -> Self {
        Self { project, ..self }
    }

    /// Returns true if `target` may answer to `name`. Outside its project, that takes a name that
    /// spells out the project, or a short name within one of the project's stacks.
    fn may_answer(&self, target: &Target, name: &str) -> bool {
        let Some(project) = target.project.as_deref().filter(|own| Some(*own) != self.project) else { return true };
        spells_out_project(name, project) || (!name.contains('.') && spells_out_project(self.domain, project))
    }

    /// Returns true if the client is on one of `networks`.
    pub(super) fn sees(&self, networks: &BTreeSet<String>) -> bool {
        self.networks.is_none_or(|own| !own.is_disjoint(networks))
    }

    /// Returns true if a container with this DNS domain is in the client's stack, or both in none.
    pub(super) fn shares_stack(&self, domain: &str) -> bool {
        self.stack(domain) == self.stack(self.domain)
    }

    /// Returns true if the client's stack declares `name`, which must then lead nowhere else.
    pub(super) fn declares(&self, name: &str) -> bool {
        self.directory.is_declared(&format!("{name}.{}", self.domain))
    }

    fn stack<'b>(&self, domain: &'b str) -> &'b str {
        if domain.ends_with(MESH) && !self.directory.is_stackless(domain) { domain } else { "" }
    }

    fn networks(&self) -> Vec<&'a String> {
        self.networks.map_or_else(|| self.directory.networks().collect(), |own| own.iter().collect())
    }

    /// Returns the services or containers that are called `name`, and their zone. If the client
    /// shares several networks with them, one with IPv6 answers.
    fn targets(&self, name: &str, reach: Reach) -> Option<(Vec<&'a Target>, &'a Zone)> {
        let (home, (first, zone)) =
            self.networks().into_iter().find_map(|network| Some((network, self.targets_on(network, name, reach)?)))?;
        for network in self.networks.into_iter().flatten().filter(|own| !zone.has_ipv6 && self.directory.has_ipv6(own))
        {
            // The full name of a container outside services ends in its network.
            let is_same = |(one, other): (&&Target, &&Target)| {
                (one.name == other.name || without_network(&one.name, home) == without_network(&other.name, network))
                    && one.project == other.project
                    && one.replicas.len() == other.replicas.len()
            };
            let found =
                self.targets_on(network, name, reach).or_else(|| self.targets_on(network, name, Reach::Networks));
            if found.as_ref().is_some_and(|(all, _)| all.len() == first.len() && first.iter().zip(all).all(is_same)) {
                return found;
            }
        }
        Some((first, zone))
    }

    fn targets_on(&self, network: &str, name: &str, reach: Reach) -> Option<(Vec<&'a Target>, &'a Zone)> {
        let find = |name: &str| self.directory.name(network, name);
        let get = |name: &str, stack: Option<&str>| find(name).filter(|(own, _)| own.stack.as_deref() == stack);
        // The host belongs to no stack, so short names would be ambiguous for it.
        let is_full = || name.ends_with(MESH) || find(&format!("{name}{MESH}")).is_some();
        let (found, zone) = match reach {
            Reach::Stack => {
                get(&format!("{name}.{}", self.domain), None).or_else(|| get(name, Some(self.stack(self.domain))))
            }
            Reach::Networks | Reach::OtherStacks if self.declares(name) => None,
            Reach::Networks if self.networks.is_none() && network != NETWORK && !is_full() => None,
            Reach::Networks => {
                let (short, last) = name.rsplit_once('.').unwrap_or_default();
                let short = if self.declares(short) { format!("{short}.{}", self.domain) } else { short.to_owned() };
                get(name, None).or_else(|| get(&short, None).filter(|_| last.eq_ignore_ascii_case(network)))
            }
            Reach::OtherStacks => find(name).filter(|(own, _)| spells_out_stack(name, own)),
        }?;
        let all = found.targets.iter().filter_map(|index| zone.targets.get(*index));
        let targets: Vec<&Target> = all.filter(|target| self.may_answer(target, name)).collect();
        (!targets.is_empty()).then_some((targets, zone))
    }

    /// Returns the addresses of a name in any of its forms. A known name may have none.
    pub(super) fn addresses(&self, name: &str, reach: Reach) -> Option<Vec<IpAddr>> {
        let (mut addresses, zone) = self.of_both_families(name, reach)?;
        addresses.retain(|address| address.is_ipv4() || zone.has_ipv6);
        Some(addresses)
    }

    fn of_both_families(&self, name: &str, reach: Reach) -> Option<(Vec<IpAddr>, &'a Zone)> {
        let ready = |target: &'a Target| target.replicas.iter().filter(|replica| replica.is_ready);
        let of = |replicas: Vec<&Replica>| replicas.into_iter().flat_map(|replica| replica.addresses.clone()).collect();
        if let Some((targets, zone)) = self.targets(name, reach) {
            // Only containers can connect to a virtual address.
            let own = |target: &'a Target| match self.networks.is_none() && !target.replicas.is_empty() {
                true => of(ready(target).collect()),
                false => target.addresses.clone(),
            };
            return Some((targets.into_iter().flat_map(own).collect(), zone));
        }
        if let Some((targets, zone)) = name.strip_prefix("tasks.").and_then(|service| self.targets(service, reach)) {
            return Some((of(targets.into_iter().flat_map(ready).collect()), zone));
        }
        let is_number = |label: &str| label.parse::<u32>().is_ok();
        let last = name.rsplit_once('.').filter(|(_, label)| is_number(label)).map(|(service, label)| (label, service));
        name.split_once('.').into_iter().chain(last).find_map(|(label, service)| {
            let (targets, zone) = self.targets(service, reach)?;
            let replicas = targets.into_iter().flat_map(|target| &target.replicas);
            let all: Vec<IpAddr> = of(ready_or_all(replicas.filter(|replica| replica.label == label).collect()));
            (!all.is_empty()).then_some((all, zone))
        })
    }

    /// Returns the SRV records of `_PORT._PROTOCOL.SERVICE`, or of all ports of `SERVICE`.
    pub(super) fn servers(&self, name: &str) -> Option<Vec<Server>> {
        let parts = name.strip_prefix('_').and_then(|rest| {
            let (port, rest) = rest.split_once("._")?;
            rest.split_once('.').map(|(protocol, service)| (Some((port, protocol)), service))
        });
        let (wanted, service) = parts.unwrap_or((None, name));
        let service = service.strip_prefix("tasks.").unwrap_or(service);
        let (targets, _) = [Reach::Stack, Reach::Networks, Reach::OtherStacks]
            .into_iter()
            .find_map(|reach| self.targets(service, reach))?;
        let mut servers = Vec::new();
        for target in targets {
            let named = target
                .ports
                .iter()
                .filter(|own| wanted.is_none_or(|wanted| wanted == (&own.name, own.protocol.name())));
            let number = wanted.and_then(|(port, _)| port.parse().ok());
            for port in named.map(|own| own.port).chain(number).collect::<BTreeSet<u16>>() {
                servers.extend(ready_or_all(target.replicas.iter().collect()).into_iter().map(|replica| Server {
                    priority: u16::from(!replica.is_near),
                    port,
                    name: format!("{}.{}", replica.label, target.name),
                }));
            }
        }
        servers.dedup();
        Some(servers)
    }

    /// Returns the fully qualified name of the replica, service or container that has `address`.
    pub(super) fn name_of(&self, address: IpAddr) -> Option<String> {
        let zones = self.networks().into_iter().flat_map(|network| self.directory.zones(network));
        zones.flat_map(|zone| &zone.targets).find_map(|target| {
            let replica = target.replicas.iter().find(|replica| replica.addresses.contains(&address));
            let replica = replica.map(|replica| format!("{}.{}", replica.label, target.name));
            replica.or_else(|| target.addresses.contains(&address).then(|| target.name.clone()))
        })
    }
}

/// Returns true if `name` ends in a label of `project`, and cannot mean a machine.
fn spells_out_project(name: &str, project: &str) -> bool {
    let inner = name.strip_suffix(MESH);
    let last = inner.unwrap_or(name).rsplit('.').next().unwrap_or_default();
    let is_owned = last.strip_prefix(project).is_some_and(|rest| rest.is_empty() || rest.starts_with(['_', '-']));
    is_owned && (inner.is_some() || last.contains('_'))
}

fn spells_out_stack(name: &str, own: &Name) -> bool {
    let stack = own.stack.as_deref().and_then(|domain| domain.strip_suffix(MESH));
    stack.and_then(|stack| name.strip_prefix(stack)).is_some_and(|rest| rest.starts_with('_'))
}

/// Keeps the ready replicas, if there are any. Members of a cluster must find each other first.
fn ready_or_all(mut replicas: Vec<&Replica>) -> Vec<&Replica> {
    if replicas.iter().any(|replica| replica.is_ready) {
        replicas.retain(|replica| replica.is_ready);
    }
    replicas
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::Protocol;
    use container::overlay::directory::{Directory, NamedPort};

    fn address(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    /// The service `db` of the stack `shop`, on the networks `back` and `mesh`.
    fn directory() -> Index {
        let replica = |last: u8, is_ready, is_near| Replica {
            label: last.to_string(),
            addresses: vec![address(last)],
            is_ready,
            is_near,
        };
        let target = Target {
            name: "db.shop.mesh".to_owned(),
            addresses: vec![address(99)],
            replicas: vec![replica(1, true, true), replica(2, true, false), replica(3, false, true)],
            ports: vec![NamedPort { name: "sql".to_owned(), protocol: Protocol::Tcp, port: 5432 }],
            project: None,
        };
        let zone = |names: &[(&str, Option<&str>)]| {
            let name = |(name, stack): &(&str, Option<&str>)| {
                ((*name).to_owned(), Name { targets: vec![0], stack: stack.map(str::to_owned) })
            };
            Zone { targets: vec![target.clone()], names: names.iter().map(name).collect(), has_ipv6: false }
        };
        let back = zone(&[("db", None), ("db.shop.mesh", None)]);
        let mesh = zone(&[("shop_db", Some("shop.mesh")), ("db.shop.mesh", None)]);
        let zones = [("back".to_owned(), back), (NETWORK.to_owned(), mesh)].into();
        let mut index = Index::default();
        index.set("db", Some(Directory { zones, ..Directory::default() }));
        index
    }

    fn ask(network: &str, domain: &str, name: &str, reach: Reach) -> Option<Vec<IpAddr>> {
        View::of_container(&directory(), &[network.to_owned()].into(), domain).addresses(name, reach)
    }

    #[test]
    fn each_form_of_a_name_selects_its_replicas() {
        for (name, expected) in
            [("db", &[99][..]), ("db.back", &[99]), ("tasks.db", &[1, 2]), ("3.db", &[3]), ("db.3", &[3])]
        {
            assert_eq!(
                ask("back", "", name, Reach::Networks),
                Some(expected.iter().copied().map(address).collect()),
                "{name}"
            );
            assert_eq!(ask("front", "", name, Reach::Networks), None, "{name} needs a common network");
        }
        assert_eq!(ask("back", "", "www.db", Reach::Networks), None);
    }

    #[test]
    fn on_the_mesh_only_names_that_spell_out_their_stack_leave_it() {
        assert!(ask(NETWORK, "shop.mesh", "db", Reach::Stack).is_some());
        assert!(
            [Reach::Stack, Reach::Networks, Reach::OtherStacks].iter().all(|reach| ask(
                NETWORK,
                "blog.mesh",
                "db",
                *reach
            )
            .is_none())
        );
        assert!(ask(NETWORK, "blog.mesh", "shop_db", Reach::OtherStacks).is_some());
    }

    #[test]
    fn a_name_that_a_stack_declares_never_leads_to_another_stack() {
        let mut directory = directory();
        directory.set("app", Some(Directory { declared: ["db.test.mesh".to_owned()].into(), ..Directory::default() }));
        let networks = ["back".to_owned()].into();
        let test = View::of_container(&directory, &networks, "test.mesh");
        for name in ["db", "db.back", "tasks.db", "1.db"] {
            assert_eq!(
                [Reach::Stack, Reach::Networks].map(|reach| test.addresses(name, reach)),
                [None, None],
                "{name}"
            );
        }
        assert_eq!(test.servers("_sql._tcp.db"), None);
        assert!(test.addresses("db.shop.mesh", Reach::Networks).is_some());
        assert!(View::of_container(&directory, &networks, "blog.mesh").addresses("db", Reach::Networks).is_some());
    }

    #[test]
    fn a_shared_network_with_ipv6_answers_for_the_same_container_only() {
        let six: IpAddr = "fd00::1".parse().unwrap();
        let zone = |network: &str, container: &str| {
            let target = Target {
                name: format!("{container}.{network}"),
                addresses: vec![address(1), six],
                ..Target::default()
            };
            let names = [("db".to_owned(), Name { targets: vec![0], stack: (network == NETWORK).then(String::new) })];
            (network.to_owned(), Zone { targets: vec![target], names: names.into(), has_ipv6: network != NETWORK })
        };
        let networks = [NETWORK, "six"].map(str::to_owned).into();
        for (container, count) in [("db", 2), ("other", 1)] {
            let mut index = Index::default();
            index.set(
                "db",
                Some(Directory { zones: [zone(NETWORK, "db"), zone("six", container)].into(), ..Directory::default() }),
            );
            assert_eq!(View::of_container(&index, &networks, "").addresses("db", Reach::Stack).unwrap().len(), count);
        }
    }

    #[test]
    fn the_host_gets_replicas_and_no_short_names() {
        let directory = directory();
        let host = View::of_host(&directory);
        assert_eq!(host.addresses("db.shop.mesh", Reach::Networks), Some(vec![address(1), address(2)]));
        assert_eq!(host.addresses("db", Reach::Networks), None);
        assert_eq!(host.name_of(address(3)).as_deref(), Some("3.db.shop.mesh"));
    }

    #[test]
    fn srv_records_name_ready_replicas_and_rank_the_own_site_first() {
        let directory = directory();
        let networks = ["back".to_owned()].into();
        let view = View::of_container(&directory, &networks, "");
        let server = |priority, label: &str| Server { priority, port: 5432, name: format!("{label}.db.shop.mesh") };
        for name in ["_sql._tcp.db", "_5432._tcp.db", "db"] {
            assert_eq!(view.servers(name), Some(vec![server(0, "1"), server(1, "2")]), "{name}");
        }
        assert_eq!((view.servers("_sql._udp.db"), view.servers("_sql._tcp.other")), (Some(Vec::new()), None));
    }

    #[test]
    fn outside_its_project_a_service_answers_only_to_names_that_spell_it_out() {
        let names = ["shop_db", "db.shop.mesh", "db", "example.com", "sso.mesh"];
        let zone = Zone {
            targets: vec![Target { project: Some("shop".to_owned()), ..Target::default() }],
            names: names.map(|name| (name.to_owned(), Name { targets: vec![0], stack: None })).into(),
            has_ipv6: false,
        };
        let mut index = Index::default();
        index.set("db", Some(Directory { zones: [("back".to_owned(), zone)].into(), ..Directory::default() }));
        let networks = ["back".to_owned()].into();
        for (project, domain, count) in [(None, "", 2), (None, "shop.mesh", 3), (Some("shop"), "", 5)] {
            let view = View::of_container(&index, &networks, domain).confined_to(project);
            let found =
                Vec::from_iter(names.into_iter().filter(|name| view.addresses(name, Reach::Networks).is_some()));
            assert_eq!(found, names[..count], "{project:?} {domain}");
        }
    }
}
