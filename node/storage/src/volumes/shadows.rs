//! Keeps *shadows*: copies of a set of volumes on another node, which receive only the changes.
//!
//! A shadow is stored apart from the node's volumes, and no container can use it. Moves, copies
//! and standbys all fill a shadow, and then install it as volumes.

use super::{BETWEEN_BYTES, DropShadow, InstallShadow, Shadows, VolumeError, Volumes, link, take_local, with_thread};
use base::controller::{Controller, Next};
use host::error::HostError;
use host::traits::{ShadowId, ShadowJob, ShadowPass, ShadowSeen};
use serve::Stream;
use serve::limiter::Party;
use service::{Ms, NodeId};
use snapshot::shadow::Sent;
use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

/// Interval between two searches for abandoned shadows.
const SWEEP_EVERY: Duration = Duration::from_secs(3600);

impl Volumes {
    /// Brings the shadow of this node's `volumes` on the node `to` to one consistent moment, and
    /// returns that moment by this node's clock. Containers keep running, apart from a short
    /// freeze. The shadow becomes a standby, which stays until it is installed or dropped.
    ///
    /// After a failure, or if the future is dropped, the shadow keeps its previous moment.
    pub async fn update_shadow(
        &self,
        volumes: &BTreeSet<String>,
        to: &NodeId,
        party: &Party,
    ) -> Result<Ms, VolumeError> {
        let job = ShadowJob { id: self.shadow_id(volumes), pass: ShadowPass::Standby };
        Ok(self.send_shadow(job, to, party, None, |_, _| {}).await?.as_of_ms.unwrap_or_default())
    }

    /// Returns the shadows that `node` stores.
    pub async fn shadows(&self, node: &NodeId) -> Result<Vec<ShadowSeen>, VolumeError> {
        self.ask(node, Shadows {}).await
    }

    /// Turns the last complete moment of a shadow on `node` into volumes there, and removes the
    /// shadow. Other volumes of these names are renamed, unless they are in use. The call can be
    /// repeated.
    pub async fn install_shadow(&self, node: &NodeId, id: &ShadowId) -> Result<(), VolumeError> {
        self.ask(node, InstallShadow { id: id.clone() }).await
    }

    /// Ends the transfers that `source` has opened to this node. A transfer from a node that has
    /// failed would lock its shadow until it times out.
    pub fn cut_off(&self, source: &NodeId) {
        let _ = self.cuts.send(source.clone());
    }

    /// Runs a transfer that `peer` has opened, unless [`Self::cut_off`] ends it.
    pub(super) async fn until_cut_off(self, peer: p2p::NodeId, transfer: impl Future<Output = ()>) {
        let mut cuts = self.cuts.subscribe();
        let source = NodeId::new(peer);
        let cut = async { while cuts.recv().await.as_ref() != Ok(&source) {} };
        tokio::select! {
            () = transfer => {}
            () = cut => {}
        }
    }

    /// Removes a shadow from `node`. Succeeds if it does not exist.
    pub async fn drop_shadow(&self, node: &NodeId, id: &ShadowId) -> Result<(), VolumeError> {
        self.ask(node, DropShadow { id: id.clone(), keep_standby: false }).await
    }

    /// Returns the id that shadows of this node's `volumes` have.
    pub(crate) fn shadow_id(&self, volumes: &BTreeSet<String>) -> ShadowId {
        ShadowId::new(NodeId::new(self.mesh.id()), volumes.clone())
    }

    /// Runs one update of a shadow on the node `to`, which may be this node. Uses `link` if
    /// that is already open.
    pub(super) async fn send_shadow(
        &self,
        job: ShadowJob,
        to: &NodeId,
        party: &Party,
        link: Option<Box<dyn Stream>>,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<Sent, VolumeError> {
        let _turn = self.turns.lock((to.clone(), job.id.clone())).await;
        let engine = Arc::clone(&self.engine);
        let work = move |stream: UnixStream| engine.send_shadow(&job, stream, &progress);
        if *to == NodeId::new(self.mesh.id()) {
            let (near, far) = tokio::io::duplex(BETWEEN_BYTES);
            let taken = take_local(self, party, far);
            return Ok(tokio::join!(taken, with_thread(near, work)).1??);
        }
        let link = match link {
            Some(link) => link,
            None => self.link(to, party).await?,
        };
        Ok(with_thread(link, work).await??)
    }

    /// Opens a connection for a transfer to another node, where it takes a slot of `party`.
    pub(super) async fn link(&self, to: &NodeId, party: &Party) -> Result<Box<dyn Stream>, VolumeError> {
        let peer = self.peer(to).await?;
        let mut stream = link::open(&self.mesh, peer).await?;
        base::party::send(&mut stream, party).await.map_err(HostError::of)?;
        Ok(stream)
    }
}

/// Deletes dropped shadows, and those of unfinished moves and copies.
pub(super) async fn remove_abandoned(mut controller: Controller, volumes: Volumes) {
    controller.pass_within(SWEEP_EVERY);
    controller.on(volumes.dropped.subscribe());
    loop {
        controller.next().await;
        let engine = Arc::clone(&volumes.engine);
        // The files of a project may be the cause, so the pass does not fail.
        if let Err(error) = host::blocking(move || engine.sweep_shadows()).await {
            tracing::warn!("failed to remove abandoned shadows of volumes: {error}");
        }
        controller.done(Ok(Next::Within(SWEEP_EVERY)));
    }
}
