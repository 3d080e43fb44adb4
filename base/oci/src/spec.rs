//! The runtime specification 1.3: `config.json` and the state document, as plain data.
//!
//! [`Spec`] has every field of the Linux platform, under the specification's names in snake case.
//! Enumerations such as capabilities, namespaces and seccomp actions are strings, because the
//! runtime decides per field how to treat unknown values. Unknown properties are ignored, as
//! "Extensibility" in runtime-spec config.md requires. Only types are validated here.

mod document;
mod hooks;
mod linux;
mod mount;
mod place;
mod process;
mod repeated;
mod resources;
mod seccomp;
mod state;
mod sysctls;

use std::collections::BTreeMap;

pub use hooks::{Hook, Hooks};
pub use linux::{
    Linux, LinuxDevice, LinuxIdMapping, LinuxIntelRdt, LinuxMemoryPolicy, LinuxNamespace, LinuxNetDevice,
    LinuxPersonality, LinuxTimeOffset,
};
pub use mount::{Mount, Root};
pub use process::{ConsoleSize, ExecCpuAffinity, IoPriority, LinuxCapabilities, PosixRlimit, Process, Scheduler, User};
pub use resources::{
    LinuxBlockIo, LinuxCpu, LinuxDeviceCgroup, LinuxHugepageLimit, LinuxInterfacePriority, LinuxMemory, LinuxNetwork,
    LinuxPids, LinuxRdma, LinuxResources, LinuxThrottleDevice, LinuxWeightDevice,
};
pub use seccomp::{LinuxSeccomp, LinuxSeccompArg, LinuxSyscall};
pub use state::{ContainerProcessState, State, Status};
pub use sysctls::Sysctls;

use document::document;

/// The version of the specification these types describe.
pub const OCI_VERSION: &str = "1.3.0";

document! {
    /// The contents of a bundle's `config.json`, as defined in the runtime-spec's config.md.
    pub struct Spec {
        /// The version of the specification the bundle was written for (SemVer 2.0).
        pub oci_version: String,
        /// The container's process; required by `start`.
        pub process: Option<Process>,
        /// The container's root file system.
        pub root: Option<Root>,
        /// The host name inside the container.
        pub hostname: Option<String>,
        /// The NIS domain name inside the container.
        pub domainname: Option<String>,
        /// Additional mounts, applied in order.
        pub mounts: Vec<Mount>,
        /// Programs to run at points of the life cycle.
        pub hooks: Option<Hooks>,
        /// Arbitrary metadata.
        pub annotations: BTreeMap<String, String>,
        /// Linux-specific settings.
        pub linux: Option<Linux>,
    }
}

/// An error parsing a `config.json` or `process.json`.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {cause}")]
pub struct ParseError {
    /// Path of the invalid field, such as `linux.resources.memory.limit` or `mounts[2].options`.
    pub place: String,
    /// The underlying error, with line and column.
    pub cause: serde_json::Error,
}

/// Parses a runtime-spec JSON document. On failure, the error includes the path of the invalid
/// field.
pub fn parse<T: serde::de::DeserializeOwned>(text: &[u8]) -> Result<T, ParseError> {
    serde_json::from_slice(text).or_else(|cause| parse_merged(text, cause))
}

/// Parses a document again if a repeated key was the `cause` of the first failure.
#[cold]
fn parse_merged<T: serde::de::DeserializeOwned>(text: &[u8], cause: serde_json::Error) -> Result<T, ParseError> {
    let locate = |text: &[u8], cause: serde_json::Error| ParseError {
        place: place::of(text, cause.line(), cause.column()),
        cause,
    };
    if !cause.to_string().starts_with("duplicate field") {
        return Err(locate(text, cause));
    }
    let merged = repeated::merge(text).map_err(|cause| locate(text, cause))?;
    serde_json::from_slice(&merged).map_err(|cause| locate(&merged, cause))
}

impl Spec {
    /// Reads a `config.json`.
    pub fn parse(text: &[u8]) -> Result<Self, ParseError> {
        parse(text)
    }
}

#[cfg(test)]
mod tests;
