//! Parses `-p` values into [`PortMapping`]s, with docker's grammar and error messages.

use crate::Protocol;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::str::FromStr;

/// One container port that the user wants published.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PortMapping {
    /// The host's address, `None` for all.
    pub host_ip: Option<IpAddr>,
    /// First and last host port to choose from, `None` for any free one.
    pub host_ports: Option<(u16, u16)>,
    /// The container's port.
    pub container_port: u16,
    pub protocol: Protocol,
}

/// An invalid `-p` or `--expose` value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// One host port is mapped to two container ports.
    #[error("-p {host}:{one} and -p {host}:{other} both take port {host}/{protocol} of the host")]
    Twice {
        /// The host's port.
        host: u16,
        /// The first container port.
        one: u16,
        /// The second container port.
        other: u16,
        protocol: Protocol,
    },
    /// The container's port is missing.
    #[error("no port specified: {text}<empty>")]
    Empty { text: String },
    /// The container port is invalid.
    #[error("invalid containerPort: {port}")]
    Container { port: String },
    /// The host port is invalid.
    #[error("invalid hostPort: {port}")]
    Host { port: String },
    /// The host address is invalid.
    #[error("invalid IP address: {address}")]
    Address { address: String },
    /// The protocol is not tcp, udp or sctp.
    #[error("invalid proto: {protocol} (tcp, udp and sctp can be published)")]
    Protocol { protocol: String },
    /// The two ranges have different lengths.
    #[error("invalid ranges specified for container and host Ports: {container} and {host}")]
    Ranges {
        /// The container's range.
        container: String,
        /// The host's range.
        host: String,
    },
}

/// A value of `-p`: `[[IP:][HOST[-LAST]]:]CONTAINER[-LAST][/PROTOCOL]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishedRange {
    /// The host's address, `None` for all.
    pub host_ip: Option<IpAddr>,
    /// The first and last host port, `None` for any free ones.
    pub host_ports: Option<(u16, u16)>,
    pub container: PortRange,
}

impl PublishedRange {
    /// Returns one mapping for each container port.
    pub fn mappings(self) -> impl Iterator<Item = PortMapping> {
        let PortRange { first, last, protocol } = self.container;
        (0..=last - first).map(move |step| PortMapping {
            host_ip: self.host_ip,
            host_ports: self
                .host_ports
                .map(|(low, high)| if first == last { (low, high) } else { (low + step, low + step) }),
            container_port: first + step,
            protocol,
        })
    }
}

impl FromStr for PublishedRange {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        let (ports, protocol) = split_protocol(text)?;
        let (host_ip, host, container) = split_parts(ports)?;
        if container.is_empty() {
            return Err(PortError::Empty { text: text.to_owned() });
        }
        let (first, last) = range(container).ok_or_else(|| PortError::Container { port: container.to_owned() })?;
        let host_range = match host {
            "" | "0" => None,
            host => Some(range(host).ok_or_else(|| PortError::Host { port: host.to_owned() })?),
        };
        let count = last - first;
        if let Some((low, high)) = host_range
            && high - low != count
            && count != 0
        {
            return Err(PortError::Ranges { container: container.to_owned(), host: host.to_owned() });
        }
        Ok(Self { host_ip, host_ports: host_range, container: PortRange { first, last, protocol } })
    }
}

/// `PORT[-LAST][/PROTOCOL]`, the format of `--expose` and of an image's `ExposedPorts`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRange {
    pub first: u16,
    pub last: u16,
    pub protocol: Protocol,
}

impl PortRange {
    /// Returns each port of the range.
    pub fn ports(self) -> impl Iterator<Item = (u16, Protocol)> {
        (self.first..=self.last).map(move |port| (port, self.protocol))
    }
}

impl FromStr for PortRange {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        let (ports, protocol) = split_protocol(text)?;
        if ports.is_empty() {
            return Err(PortError::Empty { text: text.to_owned() });
        }
        let (first, last) = range(ports).ok_or_else(|| PortError::Container { port: ports.to_owned() })?;
        Ok(Self { first, last, protocol })
    }
}

/// Parses a [`PublishedRange`] and returns its mappings.
pub fn parse(text: &str) -> Result<Vec<PortMapping>, PortError> {
    Ok(text.parse::<PublishedRange>()?.mappings().collect())
}

/// Parses a [`PortRange`] and returns its ports.
pub fn parse_exposed(text: &str) -> Result<Vec<(u16, Protocol)>, PortError> {
    Ok(text.parse::<PortRange>()?.ports().collect())
}

fn split_protocol(text: &str) -> Result<(&str, Protocol), PortError> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let known = protocol.to_ascii_lowercase().parse();
    Ok((ports, known.map_err(|_| PortError::Protocol { protocol: protocol.to_owned() })?))
}

/// Splits `IP:HOST:CONTAINER`. Brackets around an IPv6 address are optional if both ports are
/// given.
fn split_parts(text: &str) -> Result<(Option<IpAddr>, &str, &str), PortError> {
    let Some((front, container)) = text.rsplit_once(':') else { return Ok((None, "", text)) };
    let Some((address, host)) = front.rsplit_once(':') else { return Ok((None, front, container)) };
    if address.is_empty() {
        return Ok((None, host, container));
    }
    let bare = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
    let ip: IpAddr = bare.parse().map_err(|_| PortError::Address { address: address.to_owned() })?;
    // Do not convert 0.0.0.0 or :: to `None`. Each of them means all addresses of one IP family,
    // whereas `None` means both families.
    Ok((Some(ip), host, container))
}

fn range(text: &str) -> Option<(u16, u16)> {
    let port = |text: &str| {
        text.bytes()
            .all(|byte| byte.is_ascii_digit())
            .then(|| text.parse::<u16>().ok())
            .flatten()
            .filter(|port| *port > 0)
    };
    match text.split_once('-') {
        None => port(text).map(|port| (port, port)),
        Some((low, high)) => {
            let low = port(low)?;
            let high = port(high)?;
            (low <= high).then_some((low, high))
        }
    }
}
