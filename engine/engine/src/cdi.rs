//! The Container Device Interface (CDI): files in which vendors describe what a container needs to
//! use a device. `host/cdi.rs` reads the files into a [`Registry`].

mod edits;
mod file;

pub use edits::{Edits, HostNode};
pub(crate) use file::CdiFile;

use container::{DeviceCatalog, DeviceNames, DeviceRequest, DeviceShortage, SelectedDevices};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Maximum number of CDI device names on one host. It is limited because a node sends all the names
/// to its peers.
const NAMES_MAX: usize = 1_024;

/// An error from adding CDI devices to a container.
#[derive(Debug, thiserror::Error)]
pub enum CdiError {
    /// The CDI files of this host cannot meet a request.
    #[error("failed to add devices to the container: {shortage}{}", skipped.iter().map(|why| format!("; {why}")).collect::<String>())]
    Shortage {
        shortage: DeviceShortage,
        /// The reasons why CDI files or devices were skipped. They may explain why the requested
        /// device is missing.
        skipped: Vec<String>,
    },
    /// A CDI file names a device node that the host does not have.
    #[error("failed to add the CDI device node {path}: {source}")]
    Node { path: String, source: std::io::Error },
}

impl CdiError {
    /// Returns advice for the user.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Shortage { shortage: DeviceShortage::NoGpu { driver }, .. } if driver.starts_with("amd") => {
                "write a CDI file with `amd-ctk cdi generate --output=/etc/cdi/amd.json`"
            }
            Self::Shortage { shortage: DeviceShortage::NoGpu { .. }, .. } => {
                "for NVIDIA GPUs, write one with `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml`"
            }
            Self::Shortage { .. } => "CDI files are read from /etc/cdi and /var/run/cdi, or from $SHOAL_CDI_DIRS",
            Self::Node { .. } => "load the device's driver, or generate its CDI file again",
        }
    }
}

/// The CDI devices of a host.
#[derive(Debug, Default)]
pub struct Registry {
    files: Vec<CdiFile>,
    /// For each full device name, the indexes of its file and of the device in that file.
    devices: BTreeMap<String, (usize, usize)>,
    skipped: Vec<String>,
}

impl Registry {
    /// Adds the files of one folder. Their devices replace those of folders that were added
    /// earlier. A device that two files of the folder describe is unusable.
    pub(crate) fn add_folder(&mut self, files: Vec<(PathBuf, Result<CdiFile, String>)>) {
        let mut origins: BTreeMap<String, PathBuf> = BTreeMap::new();
        for (path, file) in files {
            let file = match file {
                Ok(file) if self.devices.len() + file.devices.len() <= NAMES_MAX => file,
                other => {
                    let why = other.err().unwrap_or_else(|| format!("the host has more than {NAMES_MAX} CDI devices"));
                    self.skipped.push(format!("{} was skipped: {why}", path.display()));
                    continue;
                }
            };
            for (index, device) in file.devices.iter().enumerate() {
                let name = format!("{}={}", file.kind, device.name);
                if let Some(other) = origins.insert(name.clone(), path.clone()) {
                    self.devices.remove(&name);
                    self.skipped.push(format!("{name} is in both {} and {}", other.display(), path.display()));
                } else {
                    self.devices.insert(name, (self.files.len(), index));
                }
            }
            self.files.push(file);
        }
    }

    /// Returns the names of the usable devices.
    ///
    /// Vendors list one GPU under several names, such as its index and its UUID. A name is an alias
    /// if it is `all`, or if an earlier name has the same device nodes.
    #[must_use]
    pub fn catalog(&self) -> DeviceCatalog {
        let mut devices: Vec<_> = self
            .devices
            .values()
            .map(|(file, index)| (&self.files[*file].kind, &self.files[*file].devices[*index]))
            .collect();
        devices.sort_by_key(|(_, device)| (device.name == "all", device.name.len(), &device.name));
        let mut kinds: BTreeMap<String, DeviceNames> = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for (kind, device) in devices {
            let names = kinds.entry(kind.clone()).or_default();
            let nodes = device.container_edits.host_paths();
            let is_repeated = !nodes.is_empty() && !seen.insert((kind, nodes));
            let is_alias = is_repeated || (device.name == "all" && !names.distinct.is_empty());
            if is_alias { &mut names.aliases } else { &mut names.distinct }.push(device.name.clone());
        }
        DeviceCatalog(kinds)
    }

    /// Returns the container edits for `requests`, in the order in which to apply them. A CDI file
    /// can have edits that all its devices share. These appear once, before the edits of the first
    /// device requested from that file.
    pub fn edits(&self, requests: &[DeviceRequest]) -> Result<Vec<&Edits>, CdiError> {
        let SelectedDevices { named, counted } = self
            .catalog()
            .select(requests, &BTreeSet::new())
            .map_err(|shortage| CdiError::Shortage { shortage, skipped: self.skipped.clone() })?;
        let mut edits = Vec::new();
        let mut files = BTreeSet::new();
        let mut devices = BTreeSet::new();
        for &(file, index) in named.iter().chain(&counted).filter_map(|name| self.devices.get(name)) {
            if files.insert(file) {
                edits.push(&self.files[file].container_edits);
            }
            if devices.insert((file, index)) {
                edits.push(&self.files[file].devices[index].container_edits);
            }
        }
        Ok(edits)
    }
}

#[cfg(test)]
mod tests;
