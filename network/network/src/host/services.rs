//! Records the host ports used by mesh services in `service-ports.json`.
//!
//! The engine reads this file to reject a standalone container that publishes one of these ports,
//! because the firewall would send the traffic to the service instead. The file is ignored once the
//! cluster node process that wrote it has exited.

use super::Networks;
use crate::{Error, ServicePorts, Step};
use container::HostPort;
use kernel::file::{self, Unsynced};
use kernel::process::ProcessId;
use serde::{Deserialize, Serialize};
use std::io;

const VERSION: u32 = 1;
const FILE: &str = "service-ports.json";

#[derive(Debug, Serialize, Deserialize)]
struct Document {
    version: u32,
    /// The cluster node process that wrote this file. The file is ignored after that process exits.
    node: ProcessId,
    ports: Vec<Entry>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    #[serde(flatten)]
    port: HostPort,
    service: String,
}

impl Networks {
    /// Records the host ports used by services. The record is valid until the calling process
    /// exits.
    pub fn set_service_ports(&self, ports: &ServicePorts) -> Result<(), Error> {
        let entry = |(port, service): (&HostPort, &String)| Entry { port: *port, service: service.clone() };
        let document = Document { version: VERSION, node: ProcessId::own(), ports: ports.iter().map(entry).collect() };
        let saved = file::save_unsynced(&self.run.join(FILE), &document, Unsynced::UntilReboot);
        saved.map_err(io::Error::other).step(|| "write the ports of services".to_owned())
    }

    /// Returns the host ports used by services, or an empty map if no node process is running.
    pub(crate) fn service_ports(&self) -> ServicePorts {
        let document: Option<Document> = file::load(&self.run.join(FILE)).ok();
        let ports = document.filter(|document| document.version == VERSION && document.node.alive());
        let ports = ports.map(|document| document.ports).unwrap_or_default();
        ports.into_iter().map(|entry| (entry.port, entry.service)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::refuse;
    use container::Protocol;
    use container::port::parse;

    fn refused(text: &str, services: &ServicePorts) -> Option<String> {
        let wanted = parse(text).expect("a port mapping");
        refuse(&wanted, services).err().map(|error| error.to_string())
    }

    #[test]
    fn only_mappings_that_conflict_with_a_service_port_are_rejected() {
        let folder = std::env::temp_dir().join(format!("shoal-service-ports-{}", std::process::id()));
        let networks = Networks::new(&folder.join("data"), &folder.join("run"), |_| true);
        std::fs::create_dir_all(&networks.run).expect("a folder");
        assert_eq!(networks.service_ports(), ServicePorts::new());
        let local = HostPort { address: "127.0.0.1".parse().ok(), ..HostPort::any(5432, Protocol::Tcp) };
        let ports =
            ServicePorts::from([(HostPort::any(8080, Protocol::Tcp), "web".to_owned()), (local, "db".to_owned())]);
        networks.set_service_ports(&ports).expect("it is written");
        let known = networks.service_ports();
        assert_eq!(known, ports);
        for text in ["8080:80", "0.0.0.0:8080:80", "127.0.0.1:8080:80", "[::]:8080:80"] {
            let message = refused(text, &known).unwrap_or_else(|| panic!("{text}"));
            assert!(message.contains("8080/tcp") && message.contains("service web"), "{message}");
        }
        for text in ["8080:80/udp", "8081:80", "80", "8080-8081:80", "[::1]:8080:80", "127.0.0.2:5432:80"] {
            assert_eq!(refused(text, &known), None, "{text}");
        }
        assert!(refused("5432:80", &known).is_some() && refused("127.0.0.1:5432:80", &known).is_some());
        // A file written by a process that has exited is ignored.
        let path = networks.run.join(FILE);
        let text = std::fs::read_to_string(&path).expect("it is there");
        let start = format!("\"start\":{}", ProcessId::own().start);
        std::fs::write(&path, text.replace(&start, "\"start\":1")).expect("it is written");
        assert_eq!(networks.service_ports(), ServicePorts::new());
        std::fs::remove_dir_all(folder).expect("it is ours");
    }
}
