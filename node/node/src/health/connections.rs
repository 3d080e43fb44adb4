//! Keeps projects within their shares of the conntrack table, and reports the table's problems.

use crate::error::brief;
use crate::host::traits::{Census, Engine, TableHealth};
use base::controller::{Controller, Failure, Next, RunsOn, Stage, Turn, Wakes};
use scheduler::condition::report::Symptom;
use std::sync::Arc;

pub(super) struct Conntrack {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) census: Census,
}

impl Controller for Conntrack {
    const NAME: &'static str = "conntrack table";
    const RUNS_ON: RunsOn = RunsOn::EveryNode;
    const NEEDS: Stage = Stage::Starting;

    fn wakes(&mut self) -> Wakes {
        Wakes::default().first_after(self.census.interval())
    }

    async fn reconcile(&mut self, turn: &Turn) -> Result<Next, Failure> {
        let host = Arc::clone(&self.engine);
        let mut census = std::mem::take(&mut self.census);
        let (checked, census) = crate::spawn_blocking(move || (host.check_connections(&mut census), census)).await?;
        self.census = census;
        turn.report(match checked {
            Ok(table) => symptoms(table),
            Err(error) => vec![Symptom::ConnectionLimits { error: brief(&error.to_string()) }],
        });
        Ok(Next::After(self.census.interval()))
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
