//! The node process. Each host of a mesh runs one.
//!
//! The process connects the scheduler ([`scheduler::core::Core`]) to the other nodes ([`cluster`]),
//! to the host's containers ([`instances`]) and to the APIs ([`operation`]). A single task owns the
//! scheduler and receives messages over a bounded channel.
//!
//! Containers keep running if the node process crashes. The process resumes managing them when it
//! restarts.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

mod controllers;
mod leave;
mod process;

pub use base::request_slots;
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
mod tests {
    use base::request_slots::RequestSlots;
    use serve::limiter::{Limiter, Party};
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;

    #[tokio::test]
    async fn a_thread_keeps_the_slot_of_its_ended_request() {
        let limiter = Limiter::new(2, 0);
        let party = Party::named("project:test");
        let mut slots = RequestSlots::default();
        slots.add(&limiter, &party).await.unwrap();
        let (release, released) = std::sync::mpsc::channel::<()>();
        slots.hold(async move { drop(host::spawn_blocking(move || released.recv())) }).await;
        assert!(limiter.try_acquire(&party).is_none());
        assert!(limiter.try_acquire(&Party::named("project:prod")).is_some());
        drop(release);
        RequestSlots::default().add(&limiter, &party).await.unwrap();
    }

    #[tokio::test]
    async fn the_threads_of_an_unwanted_fetch_read_no_layer() {
        let unpack = || {
            let folder = tempfile::tempdir().unwrap();
            let store = image::Store::open(&folder.path().join("images")).unwrap().leased();
            let blob = store.put("application/vnd.oci.image.layer.v1.tar", &[0; 1024]).unwrap();
            let store = store.within_share("shop", Default::default(), Default::default());
            let form = image::store::layers::Form::Directory;
            let layer = store.ensure_layer(&blob, &blob.digest, form, &image::progress::Silent);
            layer.err().map(|error| text::error::chain(&error)).unwrap_or_default()
        };
        let slots = RequestSlots::default().until(&Arc::new(AtomicBool::new(true)));
        let refusal = slots.hold(async { host::spawn_blocking(unpack).await.unwrap() }).await;
        assert!(refusal.contains("no replica needs it"), "{refusal}");
    }
}

#[cfg(test)]
mod tests;
