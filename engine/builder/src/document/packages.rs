//! Reads the package databases of an image: dpkg, apk and rpm. All of them are untrusted.

mod berkeley;
mod bytes;
mod package;
mod rpm;
mod sqlite;

pub use bytes::Corrupt;
pub use package::{PACKAGES_MAX, Package, TOO_MANY};
pub use rpm::{from_berkeley, from_ndb, from_sqlite};

use package::clean;

/// The `ID` and `VERSION_ID` of `os-release`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Distribution {
    pub id: String,
    pub version: String,
}

impl Distribution {
    /// Parses the content of `os-release`.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let value = |key| field(text, key).trim_matches(['"', '\'']).to_owned();
        Self { id: value("ID="), version: value("VERSION_ID=") }
    }
}

/// Reads dpkg's `status`, or a file of `status.d`, whose entries have no `Status` field.
pub fn from_dpkg(text: &str) -> Result<Vec<Package>, Corrupt> {
    let is_installed = |entry: &&str| {
        let status = field(entry, "Status:");
        !status.ends_with("not-installed") && !status.ends_with("config-files")
    };
    bounded(text.split("\n\n").filter(is_installed).map(|entry| Package {
        kind: "deb",
        name: field(entry, "Package:"),
        version: field(entry, "Version:"),
        epoch: None,
        architecture: field(entry, "Architecture:"),
        source: field(entry, "Source:").split(' ').next().unwrap_or_default().to_owned(),
        supplier: field(entry, "Maintainer:"),
        license: String::new(),
    }))
}

/// Reads apk's `installed`.
pub fn from_apk(text: &str) -> Result<Vec<Package>, Corrupt> {
    bounded(text.split("\n\n").map(|entry| Package {
        kind: "apk",
        name: field(entry, "P:"),
        version: field(entry, "V:"),
        epoch: None,
        architecture: field(entry, "A:"),
        source: field(entry, "o:"),
        supplier: field(entry, "m:"),
        license: field(entry, "L:"),
    }))
}

/// Collects the packages that have a name.
fn bounded(packages: impl Iterator<Item = Package>) -> Result<Vec<Package>, Corrupt> {
    let all: Vec<_> = packages.filter(|package| !package.name.is_empty()).take(PACKAGES_MAX + 1).collect();
    if all.len() > PACKAGES_MAX { Err(TOO_MANY) } else { Ok(all) }
}

/// Returns the rest of the first line that starts with `prefix`.
fn field(entry: &str, prefix: &str) -> String {
    clean(entry.lines().find_map(|line| line.strip_prefix(prefix)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dpkg_lists_installed_packages_only() {
        let text = "Package: a\nStatus: install ok installed\nDescription: x\n Version: 9\nVersion: 1:2\n\
                    Source: s (3)\n\nPackage: b\nStatus: deinstall ok config-files\n\nPackage: c\nVersion: 4\n";
        let found = from_dpkg(text).unwrap();
        let found: Vec<_> = found.iter().map(|one| [&one.name, &one.version, &one.source]).collect();
        assert_eq!(found, [["a", "1:2", "s"], ["c", "4", ""]]);
    }

    #[test]
    fn an_endless_list_is_refused() {
        assert!(from_apk(&"P:a\n\n".repeat(PACKAGES_MAX + 1)).is_err());
    }
}
