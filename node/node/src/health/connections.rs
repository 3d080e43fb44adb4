//! Keeps projects within their shares of the conntrack table, and reports the table's problems.

use crate::error::brief;
use crate::host::traits::{Census, Engine, TableHealth};
use scheduler::condition::report::Symptom;
use std::sync::Arc;
use tokio::sync::watch;

/// Checks the table until the node stops, and stores the symptoms in `health`.
pub(super) async fn follow(engine: Arc<dyn Engine>, health: watch::Sender<Vec<Symptom>>) {
    let mut census = Census::default();
    loop {
        tokio::time::sleep(census.interval()).await;
        let host = Arc::clone(&engine);
        let check = move || {
            let found = match host.check_connections(&mut census) {
                Ok(table) => symptoms(table),
                Err(error) => vec![Symptom::ConnectionLimits { error: brief(&error.to_string()) }],
            };
            (census, found)
        };
        let Ok((checked, found)) = crate::spawn_blocking(check).await else { return };
        census = checked;
        health.send_replace(found);
    }
}

fn symptoms(TableHealth { nearly_full, at_share, missing }: TableHealth) -> Vec<Symptom> {
    let mut found = Vec::from_iter(nearly_full.map(|size| Symptom::ConntrackFull { size }));
    found.extend(at_share.into_iter().map(|(project_id, size)| Symptom::ConnectionShare { project_id, size }));
    if !missing.is_empty() {
        found.push(Symptom::ConnectionLimits { error: format!("its kernel lacks {}", missing.join(", ")) });
    }
    found
}
