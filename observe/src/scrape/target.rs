//! Reads a container's `prometheus.io/` labels.

use super::failure::Failure;
use crate::series::Labels;
use container::Protocol;
use engine::container::record::Record;
use engine::observe::SCRAPE_LABEL;
use network::Attachment;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// Maximum length of the path in bytes. Servers commonly refuse much longer request lines.
pub(super) const PATH_BYTES_MAX: usize = 1024;

/// The place where a container's program serves its metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) port: u16,
    /// The path, possibly with a query.
    pub(super) path: String,
}

/// A program that an outside Prometheus can scrape.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The program's address, or `None` if it is reached on every address of its host.
    pub address: Option<IpAddr>,
    pub port: u16,
    /// The path, possibly with a query.
    pub path: String,
    /// The labels that identify the container.
    pub labels: Labels,
}

impl Target {
    /// Returns `None` if the container does not ask to be scraped.
    pub(super) fn of(record: &Record) -> Option<Result<Self, Failure>> {
        (record.label(SCRAPE_LABEL) == Some("true")).then(|| {
            let port = match record.label("prometheus.io/port") {
                Some(text) => text.parse().ok().filter(|port| *port > 0),
                None => only_port(record),
            };
            let path = record.label("prometheus.io/path").unwrap_or("/metrics");
            if !path.starts_with('/') || path.len() > PATH_BYTES_MAX || !path.bytes().all(|b| b.is_ascii_graphic()) {
                return Err(Failure::Path);
            }
            if record.label("prometheus.io/scheme").is_some_and(|scheme| scheme != "http") {
                return Err(Failure::Scheme);
            }
            Ok(Self { port: port.ok_or(Failure::Port)?, path: path.to_owned() })
        })
    }

    /// Chooses the address that most hosts can reach: a published port, or else the container's own
    /// address. Returns `None` if the container has neither.
    pub(super) fn program(self, record: &Record, attachments: &[Attachment], labels: Labels) -> Option<Program> {
        let ports = attachments.iter().flat_map(|attachment| &attachment.ports);
        let mut published = ports.filter(|port| port.container_port == self.port && port.protocol == Protocol::Tcp);
        let (address, port) = match published.find(|port| !port.host_ip.is_some_and(|ip| ip.is_loopback())) {
            Some(port) => (port.host_ip.filter(|ip| !ip.is_unspecified()), port.host_port),
            None if record.config.networks.contains(&container::NetworkRef::Host) => (None, self.port),
            None => (Some(attachments.iter().find_map(|attachment| attachment.addresses.first())?.addr()), self.port),
        };
        Some(Program { address, port, path: self.path, labels })
    }
}

/// Returns the TCP port of a container or its service, if there is exactly one.
fn only_port(record: &Record) -> Option<u16> {
    let mut ports = record.exposed();
    let of_service = record.config.labels.get("shoal.listen").into_iter().flat_map(|ports| ports.split(','));
    ports.extend(of_service.flat_map(|port| container::port::parse_exposed(port).unwrap_or_default()));
    ports.retain(|(_, protocol)| *protocol == Protocol::Tcp);
    ports.first().filter(|_| ports.len() == 1).map(|(port, _)| *port)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(labels: &[(&str, &str)], exposed: &[&str]) -> Option<Result<Target, Failure>> {
        let mut record = Record::default();
        let labels = [("scrape", "true")].iter().chain(labels);
        record.config.labels = labels.map(|(key, value)| (format!("prometheus.io/{key}"), (*value).into())).collect();
        record.defaults.exposed = exposed.iter().map(Into::into).collect();
        Target::of(&record)
    }

    #[test]
    fn the_port_may_be_left_out_if_there_is_only_one() {
        assert_eq!(target(&[], &["80/tcp", "53/udp"]), Some(Ok(Target { port: 80, path: "/metrics".into() })));
        assert_eq!(target(&[], &["80/tcp", "81/tcp"]), Some(Err(Failure::Port)));
        assert_eq!(target(&[("scrape", "false")], &["80/tcp"]), None);
    }

    #[test]
    fn labels_cannot_name_another_host_or_add_to_the_request() {
        for (label, failure) in [
            (("port", "10.0.0.1:80"), Failure::Port),
            (("port", "0"), Failure::Port),
            (("path", "http://example.com/"), Failure::Path),
            (("path", "/a b"), Failure::Path),
            (("path", "/a\r\nb"), Failure::Path),
            (("scheme", "https"), Failure::Scheme),
        ] {
            assert_eq!(target(&[label], &["80/tcp"]), Some(Err(failure)), "{label:?}");
        }
    }
}
