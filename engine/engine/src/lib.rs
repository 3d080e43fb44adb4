//! A daemonless container engine for one host: run, ps, logs, exec, volumes, networks, restart
//! policies and health checks.
//!
//! The command line and the scheduler both use this crate. `shoal-runtime` starts each container, a
//! dedicated `shoal-monitor` supervises it, and all state is stored in plain files.

pub mod boot;
#[cfg(feature = "client")]
pub mod cdi;
pub mod container;
pub mod error;
pub mod event;
#[cfg(feature = "client")]
pub mod filter;
pub mod host;
pub mod log;
pub mod monitor;
pub mod observe;
pub mod roots;
#[cfg(feature = "client")]
pub mod volume;

pub use self::container::Container;
#[cfg(feature = "client")]
pub use self::container::{ExecOptions, Filter};
pub use error::EngineError;
#[cfg(feature = "client")]
pub use host::container::*;
pub use roots::Roots;
