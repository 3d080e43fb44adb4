//! The values of `--mac-address` and `--add-host`.

use crate::setting::{Setting, SettingError};
use std::net::IpAddr;
use std::str::FromStr;

/// The word that stands for the host's address in `--add-host`.
pub const HOST_GATEWAY: &str = "host-gateway";

/// A unicast MAC address such as `02:42:ac:11:00:02`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MacAddress(pub [u8; 6]);

impl FromStr for MacAddress {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let bytes: Option<Vec<u8>> =
            text.split([':', '-']).map(|part| u8::from_str_radix(part, 16).ok().filter(|_| part.len() == 2)).collect();
        match bytes.map(<[u8; 6]>::try_from) {
            Some(Ok(bytes)) if bytes[0] & 1 == 0 => Ok(Self(bytes)),
            _ => Err(SettingError::new("--mac-address", text, "expected a unicast address such as 02:42:ac:11:00:02")),
        }
    }
}

impl std::fmt::Display for MacAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// An additional line of `/etc/hosts`, given as `NAME:ADDRESS` or `NAME=ADDRESS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtraHost {
    pub name: String,
    /// `None` for [`HOST_GATEWAY`].
    pub address: Option<Setting<IpAddr>>,
}

impl FromStr for ExtraHost {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let (name, address) = text.split_once([':', '=']).unwrap_or_default();
        let address = Setting::from(address.trim_matches(['[', ']']));
        if address.value().is_none() && address.as_str() != HOST_GATEWAY {
            return Err(SettingError::new("--add-host", text, "expected NAME:ADDRESS"));
        }
        Ok(Self { name: name.to_owned(), address: address.value().is_some().then_some(address) })
    }
}
