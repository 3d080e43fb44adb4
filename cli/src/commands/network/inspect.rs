//! `network inspect`: prints networks in docker's JSON format.

use crate::commands::Global;
use crate::error::Error;
use clap::Args;
use engine::network::{Member, Network};
use serde_json::{Map, Value, json};
use std::process::ExitCode;

/// Show details of networks
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Network names or IDs
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
}

/// Prints the requested networks. If one is missing, still prints the others and returns a failure
/// code.
pub(crate) fn run(global: &Global, args: &Inspect) -> Result<ExitCode, Error> {
    let networks = super::open(global)?.networks();
    let mut documents = Vec::new();
    let mut code = ExitCode::SUCCESS;
    for name in &args.networks {
        if let Some(document) = super::ls::built_in(name) {
            documents.push(document);
            continue;
        }
        let found = networks.find(name).and_then(|network| Ok((networks.members(&network)?, network)));
        match found {
            Ok((members, network)) => documents.push(document(&network, &members)),
            Err(error) => code = Error::from(error).report(),
        }
    }
    super::print_documents(&documents, args.format.as_deref())?;
    Ok(code)
}

/// Returns docker's inspect JSON for a network.
pub(crate) fn document(network: &Network, members: &[Member]) -> Value {
    let config: Vec<Value> = network
        .subnets
        .iter()
        .map(|subnet| {
            let mut entry = json!({"Subnet": subnet.subnet, "Gateway": subnet.gateway});
            if let Some(range) = &subnet.range {
                entry["IPRange"] = json!(range);
            }
            if !subnet.reserved.is_empty() {
                entry["AuxiliaryAddresses"] = json!(subnet.reserved);
            }
            entry
        })
        .collect();
    let containers: Map<String, Value> = members
        .iter()
        .map(|member| {
            let attachment = &member.attachment;
            let address = |v4: bool| {
                let found = attachment.addresses.iter().find(|net| net.addr().is_ipv4() == v4);
                found.map(ToString::to_string).unwrap_or_default()
            };
            let entry = json!({
                "Name": member.name,
                "EndpointID": attachment.host_interface,
                "MacAddress": attachment.mac,
                "IPv4Address": address(true),
                "IPv6Address": address(false),
            });
            (attachment.container.clone(), entry)
        })
        .collect();
    json!({
        "Name": network.name,
        "Id": network.id,
        "Created": engine::time::rfc3339(network.created),
        "Scope": "local",
        "Driver": network.driver,
        "EnableIPv4": network.subnets.iter().any(|subnet| subnet.subnet.addr().is_ipv4()),
        "EnableIPv6": network.ipv6,
        "IPAM": {"Driver": "default", "Options": {}, "Config": config},
        "Internal": network.internal,
        "Attachable": false,
        "Ingress": false,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": false,
        "Bridge": network.bridge,
        "Containers": containers,
        "Options": network.options,
        "Labels": network.labels,
    })
}
