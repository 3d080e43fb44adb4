//! `shoal service promote`, and the flags that make updates await it.

use super::list::warn;
use super::wait::{Wait, wait_for_updates};
use crate::error::Error;
use clap::{Args, ValueEnum};
use client::convergence::{Progress, Verdict};
use client::{Client, request};
use service::{RolloutPolicy, RolloutStrategy};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use text::quantity::parse_duration_ms;

/// The pause between two looks at the services of a release. It lets the release take a next step.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Promote a service's canary or blue-green update, which replaces the old replicas
#[derive(Debug, Args)]
pub(crate) struct Promote {
    /// Service name or ID
    service: String,
    #[command(flatten)]
    wait: Wait,
    /// Check that the update can be promoted, without promoting it
    #[arg(long)]
    dry_run: bool,
}

/// The flags that choose the strategy of updates.
#[derive(Debug, Default, Args)]
pub(super) struct StrategyFlags {
    /// Strategy of updates. Canary and blue-green keep the old replicas until `shoal service
    /// promote` [default: rolling]
    #[arg(long, value_enum, value_name = "STRATEGY")]
    rollout_strategy: Option<Strategy>,
    /// Number of canaries that run beside the old replicas [default: 1]
    #[arg(long, value_name = "N")]
    rollout_canary: Option<u32>,
    /// Promote a canary or blue-green update after its new replicas have been ready for this long
    /// (0s for never) [default: 0s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    rollout_auto_promote: Option<u64>,
    /// Fraction of 5xx answers on HTTP routes above which canaries are rolled back (1 for no limit)
    /// [default: 0.05]
    #[arg(long, value_name = "RATIO")]
    rollout_max_error_ratio: Option<f32>,
    /// Number of requests that canaries must get before they are rolled back for their 5xx answers
    /// or promoted automatically [default: 50]
    #[arg(long, value_name = "N")]
    rollout_min_requests: Option<u32>,
}

/// Values of `--rollout-strategy`.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Strategy {
    /// Replace the replicas in batches
    Rolling,
    /// Run a few new replicas with traffic until the promotion
    Canary,
    /// Run all new replicas without traffic until the promotion
    BlueGreen,
}

/// Notices that the release of a stack cannot continue without a promotion.
#[derive(Debug, Default)]
pub(crate) struct Promotions {
    services: BTreeMap<String, Progress>,
    looked_at: Option<Instant>,
    was_held_up: bool,
}

/// Runs `shoal service promote`.
pub(crate) fn run(client: &Client, promote: &Promote) -> Result<(), Error> {
    let Promote { service, wait, dry_run } = promote;
    let mut baseline = wait.baseline(client)?;
    let view = client.call(&request::ServicePromote { name: service.clone(), dry_run: *dry_run })?;
    warn(&view);
    baseline.add(&view);
    let name = view.service.spec.name;
    println!("{name}");
    if *dry_run { Ok(()) } else { wait_for_updates(client, &[name], &baseline, wait) }
}

impl Promotions {
    /// Returns true if, twice in a row, one of `services` awaited a promotion that is not due soon
    /// and all others were at rest. Fails if an automatic promotion stays blocked.
    pub(crate) fn hold_up<T>(&mut self, client: &Client, services: &BTreeMap<String, T>) -> Result<bool, Error> {
        let now = Instant::now();
        if now - *self.looked_at.get_or_insert(now) < LOOK_EVERY {
            return Ok(false);
        }
        self.looked_at = Some(now);
        let mut is_awaiting = false;
        let mut is_busy = false;
        for view in client.call(&request::ServiceList)? {
            let name = &view.service.spec.name;
            if !services.contains_key(name) {
                continue;
            }
            if !view.awaits_promotion() {
                self.services.remove(name);
                is_busy |= !view.converged() || view.rollout.is_some_and(|rollout| rollout.state.is_running());
                continue;
            }
            let progress = self.services.entry(name.clone()).or_insert_with(|| Progress::new(name));
            match progress.update(&view, now).1.map_err(|stuck| Error::new(stuck.to_string()).hint(stuck.hint))? {
                Verdict::Done => is_awaiting = true,
                Verdict::Wait => is_busy = true,
            }
        }
        let is_held_up = is_awaiting && !is_busy;
        Ok(std::mem::replace(&mut self.was_held_up, is_held_up) && is_held_up)
    }
}

impl StrategyFlags {
    /// Applies the flags that were set. A new strategy drops the settings that it has no use for.
    pub(super) fn apply(&self, policy: &mut RolloutPolicy) {
        let Self {
            rollout_strategy,
            rollout_canary,
            rollout_auto_promote,
            rollout_max_error_ratio,
            rollout_min_requests,
        } = *self;
        match rollout_strategy {
            Some(Strategy::Rolling) => *policy = RolloutPolicy::default(),
            Some(Strategy::BlueGreen) => {
                let auto_promote_ms = policy.auto_promote_ms;
                let strategy = RolloutStrategy::BlueGreen;
                *policy = RolloutPolicy { strategy, auto_promote_ms, ..RolloutPolicy::default() };
            }
            Some(Strategy::Canary) => policy.strategy = RolloutStrategy::Canary,
            None if rollout_canary.is_some() && policy.is_rolling() => policy.strategy = RolloutStrategy::Canary,
            None => {}
        }
        policy.canary = rollout_canary.or(policy.canary);
        policy.auto_promote_ms = rollout_auto_promote.or(policy.auto_promote_ms).filter(|delay_ms| *delay_ms != 0);
        policy.max_error_ratio = rollout_max_error_ratio.or(policy.max_error_ratio);
        policy.min_requests = rollout_min_requests.or(policy.min_requests);
    }
}
