//! The grant that lets a container use Consul's API of its node without a token.
//!
//! The node listens inside the container's own network namespace, so no other container can reach
//! the socket, whatever address it uses. The grant is an annotation and not a label, because
//! containers inherit labels from their images.

use crate::{ContainerConfig, NetworkRef, ParseError};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::str::FromStr;

/// The annotation whose value is a [`ConsulAccess`].
pub const ANNOTATION: &str = "shoal.consul";
/// The address inside a container. Consul's clients use it by default.
pub const ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8500);

/// The rights of a caller without a token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum_macros::Display, serde::Serialize, serde::Deserialize)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum ConsulAccess {
    #[default]
    None,
    /// May read the catalog, keys and sessions.
    Read,
    /// May also change keys, hold sessions and register services.
    Write,
}

impl FromStr for ConsulAccess {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "none" => Ok(Self::None),
            "read" => Ok(Self::Read),
            "write" => Ok(Self::Write),
            _ => Err("expected read, write or none"),
        }
    }
}

impl ConsulAccess {
    /// Returns the grant of a container.
    ///
    /// # Errors
    /// Fails for an unknown value, and for a grant that others would share with the container.
    pub fn of(config: &ContainerConfig) -> Result<Self, ParseError> {
        let Some(text) = config.annotations.get(ANNOTATION) else { return Ok(Self::None) };
        let invalid = |reason| ParseError::new(&format!("{ANNOTATION}={text}"), reason);
        let access = text.parse().map_err(invalid)?;
        let is_shared = |network| matches!(network, &NetworkRef::Host | &NetworkRef::Container(_));
        if access != Self::None && config.networks.iter().any(is_shared) {
            return Err(invalid(
                "access to Consul's API needs a network namespace of the container's own; on the host's network, use \
                 the address of `shoal mesh up --consul`",
            ));
        }
        Ok(access)
    }

    /// Replaces the grant of a container.
    pub fn apply(self, config: &mut ContainerConfig) {
        match self {
            Self::None => config.annotations.remove(ANNOTATION),
            Self::Read | Self::Write => config.annotations.insert(ANNOTATION.to_owned(), self.to_string()),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_needs_a_valid_value_and_a_network_namespace_of_its_own() {
        let mut config = ContainerConfig::default();
        config.labels.insert(ANNOTATION.to_owned(), "write".to_owned());
        assert_eq!(ConsulAccess::of(&config), Ok(ConsulAccess::None));
        ConsulAccess::Read.apply(&mut config);
        assert_eq!(ConsulAccess::of(&config), Ok(ConsulAccess::Read));
        for network in [NetworkRef::Host, NetworkRef::Container("other".to_owned())] {
            assert!(ConsulAccess::of(&ContainerConfig { networks: vec![network], ..config.clone() }).is_err());
        }
        config.annotations.insert(ANNOTATION.to_owned(), "all".to_owned());
        assert!(ConsulAccess::of(&config).is_err());
    }
}
