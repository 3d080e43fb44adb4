//! Tests of departures on a node that runs inside the test.

use crate::{BackupStores, Context, operations};
use client::request;
use futures::future::BoxFuture;
use host::error::Cause;
use service::NodeId;
use std::sync::Arc;
use testnode::Bench;

/// Backups outside the mesh, whose recovery key nobody has saved.
#[derive(Debug)]
struct UnsavedKey;

impl BackupStores for UnsavedKey {
    fn may_exist(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    fn has_store<'a>(&'a self, _: &'a NodeId) -> BoxFuture<'a, Result<bool, Cause>> {
        Box::pin(async { Ok(false) })
    }

    fn has_other_store(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    fn has_unseen_key(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    fn hand_over(&self) -> BoxFuture<'_, Result<bool, Cause>> {
        Box::pin(async { Ok(true) })
    }
}

#[tokio::test]
async fn the_last_member_cannot_leave_with_an_unsaved_recovery_key() {
    let mut bench = Bench::start().await;
    let context = Arc::new(Context {
        shared: Arc::clone(&bench.shared),
        images: Arc::clone(&bench.images),
        storage: Arc::clone(&bench.storage),
        traffic: Arc::clone(&bench.traffic),
        backups: Arc::new(UnsavedKey),
        tls_endpoint: None,
        consul_url: None,
        state: operations::State::default(),
    });
    operations::serve(&mut bench.operations, &context);
    let problem = bench.call(request::Leave { dry_run: false, confirm: true }).await.unwrap_err();
    assert!(problem.detail.contains("shoal backup key"), "{problem}");
}
