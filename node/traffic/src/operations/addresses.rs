//! Operations for floating addresses.

use crate::Context;
use crate::network::addresses::{candidates, holders};
use crate::network::rows::ADDRESSES;
use base::tables::shared::OVERLAYS;
use client::view::{AddressView, Done};
use client::{Problem, request};
use operation::context::durability_name;
use operation::{Call, Operation};
use scheduler::core::{Cluster, Core};
use service::subnets::Ranges;
use service::{FloatingAddress, LIST_MAX, Node, NodeId};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// The most floating addresses of a mesh. Each costs ten heartbeats a second to each candidate.
const ADDRESSES_MAX: usize = 256;
/// The longest wait for a new subnet of this host to reach its facts, which follow every 2 s.
const NOTICED_WITHIN: Duration = Duration::from_secs(15);

fn view(cluster: &Cluster, address: FloatingAddress) -> AddressView {
    let name = |node: &Node| node.name().to_owned();
    AddressView {
        holders: holders(cluster, address.ip).map(name).collect(),
        candidates: candidates(cluster, &address).into_iter().map(name).collect(),
        address: FloatingAddress { token: String::new(), ..address },
    }
}

impl Operation<Context> for request::AddressList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<AddressView>, Problem> {
        let mut addresses = ADDRESSES.values(&context.mesh).await?;
        addresses.sort_by_key(|address| address.ip);
        context.query(move |core, _| addresses.into_iter().map(|address| view(core, address)).collect()).await
    }
}

/// Returns the reason why an address is unusable in any mesh, if it is.
fn check(address: &FloatingAddress) -> Result<(), String> {
    let ip = address.ip;
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || matches!(ip.octets()[0], 0 | 224..),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.segments()[0] == 0,
    };
    if is_special || ip.is_loopback() || ip.is_multicast() {
        return Err(format!("{ip} is not the address of a host"));
    }
    if let Some(hook) = address.hook.as_ref().filter(|hook| !hook.starts_with('/') || hook.len() > 4_096) {
        return Err(format!("the hook {hook} is not an absolute path"));
    }
    if address.constraints.len() > LIST_MAX {
        return Err(format!("an address can have {LIST_MAX} constraints"));
    }
    address.parsed_constraints().map(drop).map_err(|error| error.to_string())
}

/// Sets the address's site, and returns the reason why this mesh cannot hold it, if there is one.
fn place(core: &Core, me: &NodeId, cluster: &str, address: &mut FloatingAddress) -> Result<(), String> {
    let ip = address.ip;
    if Ranges::new(core.range(), cluster).contains(&ip) {
        return Err(format!("{ip} lies in the mesh's own range; choose a free address of the hosts' LAN"));
    }
    if let Some(name) = address.service.as_ref().filter(|name| core.service(name).is_none()) {
        return Err(format!("there is no service {name}; `shoal service ls` lists them"));
    }
    let own = core.nodes().find(|node| node.id == *me).map(|node| &node.facts);
    address.site = own.map(|facts| facts.site.clone()).unwrap_or_default();
    let mut site = core.nodes().filter(|node| node.facts.site == address.site);
    if let Some(node) = site.find(|node| node.facts.host_addresses.contains(&ip)) {
        return Err(format!("{ip} is an address of the host {}; choose a free one", node.name()));
    }
    let lan =
        own.and_then(|facts| facts.lans.iter().filter(|lan| lan.contains(&ip)).max_by_key(|lan| lan.prefix_len()));
    match lan {
        None if address.hook.is_none() => {
            Err(format!("{ip} is in no subnet of this host; add it on a node of its LAN, or give it a --hook"))
        }
        Some(lan) if ip == lan.network() || (ip.is_ipv4() && ip == lan.broadcast()) => {
            Err(format!("{ip} is reserved in {lan}"))
        }
        _ if candidates(core, address).is_empty() => Err(format!(
            "no node that is on the LAN of {ip} satisfies the constraints; `shoal node update --label-add` sets labels"
        )),
        _ => Ok(()),
    }
}

/// Waits until this node's facts have the subnet of `ip`, if the host has it.
async fn await_lan(context: &Context, ip: IpAddr) {
    if super::networks::inventory(context).await.addresses.iter().flatten().any(|own| own.contains(&ip)) {
        let me = NodeId::new(context.id());
        let has_lan = move |node: &Node| node.id == me && node.facts.lans.iter().any(|lan| lan.contains(&ip));
        context.wait_within(NOTICED_WITHIN, move |core| core.nodes().any(&has_lan)).await;
    }
}

impl Operation<Context> for request::AddressAdd {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<AddressView, Problem> {
        let token = hex::encode(kernel::random::bytes::<16>());
        let mut address = FloatingAddress { v: 1, token, created_ms: context.clock.unix_ms(), ..self.body };
        let ip = address.ip;
        check(&address).map_err(Problem::refused)?;
        if let Some(overlay) =
            OVERLAYS.values(&context.mesh).await?.iter().find(|overlay| overlay.subnet_of(ip).is_some())
        {
            return Err(Problem::refused(format!(
                "{ip} lies in the subnet of network {}; choose another",
                overlay.name
            )));
        }
        let known = ADDRESSES.values(&context.mesh).await?;
        if known.iter().any(|other| other.ip == ip) {
            return Err(Problem::conflict(format!("the address {ip} exists; `shoal address rm {ip}` removes it")));
        }
        if known.len() >= ADDRESSES_MAX {
            return Err(Problem::refused(format!("a mesh can have {ADDRESSES_MAX} floating addresses")));
        }
        await_lan(context, ip).await;
        let me = NodeId::new(context.id());
        let cluster = context.mesh.cluster().to_string();
        let query = move |core: &Core, _| place(core, &me, &cluster, &mut address).map(|()| address);
        let address = context.query(query).await?.map_err(Problem::refused)?;
        if address.hook.is_none() {
            let owner = host::spawn_blocking(move || floating::find_owner(ip)).await.map_err(|_| Problem::ending())?;
            if let Some(mac) =
                owner.map_err(|error| Problem::refused(format!("failed to ask the LAN for {ip}: {error}")))?
            {
                let mac = container::MacAddress(mac);
                return Err(Problem::conflict(format!(
                    "the machine {mac} already answers for {ip}; choose a free address"
                )));
            }
        }
        let id = ip.to_string();
        context.write(call, ADDRESSES.put(&id, &address).only_if(ADDRESSES.absent(&id))).await?;
        context.query(move |core, _| view(core, address)).await
    }
}

impl Operation<Context> for request::AddressRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let ip = self.ip.parse::<IpAddr>().map_or(self.ip, |ip| ip.to_string());
        if !ADDRESSES.exists(&context.mesh, &ip).await? {
            return Err(Problem::not_found(format!(
                "there is no floating address {ip}; `shoal address ls` lists them"
            )));
        }
        let written = context.write(call, ADDRESSES.delete(&ip)).await?;
        Ok(Done { subject: ip, durability: Some(durability_name(written.durability)), count: None })
    }
}
