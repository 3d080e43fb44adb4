//! Makes a network's resolver answer at 127.0.0.11 in a container, as Docker's does.
//!
//! A DNAT rule in the container's network namespace sends the queries to the gateway. A route gives
//! them the container's own source address, so the namespace needs no `route_localnet`, which would
//! open its loopback servers to other containers.

use super::redirect::PORT;
use crate::host::firewall::commit;
use crate::resolv::{EMBEDDED, Redirect};
use crate::{Error, Step};
use kernel::netlink::{Family, Socket, in_namespace, route};
use kernel::nftables::{Batch, DESTINATION4, Hook, IPV4, R1, Rule};
use std::path::Path;

const TABLE: &str = "shoal-dns";
const CHAIN: &str = "output";
/// The priority lets the container's own NAT rules, at -100, intercept queries first.
const HOOK: Hook = Hook { kind: "nat", number: 3, priority: -99 };

/// Replaces the redirect in the network namespace `netns`. `None` removes it.
pub fn set(netns: &Path, redirect: Option<Redirect>) -> Result<(), Error> {
    let apply = || {
        let mut batch = Batch::new(TABLE);
        batch.table(false).chain(CHAIN, Some(HOOK)).chain_flush(CHAIN);
        if let Some(Redirect { source, resolver }) = redirect {
            route::set_loopback_source(&mut Socket::open(Family::Route)?, EMBEDDED, source)?;
            let rule = Rule::new()
                .family(IPV4)
                .network_header(DESTINATION4.0, DESTINATION4.1, R1)
                .equals(R1, &EMBEDDED.octets())
                .transport_header(2, 2, R1)
                .equals(R1, &PORT.to_be_bytes());
            batch.rule(CHAIN, &rule.load(&resolver.octets(), R1).dnat_address(IPV4, R1));
        }
        commit(&mut Socket::open(Family::Netfilter)?, batch)
    };
    in_namespace(netns, apply).and_then(|done| done).step(|| format!("redirect {EMBEDDED} to the network's resolver"))
}
