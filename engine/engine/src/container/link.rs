//! Links on networks without DNS: their line in `/etc/hosts` and their environment variables.

use super::record::Record;
use container::Protocol;
use container::conversion::environment;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// A running container that another one names with `--link`.
pub(crate) struct Link {
    pub(crate) alias: String,
    pub(crate) address: IpAddr,
    pub(crate) target: Box<Record>,
}

impl Link {
    /// Returns the names of the link's line in `/etc/hosts`.
    pub(crate) fn names(&self) -> String {
        let Self { alias, target, .. } = self;
        let name = if *alias == target.name { String::new() } else { format!(" {}", target.name) };
        format!("{alias} {}{name}", target.hostname())
    }

    /// Returns the variables that Docker sets in the container `owner`, such as `DB_PORT`.
    pub(crate) fn variables(&self, owner: &str) -> Vec<String> {
        let Self { alias, address, target } = self;
        let ports = self.ports();
        let url = |(protocol, port): (Protocol, u16)| format!("{protocol}://{address}:{port}");
        let key = |(protocol, port): (Protocol, u16)| format!("PORT_{port}_{protocol}").to_uppercase();
        let mut all = vec![format!("NAME=/{owner}/{alias}")];
        all.extend(ports.first().map(|first| format!("PORT={}", url(*first))));
        for &(protocol, port) in &ports {
            let key = key((protocol, port));
            all.push(format!("{key}={}", url((protocol, port))));
            all.extend([
                format!("{key}_ADDR={address}"),
                format!("{key}_PORT={port}"),
                format!("{key}_PROTO={protocol}"),
            ]);
        }
        for range in ports.chunk_by(|low, high| low.0 == high.0 && high.1 - low.1 == 1) {
            let &[first, .., last] = range else { continue };
            let key = key(first);
            for (end, port) in [("START", first), ("END", last)] {
                all.extend([format!("{key}_{end}={}", url(port)), format!("{key}_PORT_{end}={}", port.1)]);
            }
        }
        let is_shared = |entry: &String| {
            entry.split_once('=').is_some_and(|(name, _)| !matches!(name, "HOME" | "HOSTNAME" | "PATH"))
        };
        let env = environment(&target.defaults.env, &target.config.env, "", false);
        all.extend(env.into_iter().filter(is_shared).map(|entry| format!("ENV_{entry}")));
        let prefix = alias.to_uppercase().replace('-', "_");
        all.iter().map(|entry| format!("{prefix}_{entry}")).collect()
    }

    /// Returns the target's exposed and published ports in ascending order, with TCP first.
    fn ports(&self) -> Vec<(Protocol, u16)> {
        let ports: BTreeSet<_> = self.target.exposed().into_iter().map(|(port, protocol)| (protocol, port)).collect();
        ports.into_iter().collect()
    }
}
