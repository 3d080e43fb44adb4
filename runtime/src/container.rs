//! Host-independent validation of a bundle's `config.json`.
//!
//! Turns a [`Spec`] into a [`Container`], or returns an error that names the invalid field.

use std::path::{Path, PathBuf};

use oci::ContainerId;
use oci::spec::Spec;

use crate::error::{Error, Result};
use crate::namespaces::{Kind, Namespaces, linux_of};

/// A container's configuration after it has passed the validation that needs no access to the host.
#[derive(Debug, Clone)]
pub struct Container {
    pub id: ContainerId,
    /// Absolute path of the bundle.
    pub bundle: PathBuf,
    /// Absolute path of the root file system.
    pub rootfs: PathBuf,
    /// The unmodified contents of `config.json`.
    pub spec: Spec,
    pub namespaces: Namespaces,
}

impl Container {
    /// Validates `spec`. `bundle` must be the absolute path of the bundle directory.
    pub fn accept(id: ContainerId, bundle: &Path, spec: Spec) -> Result<Self> {
        check_version(&spec.oci_version)?;
        let root = spec.root.as_ref().map(|root| root.path.as_str()).unwrap_or_default();
        if root.is_empty() {
            return Err(Error::refusal("root.path", "root must be specified"));
        }
        if root.contains('\0') {
            return Err(Error::refusal("root.path", "contains a NUL character"));
        }
        let linux = linux_of(&spec);
        let namespaces = Namespaces::accept(&spec)?;
        let own_uts = namespaces.has(Kind::Uts);
        for (field, name) in [("hostname", &spec.hostname), ("domainname", &spec.domainname)] {
            if name.as_ref().is_some_and(|name| !name.is_empty()) && !own_uts {
                return Err(Error::refusal(field, format!("unable to set {field} without a private UTS namespace")));
            }
        }
        let restricted = !linux.masked_paths.is_empty() || !linux.readonly_paths.is_empty();
        if restricted && !linux.namespaces.iter().any(|one| one.kind == "mount") {
            let reason = "unable to restrict sys entries without a private MNT namespace";
            return Err(Error::refusal("linux.maskedPaths", reason));
        }
        if !linux.net_devices.is_empty() && !namespaces.has(Kind::Network) {
            let reason = "unable to move network devices without a private NET namespace";
            return Err(Error::refusal("linux.netDevices", reason));
        }
        for (name, device) in &linux.net_devices {
            let inside = device.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(name);
            if !is_interface_name(name) || !is_interface_name(inside) {
                return Err(Error::refusal(
                    format!("linux.netDevices[{name:?}]"),
                    "is not a valid network interface name",
                ));
            }
        }
        let rootfs = bundle.join(root);
        Ok(Self { id, bundle: bundle.to_owned(), rootfs, spec, namespaces })
    }
}

/// Maximum length of an interface's name with its NUL (`IFNAMSIZ`).
const INTERFACE_NAME_MAX: usize = 16;

/// Returns `true` if the kernel accepts the text as the name of a network interface.
fn is_interface_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() < INTERFACE_NAME_MAX
        && name != "."
        && name != ".."
        && !name.bytes().any(|byte| byte == b'/' || byte == b':' || byte == 0 || byte.is_ascii_whitespace())
}

/// Checks that `ociVersion` is a semantic version with major version 1. A suffix such as `-dev` is
/// allowed.
fn check_version(version: &str) -> Result<()> {
    let numbers = version.split(['-', '+']).next().unwrap_or_default();
    let parts: Vec<&str> = numbers.split('.').collect();
    let well_formed = parts.len() == 3 && parts.iter().all(|part| part.parse::<u32>().is_ok());
    match (well_formed, parts[0]) {
        (true, "1") => Ok(()),
        (true, _) => Err(Error::refusal("ociVersion", format!("unsupported version {version:?}, 1.x is supported"))),
        (false, _) => Err(Error::refusal("ociVersion", format!("{version:?} is not a semantic version"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_interface_names_are_rejected() {
        assert!(is_interface_name("eth0") && is_interface_name("a.b-c"));
        for bad in ["", ".", "..", "a/b", "a b", "a:1", "sixteen-chars-xx"] {
            assert!(!is_interface_name(bad), "{bad}");
        }
    }

    #[test]
    fn any_version_1_is_accepted() {
        for good in ["1.0.0", "1.0.2-dev", "1.3.0", "1.99.0+x"] {
            assert!(check_version(good).is_ok(), "{good}");
        }
        for bad in ["", "1", "1.0", "2.0.0", "0.9.0", "one.0.0"] {
            assert!(check_version(bad).is_err(), "{bad}");
        }
    }
}
