//! Describes why a node cannot run a service.

use container::DeviceShortage;
use service::DiskFaultKind;
use std::collections::BTreeMap;
use std::fmt;
use text::quantity::{show_cpus, show_memory};
use thiserror::Error;

/// The reason why a node cannot run an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The node does not meet this constraint.
    Constraint(String),
    /// Too little memory is free.
    Memory {
        /// Bytes needed.
        need: u64,
        /// Bytes free.
        free: u64,
    },
    /// Too little CPU is free.
    Cpu {
        /// Billionths of a CPU needed.
        need: u64,
        /// Billionths of a CPU free.
        free: u64,
    },
    /// The node lacks a CDI device, or too few are free.
    Devices(DeviceShortage),
    /// The node has reached `max_replicas_per_node`.
    MaxReplicas(u32),
    /// The node runs this many instances, for which its subnet has addresses.
    Addresses(u32),
    /// The node keeps this many addresses for operators, and for projects with few instances on it.
    AddressReserve(u32),
    /// A required host port is in use on the node.
    HostPort,
    /// The node lacks this address, which a port in host mode names.
    HostAddress(std::net::IpAddr),
    /// The node has no network with this name.
    Network(String),
    /// The node cannot write to its disk.
    Disk(DiskFaultKind),
    /// An operator paused the node.
    Paused,
    /// The node is being drained.
    Draining,
    /// The node has announced a stop or reboot.
    Leaving,
    /// The node has not responded recently.
    Suspect,
    /// The node is down or has left.
    Down,
    /// The node's capacity and labels have not been received yet.
    Unknown,
    /// The node recently refused, or did not answer, a request to run an instance.
    Refused,
    /// The node has failed to list its volumes, so it may have data that the scheduler cannot see.
    VolumesUnlisted,
    /// The node is a worker, and the service has this option, which only members support.
    Worker(&'static str),
    /// The node holds an abandoned copy of this volume.
    GivenUp(String),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Constraint(text) => write!(f, "lack {text}"),
            Self::Memory { need, free } => {
                write!(f, "short of memory (need {}, best free {})", show_memory(*need), show_memory(*free))
            }
            Self::Cpu { need, free } => {
                write!(f, "short of cpu (need {}, best free {})", show_cpus(*need), show_cpus(*free))
            }
            Self::Devices(DeviceShortage::NoGpu { driver }) if driver.is_empty() => {
                f.write_str("have no CDI file for a GPU")
            }
            Self::Devices(DeviceShortage::NoGpu { driver }) => write!(f, "have no CDI file for a GPU of {driver}"),
            Self::Devices(DeviceShortage::Unknown { name }) => write!(f, "have no CDI device {name}"),
            Self::Devices(DeviceShortage::TooFew { kind, need, free }) => {
                write!(f, "short of {kind} (need {need}, free {free})")
            }
            Self::MaxReplicas(limit) => write!(f, "already run {limit} of it (max_replicas_per_node)"),
            Self::Addresses(limit) => write!(f, "have no free address (a node's subnet holds {limit} replicas)"),
            Self::AddressReserve(count) => write!(f, "keep their last {count} addresses for other projects"),
            Self::HostPort => f.write_str("have the host port taken"),
            Self::HostAddress(address) => write!(f, "lack the address {address} of a host port"),
            Self::Network(name) => write!(f, "have no network {name}"),
            Self::Disk(kind) => write!(f, "have a {kind} disk"),
            Self::Paused => f.write_str("paused"),
            Self::Draining => f.write_str("draining"),
            Self::Leaving => f.write_str("about to stop"),
            Self::Suspect => f.write_str("suspect"),
            Self::Down => f.write_str("down"),
            Self::Unknown => f.write_str("not yet known"),
            Self::Refused => f.write_str("refused a moment ago"),
            Self::VolumesUnlisted => f.write_str("have not listed their volumes"),
            Self::Worker(option) => write!(f, "are workers, which run no service with {option}"),
            Self::GivenUp(volume) => {
                write!(
                    f,
                    "have old data in volume {volume} (`shoal volume rm` removes it, `shoal volume adopt` uses it)"
                )
            }
        }
    }
}

/// The reasons why no node fits a service, each with the number of nodes it applies to.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub struct NoFit {
    pub service: String,
    /// Number of nodes considered.
    pub total: usize,
    reasons: BTreeMap<(u8, String), (usize, Obstacle)>,
}

impl NoFit {
    /// Creates an empty result for a service.
    #[must_use]
    pub fn new(service: &str) -> Self {
        Self { service: service.to_owned(), total: 0, reasons: BTreeMap::new() }
    }

    /// Records the reason why one node cannot run the service. For memory and CPU shortages, also
    /// tracks the largest free amount on any node, for the error message.
    pub fn count(&mut self, obstacle: Obstacle) {
        let key = match &obstacle {
            Obstacle::Constraint(text) => (0, text.clone()),
            Obstacle::Memory { .. } => (1, String::new()),
            Obstacle::Cpu { .. } => (2, String::new()),
            other => (3, other.to_string()),
        };
        let entry = self.reasons.entry(key).or_insert_with(|| (0, obstacle.clone()));
        entry.0 += 1;
        match (&mut entry.1, &obstacle) {
            (Obstacle::Memory { free, .. }, Obstacle::Memory { free: other, .. })
            | (Obstacle::Cpu { free, .. }, Obstacle::Cpu { free: other, .. }) => *free = (*free).max(*other),
            _ => {}
        }
    }
}

impl fmt::Display for NoFit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0/{} nodes fit {}", self.total, self.service)?;
        for (index, (count, obstacle)) in self.reasons.values().enumerate() {
            write!(f, "{}{count} {obstacle}", if index == 0 { ": " } else { ", " })?;
        }
        Ok(())
    }
}
