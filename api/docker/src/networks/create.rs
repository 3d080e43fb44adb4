//! Translates the body of `POST /networks/create` into the engine's request.

use crate::document::network::is_predefined;
use crate::error::ApiError;
use network::{Create, Driver};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::str::FromStr;

/// The body of `POST /networks/create`. `CheckDuplicate` is missing, because names are always
/// checked, as docker does since version 1.44.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Body {
    name: String,
    driver: String,
    scope: String,
    #[serde(rename = "EnableIPv4")]
    enable_ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    internal: bool,
    attachable: bool,
    ingress: bool,
    config_only: bool,
    config_from: ConfigFrom,
    options: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Ipam {
    driver: String,
    options: BTreeMap<String, String>,
    config: Vec<Pool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Pool {
    subnet: String,
    #[serde(rename = "IPRange")]
    ip_range: String,
    gateway: String,
    auxiliary_addresses: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ConfigFrom {
    network: String,
}

impl Body {
    /// Returns the engine's request. Fails if the body asks for something that shoal lacks.
    pub(super) fn translate(self) -> Result<Create, ApiError> {
        let Self {
            name,
            driver,
            scope,
            enable_ipv4,
            enable_ipv6,
            ipam: Ipam { driver: ipam_driver, options: ipam_options, config: pools },
            internal,
            attachable,
            ingress,
            config_only,
            config_from,
            options,
            labels,
        } = self;
        if is_predefined(&name) {
            return Err(ApiError::forbidden(format!("operation is not permitted on predefined {name} network ")));
        }
        let own_scope = if driver == "overlay" { "swarm" } else { "local" };
        let unsupported = [
            ("this Scope with this Driver", !scope.is_empty() && scope != own_scope),
            ("an IPAM driver other than default", !matches!(ipam_driver.as_str(), "" | "default")),
            ("IPAM.Options", !ipam_options.is_empty()),
            ("Ingress", ingress),
            ("ConfigOnly", config_only),
            ("ConfigFrom", !config_from.network.is_empty()),
        ];
        if let Some((setting, _)) = unsupported.into_iter().find(|(_, is_set)| *is_set) {
            return Err(ApiError::bad_request(format!("network {name}: {setting} is not supported")));
        }
        let mut request = Create {
            name,
            driver: parse_driver(&driver)?,
            subnets: Vec::new(),
            gateways: Vec::new(),
            ranges: Vec::new(),
            reserved: BTreeMap::new(),
            internal,
            attachable,
            ipv6: enable_ipv6,
            no_ipv4: enable_ipv4 == Some(false),
            labels,
            options,
        };
        pools.into_iter().try_for_each(|pool| pool.add_to(&mut request))?;
        Ok(request)
    }
}

impl Pool {
    fn add_to(self, request: &mut Create) -> Result<(), ApiError> {
        let Self { subnet, ip_range, gateway, auxiliary_addresses } = self;
        request.subnets.extend(optional::<ipnet::IpNet>("subnet", &subnet)?);
        request.ranges.extend(optional::<ipnet::IpNet>("ip-range", &ip_range)?);
        request.gateways.extend(optional::<std::net::IpAddr>("gateway", &gateway)?);
        for (name, address) in auxiliary_addresses {
            request.reserved.extend(optional("auxiliary address", &address)?.map(|address| (name, address)));
        }
        Ok(())
    }
}

fn parse_driver(text: &str) -> Result<Driver, ApiError> {
    match text {
        "" => Ok(Driver::default()),
        _ => text.parse().map_err(|error| ApiError::not_found(format!("plugin {text:?} not found: {error}"))),
    }
}

/// Parses an address or subnet. An empty text stands for none.
fn optional<T: FromStr>(what: &str, text: &str) -> Result<Option<T>, ApiError> {
    let parse = || text.parse().map_err(|_| ApiError::bad_request(format!("invalid {what} {text}")));
    (!text.is_empty()).then(parse).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn translate(body: Value) -> Result<Create, ApiError> {
        crate::json::decode::<Body>(body)?.translate()
    }

    #[test]
    fn address_pools_are_translated() {
        let pool = json!({"Subnet": "10.1.0.0/16", "IPRange": "10.1.2.0/24", "AuxiliaryAddresses": {"a": "10.1.0.5"}});
        let request = translate(json!({"Name": "web", "IPAM": {"Config": [pool], "Options": null}})).unwrap();
        assert_eq!(request.subnets, ["10.1.0.0/16".parse().unwrap()]);
        assert_eq!(request.ranges, ["10.1.2.0/24".parse().unwrap()]);
        assert_eq!(request.reserved["a"].to_string(), "10.1.0.5");
        assert!(request.gateways.is_empty() && !request.no_ipv4);
    }

    #[test]
    fn unsupported_settings_are_refused() {
        for (body, status) in [
            (json!({"Name": "host"}), 403),
            (json!({"Name": "a", "Driver": "ipvlan"}), 404),
            (json!({"Name": "a", "Ingress": true}), 400),
            (json!({"Name": "a", "IPAM": {"Driver": "dhcp"}}), 400),
            (json!({"Name": "a", "IPAM": {"Config": [{"Subnet": "x"}]}}), 400),
        ] {
            assert_eq!(translate(body).unwrap_err().status, status);
        }
    }
}
