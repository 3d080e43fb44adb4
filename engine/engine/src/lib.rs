//! A daemonless container engine for one host: run, ps, logs, exec, volumes, networks, restart
//! policies and health checks.
//!
//! The command line and the scheduler both use this crate. `shoal-runtime` starts each container, a
//! dedicated `shoal-monitor` supervises it, and all state is stored in plain files.

pub mod boot;
pub mod cdi;
pub mod container;
pub mod error;
pub mod event;
pub mod filter;
pub mod host;
pub mod log;
pub mod monitor;
pub mod observe;
pub mod roots;
pub mod volume;

pub use self::container::Container;
pub use self::container::copy::TargetKind;
pub use self::container::{ExecOptions, Filter};
pub use error::EngineError;
pub use host::container::*;
pub use roots::Roots;

/// The stack size of a thread that walks the files of a container, a volume or an image. Each
/// recursive walk limits its depth, but the deepest trees need more than the default of 2 MiB. Only
/// the part of a stack that is used takes memory.
pub const WALK_STACK_BYTES: usize = 16 << 20;
