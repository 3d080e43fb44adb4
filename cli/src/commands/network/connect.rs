//! `network connect` and `network disconnect`.

use super::warn;
use crate::error::Error;
use clap::Args;
use engine::Engine;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Connect a container to a network
#[derive(Debug, Args)]
pub(crate) struct Connect {
    /// IPv4 address of the container on the network
    #[arg(long)]
    ip: Option<Ipv4Addr>,
    /// IPv6 address of the container on the network
    #[arg(long)]
    ip6: Option<Ipv6Addr>,
    /// Add a DNS alias for the container on the network
    #[arg(long)]
    alias: Vec<String>,
    /// Make another container reachable under an alias: NAME[:ALIAS]
    #[arg(long, value_name = "NAME")]
    link: Vec<String>,
    /// MAC address of the container on the network
    #[arg(long, value_name = "MAC")]
    mac_address: Option<String>,
    /// Add a link-local address to the container's interface
    #[arg(long, value_name = "ADDRESS")]
    link_local_ip: Vec<IpAddr>,
    /// Set an option of the interface: com.docker.network.endpoint.ifname or .sysctls
    #[arg(long, value_name = "KEY=VALUE")]
    driver_opt: Vec<String>,
    /// The network with the highest priority provides the default route
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    gw_priority: Option<i64>,
    /// Network name or ID
    network: String,
    /// Container name or ID
    container: String,
}

/// Disconnect a container from a network
#[derive(Debug, Args)]
pub(crate) struct Disconnect {
    /// Do not fail if the container is not connected to the network
    #[arg(short, long)]
    force: bool,
    /// Network name or ID
    network: String,
    /// Container name or ID
    container: String,
}

pub(crate) fn connect(engine: &Engine, args: &Connect) -> Result<(), Error> {
    let option = |text: &String| {
        let pair = text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
        pair.ok_or_else(|| Error::new(format!("--driver-opt {text:?}: expected KEY=VALUE")).code(2))
    };
    let wanted = container::Endpoint {
        ip: args.ip,
        ip6: args.ip6,
        aliases: args.alias.clone(),
        links: args.link.clone(),
        mac: args.mac_address.clone().map(Into::into),
        link_local: args.link_local_ip.clone(),
        driver_options: args.driver_opt.iter().map(option).collect::<Result<_, _>>()?,
        gw_priority: args.gw_priority,
    };
    warn(&engine.network_connect(&args.network, &args.container, &wanted)?);
    Ok(())
}

pub(crate) fn disconnect(engine: &Engine, args: &Disconnect) -> Result<(), Error> {
    warn(&engine.network_disconnect(&args.network, &args.container, args.force)?);
    Ok(())
}
