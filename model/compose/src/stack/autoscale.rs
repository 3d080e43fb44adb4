//! Translates `x-mesh.autoscale`.

use super::Keys;
use crate::model::{self, AutoscaleMetric, Nanos, Service};
use service::{Autoscale, ServiceSpec};

/// Sets `spec.autoscale`. The spec must already have its mode, ports, resources and routes.
pub(super) fn apply(service: &Service, spec: &mut ServiceSpec, keys: &mut Keys<'_>) {
    let Some(section) = service.mesh.as_ref().and_then(|mesh| mesh.autoscale.as_ref()) else { return };
    let keys = &mut keys.below("x-mesh.autoscale", &section.origin);
    let autoscale = settings(section);
    match autoscale.check(spec) {
        Err(error) => keys.fail(error.key, &error),
        Ok(()) if autoscale.needs_route() && !spec.declares_route() => {
            let error = autoscale.missing_route();
            keys.fail(error.key, format!("{error}; add one under x-mesh.routes"));
        }
        Ok(()) => spec.autoscale = Some(autoscale),
    }
}

fn settings(section: &model::Autoscale) -> Autoscale {
    let model::Autoscale {
        min,
        max,
        metrics,
        every,
        up_cooldown,
        down_cooldown,
        down_step,
        idle,
        extensions: _,
        origin: _,
    } = section;
    let defaults = Autoscale::default();
    // The target of a later file overrides that of an earlier one.
    let last = |target: fn(&AutoscaleMetric) -> Option<u32>| metrics.iter().rev().find_map(target);
    Autoscale {
        min: min.unwrap_or(defaults.min),
        max: max.unwrap_or(defaults.max),
        cpu_percent: last(|metric| Some(metric.cpu?.0)),
        memory_percent: last(|metric| Some(metric.memory?.0)),
        rps: last(|metric| metric.rps),
        query: metrics.iter().rev().find_map(|metric| metric.query.clone()),
        query_target: metrics.iter().rev().find_map(|metric| metric.target),
        every_ms: every.map_or(defaults.every_ms, Nanos::millis),
        up_cooldown_ms: up_cooldown.map_or(defaults.up_cooldown_ms, Nanos::millis),
        down_cooldown_ms: down_cooldown.map_or(defaults.down_cooldown_ms, Nanos::millis),
        down_step_percent: down_step.map_or(defaults.down_step_percent, |step| step.0),
        idle_ms: idle.map_or(defaults.idle_ms, Nanos::millis),
    }
}
