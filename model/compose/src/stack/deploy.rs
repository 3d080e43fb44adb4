//! Translates the `deploy` section of a service. [`crate::Project::template`] covers the limits,
//! the reservations and the devices in it.

use super::Keys;
use crate::model::{self, Deploy, Service};
use service::{
    Constraint, EndpointMode, FailureAction, Mode, Placement, Preference, RestartCondition, RestartPolicy, ServiceSpec,
    UpdateConfig, UpdateOrder,
};

pub(super) fn apply(service: &Service, spec: &mut ServiceSpec, keys: &mut Keys<'_>) {
    let deploy = service.deploy.clone().unwrap_or_default();
    let Deploy {
        mode,
        replicas,
        labels,
        update_config,
        rollback_config,
        resources,
        restart_policy,
        placement,
        endpoint_mode,
        extensions: _,
        origin,
    } = &deploy;
    let keys = &mut keys.below("deploy", if service.deploy.is_some() { origin } else { &service.origin });
    let count = service.replicas();
    let modes = [
        Mode::Replicated { replicas: count },
        Mode::Global,
        // As in Swarm, a job in a compose file runs all its tasks at once.
        Mode::ReplicatedJob { completions: count, max_concurrent: 0 },
        Mode::GlobalJob,
    ];
    spec.mode = keys.choose("mode", mode, &modes.map(|mode| (mode.name(), mode)));
    if spec.mode.replicas().is_none() && replicas.or(service.scale).is_some() {
        keys.fail("replicas", "a global service cannot set replicas");
    }
    spec.labels.clone_from(labels);
    spec.endpoint_mode =
        keys.choose("endpoint_mode", endpoint_mode, &[("vip", EndpointMode::Vip), ("dnsrr", EndpointMode::Dnsrr)]);
    spec.placement = self::placement(placement, &mut keys.below("placement", &placement.origin));
    if let Some(config) = update_config {
        spec.update = update(config, &mut keys.below("update_config", &config.origin));
    }
    if let Some(config) = rollback_config {
        spec.rollback = update(config, &mut keys.below("rollback_config", &config.origin));
    }
    if let Some(policy) = restart_policy {
        spec.template.restart = restart(policy, &mut keys.below("restart_policy", &policy.origin));
    }
    if let Some(reserved) = &resources.reservations {
        let mut keys = keys.below("resources.reservations", &reserved.origin);
        for resource in &reserved.generic_resources {
            let wanted = resource.discrete_resource_spec.as_ref();
            let entry = wanted.and_then(|wanted| Some((wanted.kind.clone(), u64::try_from(wanted.value).ok()?)));
            let entry = entry.ok_or("expected a discrete_resource_spec whose value is not negative");
            spec.template.generic_resources.extend(keys.check("generic_resources", entry));
        }
    }
}

/// A longer list of constraints is checked only with its spec, which compiles them on one budget.
const CONSTRAINTS_CHECKED_MAX: usize = 16;

fn placement(placement: &model::Placement, keys: &mut Keys<'_>) -> Placement {
    let model::Placement { constraints, preferences, max_replicas_per_node, extensions: _, origin: _ } = placement;
    let mut constraints = constraints.clone();
    if constraints.len() <= CONSTRAINTS_CHECKED_MAX {
        constraints.retain(|text| keys.check("constraints", text.parse::<Constraint>()).is_some());
    }
    let mut preferences: Vec<String> = preferences.iter().map(|preference| preference.spread.clone()).collect();
    preferences.retain(|text| keys.check("preferences", text.parse::<Preference>()).is_some());
    Placement { constraints, preferences, sites: Vec::new(), max_replicas_per_node: *max_replicas_per_node }
}

fn update(config: &model::UpdateConfig, keys: &mut Keys<'_>) -> UpdateConfig {
    let model::UpdateConfig {
        parallelism,
        delay,
        failure_action,
        monitor,
        max_failure_ratio,
        order,
        extensions: _,
        origin,
    } = config;
    let defaults = UpdateConfig::default();
    let actions =
        [("pause", FailureAction::Pause), ("continue", FailureAction::Continue), ("rollback", FailureAction::Rollback)];
    UpdateConfig {
        parallelism: parallelism.unwrap_or(defaults.parallelism),
        delay_ms: delay.millis(),
        order: match order.unwrap_or_default() {
            model::UpdateOrder::StopFirst => UpdateOrder::StopFirst,
            model::UpdateOrder::StartFirst => UpdateOrder::StartFirst,
        },
        monitor_ms: if origin.has("monitor") { monitor.millis() } else { defaults.monitor_ms },
        failure_action: keys.choose("failure_action", failure_action, &actions),
        max_failure_ratio: *max_failure_ratio,
    }
}

fn restart(policy: &model::RestartPolicy, keys: &mut Keys<'_>) -> RestartPolicy {
    let model::RestartPolicy { condition, delay, max_attempts, window, extensions: _, origin: _ } = policy;
    let defaults = RestartPolicy::default();
    let conditions =
        [("any", RestartCondition::Any), ("on-failure", RestartCondition::OnFailure), ("none", RestartCondition::None)];
    RestartPolicy {
        condition: keys.choose("condition", condition, &conditions),
        delay_ms: delay.map_or(defaults.delay_ms, model::Nanos::millis),
        max_attempts: max_attempts.unwrap_or(defaults.max_attempts),
        window_ms: window.map_or(defaults.window_ms, model::Nanos::millis),
    }
}
