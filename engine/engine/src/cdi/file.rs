//! Parses and validates one CDI file.

use super::Edits;
use oci::null_is_default;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeSet;

/// A valid CDI file: devices of one kind.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CdiFile {
    cdi_version: String,
    pub(super) kind: String,
    pub(super) devices: Vec<CdiDevice>,
    /// The edits that apply if any device of the file is requested.
    #[serde(default, deserialize_with = "null_is_default")]
    pub(super) container_edits: Edits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CdiDevice {
    #[serde(deserialize_with = "text_or_number")]
    pub(super) name: String,
    pub(super) container_edits: Edits,
}

impl CdiFile {
    /// Parses a file in JSON or YAML. The error is the reason why the file is invalid.
    pub(crate) fn parse(text: &str, is_json: bool) -> Result<Self, String> {
        let file: Self = match is_json {
            true => serde_json::from_str(text).map_err(|error| error.to_string())?,
            false => yaml::from_str(text).map_err(|error| error.to_string())?,
        };
        file.check().map(|()| file)
    }

    fn check(&self) -> Result<(), String> {
        let version = self.cdi_version.trim_start_matches('v');
        if !version.starts_with("0.") && !version.starts_with("1.") {
            return Err(format!("cdiVersion {:?} is not supported", self.cdi_version));
        }
        if self.devices.is_empty() {
            return Err("it has no devices".to_owned());
        }
        let mut names = BTreeSet::new();
        for CdiDevice { name, container_edits } in &self.devices {
            container::check_cdi_name(&format!("{}={name}", self.kind)).map_err(|error| error.to_string())?;
            if !names.insert(name) {
                return Err(format!("it has two devices named {name}"));
            }
            container_edits.check().map_err(|why| format!("device {name}: {why}"))?;
        }
        self.container_edits.check()
    }
}

/// Reads a device's name, which YAML treats as a number in `name: 0`.
fn text_or_number<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    match serde_json::Value::deserialize(from)? {
        serde_json::Value::String(text) => Ok(text),
        serde_json::Value::Number(number) => Ok(number.to_string()),
        _ => Err(serde::de::Error::custom("the name of a device must be a string")),
    }
}
