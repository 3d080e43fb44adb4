//! The settings that all proxies of a mesh share.

use ipnet::IpNet;
use routes::snapshot::{AccessLog, EntryPoint, Settings};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use thiserror::Error;

/// The entry points that always exist, with their names and default ports.
const STANDARD: [([&str; 2], u16); 2] = [(["web", "http"], 80), (["websecure", "https"], 443)];
/// Each entry point costs a listener for each worker.
const ENTRY_POINTS_MAX: usize = 64;
/// More threads than any host has cores for.
const WORKERS_MAX: u16 = 1_024;

/// The settings of the proxies of all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct ProxySettings {
    /// Further entry points by name. `web` and `websecure` change the standard ones.
    pub entry_points: BTreeMap<String, Listen>,
    /// The networks whose `Forwarded` and `X-Forwarded-*` headers are believed.
    #[schemars(with = "Vec<String>")]
    pub trusted_proxies: Vec<IpNet>,
    /// Connections from these networks must start with a PROXY protocol header.
    #[schemars(with = "Vec<String>")]
    pub proxy_protocol: Vec<IpNet>,
    /// `json`, `combined` or `off`.
    #[schemars(with = "String")]
    pub access_log: AccessLog,
    /// Also serve HTTP/3 on the UDP port of `websecure`.
    pub http3: bool,
    /// The number of worker threads. The default is one for each CPU.
    pub workers: Option<u16>,
}

/// The place where an entry point listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct Listen {
    /// The default is every address of the host.
    #[serde(default)]
    pub address: Option<IpAddr>,
    pub port: u16,
}

/// The reason why settings are refused.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SettingsError {
    #[error("at most {ENTRY_POINTS_MAX} entry points are allowed")]
    TooMany,
    #[error("{0:?} is not a name for an entry point: use letters, digits, - and _")]
    Name(String),
    #[error("the entry point {0} cannot be changed by this name; use web or websecure")]
    Synonym(String),
    #[error("the entry point {0} needs a port from 1 to 65535")]
    Port(String),
    #[error("the entry points on port {0} have different addresses; give them one address")]
    Addresses(u16),
    #[error("the number of workers must be from 1 to {WORKERS_MAX}")]
    Workers,
}

impl Default for ProxySettings {
    fn default() -> Self {
        Self {
            entry_points: BTreeMap::new(),
            trusted_proxies: Vec::new(),
            proxy_protocol: Vec::new(),
            access_log: Settings::default().access_log,
            http3: true,
            workers: None,
        }
    }
}

impl ProxySettings {
    /// Validates the settings.
    pub fn check(&self) -> Result<(), SettingsError> {
        if self.entry_points.len() > ENTRY_POINTS_MAX {
            return Err(SettingsError::TooMany);
        }
        if self.workers.is_some_and(|workers| !(1..=WORKERS_MAX).contains(&workers)) {
            return Err(SettingsError::Workers);
        }
        for (name, listen) in &self.entry_points {
            service::check_name(name).map_err(|_| SettingsError::Name(name.clone()))?;
            if STANDARD.iter().any(|([_, synonym], _)| synonym == name) {
                return Err(SettingsError::Synonym(name.clone()));
            }
            if listen.port == 0 {
                return Err(SettingsError::Port(name.clone()));
            }
        }
        let places: BTreeSet<_> = self.named().map(|(_, listen)| (listen.port, listen.address)).collect();
        let clash = places.iter().zip(places.iter().skip(1)).find(|(one, next)| one.0 == next.0);
        clash.map_or(Ok(()), |((port, _), _)| Err(SettingsError::Addresses(*port)))
    }

    /// Returns the entry points, sorted by port. Names that share a port share an entry point.
    #[must_use]
    pub fn entry_points(&self) -> Vec<EntryPoint> {
        let mut by_port: BTreeMap<u16, EntryPoint> = BTreeMap::new();
        for (name, Listen { address, port }) in self.named() {
            let proxy_protocol = self.proxy_protocol.clone();
            let new = EntryPoint { names: Vec::new(), address, port, http3: false, proxy_protocol };
            let entry_point = by_port.entry(port).or_insert(new);
            entry_point.http3 |= self.http3 && name == "websecure";
            entry_point.names.push(name.to_owned());
        }
        by_port.into_values().collect()
    }

    /// Returns the part of the settings that applies to all entry points.
    pub fn general(&self) -> Settings {
        Settings { trusted_proxies: self.trusted_proxies.clone(), access_log: self.access_log, ..Settings::default() }
    }

    fn named(&self) -> impl Iterator<Item = (&str, Listen)> {
        let standard = STANDARD.into_iter().flat_map(|(names, port)| {
            let listen = self.entry_points.get(names[0]).copied().unwrap_or(Listen { address: None, port });
            names.map(|name| (name, listen))
        });
        let further = self.entry_points.iter().filter(|(name, _)| !is_standard(name));
        standard.chain(further.map(|(name, listen)| (name.as_str(), *listen)))
    }
}

/// Returns true if `name` means the entry point for HTTP or the one for HTTPS.
pub fn is_standard(name: &str) -> bool {
    STANDARD.iter().any(|(names, _)| names.contains(&name))
}
