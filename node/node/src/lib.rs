//! The node process. Each host of a mesh runs one.
//!
//! This crate starts and stops the features, which are the other crates in `node/`. A single task
//! owns the scheduler and receives messages over a bounded channel.
//!
//! Containers keep running if the node process crashes. The process resumes managing them when it
//! restarts.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

mod features;
mod leave;
mod process;

pub use features::{Features, host_operations};
pub use leave::{ForgetError, forget_mesh};
pub use process::Process;
use thiserror::Error;

/// An error that prevents a node from starting or forces it to exit.
#[derive(Debug, Error)]
pub enum NodeError {
    /// The mesh could not be started or joined.
    #[error("failed to start the node: {0}")]
    Mesh(#[from] p2p::mesh::Error),

    /// The host may still have credentials of an earlier mesh, which a new one would make valid.
    #[error(
        "failed to end the passwords and tokens of an earlier mesh, so this host has entered no mesh: {0}; \
         correct that, and repeat the command"
    )]
    Accounts(identity::StoreError),
    /// The keys for secrets could not be loaded.
    #[error(transparent)]
    Secrets(#[from] secrets::SecretError),
    /// The host's metrics and logs could not be opened.
    #[error("failed to open the metrics and logs of this host: {0}")]
    Observe(#[from] engine::EngineError),
    /// A live node of the mesh already has this name.
    #[error(
        "a living node of the mesh is called {name} already; choose another: shoal mesh up --name NAME --join TOKEN"
    )]
    NameTaken { name: String },
    /// A background task exited, although it should run for the lifetime of the node.
    #[error("fatal: {0}")]
    Task(p2p::supervisor::Exit),
}

#[cfg(test)]
mod tests;
