//! The tasks that turn promoted standby copies into volumes, which takes time for each file.

use host::error::HostError;
use host::traits::ShadowId;
use std::collections::BTreeMap;
use std::time::Duration;
use storage::volumes::VolumeError;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The time for which all other copies wait for a new installation.
const INSTALL_WAIT: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Installations(BTreeMap<ShadowId, JoinHandle<Result<(), VolumeError>>>);

impl Installations {
    pub(super) fn contains(&self, id: &ShadowId) -> bool {
        self.0.contains_key(id)
    }

    /// Forgets the results that no promotion awaits.
    pub(super) fn prune(&mut self, is_awaited: impl Fn(&ShadowId) -> bool) {
        self.0.retain(|id, task| !task.is_finished() || is_awaited(id));
    }

    /// Starts `install` unless the shadow has an installation. Takes the result at its end.
    pub(super) async fn outcome(
        &mut self,
        id: &ShadowId,
        install: impl Future<Output = Result<(), VolumeError>> + Send + 'static,
    ) -> Option<Result<(), VolumeError>> {
        let wait = if self.contains(id) { Duration::ZERO } else { INSTALL_WAIT };
        let task = self.0.entry(id.clone()).or_insert_with(|| tokio::spawn(install));
        let ended = timeout(wait, task).await.ok()?;
        self.0.remove(id);
        Some(ended.unwrap_or_else(|error| Err(HostError::from(error).into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn a_long_installation_runs_once_and_holds_up_no_other() {
        let [large, small] = ["large", "small"].map(|name| ShadowId::new("a".into(), [name.to_owned()].into()));
        let mut all = Installations::default();
        assert!(all.outcome(&large, pending()).await.is_none());
        assert!(all.outcome(&large, ready(Ok(()))).await.is_none());
        assert!(all.outcome(&small, ready(Ok(()))).await.unwrap().is_ok());
        assert_eq!(all.0.len(), 1);
    }
}
