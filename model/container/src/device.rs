//! Parsers for `--device HOST[:CONTAINER[:rwm]]` and `--device-read-bps DEVICE:RATE`.

use crate::ParseError;
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use text::quantity::parse_bytes;

/// A host device exposed to the container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct Device {
    /// Path on the host. A directory exposes all devices in it.
    pub host: String,
    /// Path inside the container.
    pub container: String,
    /// Permissions: any combination of `r`, `w` and `m`.
    pub access: String,
}

impl FromStr for Device {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts: Vec<&str> = text.split(':').collect();
        let is_access = |part: &str| !part.is_empty() && part.bytes().all(|byte| b"rwm".contains(&byte));
        let (host, container, access) = match parts[..] {
            [host] => (host, host, "rwm"),
            [host, access] if is_access(access) => (host, host, access),
            [host, container] => (host, container, "rwm"),
            [host, container, access] if is_access(access) => (host, container, access),
            _ => return Err(ParseError::new(text, "expected HOST[:CONTAINER[:rwm]]")),
        };
        if !host.starts_with('/') || !container.starts_with('/') {
            return Err(ParseError::new(text, "device paths must be absolute"));
        }
        Ok(Self { host: host.into(), container: container.into(), access: access.into() })
    }
}

/// A rate for one block device.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct DeviceRate {
    /// Device path on the host.
    pub path: String,
    /// Bytes or operations per second.
    pub rate: u64,
}

impl FromStr for DeviceRate {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (path, rate) = text
            .rsplit_once(':')
            .filter(|(path, _)| path.starts_with("/dev/"))
            .ok_or_else(|| ParseError::new(text, "expected /dev/DEVICE:RATE, as in /dev/sda:1mb"))?;
        let rate = parse_bytes(rate).map_err(|error| ParseError::new(rate, error.to_string()))?;
        Ok(Self { path: path.to_owned(), rate })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_paths_and_permissions() {
        let device: Device = "/dev/fuse".parse().unwrap();
        assert_eq!((device.container.as_str(), device.access.as_str()), ("/dev/fuse", "rwm"));
        let device: Device = "/dev/a:/dev/b:r".parse().unwrap();
        assert_eq!((device.container.as_str(), device.access.as_str()), ("/dev/b", "r"));
        assert_eq!("/dev/a:rw".parse::<Device>().unwrap().container, "/dev/a");
        for bad in ["", "fuse", "/dev/a:b", "/dev/a:/dev/b:x"] {
            assert!(bad.parse::<Device>().is_err(), "{bad}");
        }
    }

    #[test]
    fn rates_carry_units() {
        assert_eq!("/dev/sda:1mb".parse::<DeviceRate>().unwrap().rate, 1 << 20);
        assert!("sda:1".parse::<DeviceRate>().is_err());
    }
}
