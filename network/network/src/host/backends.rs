//! Records the addresses of the HTTP proxy's local backends in `proxy-backends.json`.
//!
//! Only the node process updates the proxy. While the proxy runs without it, no new container gets
//! one of these addresses, because it would receive the requests of a former backend.
//! `held-backends.json` does that for the proxies of absent members, and survives a reboot.

use super::Networks;
use crate::{Error, Step};
use kernel::file::{self, Unsynced};
use kernel::process::ProcessId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

const VERSION: u32 = 1;
const FILE: &str = "proxy-backends.json";
const HELD_FILE: &str = "held-backends.json";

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

/// The local backends at the time at which each absent member was last heard, by its id.
#[derive(Debug, Serialize, Deserialize)]
struct Held {
    version: u32,
    members: BTreeMap<String, BTreeSet<IpAddr>>,
}

impl Networks {
    /// Holds `recent` for those of the `absent` members that hold nothing yet, and releases the
    /// addresses of all other members.
    pub fn hold_backends(&self, absent: &BTreeSet<String>, recent: &BTreeSet<IpAddr>) -> Result<(), Error> {
        let before = self.held();
        let all = absent.iter().map(|id| (id.clone(), before.get(id).unwrap_or(recent).clone()));
        let held = Held { version: VERSION, members: all.filter(|(_, own)| !own.is_empty()).collect() };
        if held.members == before {
            return Ok(());
        }
        let saved = file::save(&self.data.with_file_name(HELD_FILE), &held);
        saved.map_err(io::Error::other).step(|| "write the backends of absent members".to_owned())
    }

    fn held(&self) -> BTreeMap<String, BTreeSet<IpAddr>> {
        let held: Option<Held> = file::load(&self.data.with_file_name(HELD_FILE)).ok();
        held.filter(|held| held.version == VERSION).map(|held| held.members).unwrap_or_default()
    }

    /// Returns the addresses to which the proxies of absent members may still send requests.
    pub(crate) fn held_backends(&self) -> Vec<IpAddr> {
        self.held().into_values().flatten().collect()
    }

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

    #[test]
    fn an_absent_member_holds_its_last_backends_until_it_returns() {
        let folder = std::env::temp_dir().join(format!("shoal-held-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let networks = Networks::new(&folder, &folder, |_| true);
        let [old, new] = [2_u8, 3].map(|last| IpAddr::from([10, 208, 1, last]));
        for recent in [old, new] {
            networks.hold_backends(&["n2".to_owned()].into(), &[recent].into()).unwrap();
            assert_eq!(networks.held_backends(), [old]);
        }
        networks.hold_backends(&BTreeSet::new(), &[new].into()).unwrap();
        assert!(networks.held_backends().is_empty());
        std::fs::remove_dir_all(folder).unwrap();
    }
}
