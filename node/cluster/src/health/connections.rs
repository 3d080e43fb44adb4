//! Keeps projects within their shares of the conntrack table, and reports the table's problems.

use base::controller::{Controller, Next};
use host::error::brief;
use host::traits::{Census, Engine, TableHealth};
use scheduler::condition::report::Symptom;
use std::sync::Arc;

pub(super) async fn run(mut controller: Controller, engine: Arc<dyn Engine>) {
    let mut last = Census::default();
    controller.first_after(last.interval());
    loop {
        let turn = controller.next().await;
        let pass = async {
            let host = Arc::clone(&engine);
            let mut census = std::mem::take(&mut last);
            let (checked, census) = host::spawn_blocking(move || (host.check_connections(&mut census), census)).await?;
            last = census;
            turn.report(match checked {
                Ok(table) => symptoms(table),
                Err(error) => vec![Symptom::ConnectionLimits { error: brief(&error.to_string()) }],
            });
            Ok(if last.has_projects() { Next::Every(last.interval()) } else { Next::Poll(last.interval()) })
        };
        controller.done(pass.await);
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
