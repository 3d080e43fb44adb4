//! `network create`.

use super::{overlay_error, pair};
use crate::commands::Global;
use crate::commands::connection::{direct_target, local_client};
use crate::commands::container::open;
use crate::error::Error;
use clap::Args;
use client::request;
use network::Driver;
use std::net::IpAddr;

/// Create a network
///
/// An overlay network spans all nodes of the mesh. Services and containers reach each other only if
/// they share a network.
///
/// Example: shoal network create -d overlay --attachable backend
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Network driver: bridge, macvlan, or overlay for a network on all nodes of the mesh
    #[arg(short, long, default_value = "bridge")]
    driver: Driver,
    /// Subnet of the network, such as 10.1.0.0/16 (repeat to add an IPv6 subnet)
    #[arg(long, value_name = "CIDR")]
    subnet: Vec<String>,
    /// Gateway address for a subnet
    #[arg(long, value_name = "ADDRESS")]
    gateway: Vec<IpAddr>,
    /// Allocate container addresses from this range of the subnet
    #[arg(long, value_name = "CIDR")]
    ip_range: Vec<String>,
    /// Reserve an address for another device, such as ROUTER=10.1.0.5
    #[arg(long, value_name = "NAME=ADDRESS", value_parser = pair)]
    aux_address: Vec<(String, String)>,
    /// Enable IPv6 on the network
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = false)]
    ipv6: bool,
    /// Enable IPv4 on the network
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = true)]
    ipv4: bool,
    /// Let containers outside services join an overlay network; other networks always allow that
    #[arg(long)]
    attachable: bool,
    /// Accepted for docker compatibility; the driver decides the scope
    #[arg(long, hide = true, value_parser = ["local", "swarm"])]
    scope: Option<String>,
    /// Accepted for docker compatibility; shoal always allocates addresses itself
    #[arg(long, hide = true, value_parser = ["default"])]
    ipam_driver: Option<String>,
    /// Give containers no way out of the network; ports and routes of services still lead in
    #[arg(long)]
    internal: bool,
    /// Set a label on the network
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    label: Vec<(String, String)>,
    /// Set a driver option, such as com.docker.network.driver.mtu=1400, parent=eth0 or encrypted
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = pair)]
    opt: Vec<(String, String)>,
    /// Name of the network
    name: String,
}

/// Creates the network and prints its ID.
pub(crate) fn run(global: &Global, args: &Create) -> Result<(), Error> {
    let is_overlay = args.driver == Driver::Overlay;
    if !is_overlay && direct_target().is_some() {
        let text = format!("failed to create network {}: a project has only overlay networks", args.name);
        return Err(Error::new(text).hint("use --driver overlay").code(2));
    }
    if let Some(scope) = args.scope.as_ref().filter(|scope| (*scope == "swarm") != is_overlay) {
        let text = format!("a network with the driver {} cannot have the scope {scope}", args.driver);
        return Err(Error::new(text).hint("leave out --scope").code(2));
    }
    let net = |text: &String| {
        text.parse().map_err(|_| Error::new(format!("invalid CIDR address: {text}")).hint("write it as 10.1.0.0/16"))
    };
    let reserved = args
        .aux_address
        .iter()
        .map(|(name, address)| {
            let parsed = address
                .parse()
                .map_err(|_| Error::new(format!("--aux-address {name}: {address} is not an IP address")))?;
            Ok((name.clone(), parsed))
        })
        .collect::<Result<_, Error>>()?;
    let wanted = network::Create {
        name: args.name.clone(),
        driver: args.driver,
        subnets: args.subnet.iter().map(net).collect::<Result<_, _>>()?,
        gateways: args.gateway.clone(),
        ranges: args.ip_range.iter().map(net).collect::<Result<_, _>>()?,
        reserved,
        internal: args.internal,
        attachable: args.attachable,
        ipv6: args.ipv6,
        no_ipv4: !args.ipv4,
        labels: args.label.iter().cloned().collect(),
        options: args.opt.iter().cloned().collect(),
    };
    if is_overlay {
        let created = local_client(global)?.call(&request::NetworkCreate { body: wanted.overlay()? });
        let view = created.map_err(|error| overlay_error("create", &args.name, error))?;
        super::warn(&view.warnings);
        println!("{}", view.network.id);
    } else {
        println!("{}", open(global)?.create_network(&wanted)?.id);
    }
    Ok(())
}
