//! Restores the packet filters as soon as the kernel reports a change by another program.

use host::blocking;
use host::traits::Engine;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The shortest time between two repairs. It bounds the cost of a program that keeps deleting.
const PAUSE: Duration = Duration::from_millis(100);

/// Keeps the filters for the time `span`. Returns the error of the last repair.
pub(super) async fn keep_for(engine: &Arc<dyn Engine>, span: Duration) -> Option<String> {
    let end = Instant::now() + span;
    loop {
        let host = Arc::clone(engine);
        let changes = host::spawn_blocking(move || host.filter_changes()).await.ok().flatten();
        match changes.and_then(|fd| base::streams::watched(fd).ok()) {
            Some(changes) => {
                let _ = timeout_at(end, changes.readable()).await;
            }
            None => sleep_until(end).await,
        }
        let host = Arc::clone(engine);
        let error = blocking(move || host.keep_filters()).await.err().map(|error| error.to_string());
        if Instant::now() >= end {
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
