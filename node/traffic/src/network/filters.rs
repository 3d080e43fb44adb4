//! Restores the packet filters as soon as the kernel reports a change by another program.

use base::controller::Activity;
use futures::future::OptionFuture;
use host::blocking;
use host::traits::Engine;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep, timeout_at};

/// The shortest time between two repairs. It bounds the cost of a program that keeps deleting.
const PAUSE: Duration = Duration::from_millis(100);

/// Keeps the filters until a poll with this `period` is due. Returns the error of the last repair.
pub(super) async fn keep_until_poll(engine: &Arc<dyn Engine>, activity: &Activity, period: Duration) -> Option<String> {
    let mut due = std::pin::pin!(async {
        // A slow poll that ends just before a tick leaves that one out.
        sleep(period / 4).await;
        // Containers need the resolver and iptables' legacy rules, whose loss wakes nothing.
        if engine.has_containers() { activity.tick(period).await } else { activity.poll_due(period).await }
    });
    loop {
        let host = Arc::clone(engine);
        let changes = host::spawn_blocking(move || host.filter_changes()).await.ok().flatten();
        let changes = changes.and_then(|fd| base::streams::watched(fd).ok());
        let is_due = tokio::select! {
            biased;
            () = &mut due => true,
            Some(_) = OptionFuture::from(changes.as_ref().map(AsyncFd::readable)) => false,
        };
        let host = Arc::clone(engine);
        let own = activity.clone();
        let keep = move || {
            let kept = host.keep_filters();
            if host.take_network_news() {
                own.note();
            }
            kept
        };
        let error = blocking(keep).await.err();
        if is_due {
            return error.map(|error| format!("packet filters are missing: {error}"));
        }
        sleep(PAUSE).await;
    }
}

/// Repairs the rest of the host's network. That can take long, so the filters are kept meanwhile.
pub(super) async fn keep_network(engine: &Arc<dyn Engine>) -> Vec<network::Advice> {
    let host = Arc::clone(engine);
    let mut repair = host::spawn_blocking(move || host.keep_network());
    loop {
        if let Ok(conflicts) = timeout_at(Instant::now() + PAUSE, &mut repair).await {
            return conflicts.unwrap_or_default();
        }
        let host = Arc::clone(engine);
        // The next poll reports a failure.
        let _ = blocking(move || host.keep_filters()).await;
    }
}
