//! One installed package, and the limits of a package list.

use super::bytes::Corrupt;

/// Maximum number of packages in one database. Desktop systems have about 3,000.
pub const PACKAGES_MAX: usize = 20_000;
/// Maximum length of a field. It bounds the size of the SBOM.
const FIELD_CHARS_MAX: usize = 512;
/// The error for more than [`PACKAGES_MAX`] packages.
pub const TOO_MANY: Corrupt = Corrupt("it lists too many packages");

/// An installed package. A field that the database lacks is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Package {
    /// The type of the package URL: `deb`, `apk` or `rpm`.
    pub kind: &'static str,
    pub name: String,
    pub version: String,
    /// The epoch of an rpm. In dpkg it is part of the version.
    pub epoch: Option<u32>,
    pub architecture: String,
    /// The name of the source package.
    pub source: String,
    pub supplier: String,
    pub license: String,
}

/// Removes control characters from a field and limits its length.
pub(super) fn clean(value: &str) -> String {
    value.trim().chars().filter(|letter| !letter.is_control()).take(FIELD_CHARS_MAX).collect()
}
