//! Container configuration types and their parsers.
//!
//! Values from flags and compose files are parsed into a [`ContainerConfig`], which the engine
//! stores and applies. [`conversion`] turns it into an OCI runtime spec. This crate never reads
//! files, clocks or the environment.

mod address;
mod cdi;
mod config;
pub mod consul;
pub mod conversion;
mod device;
mod health;
mod host_port;
mod interface;
mod logging;
mod mount;
mod namespace;
mod network;
pub mod overlay;
pub mod port;
mod protocol;
mod restart;
mod security;
mod setting;
mod signal;
mod ulimit;

pub use address::{ExtraHost, HOST_GATEWAY, MacAddress};
pub use cdi::{
    DeviceCatalog, DeviceNames, DeviceOption, DeviceRequest, DeviceSelection, DeviceShortage, SelectedDevices,
    check_cdi_name,
};
pub use config::{Amount, ContainerConfig, Endpoint, FOREVER, Limits, Resources};
pub use device::{Device, DeviceRate};
pub use health::{HealthCheck, HealthStatus};
pub use host_port::HostPort;
pub use interface::{INTERFACE_NAME_OPTION, InterfaceSettings};
pub use logging::{GelfCompression, GelfOptions, GelfTransport, LOG_TAG, LogConfig, LogError, LogNames, facility};
pub use mount::{
    Mount, MountKind, SUBMOUNTS_WRITABLE, csv_fields, is_socket, parse_mount, parse_mount_template, parse_tmpfs,
    parse_volume,
};
pub use namespace::{NamespaceMode, NetworkRef, UserNamespace};
pub use network::{NetworkAttachment, USER_NETWORKS};
pub use port::{PortRange, PublishedRange};
pub use protocol::Protocol;
pub use restart::{RestartError, RestartPolicy};
pub use security::SecurityOption;
pub use setting::{Setting, SettingError};
pub use signal::Signal;
pub use ulimit::Ulimit;

/// The annotation that holds the backup policy of a container without a mesh, as JSON. It is not a
/// label, because containers inherit labels from their images.
pub const BACKUP_ANNOTATION: &str = "shoal.backup";
/// The key of the DNS names that a compose file declares, separated by commas. It is an annotation
/// of a project's containers, and a label of those services of a stack that share a network.
pub const DECLARED_NAMES: &str = "shoal.declared-names";

/// An error parsing a configuration value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?}: {reason}")]
pub struct ParseError {
    /// The invalid input.
    pub text: String,
    /// The expected form.
    pub reason: String,
}

impl ParseError {
    pub(crate) fn new(text: &str, reason: impl Into<String>) -> Self {
        Self { text: text.to_owned(), reason: reason.into() }
    }
}
