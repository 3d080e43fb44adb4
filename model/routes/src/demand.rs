//! The demand for services as a proxy sees it, from which autoscaling decides.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The name of the pipe in the proxy's directory from which the node reads each [`Signal`].
pub const PIPE: &str = "demand.pipe";
/// The version of a [`Signal`] without addresses, which older nodes read too.
const VERSION: &str = "1";
/// The version of a [`Signal`] with addresses.
const VERSION_WITH_ADDRESSES: &str = "2";

/// One proxy's answer to [`crate::control::Request::Demand`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Demand {
    /// The id of the process. The counts of two processes cannot be compared.
    pub pid: u32,
    /// True if the node has just started, and may not have heard from a replaced process yet.
    pub is_provisional: bool,
    /// Omits the services to which no route leads.
    pub services: BTreeMap<String, ServiceDemand>,
}

/// The requests for one service. A connection of a TCP route counts as one request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceDemand {
    /// The number of requests that have begun so far.
    pub requests: u64,
    /// The number of requests that are in flight or wait for a backend.
    pub open: u64,
    /// The addresses of the current backends, and of former ones that still have open requests.
    pub addresses: BTreeSet<IpAddr>,
}

/// A line in which a proxy tells its node that a service is in use.
///
/// A proxy sends one while it holds a request. A replaced process has no control socket, so it
/// also reports its requests in this way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signal {
    pub service: String,
    /// The number of new requests that no [`Demand`] includes.
    pub requests: u64,
    /// Up to [`Self::ADDRESSES_MAX`] of the [`ServiceDemand::addresses`] of a replaced process.
    pub addresses: Vec<IpAddr>,
}

impl Signal {
    /// The most addresses that fit into a line. Further signals carry the others.
    pub const ADDRESSES_MAX: usize = 8;

    /// Returns the line, with its end.
    #[must_use]
    pub fn to_line(&self) -> String {
        let version = if self.addresses.is_empty() { VERSION } else { VERSION_WITH_ADDRESSES };
        let mut words = vec![version.to_owned(), self.requests.to_string(), self.service.clone()];
        words.extend(self.addresses.iter().map(IpAddr::to_string));
        words.join(" ") + "\n"
    }

    /// Returns `None` if the line is malformed, incomplete or of another version.
    #[must_use]
    pub fn from_line(line: &str) -> Option<Self> {
        let mut words = line.strip_suffix('\n')?.split(' ');
        words.next().filter(|version| [VERSION, VERSION_WITH_ADDRESSES].contains(version))?;
        let requests = words.next()?.parse().ok()?;
        let service = words.next()?.to_owned();
        Some(Self { service, requests, addresses: words.map(|word| word.parse().ok()).collect::<Option<_>>()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_line_of_this_version_is_a_signal() {
        let signal = Signal { service: "shop_web".to_owned(), requests: 3, addresses: vec![[10, 0, 0, 1].into()] };
        assert_eq!(Signal::from_line(&signal.to_line()), Some(signal));
        assert!(["1 3 shop_w", "3 3 web\n", "1 x web\n", "\n"].iter().all(|line| Signal::from_line(line).is_none()));
    }

    #[test]
    fn only_a_signal_with_addresses_has_the_second_version() {
        for line in ["1 3 web\n", "2 0 web 10.0.0.1\n"] {
            assert_eq!(Signal::from_line(line).unwrap().to_line(), line);
        }
    }
}
