//! Parser for `--network NAME` and docker's long form, `--network name=NAME,alias=…,ip=…`.

use crate::mount::csv_fields;
use crate::{Endpoint, ParseError};
use std::str::FromStr;

/// Programs that provide rootless networking. `--network` accepts them in place of a network name,
/// as in `--network pasta:OPTION,…`.
pub const USER_NETWORKS: [&str; 2] = ["pasta", "slirp4netns"];

/// One network that a container joins.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NetworkAttachment {
    /// Network name, or a mode such as `host`.
    pub name: String,
    /// Addresses and aliases from the `--network name=NAME,ip=…` syntax. `None` if only a name was
    /// given.
    pub endpoint: Option<Endpoint>,
}

impl FromStr for NetworkAttachment {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // An `=` normally indicates the `name=NAME,…` syntax. pasta and slirp4netns are exceptions,
        // because their options can contain `=` too, as in `slirp4netns:mtu=1500`.
        let is_program = text.split(':').next().is_some_and(|name| USER_NETWORKS.contains(&name));
        if !text.contains('=') || is_program {
            return Ok(Self { name: text.to_owned(), endpoint: None });
        }
        let refuse = |reason: String| ParseError::new(text, reason);
        let mut name = String::new();
        let mut endpoint = Endpoint::default();
        for part in csv_fields(text).ok_or_else(|| refuse("a quote is not closed".to_owned()))? {
            let (key, value) = part.split_once('=').unwrap_or((part.as_str(), ""));
            if value.is_empty() {
                return Err(refuse(format!("{key} needs a value")));
            }
            let no_address = |_| refuse(format!("{key}={value} is not a valid address"));
            match key {
                "name" => value.clone_into(&mut name),
                "alias" => endpoint.aliases.push(value.to_owned()),
                "ip" => endpoint.ip = Some(value.parse().map_err(no_address)?),
                "ip6" => endpoint.ip6 = Some(value.parse().map_err(no_address)?),
                "mac-address" => endpoint.mac = Some(value.into()),
                "link-local-ip" => endpoint.link_local.push(value.parse().map_err(no_address)?),
                "driver-opt" => {
                    let (name, value) =
                        value.split_once('=').ok_or_else(|| refuse(format!("{key} needs KEY=VALUE")))?;
                    endpoint.driver_options.insert(name.to_owned(), value.to_owned());
                }
                "gw-priority" => {
                    endpoint.gw_priority = Some(value.parse().map_err(|_| refuse(format!("{key} needs a number")))?);
                }
                _ => {
                    let known = "name, alias, ip, ip6, mac-address, link-local-ip, driver-opt or gw-priority";
                    return Err(refuse(format!("unknown key {key}: use {known}")));
                }
            }
        }
        if name.is_empty() {
            return Err(refuse("name=NETWORK is missing".to_owned()));
        }
        Ok(Self { name, endpoint: Some(endpoint) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_form_parses_endpoint_settings() {
        for plain in ["own", "slirp4netns:mtu=1500", "pasta:--map-gw,-T=5000"] {
            assert_eq!(plain.parse(), Ok(NetworkAttachment { name: plain.into(), endpoint: None }));
        }
        let network: NetworkAttachment = "name=own,alias=db,alias=sql,ip=10.1.0.9,ip6=fd00::9".parse().unwrap();
        let endpoint = network.endpoint.unwrap();
        assert_eq!((network.name.as_str(), endpoint.aliases), ("own", vec!["db".to_owned(), "sql".to_owned()]));
        assert_eq!((endpoint.ip, endpoint.ip6), ("10.1.0.9".parse().ok(), "fd00::9".parse().ok()));
        for bad in ["alias=db", "name=", "name=own,ip=here", "name=own,colour=red", "name=own,alias"] {
            assert!(bad.parse::<NetworkAttachment>().is_err(), "{bad}");
        }
    }
}
