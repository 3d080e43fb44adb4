//! Sorts the labels of a workload into routers, services and middlewares.

use super::section::{Read, Section, boolean};
use crate::route::Kind;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// The bytes of labels that all routers may copy by naming services and middlewares.
const COPIED_BYTES_MAX: usize = 4 << 20;
/// Each workload outside projects adds this much, so that a large mesh can share its middlewares.
const COPIED_BYTES_EACH: usize = 16 << 10;
/// The bytes that each item of a project's label counts more. It may be a regular expression.
pub(super) const ITEM_BYTES: usize = 64;

/// A service of the mesh, or a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Workload {
    /// The name by which an endpoint refers to it.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// The TCP ports that it exposes. The lowest is the default port of its routes.
    pub ports: Vec<u16>,
}

/// The sections of one protocol, by name in lower case.
#[derive(Debug, Default)]
pub(super) struct Sections<'a> {
    pub(super) routers: BTreeMap<String, Section<'a>>,
    pub(super) services: BTreeMap<String, Section<'a>>,
    middlewares: BTreeMap<String, Section<'a>>,
}

/// The labels of one workload, with the default router and service that Traefik would add.
#[derive(Debug)]
pub(super) struct Labels<'a> {
    pub(super) workload: &'a Workload,
    http: Sections<'a>,
    tcp: Sections<'a>,
    /// Describes a label that belongs to no section. It might have been meant for any router.
    pub(super) fault: Option<String>,
}

impl<'a> Labels<'a> {
    /// Returns `None` if the workload does not take part in routing.
    pub(super) fn read(workload: &'a Workload, notes: &mut BTreeSet<String>) -> Option<Self> {
        let mut labels = Self { workload, http: Sections::default(), tcp: Sections::default(), fault: None };
        let mut enabled = false;
        let mut version_1 = None;
        let mut udp = false;
        let mut remarks = Vec::new();
        for (key, value) in &workload.labels {
            let lower = key.to_ascii_lowercase();
            match lower.splitn(5, '.').collect::<Vec<_>>()[..] {
                ["traefik", "enable"] if boolean(value) == Some(true) => enabled = true,
                ["traefik", "enable"] => {
                    let note = || format!("{}: the label {key} is \"{value}\", which counts as false", workload.name);
                    notes.extend(boolean(value).is_none().then(note));
                    return None;
                }
                // Traefik refuses unknown options below `traefik.http`.
                ["traefik", "http" | "tcp", ..] | ["traefik", "shoal", "routers", ..] => {
                    labels.fault = labels.insert(&lower, key, value).err().or(labels.fault)
                }
                ["traefik", "udp", ..] => udp = true,
                ["traefik", "tls", ..] => remarks.push(format!("the label {key} has no effect in shoal")),
                ["traefik", "frontend", ..] | ["traefik", _, "frontend", ..] => version_1 = Some(key),
                _ => {}
            }
        }
        remarks.extend(udp.then(|| "the labels traefik.udp.* have no effect; publish the UDP port".to_owned()));
        if let Some(key) = version_1.filter(|_| labels.http.routers.is_empty()) {
            remarks.push(format!(
                "shoal does not read labels of Traefik v1 such as {key}; \
                 write traefik.http.routers.NAME.rule=Host(`HOST`)"
            ));
        }
        // A container that only defines middlewares needs no router, and often has no port.
        let wants_router = !labels.http.services.is_empty()
            || enabled && !udp && labels.tcp.routers.is_empty() && labels.http.middlewares.is_empty();
        labels.add_defaults(wants_router && version_1.is_none());
        remarks.extend(labels.fault.clone());
        notes.extend(remarks.iter().map(|remark| format!("{}: {remark}", workload.name)));
        Some(labels)
    }

    pub(super) fn of(&self, kind: Kind) -> &Sections<'a> {
        match kind {
            Kind::Http => &self.http,
            Kind::Tcp => &self.tcp,
        }
    }

    /// Returns the name of the default router and service, which is also the default host.
    pub(super) fn default_name(&self) -> String {
        let label = |name: &str| self.workload.labels.get(&format!("com.docker.compose.{name}"));
        let in_project =
            label("service").zip(label("project")).map(|(service, project)| format!("{service}-{project}"));
        super::default_host(in_project.as_ref().unwrap_or(&self.workload.name))
    }

    fn insert(&mut self, lower: &str, key: &'a str, value: &'a str) -> Read<()> {
        let unknown = || format!("shoal does not support the label {key}");
        let [_, protocol, group, name, option] = lower.splitn(5, '.').collect::<Vec<_>>()[..] else {
            return Err(unknown());
        };
        let sections = if protocol == "tcp" { &mut self.tcp } else { &mut self.http };
        let sections = match group {
            _ if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()) => return Err(unknown()),
            "routers" => &mut sections.routers,
            "services" => &mut sections.services,
            "middlewares" => &mut sections.middlewares,
            _ => return Err(unknown()),
        };
        let new = || Section::new(key[..key.len() - option.len() - 1].to_owned());
        sections.entry(name.to_owned()).or_insert_with(new).insert(option, key, value)
    }

    fn add_defaults(&mut self, wants_router: bool) {
        let name = self.default_name();
        let section = |path: &str| Section::new(format!("traefik.{path}.{name}"));
        if wants_router && self.http.routers.is_empty() && self.http.services.len() <= 1 {
            self.http.routers.insert(name.clone(), section("http.routers"));
        }
        for (sections, path) in [(&mut self.http, "http.services"), (&mut self.tcp, "tcp.services")] {
            if sections.services.is_empty() && !sections.routers.is_empty() {
                sections.services.insert(name.clone(), section(path));
            }
        }
    }
}

/// A section and the workload that defines it.
pub(super) type Definition<'a> = (&'a Workload, &'a Section<'a>);

/// The services and middlewares of all workloads.
#[derive(Debug, Default)]
pub(super) struct Catalog<'a> {
    /// The key is a prefix such as `traefik.http.services.shop`, in lower case.
    definitions: BTreeMap<String, Vec<Definition<'a>>>,
    /// The bytes that routers may still copy.
    left: Cell<usize>,
    item_bytes: usize,
}

impl<'a> Catalog<'a> {
    pub(super) fn new(all: &'a [Labels<'a>], is_project: bool) -> Self {
        let (extra, item_bytes) = if is_project { (0, ITEM_BYTES) } else { (all.len() * COPIED_BYTES_EACH, 0) };
        let mut catalog = Self { definitions: BTreeMap::new(), left: Cell::new(COPIED_BYTES_MAX + extra), item_bytes };
        for labels in all {
            let groups = [&labels.http, &labels.tcp].into_iter().flat_map(|own| [&own.services, &own.middlewares]);
            for section in groups.flat_map(BTreeMap::values) {
                let definitions = catalog.definitions.entry(section.prefix.to_ascii_lowercase()).or_default();
                definitions.push((labels.workload, section));
            }
        }
        catalog
    }

    /// Returns true if one more router may use `definitions`.
    fn copy(&self, noun: &str, definitions: &[Definition<'_>]) -> bool {
        definitions.iter().enumerate().all(|(index, (_, section))| {
            // Further definitions of a middleware are only compared with the first.
            let divisor = if index > 0 && noun == "middleware" { 64 } else { 1 };
            self.left.set(self.left.get().saturating_sub(section.bytes(self.item_bytes) / divisor));
            self.left.get() > 0
        })
    }

    /// Returns the definitions of the `service` or `middleware` (the `noun`) that the label
    /// `referrer` names. The list is never empty.
    pub(super) fn find(&self, kind: Kind, noun: &str, reference: &str, referrer: &str) -> Read<&[Definition<'a>]> {
        let lower = reference.to_ascii_lowercase();
        let (name, provider) = lower.split_once('@').unwrap_or((&lower, "docker"));
        let protocol = if kind == Kind::Tcp { "tcp" } else { "http" };
        let prefix = format!("traefik.{protocol}.{noun}s.{name}");
        let problem = match (provider, self.definitions.get(&prefix)) {
            ("docker" | "swarm", Some(definitions)) if self.copy(noun, definitions) => return Ok(definitions),
            ("docker" | "swarm", Some(_)) => {
                "all routers together use too many labels; name fewer or smaller ones".to_owned()
            }
            ("docker" | "swarm", None) => format!("no service or running container has labels {prefix}.*"),
            ("internal", _) => "it is a part of Traefik itself; `shoal route ls` shows the routes".to_owned(),
            _ => format!("shoal reads only labels; define it with labels {prefix}.* and remove @{provider}"),
        };
        Err(format!("the label {referrer} names the {noun} {reference}, but {problem}"))
    }
}
