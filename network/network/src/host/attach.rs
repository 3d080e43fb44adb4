//! Attaches containers to networks and detaches them.
//!
//! Attaching a container leases an IP address, creates a veth pair, writes a file that records the
//! container as a member of the network, and adds its published ports to the nftables table
//! `inet shoal`. Every step is idempotent and is rolled back if a later step fails. If the process
//! is killed midway, [`Networks::sweep`] removes what it left behind.

pub(super) mod bridge;
pub(super) mod ports;

pub(crate) use bridge::{dismantle, make_present};
pub use ports::settle;
pub use ports::{Reservation, reserve, reserve_except};

use super::firewall::Firewall;
use super::interface::{self, disable_router_advertisements};
use super::ipam::Refusal;
use super::{neighbours, resolver};
use crate::host::{Delivery, Networks, port_advice};
use crate::{
    ATTACHMENT_VERSION, Attach, Attachment, Driver, Error, Member, Network, PublishedPort, Step, Subnet, plan,
};
use bridge::{build, port_mode};
use container::MacAddress;
use container::overlay::{NETWORK, range_of};
use ipnet::IpNet;
use kernel::file::absent;
use kernel::netlink::link::{self, PortMode, VethEnd};
use kernel::netlink::{Family, Socket, in_namespace, route};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::Path;

/// A function that disconnects the named network interface, either by deleting it or by setting it
/// down.
type CutLink = fn(&mut Socket, &str) -> io::Result<()>;

impl Networks {
    /// Connects a container's namespace to a network and sets up addresses, routes, DNS names and
    /// published ports.
    ///
    /// The attachment is rolled back on failure.
    pub fn attach(&self, network: &Network, request: &Attach) -> Result<Attachment, Error> {
        if !request.overlays.is_empty() {
            let mut request = request.clone();
            let own = request.overlays.get_mut(NETWORK);
            (request.ip, request.ip6, request.aliases) =
                own.map(|own| (own.ip.take(), own.ip6.take(), own.aliases.clone())).unwrap_or_default();
            return self.attach_here(&self.find(NETWORK)?, &request);
        }
        if self.uplink.is_none() {
            return self.attach_here(network, request);
        }
        if network.driver == Driver::Macvlan {
            return Err(Error::Invalid {
                reason: format!("network {} is a macvlan network, which requires root", network.name),
            });
        }
        // In rootless mode, choose free host ports before entering the network namespace that holds
        // the bridges. From inside it, we could not see which ports are in use on the host.
        let ports = settle(&request.ports, &request.container)?.iter().map(PublishedPort::wanted).collect();
        let request = Attach { ports, ..request.clone() };
        let attachment = self.make(|| self.attach_here(network, &request))?;
        match reserve(&attachment.ports) {
            Ok(_) => Ok(attachment),
            Err(error) => {
                let _ = self.detach(&attachment);
                Err(error)
            }
        }
    }

    fn attach_here(&self, network: &Network, request: &Attach) -> Result<Attachment, Error> {
        let mut attachment = Attachment {
            version: ATTACHMENT_VERSION,
            container: request.container.clone(),
            network: network.name.clone(),
            network_id: network.id.clone(),
            driver: network.driver,
            interface: String::new(),
            host_interface: String::new(),
            mac: String::new(),
            addresses: Vec::new(),
            gateways: Vec::new(),
            dns: request.dns.clone(),
            nameservers: Vec::new(),
            aliases: request.aliases.clone(),
            links: request.links.clone(),
            hostname: request.hostname.clone(),
            domain: request.domain.clone(),
            project: request.project.clone(),
            confined_to: request.confined_to.clone(),
            owner_id: request.owner_id.clone(),
            ports: Vec::new(),
            overlays: request.overlays.clone(),
            warnings: Vec::new(),
            unknown: BTreeMap::new(),
        };
        match self.attach_steps(network, request, &mut attachment) {
            Ok(()) => Ok(attachment),
            Err(error) => {
                // Ignore a failed rollback, so that the caller sees why the attach failed. Anything
                // left over is cleaned up when the container is removed.
                let _ = self.detach(&attachment);
                Err(error)
            }
        }
    }

    fn attach_steps(&self, network: &Network, request: &Attach, out: &mut Attachment) -> Result<(), Error> {
        // Lock the network so that it cannot be removed before this container is recorded as
        // attached.
        let _use = self.hold(network)?;
        self.lease(network, request, out)?;
        let mac = request.mac.unwrap_or_else(|| plan::container_mac(out.ipv4(), &out.container, &network.id));
        out.mac = MacAddress(mac).to_string();
        let netns =
            File::open(&request.netns).step(|| format!("open network namespace {}", request.netns.display()))?;
        let mut inside = Socket::open_in(Family::Route, &request.netns)
            .step(|| format!("enter network namespace {}", request.netns.display()))?;
        out.interface = interface_name(&mut inside, request)?;
        let mut host = Socket::open(Family::Route).step(|| "open a netlink socket".to_owned())?;
        match network.driver {
            Driver::Bridge | Driver::Overlay => {
                let bridge = build(network, &self.run, &mut host, &out.addresses, &mut out.warnings)?;
                out.host_interface = plan::host_interface(&out.container, &network.id);
                if !out.overlays.is_empty() {
                    self.join(&request.name, out)?;
                }
                self.link_veth(network, &mut host, &bridge, (&netns, mac), out)?;
            }
            Driver::Macvlan => link_macvlan(network, &mut host, &netns, mac, &out.interface)?,
        }
        if let Err(error) = configure(network, request, &mut inside, out) {
            // A macvlan interface has no end on the host by which `detach` could remove it.
            let _ = link::remove(&mut inside, &out.interface);
            return Err(error);
        }
        if !out.overlays.is_empty() {
            self.set_own_addresses(&mut inside, None, out).step(|| format!("add addresses to {}", out.interface))?;
        }
        // If the host's DNS servers listen only on loopback, containers cannot reach them. In that
        // case, point the container at shoal's resolver, which runs on the host and can forward the
        // queries.
        let stands_in = network.driver == Driver::Bridge && !network.internal && request.dns.is_empty();
        let stands_in = stands_in && !network.has_names() && resolver::host_dns_is_loopback();
        if network.has_names() || stands_in {
            out.nameservers = network.subnets.iter().map(|subnet| subnet.gateway).collect();
        }
        let paused = if request.ports.is_empty() { None } else { self.pause_port_repairs() };
        if network.driver == Driver::Bridge && !network.internal {
            out.ports = self.publish_here(out, &request.ports)?;
            if self.uplink.is_none() {
                // Bind the published host ports and release them again, to fail early if another
                // program uses one. The container's monitor process later binds them for as long as
                // the container runs.
                drop(reserve(&out.ports)?);
            }
        } else if !request.ports.is_empty() {
            out.warnings.push(format!("network {} publishes no ports; -p has no effect on it", network.name));
        }
        self.rename(out, &request.name)?;
        drop(paused);
        if !out.ports.is_empty() {
            let mut advice = Vec::from_iter(port_advice(Delivery::of(out)).iter().map(ToString::to_string));
            advice.retain(|text| !out.warnings.contains(text));
            out.warnings.extend(advice);
        }
        if !network.has_names() && !stands_in {
            return Ok(());
        }
        match self.resolve(network) {
            // Failing to start shoal's DNS resolver is only a warning here. On this network it
            // would not resolve container names, only forward queries to the host's DNS servers, so
            // the container can run without it.
            Err(error) if stands_in => {
                out.warnings.push(format!(
                    "the host's name servers are on its loopback, where containers cannot reach them: use --dns ({error})"
                ));
                Ok(())
            }
            other => other,
        }
    }

    fn lease(&self, network: &Network, request: &Attach, out: &mut Attachment) -> Result<(), Error> {
        let wanted = |v4: bool| if v4 { request.ip.map(IpAddr::V4) } else { request.ip6.map(IpAddr::V6) };
        for (v4, option) in [(true, "--ip"), (false, "--ip6")] {
            if let Some(address) = wanted(v4)
                && !network.subnets.iter().any(|subnet| subnet.subnet.contains(&address))
            {
                return Err(Error::Invalid {
                    reason: format!("{option} {address} is not in any subnet of network {}", network.name),
                });
            }
        }
        let leases = self.leases(&network.id);
        for family in [true, false] {
            let mut subnets = network.subnets.iter().filter(|subnet| subnet.subnet.addr().is_ipv4() == family);
            let wanted = wanted(family);
            let Some(subnet) = subnets.find(|subnet| wanted.is_none_or(|address| subnet.subnet.contains(&address)))
            else {
                continue;
            };
            let mut reserved: Vec<IpAddr> = subnet.reserved.values().copied().chain([subnet.gateway]).collect();
            reserved.extend(network.is_of_mesh().then(|| crate::overlay::probe_address(subnet.subnet)));
            if let Some(address) = wanted
                && reserved.contains(&address)
            {
                return Err(Error::AddressTaken {
                    address,
                    network: network.name.clone(),
                    holder: "the network itself".to_owned(),
                });
            }
            reserved.extend(self.unattended_backends());
            let take = |avoided| leases.take(&request.container, subnet.subnet, subnet.range, avoided, wanted);
            let mut avoided = if network.name == NETWORK { self.held_backends() } else { Vec::new() };
            avoided.extend(&reserved);
            // An absent member may be dead, so it must not keep containers from starting.
            let taken = match take(avoided) {
                Err(Refusal::Exhausted) => take(reserved),
                taken => taken,
            };
            let address = taken.map_err(|refusal| refused(refusal, network, subnet, wanted))?;
            out.addresses
                .push(IpNet::new(address, subnet.subnet.prefix_len()).expect("the prefix fits its own family"));
            if !network.internal {
                out.gateways.push(subnet.gateway);
            }
        }
        Ok(())
    }

    fn link_veth(
        &self,
        network: &Network,
        host: &mut Socket,
        bridge: &link::Link,
        (netns, mac): (&File, link::Mac),
        out: &Attachment,
    ) -> Result<(), Error> {
        let outer = VethEnd { name: &out.host_interface, mac: None };
        let inner = VethEnd { name: &out.interface, mac: Some(mac) };
        let request = link::veth_request(outer, inner, netns.as_fd(), bridge.index, bridge.mtu);
        let mut made = host.acknowledged(&request);
        if made.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EEXIST)) {
            // The veth already exists, so remove it and try again. Its name is derived from the
            // container and network ids, so it can only be a leftover from an interrupted attach of
            // this container.
            link::remove(host, &out.host_interface).step(|| format!("remove the stale link {}", out.host_interface))?;
            made = host.acknowledged(&request);
        }
        made.step(|| {
            format!("create the veth pair {} - {} on bridge {}", out.host_interface, out.interface, bridge.name)
        })?;
        interface::seal(host, &out.host_interface).step(|| format!("turn off IP on {}", out.host_interface))?;
        let mode = port_mode(network);
        if mode != PortMode::default() {
            let port = &out.host_interface;
            link::port_mode(host, port, mode).step(|| format!("set the mode of bridge port {port}"))?;
        }
        Ok(())
    }

    /// Detaches a container from a network. Calling it twice is harmless. If a cleanup step fails,
    /// the remaining steps still run and the first error is returned.
    pub fn detach(&self, attachment: &Attachment) -> Result<(), Error> {
        self.detach_with(attachment, link::remove)
    }

    /// Detaches a container whose network namespace is about to be destroyed.
    ///
    /// The veth pair is only set down, and the kernel deletes it with the namespace. Deleting it
    /// here would block for about 30 ms while the kernel waits for RCU callbacks.
    pub fn abandon(&self, attachment: &Attachment) -> Result<(), Error> {
        self.detach_with(attachment, link::down)
    }

    fn detach_with(&self, attachment: &Attachment, cut: CutLink) -> Result<(), Error> {
        let run = self.run_folder(&attachment.network_id);
        let members = run.join("members");
        let member = members.join(format!("{}.json", attachment.container));
        // The container's member file is written under a temporary name and then renamed. Remove
        // the temporary file too, in case that write was interrupted.
        let _ = fs::remove_file(members.join(format!(".{}", attachment.container)));
        let paused = self.pause_port_repairs();
        let unlinked = self.undo(|| {
            let unpublished = self.unpublish(attachment, &attachment.ports);
            let unlinked = self.unlink(attachment, cut);
            unpublished.and(unlinked)
        });
        let withdrawn = absent(fs::remove_file(&member)).map(|_| ()).step(|| format!("remove {}", member.display()));
        drop(paused);
        // A suspended resolver would not exit with its last container.
        resolver::resume(&run);
        let leases = self.leases(&attachment.network_id);
        let released = attachment.addresses.iter().try_for_each(|net| {
            leases.give_back(&attachment.container, net.addr()).step(|| format!("release address {}", net.addr()))
        });
        self.close();
        if attachment.network == NETWORK {
            self.wake_node(&attachment.container);
        }
        let forgotten = match resolver::redirect::is_left(&run) {
            true => self.find(&attachment.network_id).map_or(Ok(()), |network| self.forget_resolver(&network)),
            false => Ok(()),
        };
        unlinked.and(withdrawn).and(released).and(forgotten)
    }

    /// Removes the rootless network namespace if no container is attached to any network.
    fn close(&self) {
        let Some(uplink) = &self.uplink else { return };
        let none_on = |network: &Network| self.members(network).is_ok_and(|members| members.is_empty());
        uplink.close(|| {
            let idle = self.list().ok().filter(|networks| networks.iter().all(none_on));
            // Stop the DNS resolvers of all networks before the rootless network namespace is
            // removed. A surviving resolver would keep listening in the old namespace, where new
            // containers cannot reach it.
            idle.iter().flatten().for_each(|network| resolver::end(&self.run_folder(&network.id)));
            idle.is_some()
        });
    }

    fn unlink(&self, attachment: &Attachment, cut: CutLink) -> Result<(), Error> {
        if attachment.host_interface.is_empty() {
            return Ok(());
        }
        Socket::open(Family::Route)
            .and_then(|mut socket| cut(&mut socket, &attachment.host_interface))
            .step(|| format!("remove link {}", attachment.host_interface))
    }

    /// Releases a container's resources on all networks, even if no attachment was recorded. Used
    /// after a crash and by `rm -f`.
    pub fn sweep(&self, container: &str) -> Result<(), Error> {
        let mut first = Ok(());
        for network in self.list()? {
            let swept = self.sweep_one(&network, container);
            first = first.and(swept);
        }
        self.close();
        first
    }

    /// Removes the firewall rules that still redirect DNS queries to resolver processes that were
    /// killed.
    pub fn forget_resolvers(&self) -> Result<(), Error> {
        self.list()?.iter().try_for_each(|network| self.forget_resolver(network))
    }

    /// Removes the firewall rules that redirect DNS queries to a network's resolver, if the
    /// resolver has died and no container is attached.
    fn forget_resolver(&self, network: &Network) -> Result<(), Error> {
        let run = self.run_folder(&network.id);
        if !resolver::redirect::is_left(&run) || resolver::is_running(&run) || !self.members(network)?.is_empty() {
            return Ok(());
        }
        // Keep the firewall's DNS redirect if another process holds the network's lock. That
        // process is attaching a container, which will need the redirect.
        let Some(_alone) = self.hold_alone(network)? else { return Ok(()) };
        let gateways = network.subnets.iter().map(|subnet| subnet.gateway);
        self.undo(|| {
            let step = || format!("remove the DNS redirect of network {}", network.name);
            resolver::redirect::close(&run, gateways).step(step)
        })
    }

    fn sweep_one(&self, network: &Network, container: &str) -> Result<(), Error> {
        let leases = self.leases(&network.id);
        let step = || format!("list the leases of network {}", network.name);
        leases.remove_drafts(container).step(step)?;
        let addresses = leases.of(container).step(step)?;
        let members = self.run_folder(&network.id).join("members");
        let member = members.join(format!("{container}.json"));
        if addresses.is_empty() && !member.exists() {
            return Ok(());
        }
        let _paused = self.pause_port_repairs();
        if network.driver == Driver::Bridge {
            self.undo(|| {
                let mut firewall = Firewall::open().step(|| "open nf_tables".to_owned())?;
                firewall.unpublish_targets(&addresses).step(|| "remove published ports".to_owned())?;
                let name = plan::host_interface(container, &network.id);
                Socket::open(Family::Route)
                    .and_then(|mut socket| link::remove(&mut socket, &name))
                    .step(|| format!("remove link {name}"))
            })?;
        }
        absent(fs::remove_file(&member)).step(|| format!("remove {}", member.display()))?;
        if network.is_of_mesh() {
            self.wake_node(container);
        }
        addresses
            .iter()
            .try_for_each(|address| leases.give_back(container, *address).step(|| format!("release address {address}")))
    }

    /// Disconnects a running container. Like [`Networks::detach`], but also removes the interface
    /// inside the container.
    pub fn disconnect(&self, attachment: &Attachment, netns: &Path) -> Result<(), Error> {
        let removed = Socket::open_in(Family::Route, netns)
            .and_then(|mut inside| link::remove(&mut inside, &attachment.interface))
            .step(|| format!("remove interface {}", attachment.interface));
        self.detach(attachment).and(removed)
    }

    /// Points a running container's default routes at this attachment's gateways.
    pub fn set_default_routes(&self, attachment: &Attachment, netns: &Path) -> Result<(), Error> {
        let step = || format!("add the default route via network {}", attachment.network);
        let mut inside = Socket::open_in(Family::Route, netns).step(step)?;
        let interface = link::find(&mut inside, &attachment.interface)
            .step(step)?
            .ok_or_else(|| Error::NotFound { name: attachment.interface.clone() })?;
        attachment.gateways.iter().try_for_each(|gateway| {
            route::route_add(&mut inside, &route::Route::default(*gateway, interface.index)).step(step)
        })
    }

    /// Recreates the bridges and firewall entries that these container attachments need, for
    /// example after `nft flush ruleset`. Returns any warnings.
    pub fn reload(&self, attachments: &[Attachment]) -> Result<Vec<String>, Error> {
        let networks = self.list()?;
        let on_one = |one: &Attachment| networks.iter().any(|network| network.id == one.network_id);
        let mut warnings = Vec::new();
        if attachments.iter().any(on_one) {
            let _paused = self.pause_port_repairs();
            warnings = self.make(|| self.reload_here(attachments))?;
        }
        if !self.repair_links()? {
            warnings.push("a container was starting or stopping, so some links were left; try again".to_owned());
        }
        self.repair_filters(false)?;
        self.forget_repairs();
        Ok(warnings)
    }

    fn reload_here(&self, attachments: &[Attachment]) -> Result<Vec<String>, Error> {
        let mut host = Socket::open(Family::Route).step(|| "open a netlink socket".to_owned())?;
        let mut warnings = Vec::new();
        for network in self.list()? {
            let of: Vec<&Attachment> =
                attachments.iter().filter(|attachment| attachment.network_id == network.id).collect();
            if of.is_empty() || network.driver != Driver::Bridge {
                continue;
            }
            build(&network, &self.run, &mut host, &[], &mut warnings)?;
            if network.has_names() {
                self.resolve(&network)?;
            } else {
                resolver::resume(&self.run_folder(&network.id));
            }
            resolver::redirect::restore(&self.run_folder(&network.id))?;
            let mut firewall = Firewall::open().step(|| "open nf_tables".to_owned())?;
            for attachment in of {
                self.publish_missing(&mut firewall, attachment)?;
            }
        }
        Ok(warnings)
    }

    /// Changes the name under which an attached container is known on the network.
    pub fn rename(&self, attachment: &Attachment, name: &str) -> Result<(), Error> {
        self.enrol(name, attachment)?;
        if attachment.network == NETWORK {
            self.wake_node(&attachment.container);
        }
        Ok(())
    }

    /// Writes the JSON file that records a container as a member of the network. The DNS resolver
    /// and `network inspect` read these files.
    pub fn enrol(&self, name: &str, attachment: &Attachment) -> Result<(), Error> {
        let folder = self.run_folder(&attachment.network_id).join("members");
        let member = Member { name: name.to_owned(), attachment: attachment.clone() };
        let path = folder.join(format!("{}.json", attachment.container));
        let write = || -> io::Result<()> {
            fs::create_dir_all(&folder)?;
            resolver::share(&self.run, &path, &serde_json::to_vec(&member)?)
        };
        write().step(|| format!("write {}", path.display()))
    }
}

fn refused(refusal: Refusal, network: &Network, subnet: &Subnet, wanted: Option<IpAddr>) -> Error {
    match (refusal, wanted) {
        (Refusal::Taken(holder), Some(address)) => {
            let holder = match holder.strip_prefix(super::ipam::PROBE_PREFIX) {
                Some(pid) => format!("`shoal system doctor` (process {pid}); try again when it has ended"),
                None => format!("container {}", holder.get(..12).unwrap_or(&holder)),
            };
            Error::AddressTaken { address, network: network.name.clone(), holder }
        }
        (Refusal::Io(source), _) => Error::Io { step: format!("lease an address of {}", subnet.subnet), source },
        (Refusal::Taken(_) | Refusal::Exhausted, _) => {
            Error::Exhausted { network: network.name.clone(), subnet: subnet.subnet }
        }
    }
}

fn link_macvlan(
    network: &Network,
    host: &mut Socket,
    netns: &File,
    mac: link::Mac,
    interface: &str,
) -> Result<(), Error> {
    let parent = match &network.parent {
        Some(name) => {
            link::find(host, name)
                .step(|| format!("look up {name}"))?
                .ok_or_else(|| Error::Invalid {
                    reason: format!("interface {name}, the parent of network {}, does not exist", network.name),
                })?
                .index
        }
        None => route::default_interface(host)
            .step(|| "find the interface of the default route".to_owned())?
            .ok_or_else(|| Error::Invalid {
                reason: format!("network {} needs -o parent=INTERFACE: this host has no default route", network.name),
            })?,
    };
    host.acknowledged(&link::macvlan_request(interface, parent, Some(mac), netns.as_fd(), network.mtu))
        .step(|| format!("create macvlan interface {interface}"))
}

/// Sets up the container's side: loopback, the interface, addresses, default routes.
fn configure(network: &Network, request: &Attach, inside: &mut Socket, out: &Attachment) -> Result<(), Error> {
    link::up(inside, route::LOOPBACK_INDEX).step(|| "set lo up".to_owned())?;
    if request.confined_to.is_some() {
        neighbours::enlarge_tables();
        neighbours::limit(&request.netns)
            .step(|| "limit the container's neighbour entries with nftables".to_owned())?;
    }
    let found = link::find(inside, &out.interface).step(|| format!("look up {}", out.interface))?;
    let interface = found.ok_or_else(|| Error::NotFound { name: out.interface.clone() })?.index;
    let has_ipv6 = out.ipv6().is_some() || request.interface.link_local.iter().any(IpAddr::is_ipv6);
    // Make the container ignore IPv6 router advertisements, because other containers could forge
    // them. The exception is macvlan with IPv6, where they come from the routers of the user's own
    // LAN.
    if !(out.ipv6().is_some() && network.driver == Driver::Macvlan) {
        in_namespace(&request.netns, || disable_router_advertisements(&out.interface, has_ipv6))
            .and_then(|done| done)
            .step(|| format!("disable router advertisements on {}", out.interface))?;
    }
    for (path, value) in request.interface.sysctls(&out.interface) {
        in_namespace(&request.netns, || fs::write(&path, value))
            .and_then(|done| done)
            .step(|| format!("set {path} to {value}"))?;
    }
    let link_local = request.interface.link_local.iter();
    let link_local = link_local.filter_map(|ip| IpNet::new(*ip, if ip.is_ipv4() { 16 } else { 64 }).ok());
    for address in out.addresses.iter().copied().chain(link_local) {
        route::address_add(inside, interface, address)
            .step(|| format!("give {} the address {address}", out.interface))?;
    }
    link::up(inside, interface).step(|| format!("set {} up", out.interface))?;
    // The default route can move to another network while the container runs.
    if network.is_of_mesh() {
        for (address, gateway) in out.addresses.iter().zip(&out.gateways) {
            let destination = range_of(address.addr());
            route::route_add(inside, &route::Route { destination, ..route::Route::default(*gateway, interface) })
                .step(|| format!("add the route to {destination}"))?;
        }
    }
    if !request.default_route || network.internal {
        return Ok(());
    }
    for gateway in &out.gateways {
        route::route_add(inside, &route::Route::default(*gateway, interface))
            .step(|| format!("add the default route via {gateway}"))?;
    }
    Ok(())
}

/// Brings up the loopback interface in a namespace. This is the only setup for `--network none`.
pub fn loopback(netns: &Path) -> Result<(), Error> {
    let step = || format!("set lo up in {}", netns.display());
    let mut inside = Socket::open_in(Family::Route, netns).step(step)?;
    link::up(&mut inside, route::LOOPBACK_INDEX).step(step)
}

/// Returns the requested name, or the first free one of `eth0`, `eth1` and so on.
fn interface_name(inside: &mut Socket, request: &Attach) -> Result<String, Error> {
    if let Some(name) = &request.interface.name {
        return Ok(name.clone());
    }
    let mut number = 0;
    loop {
        let name = format!("eth{number}");
        if !request.reserved_names.contains(&name)
            && link::find(inside, &name).step(|| format!("look up {name}"))?.is_none()
        {
            return Ok(name);
        }
        number += 1;
    }
}
