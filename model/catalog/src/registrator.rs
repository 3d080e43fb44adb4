//! Describes containers as service instances, by the conventions of Registrator.
//!
//! A bad setting is skipped and reported, and the others still apply. No message quotes a value.

mod settings;
#[cfg(test)]
mod tests;

pub use settings::Settings;

use crate::Status;
use crate::definition::{CheckDefinition, Definition, Probe};
use crate::registration::Service;
use settings::{may_be_secret, split_tags};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use thiserror::Error;

/// The most ports of one container. A published range must not flood the catalog.
const PORTS_MAX: usize = 64;
/// The most bytes in a name, an id or the path of a check.
const TEXT_BYTES_MAX: usize = 200;
/// The most bytes in all tags of an instance.
const TAGS_BYTES_MAX: usize = 8 << 10;
/// The most memory for the tags and the meta of all ports of a container. Every member holds them.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
/// Consul allows 64 entries of meta. The rest is left for shoal's own.
const META_MAX: usize = 60;
/// Consul's limits for the key and the value of meta.
const META_KEY_BYTES_MAX: usize = 128;
const META_VALUE_BYTES_MAX: usize = 512;
/// The kinds of checks. The first one that is set applies.
const CHECKS: [&str; 5] = ["check_http", "check_https", "check_ttl", "check_tcp", "check_grpc"];
const CHECK_OPTIONS: [&str; 7] = [
    "check_interval",
    "check_timeout",
    "check_initial_status",
    "check_deregister_after",
    "check_http_method",
    "check_tls_skip_verify",
    "check_grpc_use_tls",
];

/// A port of a container, and the way to reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port {
    /// The port inside the container, which `SERVICE_<port>_…` names. 0 stands for a replica
    /// without ports.
    pub target: u16,
    pub is_udp: bool,
    pub address: SocketAddr,
}

impl Port {
    /// Returns the TCP port `target` at a container's own address.
    pub fn direct(address: IpAddr, target: u16) -> Self {
        Self { target, is_udp: false, address: (address, target).into() }
    }
}

/// A container that may be registered.
#[derive(Debug, Clone)]
pub struct Subject<'a> {
    /// The name of its node.
    pub node: &'a str,
    /// The name of the container.
    pub container: &'a str,
    pub origin: Origin<'a>,
    /// Of several entries for one target and protocol, the first counts.
    pub ports: Vec<Port>,
}

/// The source of a container's default name.
#[derive(Debug, Clone, Copy)]
pub enum Origin<'a> {
    /// A container outside services, with the reference of its image.
    Image(&'a str),
    /// A replica, with the name of its service and its own id.
    Replica { service: &'a str, id: &'a str },
}

/// A setting that cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Error)]
#[error("{setting}: {reason}")]
pub struct SettingError {
    pub setting: String,
    pub reason: &'static str,
}

/// Returns one definition for each port of `subject` that is not ignored, and the bad settings.
pub fn describe(subject: &Subject<'_>, settings: &Settings) -> (Vec<Definition>, BTreeSet<SettingError>) {
    let mut seen = BTreeSet::new();
    let ports: Vec<&Port> = subject.ports.iter().filter(|port| seen.insert((port.target, port.is_udp))).collect();
    let mut errors = BTreeSet::new();
    let mut definitions = Vec::new();
    let mut bytes = 0;
    for port in ports.iter().filter(|port| !settings.ignores(port.target)) {
        let mut reader = Reader { settings, port, errors: &mut errors };
        if definitions.len() == PORTS_MAX {
            reader.refuse("ignore", "only 64 ports of a container are registered; set this for the others");
            break;
        }
        let service = Service {
            id: reader.id(subject, ports.len() > 1),
            name: reader.name(subject.origin, &ports),
            tags: reader.tags(),
            address: port.address.ip().to_string(),
            port: port.address.port(),
            tagged_addresses: Default::default(),
            meta: reader.meta(),
            weights: Default::default(),
            enable_tag_override: false,
        };
        let texts = service.tags.iter().chain(service.meta.iter().flat_map(|(key, value)| [key, value]));
        bytes += texts.map(|text| size_of::<String>() + text.len()).sum::<usize>();
        if bytes > ATTRIBUTE_BYTES_MAX {
            reader.refuse("tags", "the tags and meta of all ports exceed 64 KiB, so some ports are not registered");
            break;
        }
        definitions.push(Definition { checks: reader.check(&service).into_iter().collect(), service });
    }
    (definitions, errors)
}

/// Reads the settings of one port.
struct Reader<'a, 'e> {
    settings: &'a Settings,
    port: &'a Port,
    errors: &'e mut BTreeSet<SettingError>,
}

impl<'a> Reader<'a, '_> {
    fn get(&self, key: &str) -> Option<&'a str> {
        self.settings.get(self.port.target, key)
    }

    fn refuse(&mut self, key: &str, reason: &'static str) {
        self.errors.insert(SettingError { setting: self.settings.name(self.port.target, key), reason });
    }

    fn parse<T>(&mut self, key: &str, reason: &'static str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        let parsed = parse(self.get(key)?);
        if parsed.is_none() {
            self.refuse(key, reason);
        }
        parsed
    }

    fn name(&mut self, origin: Origin<'_>, ports: &[&Port]) -> String {
        let is_name = |text: &&str| is_word(text) && !text.contains('/');
        let reason = "expected at most 200 characters without spaces or slashes";
        let given = self.parse("name", reason, |text| Some(text).filter(is_name));
        let target = self.port.target;
        let (name, is_complete) = match (given, origin) {
            (Some(name), _) => (name, self.settings.is_for_port(target, "name")),
            (None, Origin::Image(image)) => (image_name(image), false),
            // A service must be found under its own name, however many ports it has.
            (None, Origin::Replica { service, id: _ }) => (service, ports[0].target == target),
        };
        if is_complete || ports.len() == 1 { name.to_owned() } else { format!("{name}-{target}") }
    }

    fn id(&mut self, subject: &Subject<'_>, is_group: bool) -> String {
        let Port { target, is_udp, address: _ } = *self.port;
        let port = if target == 0 { String::new() } else { format!(":{target}{}", if is_udp { ":udp" } else { "" }) };
        let reason = "expected at most 200 characters without spaces";
        let Some(id) = self.parse("id", reason, |text| Some(text).filter(|text| is_word(text))) else {
            return format!("{}:{}{port}", subject.node, subject.container);
        };
        let is_shared = is_group && (is_udp || !self.settings.is_for_port(target, "id"));
        let port = if is_shared { &port } else { "" };
        match subject.origin {
            Origin::Image(_) => format!("{id}{port}"),
            // Several replicas can run on one node.
            Origin::Replica { service: _, id: replica } => format!("{id}{port}:{replica}"),
        }
    }

    fn tags(&mut self) -> Vec<String> {
        let split = |text: &str| (text.len() <= TAGS_BYTES_MAX).then(|| split_tags(text));
        let mut tags = self.parse("tags", "expected at most 8 KiB", split).unwrap_or_default();
        tags.extend(self.port.is_udp.then(|| "udp".to_owned()));
        tags
    }

    /// Returns the attributes. Many programs have variables such as `SERVICE_URL` for themselves,
    /// so variables count only in a container that uses one of Registrator's own settings.
    fn meta(&mut self) -> BTreeMap<String, String> {
        let all = self.settings.all(self.port.target);
        let is_own = |key: &str| ["name", "tags", "id", "ignore"].contains(&key) || key.starts_with("check_");
        let uses_variables = all.keys().any(|key| is_own(key));
        let mut meta = BTreeMap::new();
        for (key, (text, is_label)) in all {
            if is_own(key) || (!is_label && (!uses_variables || may_be_secret(key, text))) {
                continue;
            }
            let is_key = (1..=META_KEY_BYTES_MAX).contains(&key.len())
                && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'));
            if !is_key || key.starts_with("consul-") || key.starts_with("shoal-") {
                self.refuse(key, "a key of meta has at most 128 letters, digits, _ and -, and no reserved prefix");
            } else if text.len() > META_VALUE_BYTES_MAX || meta.len() == META_MAX {
                self.refuse(key, "meta has at most 60 values of at most 512 bytes");
            } else {
                meta.insert(key.to_owned(), text.to_owned());
            }
        }
        meta
    }

    fn check(&mut self, service: &Service) -> Option<CheckDefinition> {
        for key in self.settings.all(self.port.target).into_keys().filter(|key| key.starts_with("check_")) {
            if matches!(key, "check_script" | "check_cmd") {
                self.refuse(key, "the node runs no commands as checks; use --health-cmd");
            } else if !CHECKS.contains(&key) && !CHECK_OPTIONS.contains(&key) {
                self.refuse(key, "unknown setting of a check");
            }
        }
        let kind = CHECKS.into_iter().find(|kind| self.get(kind).is_some())?;
        let mut check = CheckDefinition::new(self.probe(kind)?);
        check.id = format!("service:{}", service.id);
        check.name = format!("Service '{}' check", service.name);
        check.interval_ms = match check.probe {
            Probe::Ttl => self.duration(kind)?,
            _ => self.duration("check_interval").unwrap_or(check.interval_ms),
        };
        check.timeout_ms = self.duration("check_timeout").unwrap_or(check.timeout_ms);
        let initial = self.parse("check_initial_status", "expected passing, warning or critical", Status::from_word);
        check.initial = initial.unwrap_or(check.initial);
        check.deregister_after_ms = self.duration("check_deregister_after");
        Some(check)
    }

    fn probe(&mut self, kind: &str) -> Option<Probe> {
        if kind == "check_ttl" {
            return Some(Probe::Ttl);
        }
        if self.port.target == 0 {
            self.refuse(kind, "the service has no port; publish one, or set SERVICE_<port>_NAME");
        }
        let address = Some(self.port.address).filter(|_| self.port.target != 0 && !self.port.is_udp)?;
        let skips_verify = self.switch("check_tls_skip_verify");
        match kind {
            "check_tcp" => self.switch(kind).then(|| Probe::Tcp { address: address.to_string() }),
            "check_grpc" => {
                let uses_tls = self.switch("check_grpc_use_tls");
                self.switch(kind).then(|| Probe::Grpc { target: address.to_string(), uses_tls, skips_verify })
            }
            _ => {
                // Without the slash, a value such as `@host/` would send the check to another host.
                let path = |text: &'a str| Some(text).filter(|text| text.starts_with('/') && is_word(text));
                let path = self.parse(kind, "expected a path such as /health", path)?;
                let is_method = |text: &&str| is_word(text) && text.bytes().all(|byte| byte.is_ascii_uppercase());
                let method = |text: &'a str| Some(text).filter(is_method);
                let method = self.parse("check_http_method", "expected a method such as HEAD", method);
                Some(Probe::Http {
                    url: format!("{}://{address}{path}", kind.trim_start_matches("check_")),
                    method: method.unwrap_or_default().to_owned(),
                    headers: Vec::new(),
                    body: String::new(),
                    skips_verify,
                })
            }
        }
    }

    fn duration(&mut self, key: &str) -> Option<u64> {
        let parse = |text| text::quantity::parse_duration_ms(text).ok().filter(|ms| *ms > 0);
        self.parse(key, "expected a duration such as 15s", parse)
    }

    /// Registrator takes any value as true. The words for false are an exception here.
    fn switch(&self, key: &str) -> bool {
        self.get(key).is_some_and(|text| !["false", "0"].iter().any(|no| text.eq_ignore_ascii_case(no)))
    }
}

fn is_word(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX && !text.contains(|char: char| char.is_whitespace() || char.is_control())
}

/// Returns `nginx` for `docker.io/library/nginx:1`.
fn image_name(image: &str) -> &str {
    let last = image.split('@').next().unwrap_or(image).trim_end_matches('/').rsplit('/').next().unwrap_or(image);
    last.split(':').next().unwrap_or(last)
}
