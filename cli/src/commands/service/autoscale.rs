//! The flags for autoscaling of `service create` and `service update`, and its line in `explain`.

use super::container_flags::set;
use clap::Args;
use client::view::ServiceView;
use service::{Autoscale, ServiceSpec, parse_percent};
use text::quantity::parse_duration_ms;

/// Any of these flags turns autoscaling on. Unset flags leave the spec unchanged.
#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct AutoscaleFlags {
    /// Fewest replicas of an autoscaled service. With 0 it sleeps until a route gets a request
    /// [default: 1]
    #[arg(long, value_name = "N")]
    autoscale_min: Option<u32>,
    /// Scale the service with its load, up to this many replicas
    #[arg(long, value_name = "N")]
    autoscale_max: Option<u32>,
    /// Target for a replica's CPU use, as a share of its reservation, or else of its limit, or else
    /// of one CPU (0 for none)
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    autoscale_cpu: Option<u32>,
    /// Target for a replica's memory use, as a share of its reservation, or else of its limit (0
    /// for none)
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    autoscale_memory: Option<u32>,
    /// Target for the requests a second that routes send to one replica (0 for none)
    #[arg(long, value_name = "N")]
    autoscale_rps: Option<u32>,
    /// PromQL expression whose single value is the load of all replicas together, such as
    /// 'sum(queue_length)' ('' for none)
    #[arg(long, value_name = "EXPR")]
    autoscale_query: Option<String>,
    /// Share of the value of --autoscale-query that one replica should have [default: 1]
    #[arg(long, value_name = "N")]
    autoscale_query_target: Option<f64>,
    /// Interval at which autoscaling measures the load [default: 15s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    autoscale_every: Option<u64>,
    /// Time after a scaling step before replicas are added [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    autoscale_up_cooldown: Option<u64>,
    /// Time for which a lower load must last before replicas are removed [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    autoscale_down_cooldown: Option<u64>,
    /// Largest share of the replicas that one scaling step removes [default: 25%]
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    autoscale_down_step: Option<u32>,
    /// Time without a request after which a service with --autoscale-min 0 sleeps [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    autoscale_idle: Option<u64>,
}

impl AutoscaleFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        if *self == Self::default() {
            return;
        }
        let Autoscale {
            min,
            max,
            cpu_percent,
            memory_percent,
            rps,
            query,
            query_target,
            every_ms,
            up_cooldown_ms,
            down_cooldown_ms,
            down_step_percent,
            idle_ms,
        } = spec.autoscale.get_or_insert_default();
        let target = |flag: Option<u32>| flag.map(|target| (target > 0).then_some(target));
        set(min, self.autoscale_min);
        set(max, self.autoscale_max);
        set(cpu_percent, target(self.autoscale_cpu));
        set(memory_percent, target(self.autoscale_memory));
        set(rps, target(self.autoscale_rps));
        if let Some(text) = &self.autoscale_query {
            *query = Some(text.clone()).filter(|text| !text.is_empty());
            *query_target = query_target.filter(|_| query.is_some());
        }
        set(query_target, self.autoscale_query_target.map(Some));
        set(every_ms, self.autoscale_every);
        set(up_cooldown_ms, self.autoscale_up_cooldown);
        set(down_cooldown_ms, self.autoscale_down_cooldown);
        set(down_step_percent, self.autoscale_down_step);
        set(idle_ms, self.autoscale_idle);
    }
}

/// Describes the count of an autoscaled service and its cause.
pub(super) fn describe(view: &ServiceView) -> Option<String> {
    let Autoscale { min, max, .. } = view.service.spec.autoscale.as_ref()?;
    let state = if view.wanted == 0 { "asleep".to_owned() } else { format!("now {}", view.wanted) };
    let reason = view.scale.as_ref().map_or("it started with this count", |scale| &scale.reason);
    Some(format!("autoscaled from {min} to {max} replicas, {state}: {}", reason.escape_debug()))
}
