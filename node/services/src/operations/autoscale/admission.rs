//! Checks the changes that users make to autoscaled services.

use crate::Context;
use client::Problem;
use promql::{Kind, Query};
use routes::route::Source;
use service::{Autoscale, ServiceSpec};

/// Checks `spec`, which replaces `before`, and keeps the first count of a service that stays
/// autoscaled. Returns a warning if `spec` had another count.
pub(crate) async fn check_change(
    context: &Context,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<Option<String>, Problem> {
    let Some(autoscale) = &spec.autoscale else { return Ok(None) };
    let name = spec.name.clone();
    if let Some(text) = autoscale.query.clone() {
        let parsed = host::spawn_blocking(move || check_query(&text)).await.map_err(|_| Problem::ending())?;
        parsed.map_err(|reason| Problem::refused(format!("service {name}: autoscale.metrics.query: {reason}")))?;
    }
    let is_new =
        |spec: &ServiceSpec| before.is_none_or(|before| !needs_stored_route(before)) && needs_stored_route(spec);
    if is_new(spec) && !has_other_route(context, &name).await {
        let error = autoscale.missing_route();
        let advice = format!("add one first: shoal route create HOST --service {name}:PORT");
        return Err(Problem::refused(format!("service {name}: autoscale.{}: {error}; {advice}", error.key)));
    }
    let Some(before) = before.filter(|before| before.autoscale.is_some() && before.mode != spec.mode) else {
        return Ok(None);
    };
    spec.mode = before.mode;
    let text = format!(
        "service {name} is autoscaled, so its count cannot be set; change its limits with `shoal service update \
         --autoscale-min N --autoscale-max N {name}`, or use `--no-autoscale --replicas N`"
    );
    let is_only_change = ServiceSpec { docker_spelling: before.docker_spelling.clone(), ..spec.clone() } == *before;
    if is_only_change { Err(Problem::refused(text)) } else { Ok(Some(text)) }
}

/// Returns `spec` with the count that the service has now.
pub(crate) async fn current_spec(context: &Context, spec: &ServiceSpec) -> Result<ServiceSpec, Problem> {
    let name = spec.name.clone();
    let mode = context.query(move |core, _| core.service(&name).map(|(_, service)| service.spec.mode)).await?;
    Ok(ServiceSpec { mode: mode.unwrap_or(spec.mode), ..spec.clone() })
}

fn check_query(text: &str) -> Result<(), String> {
    match text.parse::<Query>().map_err(|error| error.to_string())?.kind() {
        Kind::Scalar | Kind::Vector => Ok(()),
        Kind::Matrix => Err("expected a number, but it returns a range; use a function such as rate".to_owned()),
        Kind::String => Err("expected a number, but it returns a string".to_owned()),
    }
}

fn needs_stored_route(spec: &ServiceSpec) -> bool {
    spec.autoscale.as_ref().is_some_and(Autoscale::needs_route) && !spec.declares_route()
}

/// Returns true if a route that the service does not declare itself leads to it.
async fn has_other_route(context: &Context, name: &str) -> bool {
    let is_own = |source: &Source| matches!(source, Source::Compose(owner) | Source::Traefik(owner) if owner == name);
    let state = context.traffic.edge.refresh().await;
    state.is_some_and(|state| state.plan.routes_to(name).any(|route| !is_own(&route.source)))
}

#[cfg(test)]
mod tests {
    use super::check_query;

    #[test]
    fn a_query_must_parse_and_return_a_number() {
        let queries = ["sum(jobs) / 2", "3", "sum(jobs", "jobs[5m]", "'a'"];
        assert_eq!(queries.map(|text| check_query(text).is_ok()), [true, true, false, false, false]);
    }
}
