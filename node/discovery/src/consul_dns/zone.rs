//! The records of the zone `consul`, without I/O.

use catalog::{Catalog, Entry, Filter, Node, Status};
use network::dns::kind;
use network::dns::records::{Data, Record};
use std::collections::BTreeSet;
use std::net::IpAddr;

pub(super) const ZONE: &str = "consul";
/// The longest name that fits into a record.
const NAME_BYTES_MAX: usize = 253;

/// The client's view of the zone.
pub(super) struct View<'a> {
    pub(super) catalog: &'a Catalog,
    /// False for a container, which does not get the labels of nodes.
    pub(super) is_host: bool,
    /// Returns those of the given addresses that the client must not learn.
    pub(super) hidden: &'a dyn Fn(BTreeSet<IpAddr>) -> BTreeSet<IpAddr>,
}

/// Returns the labels before the zone's name, unless `name` is outside the zone.
pub(super) fn labels(name: &str) -> Option<Vec<&str>> {
    let mut labels: Vec<&str> = name.split('.').collect();
    (labels.pop() == Some(ZONE)).then_some(labels)
}

impl View<'_> {
    /// Returns the records of a type for a name in lower case, or `None` if it does not exist.
    pub(super) fn records(&self, labels: &[&str], kind: u16, serial: u32) -> Option<Vec<Record>> {
        let is_rfc2782 = |service: &str, tag: &str| service.starts_with('_') && tag.starts_with('_');
        let is_subject = |label: &&str| matches!(*label, "service" | "node" | "addr");
        let (name, subject, datacenter) = match labels {
            [] => return Some(self.apex(kind, serial)),
            [name @ .., subject] if is_subject(subject) => (name, *subject, None),
            [name @ .., subject, datacenter] if is_subject(subject) => (name, *subject, Some(*datacenter)),
            [service, tag] if is_rfc2782(service, tag) => (labels, "service", None),
            [service, tag, datacenter] if is_rfc2782(service, tag) => (&labels[..2], "service", Some(*datacenter)),
            _ => return None,
        };
        let mut filter = Filter { datacenter: datacenter.map(str::to_owned), ..Filter::default() };
        match (subject, name) {
            ("service", [service, tag]) if is_rfc2782(service, tag) => {
                filter.tags.extend((*tag != "_tcp").then(|| tag[1..].to_owned()));
                self.service(&service[1..], &filter, kind)
            }
            ("service", [tag @ .., service]) => {
                filter.tags.extend((!tag.is_empty()).then(|| tag.join(".")));
                self.service(service, &filter, kind)
            }
            ("node", _) => {
                let node = self.catalog.node(&name.join(".")).filter(|node| self.catalog.selects(&filter, node))?;
                Some(self.node(node, kind))
            }
            ("addr", [digits]) => {
                let bytes = hex::decode(digits).ok()?;
                let four = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
                let address = four.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
                Some(hosts([address.to_string().as_str()], kind))
            }
            _ => None,
        }
    }

    fn apex(&self, kind: u16, serial: u32) -> Vec<Record> {
        let server = |node: &Node| {
            let name = node_name(node);
            Record { glue: node.address.parse().ok().map(|ip| (name.clone(), ip)), data: Data::NameServer(name) }
        };
        match kind {
            kind::SOA => vec![Record { data: Data::Authority { zone: ZONE, serial }, glue: None }],
            kind::NS => self.catalog.local().map(server).into_iter().collect(),
            _ => Vec::new(),
        }
    }

    fn node(&self, node: &Node, kind: u16) -> Vec<Record> {
        let labels = node.meta.iter().filter(|_| self.is_host && matches!(kind, kind::TXT | kind::ANY));
        let texts = labels.map(|(key, value)| Record { data: Data::Text(format!("{key}={value}")), glue: None });
        let texts: Vec<Record> = texts.collect();
        let mut records = hosts([node.address.as_str()], kind);
        // An alias must be the only record of its name.
        records.retain(|record| texts.is_empty() || !matches!(record.data, Data::Alias(_)));
        [records, texts].concat()
    }

    fn service(&self, name: &str, filter: &Filter, kind: u16) -> Option<Vec<Record>> {
        let mut entries = self.catalog.service(name, filter);
        entries.retain(|entry| entry.status() != Status::Critical);
        let hidden = (self.hidden)(entries.iter().filter_map(|entry| entry.address().parse().ok()).collect());
        entries.retain(|entry| !entry.address().parse().is_ok_and(|address| hidden.contains(&address)));
        (!entries.is_empty()).then(|| match kind {
            kind::SRV => BTreeSet::from_iter(entries.iter().filter_map(server)).into_iter().collect(),
            _ => hosts(entries.iter().map(Entry::address), kind),
        })
    }
}

fn node_name(node: &Node) -> String {
    format!("{}.node.{}.{ZONE}", node.name, node.datacenter)
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
}

/// Returns the addresses of the type `kind`. If all hosts are names, returns an alias for each.
fn hosts<'a>(hosts: impl IntoIterator<Item = &'a str>, kind: u16) -> Vec<Record> {
    let hosts: BTreeSet<&str> = hosts.into_iter().collect();
    let addresses: Vec<IpAddr> = hosts.iter().filter_map(|host| host.parse().ok()).collect();
    let fits = |address: &&IpAddr| kind == kind::ANY || kind == if address.is_ipv4() { kind::A } else { kind::AAAA };
    let aliases = hosts.iter().filter(|host| addresses.is_empty() && is_name(host));
    let aliases = aliases.map(|host| Data::Alias((*host).to_owned()));
    let addresses = addresses.iter().filter(fits).map(|address| Data::Address(*address));
    addresses.chain(aliases).map(|data| Record { data, glue: None }).collect()
}

fn server(entry: &Entry<'_>) -> Option<Record> {
    let Entry { node, instance } = entry;
    let address = entry.address().parse::<IpAddr>().ok();
    let target = match address {
        None => entry.address().to_owned(),
        Some(_) if entry.address() == node.address => node_name(node),
        Some(IpAddr::V4(ip)) => format!("{:08x}.addr.{}.{ZONE}", ip.to_bits(), node.datacenter),
        Some(IpAddr::V6(ip)) => format!("{:032x}.addr.{}.{ZONE}", ip.to_bits(), node.datacenter),
    };
    let weight = if entry.status() == Status::Passing { instance.weights.passing } else { instance.weights.warning };
    let glue = address.map(|address| (target.clone(), address));
    is_name(&target).then_some(Record { data: Data::Server { weight, port: instance.port, target }, glue })
}

#[cfg(test)]
mod tests {
    use super::*;
    use catalog::{Check, Instance, Listing, Weights};

    fn catalog() -> Catalog {
        let node = |name: &str, datacenter: &str, address: &str| Node {
            name: name.to_owned(),
            datacenter: datacenter.to_owned(),
            address: address.to_owned(),
            meta: [("rack".to_owned(), "7".to_owned())].into(),
            ..Node::default()
        };
        let instance = |node: &str, name: &str, address: &str, tag: &str, status| Instance {
            node: node.to_owned(),
            id: format!("{name}{address}"),
            name: name.to_owned(),
            address: address.to_owned(),
            port: 80,
            tags: vec![tag.to_owned()],
            weights: Weights { passing: 5, warning: 2 },
            checks: vec![Check { status, ..Check::default() }],
            ..Instance::default()
        };
        let instances = vec![
            instance("n1", "Web", "10.0.0.1", "v1.2", Status::Passing),
            instance("n1", "web", "10.0.0.2", "slow", Status::Warning),
            instance("n1", "web", "10.0.0.3", "dead", Status::Critical),
            instance("n2", "web", "", "far", Status::Passing),
            instance("n1", "db", "db.example.org", "x", Status::Passing),
        ];
        let nodes = vec![node("n1", "dc1", "192.0.2.1"), node("n2", "DC2", "192.0.2.2")];
        Listing { local: "n1".to_owned(), nodes, instances }.into()
    }

    fn show(view: &View<'_>, name: &str, kind: u16) -> String {
        let text = |record: &Record| match &record.data {
            Data::Address(address) => address.to_string(),
            Data::Alias(text) | Data::Text(text) | Data::NameServer(text) => text.clone(),
            Data::Server { weight, port, target } => format!("{weight} {port} {target}"),
            Data::Authority { .. } => "SOA".to_owned(),
        };
        let records = view.records(&labels(name).unwrap(), kind, 1);
        records.map_or_else(|| "NXDOMAIN".to_owned(), |all| Vec::from_iter(all.iter().map(text)).join(", "))
    }

    #[test]
    fn each_form_of_name_selects_its_instances() {
        let catalog = catalog();
        let view = View { catalog: &catalog, is_host: true, hidden: &|_| BTreeSet::new() };
        for (name, kind, expected) in [
            ("web.service.consul", kind::A, "10.0.0.1, 10.0.0.2"),
            ("web.service.consul", kind::AAAA, ""),
            ("v1.2.web.service.dc1.consul", kind::ANY, "10.0.0.1"),
            ("dead.web.service.consul", kind::A, "NXDOMAIN"),
            ("_web._slow.service.consul", kind::SRV, "2 80 0a000002.addr.dc1.consul"),
            ("_web._tcp.dc2.consul", kind::SRV, "5 80 n2.node.DC2.consul"),
            ("web.service.dc9.consul", kind::A, "NXDOMAIN"),
            ("db.service.consul", kind::A, "db.example.org"),
            ("db.service.consul", kind::SRV, "5 80 db.example.org"),
            ("n1.node.consul", kind::ANY, "192.0.2.1, rack=7"),
            ("n2.node.consul", kind::A, "NXDOMAIN"),
            ("n2.node.dc2.consul", kind::TXT, "rack=7"),
            ("0a000002.addr.dc1.consul", kind::A, "10.0.0.2"),
            ("0a000002.addr.dc1.consul", kind::AAAA, ""),
            ("fd000000000000000000000000000001.addr.consul", kind::AAAA, "fd00::1"),
            ("zz.addr.dc1.consul", kind::A, "NXDOMAIN"),
            ("service.consul", kind::A, "NXDOMAIN"),
            ("consul", kind::NS, "n1.node.dc1.consul"),
        ] {
            assert_eq!(show(&view, name, kind), expected, "{name} {kind}");
        }
        assert_eq!(labels("notconsul"), None);
    }

    #[test]
    fn a_container_learns_no_hidden_address_and_no_label() {
        let catalog = catalog();
        let view = View { catalog: &catalog, is_host: false, hidden: &|_| [[10, 0, 0, 2].into()].into() };
        assert_eq!(show(&view, "web.service.consul", kind::A), "10.0.0.1");
        assert_eq!(show(&view, "slow.web.service.consul", kind::SRV), "NXDOMAIN");
        assert_eq!(show(&view, "n1.node.consul", kind::TXT), "");
    }
}
