//! The container's root file system and mounts. See "Root" and "Mounts" in the runtime-spec's
//! config.md.

use super::document::document;
use super::linux::LinuxIdMapping;

document! {
    /// The root file system.
    pub struct Root {
        /// The path, absolute or relative to the bundle.
        pub path: String,
        pub readonly: bool,
    }
}

document! {
    /// One mount.
    pub struct Mount {
        /// Mount point inside the container. A relative path is resolved against `/`.
        pub destination: String,
        /// The file system type, or `bind`.
        #[serde(rename = "type")]
        pub kind: Option<String>,
        /// A device, a path (relative to the bundle for bind mounts) or an arbitrary name.
        pub source: Option<String>,
        /// Mount options from fstab, plus those defined by runtime-spec.
        pub options: Vec<String>,
        /// User ids for an id-mapped mount.
        pub uid_mappings: Vec<LinuxIdMapping>,
        /// Group ids for an id-mapped mount.
        pub gid_mappings: Vec<LinuxIdMapping>,
    }
}
