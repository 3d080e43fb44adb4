//! `network connect` and `network disconnect`.

use super::{open, warn};
use crate::commands::Global;
use crate::error::Error;
use clap::Args;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::ExitCode;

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

pub(crate) fn connect(global: &Global, args: &Connect) -> Result<ExitCode, Error> {
    let wanted = container::Endpoint {
        ip: args.ip,
        ip6: args.ip6,
        aliases: args.alias.clone(),
        links: args.link.clone(),
        mac: args.mac_address.clone(),
    };
    warn(&open(global)?.network_connect(&args.network, &args.container, &wanted)?);
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn disconnect(global: &Global, args: &Disconnect) -> Result<ExitCode, Error> {
    warn(&open(global)?.network_disconnect(&args.network, &args.container, args.force)?);
    Ok(ExitCode::SUCCESS)
}
