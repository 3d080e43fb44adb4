//! Records the addresses of the HTTP proxy's local backends in `proxy-backends.json`.
//!
//! Only the node process updates the proxy. While the proxy runs without it, no new container gets
//! one of these addresses, because it would receive the requests of a former backend.

use super::Networks;
use crate::{Error, Step};
use kernel::file::{self, Unsynced};
use kernel::process::ProcessId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

const VERSION: u32 = 1;
const FILE: &str = "proxy-backends.json";

#[derive(Debug, Serialize, Deserialize)]
struct Document {
    version: u32,
    node: ProcessId,
    proxy: ProcessId,
    addresses: BTreeSet<IpAddr>,
}

impl Document {
    fn is_in_force(&self) -> bool {
        self.version == VERSION && self.proxy.alive() && !self.node.alive()
    }
}

impl Networks {
    /// Records the backends of the proxy with the process id `pid`. The caller is the node.
    pub fn set_proxy_backends(&self, pid: u32, addresses: &BTreeSet<IpAddr>) -> Result<(), Error> {
        let proxy = i32::try_from(pid).ok().and_then(ProcessId::of).unwrap_or_default();
        let document = Document { version: VERSION, node: ProcessId::own(), proxy, addresses: addresses.clone() };
        let saved = file::save_unsynced(&self.run.join(FILE), &document, Unsynced::UntilReboot);
        saved.map_err(io::Error::other).step(|| "write the backends of the proxy".to_owned())
    }

    /// Returns the addresses to which a proxy without a node process sends requests.
    pub(crate) fn unattended_backends(&self) -> BTreeSet<IpAddr> {
        let document: Option<Document> = file::load(&self.run.join(FILE)).ok();
        document.filter(Document::is_in_force).map(|document| document.addresses).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backends_are_reserved_only_while_the_proxy_outlives_the_node() {
        let [live, dead] = [ProcessId::own(), ProcessId::default()];
        for (node, proxy, expected) in [(dead, live, true), (live, live, false), (dead, dead, false)] {
            let document = Document { version: VERSION, node, proxy, addresses: BTreeSet::new() };
            assert_eq!(document.is_in_force(), expected);
        }
    }
}
