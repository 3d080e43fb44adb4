//! Rootless networking with pasta(1) or slirp4netns(1). This module parses the `--network` values.
//! It also decides which published ports those programs forward, and which ones the container's
//! monitor process must proxy.

use super::publish::{self, Forward};
use super::{ATTACHMENT_VERSION, Driver};
use super::{Attachment, PublishedPort};
use container::NetworkRef;
use ipnet::{IpNet, Ipv4Net};
use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The subnet used by slirp4netns, and by pasta on hosts without a default route.
pub(crate) const SUBNET: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 2, 0), 24));

/// An error setting up rootless networking.
#[derive(Debug, thiserror::Error)]
pub enum UsernetError {
    /// The required program, pasta or slirp4netns, is not installed.
    #[error("rootless networking needs {wanted}: install the package {package}, or use --network none or host")]
    Missing {
        /// Name of the missing program.
        wanted: &'static str,
        /// The Debian package that provides the program.
        package: &'static str,
    },
    /// An I/O error occurred while starting or talking to pasta or slirp4netns.
    #[error("failed to {step}: {source}")]
    Io { step: String, source: io::Error },
    /// pasta or slirp4netns exited unexpectedly or rejected a request.
    #[error("{program}: {message}")]
    Refused {
        program: &'static str,
        /// The error message from pasta or slirp4netns.
        message: String,
    },
    /// The `--network` value is invalid.
    #[error("--network {text}: {reason}")]
    Invalid { text: String, reason: String },
}

/// An external program that provides networking for rootless containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Pasta,
    Slirp,
}

impl Program {
    pub(crate) const ALL: [Self; 2] = [Self::Pasta, Self::Slirp];

    /// Returns the program name, which is also the network name in container records.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Pasta => "pasta",
            Self::Slirp => "slirp4netns",
        }
    }
}

/// The rootless networking program (pasta or slirp4netns) and its options, as requested with
/// `--network`. If `program` is `None`, whichever one is installed is used.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    pub(crate) program: Option<Program>,
    pub(crate) options: Vec<String>,
}

impl Wanted {
    /// Parses podman's syntax, `pasta[:OPTION,…]` or `slirp4netns[:OPTION,…]`. Returns `None` for
    /// an ordinary network name.
    pub fn parse(text: &str) -> Option<Self> {
        let (name, options) = text.split_once(':').unwrap_or((text, ""));
        let program = Program::ALL.into_iter().find(|program| program.name() == name)?;
        let options = options.split(',').filter(|option| !option.is_empty()).map(str::to_owned).collect();
        Some(Self { program: Some(program), options })
    }
}

/// Returns the pasta or slirp4netns settings that these `--network` values select, or `None` if
/// they name ordinary networks.
///
/// `is_rootless` is true when shoal runs rootless. In that case, pasta or slirp4netns is used when
/// no network is given.
pub fn wanted(networks: &[NetworkRef], is_rootless: bool) -> Result<Option<Wanted>, UsernetError> {
    let invalid =
        |text: &str, reason: &str| Err(UsernetError::Invalid { text: text.to_owned(), reason: reason.to_owned() });
    match networks {
        [] | [NetworkRef::Default] => Ok(is_rootless.then(Wanted::default)),
        several => {
            match several.iter().filter_map(NetworkRef::name).find_map(|text| Some((text, Wanted::parse(text)?))) {
                None => Ok(None),
                Some((text, _)) if !is_rootless => {
                    invalid(text, "requires rootless mode: as root, use a bridge network")
                }
                Some((text, _)) if several.len() > 1 => invalid(text, "cannot be combined with other networks"),
                Some((_, wanted)) => Ok(Some(wanted)),
            }
        }
    }
}

/// The network configuration that pasta or slirp4netns has set up in a namespace.
#[derive(Debug)]
pub struct Connected {
    pub(crate) program: Program,
    pub(crate) interface: String,
    pub(crate) addresses: Vec<IpNet>,
    pub(crate) gateways: Vec<IpAddr>,
    /// DNS server address for the container. pasta or slirp4netns relays queries from this address
    /// to the host's DNS servers, even if those listen only on loopback.
    pub(crate) nameserver: Option<IpAddr>,
}

/// Builds the [`Attachment`] for a container that is connected through pasta or slirp4netns.
pub fn attachment(container: &str, connected: Connected, ports: Vec<PublishedPort>) -> Attachment {
    Attachment {
        version: ATTACHMENT_VERSION,
        container: container.to_owned(),
        network: connected.program.name().to_owned(),
        network_id: connected.program.name().to_owned(),
        driver: Driver::Bridge,
        interface: connected.interface,
        host_interface: String::new(),
        mac: String::new(),
        addresses: connected.addresses,
        gateways: connected.gateways,
        dns: Vec::new(),
        nameservers: connected.nameserver.into_iter().collect(),
        aliases: Vec::new(),
        links: Vec::new(),
        hostname: String::new(),
        domain: String::new(),
        project: None,
        confined_to: None,
        owner_id: None,
        ports,
        overlays: std::collections::BTreeMap::new(),
        warnings: Vec::new(),
        unknown: Default::default(),
    }
}

/// Returns true if the attachment uses pasta or slirp4netns rather than a shoal network.
pub fn is_usernet(attachment: &Attachment) -> bool {
    program_of(attachment).is_some()
}

fn program_of(attachment: &Attachment) -> Option<Program> {
    Program::ALL.into_iter().find(|program| program.name() == attachment.network_id)
}

/// Returns the published ports of a rootless container that pasta or slirp4netns does not forward.
/// The container's monitor process must proxy them. For a container on a bridge network, this
/// includes all of its TCP and UDP ports.
pub fn forwards(attachment: &Attachment) -> Vec<Forward> {
    let ipv4 = attachment.ipv4();
    let ipv6 = attachment.ipv6();
    let Some(target) = ipv4.map(IpAddr::V4).or_else(|| ipv6.map(IpAddr::V6)) else { return Vec::new() };
    match program_of(attachment) {
        None => publish::forwards_of_all(&attachment.ports, target),
        Some(Program::Slirp) => {
            let mut forwards = publish::forwards(&attachment.ports, ipv4, None);
            forwards.extend(of_localhost(&attachment.ports, target));
            forwards
        }
        Some(Program::Pasta) => {
            let (_, left) = share(&attachment.ports, ipv4.is_some(), ipv6.is_some());
            let left = left.into_iter().map(|(listen, port)| Forward {
                listen,
                protocol: port.protocol,
                target: (target, port.container_port).into(),
                beside: false,
            });
            // Also proxy UDP ports on 127.0.0.1 if the host and container port numbers differ,
            // because pasta loses the replies in that case.
            let others = attachment.ports.iter().filter(|port| port.host_port != port.container_port);
            left.chain(of_localhost(others, target)).collect()
        }
    }
}

/// Returns a proxy entry for each published UDP port that is reachable on 127.0.0.1. The proxy is
/// needed because pasta and slirp4netns deliver datagrams from localhost but lose the replies.
fn of_localhost<'a>(ports: impl IntoIterator<Item = &'a PublishedPort>, target: IpAddr) -> Vec<Forward> {
    let here = |port: &&PublishedPort| {
        port.protocol == container::Protocol::Udp
            && port.host_ip.is_none_or(|host| host == Ipv4Addr::UNSPECIFIED || host == Ipv4Addr::LOCALHOST)
    };
    let forward = |port: &PublishedPort| Forward {
        listen: (Ipv4Addr::LOCALHOST, port.host_port).into(),
        protocol: port.protocol,
        target: (target, port.container_port).into(),
        beside: true,
    };
    ports.into_iter().filter(here).map(forward).collect()
}

/// Decides which published ports pasta can forward. Returns those ports, and a second list with the
/// host addresses and ports that shoal must proxy itself. `ipv4` and `ipv6` say which IP families
/// pasta has enabled.
pub(crate) fn share(
    ports: &[PublishedPort],
    ipv4: bool,
    ipv6: bool,
) -> (Vec<&PublishedPort>, Vec<(SocketAddr, &PublishedPort)>) {
    let has = |address: &IpAddr| if address.is_ipv4() { ipv4 } else { ipv6 };
    let mut taken = Vec::new();
    let mut left = Vec::new();
    let mut numbers = HashSet::new();
    for port in ports {
        let addresses = port.host_addresses();
        // Let pasta forward a port only if pasta has the port's IP family enabled and is not
        // already forwarding the same port number. pasta can forward each port number only once,
        // even on different host addresses.
        let takes = addresses.iter().any(has) && numbers.insert((port.protocol, port.host_port));
        if takes {
            taken.push(port);
        }
        let others = addresses.into_iter().filter(|address| !(takes && has(address)));
        left.extend(others.map(|address| (SocketAddr::new(address, port.host_port), port)));
    }
    (taken, left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_podman_helper_syntax() {
        let wanted = |text: &str| Wanted::parse(text).map(|wanted| (wanted.program, wanted.options.join(" ")));
        assert_eq!(wanted("pasta"), Some((Some(Program::Pasta), String::new())));
        assert_eq!(wanted("pasta:-T,5432"), Some((Some(Program::Pasta), "-T 5432".to_owned())));
        assert_eq!(wanted("slirp4netns:mtu=1500"), Some((Some(Program::Slirp), "mtu=1500".to_owned())));
        assert_eq!(wanted("pasta2"), None);
    }
}
