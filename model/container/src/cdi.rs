//! Requests for GPUs and other devices of the Container Device Interface (CDI), and the choice of
//! devices that meets them.
//!
//! The engine reads a host's CDI files into a [`DeviceCatalog`]. The engine and the scheduler both
//! call [`DeviceCatalog::select`], so a request means the same on one host and in a mesh.

use crate::{Device, ParseError};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

/// The driver of a request whose ids are full CDI names.
const CDI_DRIVER: &str = "cdi";
/// The name that vendors give to the CDI device that stands for all devices of a kind.
const ALL: &str = "all";
/// The CDI kinds that are tried first, in this order, for a GPU request that names no driver.
const USUAL_GPUS: [&str; 2] = ["nvidia.com/gpu", "amd.com/gpu"];
/// The capabilities that a GPU request may name. They do not affect the choice of devices, because
/// a CDI file always provides the whole GPU driver.
const GPU_CAPABILITIES: [&str; 9] =
    ["gpu", "nvidia", "compute", "compat32", "graphics", "utility", "video", "display", "ngx"];

/// A request for GPUs or other CDI devices (`--gpus`, `--device vendor.com/class=name`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct DeviceRequest {
    /// The source of the devices: empty for any GPU, a GPU vendor such as `nvidia`, a CDI kind such
    /// as `vendor.com/class`, or `cdi` if the ids are full CDI names.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub driver: String,
    /// The devices to take from that source.
    #[serde(default)]
    pub selection: DeviceSelection,
    /// Capabilities that the devices must all have, such as `gpu` and `compute`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub capabilities: Vec<String>,
}

/// The devices that a [`DeviceRequest`] takes from its source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(extend("x-public" = true))]
pub enum DeviceSelection {
    /// Every device.
    #[default]
    All,
    /// This many devices. An instance of a service reserves them.
    Count(u32),
    /// The devices with these names, such as `0` or a GPU's UUID.
    Ids(Vec<String>),
}

impl DeviceRequest {
    /// Builds a request from the fields of docker's `DeviceRequest`. A `count` of -1 selects all
    /// devices, and so does a request with neither a count nor ids.
    ///
    /// # Errors
    /// Fails if the fields contradict each other or ask for something that CDI cannot provide.
    pub fn new(
        driver: &str,
        count: Option<i64>,
        ids: Vec<String>,
        capabilities: Vec<String>,
        options: &BTreeMap<String, String>,
    ) -> Result<Self, ParseError> {
        if let Some(option) = options.keys().next() {
            return Err(ParseError::new(option, "driver options are not supported: CDI files configure the devices"));
        }
        let selection = match (count, ids.is_empty()) {
            (None | Some(0), false) => DeviceSelection::Ids(ids),
            (Some(_), false) => return Err(ParseError::new(&ids.join(","), "give a count or device ids, not both")),
            (None | Some(-1), true) => DeviceSelection::All,
            (Some(count), true) => DeviceSelection::Count(
                u32::try_from(count).map_err(|_| ParseError::new(&count.to_string(), "expected a count or `all`"))?,
            ),
        };
        let request = Self { driver: driver.to_owned(), selection, capabilities };
        request.check().map(|()| request)
    }

    /// Returns a request for the devices with these full CDI names.
    #[must_use]
    pub fn named(names: Vec<String>) -> Self {
        Self { driver: CDI_DRIVER.to_owned(), selection: DeviceSelection::Ids(names), capabilities: Vec::new() }
    }

    /// Checks that some host could meet the request.
    ///
    /// # Errors
    /// Fails on a malformed name, or on a capability that GPUs do not have.
    pub fn check(&self) -> Result<(), ParseError> {
        match (self.driver.as_str(), &self.selection) {
            (CDI_DRIVER, DeviceSelection::Ids(names)) => names.iter().try_for_each(|name| check_cdi_name(name)),
            (CDI_DRIVER, _) => Err(ParseError::new(
                CDI_DRIVER,
                "this driver needs device ids; to ask for a count, name a CDI kind such as vendor.com/class as the driver",
            )),
            (kind, _) if kind.contains('/') => check_cdi_kind(kind),
            _ => match self.capabilities.iter().find(|name| !GPU_CAPABILITIES.contains(&name.as_str())) {
                Some(name) => Err(ParseError::new(
                    name,
                    format!(
                        "{name} is not a capability of GPUs; for other devices, name a CDI kind such as vendor.com/class as the driver"
                    ),
                )),
                None => Ok(()),
            },
        }
    }

    /// Returns true if the request lists full CDI names, as `--device` does.
    #[must_use]
    pub fn is_named(&self) -> bool {
        self.driver == CDI_DRIVER
    }

    /// Returns true if the request asks for a number of devices and leaves the choice open.
    #[must_use]
    pub fn is_counted(&self) -> bool {
        matches!(self.selection, DeviceSelection::Count(_))
    }
}

impl FromStr for DeviceRequest {
    type Err = ParseError;

    /// Parses the value of `--gpus`: `all`, a count, or comma-separated `KEY=VALUE` fields. A field
    /// that contains commas is enclosed in double quotes, as in `"device=0,1"`.
    fn from_str(text: &str) -> Result<Self, ParseError> {
        let mut values: BTreeMap<&str, &str> = BTreeMap::new();
        for field in fields(text)? {
            let (key, value) = field.split_once('=').unwrap_or(("count", field));
            if !["count", "device", "driver", "capabilities", "options"].contains(&key) {
                return Err(ParseError::new(
                    text,
                    format!("unknown key {key:?}: use count, device, driver or capabilities"),
                ));
            }
            if values.insert(key, value).is_some() {
                return Err(ParseError::new(text, format!("{key} is given twice")));
            }
        }
        if values.contains_key("count") && values.contains_key("device") {
            let reason = "give a count or devices, not both; a list needs double quotes, as in '\"device=0,1\"'";
            return Err(ParseError::new(text, reason));
        }
        let list = |key| values.get(key).into_iter().flat_map(|list| list.split(',')).map(str::to_owned);
        let count = match values.get("count") {
            Some(&ALL) => Some(-1),
            Some(count) => Some(count.parse().map_err(|_| ParseError::new(text, "expected a count or `all`"))?),
            // Like docker, take one GPU if the value names neither a count nor devices.
            None => (!values.contains_key("device")).then_some(1),
        };
        let capabilities = list("capabilities").filter(|name| name != "gpu").chain(["gpu".to_owned()]).collect();
        let options = list("options").map(|option| (option, String::new())).collect();
        let driver = values.get("driver").copied().unwrap_or_default();
        Self::new(driver, count, list("device").collect(), capabilities, &options)
    }
}

/// Splits `text` at the commas that are outside double quotes, and removes the quotes.
fn fields(text: &str) -> Result<Vec<&str>, ParseError> {
    let mut fields = Vec::new();
    let mut rest = Some(text);
    while let Some(next) = rest {
        let (field, after) = match next.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').ok_or_else(|| ParseError::new(text, "a quote is not closed"))?,
            None => next.split_at(next.find(',').unwrap_or(next.len())),
        };
        rest = after.strip_prefix(',');
        if rest.is_none() && !after.is_empty() {
            return Err(ParseError::new(text, "expected a comma after the closing quote"));
        }
        fields.push(field);
    }
    Ok(fields)
}

/// A value of `--device`, or an entry of `devices` in a compose file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceOption {
    /// A device file of the host.
    Path(Device),
    /// A device that a CDI file describes.
    Cdi(DeviceRequest),
}

impl DeviceOption {
    /// Sorts `options` into the `devices` and the `device_requests` of a container.
    pub fn split(options: impl IntoIterator<Item = Self>) -> (Vec<Device>, Vec<DeviceRequest>) {
        let mut devices = Vec::new();
        let mut requests = Vec::new();
        for option in options {
            match option {
                Self::Path(device) => devices.push(device),
                Self::Cdi(request) => requests.push(request),
            }
        }
        (devices, requests)
    }
}

impl FromStr for DeviceOption {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        if text.starts_with('/') || !text.contains('=') {
            return text.parse().map(Self::Path);
        }
        check_cdi_name(text).map(|()| Self::Cdi(DeviceRequest::named(vec![text.to_owned()])))
    }
}

/// Checks the full name of a CDI device, `vendor.com/class=name`.
///
/// # Errors
/// Fails if a part is missing or contains characters that CDI does not allow.
pub fn check_cdi_name(text: &str) -> Result<(), ParseError> {
    match text.split_once('=') {
        Some((kind, name)) if check_cdi_kind(kind).is_ok() && is_word(name, "_-.:") => Ok(()),
        _ => Err(ParseError::new(text, "expected the name of a CDI device, as in vendor.com/class=name")),
    }
}

fn check_cdi_kind(text: &str) -> Result<(), ParseError> {
    match text.split_once('/') {
        Some((vendor, class)) if is_word(vendor, "_-.") && is_word(class, "_-.") => Ok(()),
        _ => Err(ParseError::new(text, "expected a CDI kind, as in vendor.com/class")),
    }
}

/// Returns true if `text` is letters and digits, with `inner` characters only between them.
fn is_word(text: &str, inner: &str) -> bool {
    const BYTES_MAX: usize = 253;
    let plain = |c: char| c.is_ascii_alphanumeric();
    text.len() <= BYTES_MAX
        && text.starts_with(plain)
        && text.ends_with(plain)
        && text.chars().all(|c| plain(c) || inner.contains(c))
}

/// The CDI devices of one host, by kind, such as `nvidia.com/gpu`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(transparent)]
#[schemars(extend("x-public" = true))]
pub struct DeviceCatalog(pub BTreeMap<String, DeviceNames>);

/// The names of a host's CDI devices of one kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct DeviceNames {
    /// One name for each device, in the order in which counted requests take them.
    #[serde(default)]
    pub distinct: Vec<String>,
    /// Further names for those devices, such as UUIDs and `all`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

/// The full CDI names of the devices that meet a container's requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SelectedDevices {
    /// The devices of requests for ids or for all devices.
    pub named: Vec<String>,
    /// The devices chosen for requests with a count.
    pub counted: Vec<String>,
}

/// The reason why a host cannot meet a [`DeviceRequest`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeviceShortage {
    /// The host has no GPU, or none of the vendor `driver`.
    #[error("no CDI file describes a GPU{}", if driver.is_empty() { String::new() } else { format!(" of {driver}") })]
    NoGpu { driver: String },
    /// The host has no device with this kind or full name.
    #[error("no CDI file describes {name}")]
    Unknown { name: String },
    /// The host has too few free devices of a kind.
    #[error("{need} devices of kind {kind} are requested, but the host has {free}")]
    TooFew { kind: String, need: usize, free: usize },
}

impl DeviceCatalog {
    /// Returns true if the host has no CDI devices.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Chooses the devices for `requests`. Requests with a count get distinct devices, and none of
    /// those in `reserved`. Other requests share their devices.
    ///
    /// # Errors
    /// Fails if the host lacks a device or has too few free ones.
    pub fn select(
        &self,
        requests: &[DeviceRequest],
        reserved: &BTreeSet<String>,
    ) -> Result<SelectedDevices, DeviceShortage> {
        let mut selected = SelectedDevices::default();
        for request in requests {
            match &request.selection {
                DeviceSelection::Ids(ids) => {
                    for id in ids {
                        selected.named.push(self.full_name(&request.driver, id)?);
                    }
                }
                DeviceSelection::All => {
                    let (kind, names) = self.kind(&request.driver)?;
                    // If the vendor's CDI file defines a device named `all`, use it. It may set up
                    // more than the individual devices do. Otherwise select each individual device.
                    let all = names.aliases.iter().find(|name| *name == ALL).map(std::slice::from_ref);
                    selected.named.extend(all.unwrap_or(&names.distinct).iter().map(|name| format!("{kind}={name}")));
                }
                DeviceSelection::Count(0) => {}
                DeviceSelection::Count(count) => {
                    let (kind, names) = self.kind(&request.driver)?;
                    let need = usize::try_from(*count).unwrap_or(usize::MAX);
                    let is_free = |name: &String| !reserved.contains(name) && !selected.counted.contains(name);
                    let full_names = names.distinct.iter().map(|name| format!("{kind}={name}"));
                    let free: Vec<String> = full_names.filter(is_free).take(need).collect();
                    if free.len() < need {
                        return Err(DeviceShortage::TooFew { kind: kind.clone(), need, free: free.len() });
                    }
                    selected.counted.extend(free);
                }
            }
        }
        Ok(selected)
    }

    /// Returns the full name of the device `id`, which may already be a full name.
    fn full_name(&self, driver: &str, id: &str) -> Result<String, DeviceShortage> {
        let (kind, name) = match id.split_once('=') {
            Some(parts) => parts,
            None => (self.kind(driver)?.0.as_str(), id),
        };
        let mut known = self.0.get(kind).into_iter().flat_map(|names| names.distinct.iter().chain(&names.aliases));
        let full = format!("{kind}={name}");
        if known.any(|known| known == name) { Ok(full) } else { Err(DeviceShortage::Unknown { name: full }) }
    }

    /// Returns the kind that `driver` stands for on this host, with its devices.
    fn kind(&self, driver: &str) -> Result<(&String, &DeviceNames), DeviceShortage> {
        if driver.contains('/') {
            return self.0.get_key_value(driver).ok_or_else(|| DeviceShortage::Unknown { name: driver.to_owned() });
        }
        let is_match = |kind: &str| {
            let vendor = kind.strip_suffix("/gpu");
            vendor.is_some_and(|vendor| ["", vendor, vendor.split('.').next().unwrap_or_default()].contains(&driver))
        };
        let mut kinds = USUAL_GPUS.iter().filter_map(|kind| self.0.get_key_value(*kind)).chain(&self.0);
        kinds.find(|(kind, _)| is_match(kind)).ok_or_else(|| DeviceShortage::NoGpu { driver: driver.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn select(requests: &str, reserved: &str) -> Result<String, String> {
        let names = |distinct, aliases| DeviceNames { distinct: words(distinct), aliases: words(aliases) };
        let catalog = DeviceCatalog(BTreeMap::from([
            ("acme.com/fpga".to_owned(), names("a b", "")),
            ("acme.com/gpu".to_owned(), names("x y", "")),
            ("nvidia.com/gpu".to_owned(), names("0 1 2", "GPU-ab all")),
        ]));
        let requests: Vec<DeviceRequest> = requests.split(' ').map(|text| text.parse().unwrap()).collect();
        let selected = catalog.select(&requests, &words(reserved).into_iter().collect());
        selected.map(|found| [found.named, found.counted].concat().join(" ")).map_err(|error| error.to_string())
    }

    #[test]
    fn gpus_follows_dockers_syntax() {
        let parsed = |text: &str| text.parse::<DeviceRequest>().unwrap();
        assert_eq!(parsed("all").selection, DeviceSelection::All);
        assert_eq!(parsed("count=-1").selection, DeviceSelection::All);
        assert_eq!(parsed("2").selection, DeviceSelection::Count(2));
        assert_eq!(parsed("driver=nvidia").selection, DeviceSelection::Count(1));
        assert_eq!(parsed("\"device=0,1\"").selection, DeviceSelection::Ids(words("0 1")));
        let full = parsed("all,\"capabilities=compute,utility\",driver=nvidia");
        assert_eq!((full.driver.as_str(), full.capabilities), ("nvidia", words("compute utility gpu")));
        let bad =
            "some -2 1,2 1, device=0,1 \"device=0 \"all\"x size=1 capabilities=tpu options=a=b driver=cdi driver=/";
        for text in bad.split(' ').chain([""]) {
            assert!(text.parse::<DeviceRequest>().is_err(), "{text}");
        }
    }

    #[test]
    fn device_option_is_a_path_or_a_cdi_name() {
        let options = ["/dev/a=b", "nvidia.com/gpu=0:1"].map(|text| text.parse().unwrap());
        let (devices, requests) = DeviceOption::split(options);
        assert_eq!(devices[0].host, "/dev/a=b");
        assert_eq!(requests, [DeviceRequest::named(words("nvidia.com/gpu=0:1"))]);
        for bad in ["gpu=0", "a.com/gpu=", "a.com/b/c=0", "a.com/gpu=0,1", "a.com/gpu"] {
            assert!(bad.parse::<DeviceOption>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_driver_selects_the_kind() {
        assert_eq!(select("all", "").unwrap(), "nvidia.com/gpu=all");
        assert_eq!(select("all,driver=acme", "").unwrap(), "acme.com/gpu=x acme.com/gpu=y");
        assert_eq!(select("driver=acme.com/fpga", "").unwrap(), "acme.com/fpga=a");
        assert_eq!(select("device=GPU-ab", "").unwrap(), "nvidia.com/gpu=GPU-ab");
        assert_eq!(select("device=7", "").unwrap_err(), "no CDI file describes nvidia.com/gpu=7");
        assert_eq!(select("all,driver=amd", "").unwrap_err(), "no CDI file describes a GPU of amd");
    }

    #[test]
    fn counts_take_distinct_free_devices() {
        assert_eq!(select("1 1", "nvidia.com/gpu=0").unwrap(), "nvidia.com/gpu=1 nvidia.com/gpu=2");
        assert_eq!(select("device=0", "nvidia.com/gpu=0").unwrap(), "nvidia.com/gpu=0");
        assert!(select("4", "").unwrap_err().ends_with("the host has 3"), "aliases do not count");
    }
}
