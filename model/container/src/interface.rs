//! The settings of a container's network interface that an [`Endpoint`] asks for.

use crate::{Endpoint, ParseError};
use std::net::IpAddr;

/// The driver option that names the interface inside the container.
pub const INTERFACE_NAME_OPTION: &str = "com.docker.network.endpoint.ifname";
/// The driver option that lists sysctls, as `net.ipv4.conf.IFNAME.log_martians=1,…`.
const SYSCTLS_OPTION: &str = "com.docker.network.endpoint.sysctls";
/// The kernel's limit on the name of an interface.
const NAME_BYTES_MAX: usize = 15;

/// Validated settings of one network interface in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InterfaceSettings {
    /// Replaces the default name, such as `eth0`.
    pub name: Option<String>,
    /// Further addresses, from 169.254.0.0/16 or `fe80::/10`.
    pub link_local: Vec<IpAddr>,
    sysctls: Vec<Sysctl>,
}

/// The sysctl `/proc/sys/net/FOLDER/INTERFACE/KEY`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Sysctl {
    folder: String,
    key: String,
    value: String,
}

impl InterfaceSettings {
    /// Reads an endpoint's settings. As in docker, unknown driver options are only metadata.
    pub fn of(endpoint: &Endpoint) -> Result<Self, ParseError> {
        let is_link_local = |address: &IpAddr| match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        if let Some(address) = endpoint.link_local.iter().find(|address| !is_link_local(address)) {
            let reason = "invalid link local IP address: use 169.254.0.0/16 or fe80::/10";
            return Err(ParseError::new(&address.to_string(), reason));
        }
        let option = |name: &str| endpoint.driver_options.get(name).filter(|value| !value.is_empty());
        let name = option(INTERFACE_NAME_OPTION);
        if let Some(name) = name.filter(|name| name.len() > NAME_BYTES_MAX || !name.split('.').all(is_word)) {
            return Err(ParseError::new(name, "an interface name has at most 15 letters, digits, '.', '_' and '-'"));
        }
        let sysctls = option(SYSCTLS_OPTION).into_iter().flat_map(|list| list.split(',')).map(sysctl);
        let sysctls = sysctls.collect::<Result<_, _>>()?;
        Ok(Self { name: name.cloned(), link_local: endpoint.link_local.clone(), sysctls })
    }

    /// Returns the path and the value of each sysctl, for the interface with the given name.
    pub fn sysctls(&self, interface: &str) -> impl Iterator<Item = (String, &str)> {
        self.sysctls.iter().map(move |Sysctl { folder, key, value }| {
            (format!("/proc/sys/net/{folder}/{interface}/{key}"), value.as_str())
        })
    }
}

fn sysctl(text: &str) -> Result<Sysctl, ParseError> {
    let (name, value) = text.split_once('=').unwrap_or_default();
    match name.split('.').collect::<Vec<_>>()[..] {
        ["net", family @ ("ipv4" | "ipv6" | "mpls"), table, "IFNAME" | "ifname", key]
            if is_word(table) && is_word(key) =>
        {
            Ok(Sysctl { folder: format!("{family}/{table}"), key: key.to_owned(), value: value.to_owned() })
        }
        _ => Err(ParseError::new(text, "expected a sysctl of an interface, such as net.ipv4.conf.IFNAME.rp_filter=1")),
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_reach_only_the_sysctls_of_the_interface() {
        let with = |key: &str, value: &str| {
            let driver_options = [(key.to_owned(), value.to_owned())].into();
            InterfaceSettings::of(&Endpoint { driver_options, ..Endpoint::default() })
        };
        let settings = with(SYSCTLS_OPTION, "net.ipv6.conf.IFNAME.mtu=1400").unwrap();
        assert_eq!(settings.sysctls("lan").next(), Some(("/proc/sys/net/ipv6/conf/lan/mtu".to_owned(), "1400")));
        for text in
            ["net.ipv4.ip_forward=1", "net.ipv4.conf.all.a=1", "net.ipv4.a/b.IFNAME.c=1", "net.ipv4.conf.IFNAME.a"]
        {
            assert!(with(SYSCTLS_OPTION, text).is_err(), "{text}");
        }
        for name in ["..", "a/b", "eth%d", "sixteen-letters-"] {
            assert!(with(INTERFACE_NAME_OPTION, name).is_err(), "{name}");
        }
    }
}
