//! Stores the flags of `mesh up` in `data/mesh/settings.json`.
//!
//! A restarted node reuses its name, addresses and other settings unless new flags override them.

use super::acme_flags::AcmeFlags;
use super::consul_flags::ConsulFlags;
use crate::commands::connection::MEMBERSHIP;
use crate::error::Error;
use container::{HostPort, Protocol};
use network::Advice;
use network::host::{Delivery, port_advice};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use text::quantity::parse_duration_ms;

/// Format version of the settings file.
const VERSION: u32 = 1;
/// Name of the settings file in the mesh directory.
const FILE: &str = "settings.json";

/// Returns `true` if this host's node is already a member of a mesh.
pub(super) fn is_member(folder: &Path) -> bool {
    folder.join(MEMBERSHIP).exists()
}

/// The flags of `mesh up` that are saved. Their names are the keys of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
pub(super) struct SavedSettings {
    #[arg(skip)]
    pub(super) version: u32,
    /// Name of the node [default: the host name]
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Address to listen on for connections from other nodes
    #[arg(long, value_name = "HOST:PORT")]
    #[serde(default)]
    pub(super) listen: Vec<String>,
    /// Address at which other nodes reach this one, if not the listen address (`none` clears the
    /// saved value)
    #[arg(long, value_name = "HOST:PORT")]
    #[serde(default)]
    pub(super) advertise: Vec<String>,
    /// Also serve the API over TLS on this address (`none` turns it off); see
    /// `mesh token create --api`
    #[arg(long, value_name = "IP:PORT")]
    pub(super) api: Option<String>,
    /// DNS name under which browsers may open the web page on --api, and clients without a token
    /// may use --consul, besides the node's name and IP addresses (`none` clears the saved names)
    #[arg(long, value_name = "NAME", value_parser = dns_name)]
    #[serde(default)]
    pub(super) api_name: Vec<String>,
    /// Also serve docker's HTTP API on this socket, such as unix:///run/docker.sock (`none` turns
    /// it off)
    #[arg(long, value_name = "unix://PATH")]
    pub(super) docker_api: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    pub(super) consul: ConsulFlags,
    /// Accept GELF log messages on this address, over UDP and TCP (`none` turns it off). GELF has
    /// no authentication: everybody who reaches the address can add log lines
    #[arg(long, value_name = "IP:PORT")]
    pub(super) gelf: Option<String>,
    /// Site of this node, such as its datacenter [default: default]
    #[arg(long)]
    pub(super) site: Option<String>,
    /// Container traffic to encrypt between nodes [default: all]
    #[arg(long, value_enum, value_name = "TRAFFIC")]
    pub(super) encryption: Option<Encryption>,
    /// Set a label on this node
    #[arg(long, value_name = "KEY=VALUE")]
    #[serde(default)]
    pub(super) label: Vec<String>,
    /// Number of CPUs that services may reserve on this node
    #[arg(long, value_name = "N")]
    pub(super) cpus: Option<String>,
    /// Amount of memory that services may reserve on this node
    #[arg(long, value_name = "SIZE")]
    pub(super) memory: Option<String>,
    /// Offer a resource that services may reserve: KIND=COUNT, or KIND=NAME for each unit (`none`
    /// clears the saved resources)
    #[arg(long, value_name = "RESOURCE")]
    #[serde(default)]
    pub(super) generic_resource: Vec<String>,
    /// Evict members that have been down for this long, such as 30d (0 disables this)
    #[arg(long = "forget-after", value_name = "TIME", value_parser = parse_duration_ms)]
    pub(super) forget_after_ms: Option<u64>,
    #[command(flatten)]
    #[serde(flatten)]
    pub(super) acme: AcmeFlags,
    /// Unrecognized fields written by a newer version of shoal.
    #[serde(flatten)]
    #[arg(skip)]
    pub(super) unknown: BTreeMap<String, serde_json::Value>,
}

/// The value of `--encryption`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Encryption {
    /// Encrypt the traffic to every node
    All,
    /// Only for a trusted LAN: send plain traffic to the nodes of this site that chose this too,
    /// unless a network has the option `encrypted`
    CrossSite,
}

impl SavedSettings {
    /// Names the node's ports that the host's firewall blocks, each with the command that opens it.
    pub(super) fn closed_ports(&self) -> Vec<Advice> {
        let default = self.listen.is_empty().then(|| "0.0.0.0:4700".to_owned());
        let given =
            self.listen.iter().chain(&default).chain(&self.api).filter_map(|text| p2p::address::parse(text).ok());
        let tcp =
            given.filter_map(|own| p2p::address::shown(&own).parse::<SocketAddr>().ok()).map(|at| (at, Protocol::Tcp));
        let tunnels = (SocketAddr::from((Ipv4Addr::UNSPECIFIED, container::overlay::PORT)), Protocol::Udp);
        let fixed = tcp.chain([tunnels]).filter(|(at, _)| at.port() != 0);
        let ports = fixed
            .map(|(at, protocol)| (HostPort { port: at.port(), protocol, address: Some(at.ip()) }, Delivery::Local));
        port_advice(ports)
            .into_iter()
            .map(|own| Advice { cause: format!("other hosts may not reach this node: {}", own.cause), ..own })
            .collect()
    }

    /// Loads the saved settings. Returns the defaults if there are none or this host is not a mesh
    /// member.
    pub(super) fn load(folder: &Path) -> Result<Self, Error> {
        let path = folder.join(FILE);
        if !is_member(folder) || matches!(path.try_exists(), Ok(false)) {
            return Ok(Self::default());
        }
        let failed = |reason: String| {
            Error::new(format!("read {}: {reason}", path.display()))
                .hint("remove it and pass --name, --listen, --site and --label again")
        };
        let text = std::fs::read(&path).map_err(|error| failed(error.to_string()))?;
        let kept: Self = serde_json::from_slice(&text).map_err(|error| failed(error.to_string()))?;
        if kept.version > VERSION {
            return Err(failed(format!("its version is {}, but this shoal supports up to {VERSION}", kept.version)));
        }
        Ok(kept)
    }

    /// Returns true if these are the settings with which the node last started.
    pub(super) fn are_saved(&self, folder: &Path) -> Result<bool, Error> {
        Ok(*self == Self { version: self.version, unknown: self.unknown.clone(), ..Self::load(folder)? })
    }

    /// Saves the settings for the node's next start. Stored settings of a newer version are kept.
    pub(super) fn save(mut self, folder: &Path) -> Result<(), Error> {
        self.version = VERSION;
        self.unknown = Self::load(folder).map(|stored| stored.unknown).unwrap_or_default();
        let path = folder.join(FILE);
        let text = serde_json::to_vec_pretty(&self).map_err(std::io::Error::from);
        text.and_then(|text| kernel::file::replace_private(&path, &text))
            .map_err(|error| Error::new(format!("write {}: {error}", path.display())))
    }
}

fn dns_name(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    is_valid.then(|| text.to_owned()).ok_or("expected a DNS name without a port, such as shoal.example.com")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_loaded_only_for_members() {
        let folder = std::env::temp_dir().join(format!("shoal-kept-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder");
        let kept = SavedSettings {
            name: Some("n1".to_owned()),
            label: vec!["disk=ssd".to_owned()],
            ..SavedSettings::default()
        };
        kept.clone().save(&folder).expect("it is written");
        assert_eq!(
            SavedSettings::load(&folder).expect("nothing"),
            SavedSettings::default(),
            "no member: nothing to resume"
        );
        std::fs::write(folder.join(MEMBERSHIP), "{}").expect("a membership");
        let read = SavedSettings::load(&folder).expect("it is read");
        assert_eq!((read.name, read.label), (kept.name, kept.label));
        std::fs::write(folder.join(FILE), r#"{"version":99}"#).expect("a newer one");
        assert!(SavedSettings::load(&folder).is_err(), "a newer file must be rejected");
        std::fs::remove_dir_all(&folder).expect("removed");
    }
}
