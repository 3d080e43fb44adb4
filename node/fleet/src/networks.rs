//! Lists the networks that exist on one host only.

use super::{Caller, Fleet, FleetError, Request, Work};
use client::view::HostNetwork;
use observe::Host;
use serde::{Deserialize, Serialize};

/// Asks for a node's bridge and macvlan networks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct List {}

impl Request for List {
    const KIND: &'static str = "networks";
    type Answer = Vec<HostNetwork>;

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<Vec<HostNetwork>, FleetError> {
        fleet.blocking(Work::Read, |host| read(host).map_err(FleetError::failed)).await
    }
}

fn read(host: &Host) -> Result<Vec<HostNetwork>, network::Error> {
    let networks = host.engine().networks();
    let mut views = Vec::new();
    for network in networks.list()?.into_iter().filter(|network| !network.is_of_mesh()) {
        views.push(HostNetwork {
            node: String::new(),
            containers: networks.members(&network)?.into_iter().map(|member| member.name).collect(),
            subnets: network.subnets.iter().map(|subnet| subnet.subnet.to_string()).collect(),
            driver: network.driver.to_string(),
            internal: network.internal,
            name: network.name,
        });
    }
    Ok(views)
}
