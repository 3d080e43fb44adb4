//! `shoal address`: IP addresses that move between the nodes of a LAN.

use crate::commands::Names;
use crate::error::Error;
use crate::output::listing::{Entry, Output};
use crate::output::{each, warn};
use clap::Args;
use client::view::AddressView;
use client::{Client, request};
use service::FloatingAddress;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The time that the nodes have to learn of a new address and elect its holder.
const HELD_WITHIN: Duration = Duration::from_secs(10);

/// Add an IP address that one healthy node holds, and print that node
///
/// Routes and published ports answer on the address. If its node fails, another node of the same
/// LAN takes it over.
///
/// Example: shoal address create 192.168.1.50 --service web
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// A free IPv4 or IPv6 address of this node's LAN
    #[arg(value_parser = parse_ip)]
    ip: IpAddr,
    /// Prefer the nodes that run a ready replica of this service
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Allow only nodes that satisfy a constraint, such as 'node.labels.edge == true'
    #[arg(long, value_name = "EXPRESSION")]
    constraint: Vec<String>,
    /// Absolute path of a program that a node runs as `PROGRAM take IP` and `PROGRAM release IP`,
    /// for clouds that ignore ARP
    #[arg(long, value_name = "PROGRAM")]
    hook: Option<String>,
}

pub(crate) fn add(client: &Client, Add { ip, service, constraint, hook }: Add) -> Result<(), Error> {
    let has_hook = hook.is_some();
    let body = FloatingAddress { service, constraints: constraint, hook, ..FloatingAddress::new(ip) };
    let mut holders = client.call(&request::AddressAdd { body })?.holders;
    let deadline = Instant::now() + HELD_WITHIN;
    while holders.is_empty() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(100));
        let own = client.call(&request::AddressList)?.into_iter().find(|view| view.address.ip == ip);
        holders = own.map(|view| view.holders).unwrap_or_default();
    }
    if holders.is_empty() {
        println!("{ip}");
        warn(&[format!("no node holds {ip} yet; see `shoal address ls` and `shoal mesh doctor`")]);
    } else {
        println!("{ip} is held by {}", holders.join(", "));
        if has_hook {
            warn(&["the hook may still be running; `shoal mesh doctor` reports its failure".to_owned()]);
        }
    }
    Ok(())
}

pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let views = client.call(&request::AddressList)?;
    if output.format.as_deref() == Some("json") {
        // Scripts need the holders as a list, which a table's cell is not.
        for view in &views {
            println!("{}", serde_json::to_string(view)?);
        }
        return Ok(());
    }
    let list = |items: &[String]| if items.is_empty() { "-".to_owned() } else { items.join(", ") };
    let headings = ["ADDRESS", "HOLDER", "CANDIDATES", "SITE", "SERVICE", "CONSTRAINTS"];
    output.print(&headings, &views, |AddressView { address, holders, candidates }| {
        let ip = address.ip.to_string();
        let cells = vec![
            ip.clone(),
            list(holders),
            list(candidates),
            address.site.clone(),
            list(address.service.as_slice()),
            list(&address.constraints),
        ];
        Entry { id: ip.clone(), name: ip, cells }
    })
}

pub(crate) fn rm(client: &Client, Names { names }: &Names) -> Result<(), Error> {
    each(names, |ip| Ok(client.call(&request::AddressRemove { ip: ip.to_owned() })?.subject))
}

fn parse_ip(text: &str) -> Result<IpAddr, &'static str> {
    text.parse().map_err(|_| "expected an IPv4 or IPv6 address without a prefix length, such as 192.0.2.10")
}
