//! Finds and repairs the bridges, and the containers' ports on them, that another program changed.

use super::PORTS_LOCK;
use crate::host::Networks;
use crate::host::attach::bridge;
use crate::plan::PORT_GROUP;
use crate::{Driver, Error, Network, Step};
use kernel::netlink::link::{self, Link};
use kernel::netlink::route::{self, Listed, Route, Via};
use kernel::netlink::{Family, Socket};
use nix::fcntl::FlockArg;

/// A network whose links do not work.
struct Broken {
    network: Network,
    /// The host's ends of the veth pairs that are down or on no bridge.
    ports: Vec<Link>,
    description: String,
}

fn reading() -> String {
    "read the host's links".to_owned()
}

/// Returns the missing routes to a network's subnets, which the kernel added with the addresses.
fn unrouted(network: &Network, bridge: &Link, routes: &[Listed]) -> Vec<Route> {
    let all = network.subnets.iter().map(|own| Route::new(own.subnet.trunc(), Via::Link, bridge.index));
    all.filter(|wanted| routes.iter().all(|own| own.destination != wanted.destination)).collect()
}

impl Networks {
    /// Describes each network in use whose bridge or ports do not work. Changes nothing.
    pub fn broken_links(&self) -> Result<Vec<String>, Error> {
        let mut found = Vec::new();
        self.undo(|| self.find_broken().map(|all| found = all))?;
        Ok(found.into_iter().map(|broken| broken.description).collect())
    }

    fn find_broken(&self) -> Result<Vec<Broken>, Error> {
        let mut host = Socket::open(Family::Route).step(reading)?;
        let links = link::list(&mut host).step(reading)?;
        let addresses = route::host_addresses(&mut host).step(reading)?;
        let routes = route::list(&mut host).step(reading)?;
        let is_loose = |port: &&Link| port.group == PORT_GROUP && (!port.up || port.master == 0);
        let mut found = Vec::new();
        for network in self.list()?.into_iter().filter(|network| network.driver == Driver::Bridge) {
            let own = links.iter().find(|link| link.name == network.bridge && bridge::is_ours(&network, link));
            let has =
                |own: &Link, gateway| addresses.iter().any(|at| at.interface == own.index && at.address == gateway);
            let fault = match own {
                None => Some("is missing"),
                Some(own) if !own.up => Some("is down"),
                Some(own) if !network.subnets.iter().all(|net| has(own, net.gateway)) => Some("lacks an address"),
                Some(own) if !unrouted(&network, own, &routes).is_empty() => Some("lacks the route to its subnet"),
                Some(_) => None,
            };
            let mut ports: Vec<Link> = links.iter().filter(is_loose).cloned().collect();
            if !ports.is_empty() {
                let members = self.members(&network)?;
                ports.retain(|port| members.iter().any(|member| member.attachment.host_interface == port.name));
            }
            let is_used = |own: &Link| self.is_kept(&network) || links.iter().any(|port| port.master == own.index);
            if !ports.is_empty() || fault.is_some() && own.is_some_and(is_used) {
                let fault = fault.unwrap_or("has lost the link of a container");
                let description = format!("bridge {} of network {} {fault}", network.bridge, network.name);
                found.push(Broken { network, ports, description });
            }
        }
        Ok(found)
    }

    /// Repairs the links of all networks in use. Returns false if a container was just joining or
    /// leaving: call it again soon. A failure in one network does not stop the others.
    pub fn repair_links(&self) -> Result<bool, Error> {
        if self.broken_links()?.is_empty() {
            return Ok(true);
        }
        // The port of a container that is leaving is down, and must stay so.
        let Some(alone) = self.lock_filters(PORTS_LOCK, FlockArg::LockExclusiveNonblock)? else { return Ok(false) };
        let repaired = self.undo(|| {
            let results: Vec<_> = self.find_broken()?.iter().map(|broken| self.reconnect(broken)).collect();
            results.into_iter().collect()
        });
        drop(alone);
        // The entries of a bridge without addresses may have been removed as leftovers.
        let filters = self.repair_filters(false);
        repaired.and(filters)
    }

    fn reconnect(&self, Broken { network, ports, description }: &Broken) -> Result<(), Error> {
        let _held = self.hold(network)?;
        let mut host = Socket::open(Family::Route).step(reading)?;
        let own = bridge::set_up(network, &mut host)?;
        bridge::add_filters(network, &self.run)?;
        for lost in unrouted(network, &own, &route::list(&mut host).step(reading)?) {
            route::route_add(&mut host, &lost).step(|| format!("add the route to {}", lost.destination))?;
        }
        for port in ports {
            // The port must not forward before it has its mode, which isolates it.
            link::down(&mut host, &port.name)
                .and_then(|()| link::set_master(&mut host, port.index, own.index))
                .and_then(|()| link::port_mode(&mut host, &port.name, bridge::port_mode(network)))
                .and_then(|()| link::up(&mut host, port.index))
                .step(|| format!("connect {} to bridge {}", port.name, own.name))?;
        }
        self.record_repair(description);
        Ok(())
    }
}
