//! The test that every controller of a node gets.

use super::driver::PASS_WITHIN_MAX;
use super::{Controllers, Next, Ranking, Stage};
use kernel::sync::locked;
use scheduler::condition::report::Symptom;
use service::NodeId;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const FAILS_FOR: Duration = Duration::from_secs(60);

/// Drives passes that fail, and one that hangs, with the settings of each controller in `real`.
/// The clock must be paused.
///
/// # Panics
/// If a lasting failure or a hang is no symptom, or a symptom outlasts a successful pass.
pub async fn fail_and_hang(real: &Controllers) {
    let entries = locked(&real.entries).clone();
    for entry in entries {
        let list = Controllers::default();
        let me = NodeId::from("me");
        list.set_ranking(Ranking { candidates: [(me.clone(), String::new())].into(), me });
        list.set_stage(Stage::Current);
        let name = locked(&entry).name;
        let mut controller = list.add(name);
        {
            let entry = locked(&entry);
            controller.runs_on(entry.runs_on).needs(entry.needs);
            controller.pass_within(entry.pass_within).retry_max(entry.retry_max);
        }
        let shows = |is_overdue| list.symptoms() == [Symptom::Controller { name: name.to_owned(), is_overdue }];

        let start = Instant::now();
        while start.elapsed() < FAILS_FOR {
            controller.next().await;
            controller.done(Err("refused".into()));
        }
        assert!(shows(false), "{name} fails unnoticed");
        controller.next().await;
        sleep(PASS_WITHIN_MAX + Duration::from_secs(1)).await;
        assert!(shows(true), "{name} hangs unnoticed");
        controller.done(Ok(Next::OnWake));
        assert!(list.symptoms().is_empty(), "{name} does not recover");
    }
}
