//! Predicts the obstacles of a service's rollout, for its change and for the plan of its stack.

use crate::Context;
use client::Problem;
use routes::route::Kind;
use scheduler::core::Core;
use scheduler::disruption::Effect;
use service::{RolloutState, Service, ServiceRow, ServiceSpec};

/// Returns the effects of a change to `next`, whose rollout begins in `state`.
pub(super) async fn effects(
    context: &Context,
    next: &Service,
    state: Option<RolloutState>,
) -> Result<Vec<Effect>, Problem> {
    let next = next.clone();
    context.query(move |core, _| core.change_effects(&next, state)).await
}

/// Returns warnings about the change from `before` to `row`, whose rollout begins in `state`. Fails
/// if the change is an update that can never end. A rollback is always tried.
pub(super) async fn of_rollout(
    context: &Context,
    before: &ServiceRow,
    row: &ServiceRow,
    state: Option<RolloutState>,
) -> Result<Vec<String>, Problem> {
    let Some(state) = state else { return Ok(Vec::new()) };
    let service = row.spec.clone().accept().map_err(Problem::refused)?;
    let next = row.clone();
    let query = move |core: &Core, _| match core.lacks_spare_place(&next, &service, state) {
        Some(cause) if state == RolloutState::Updating => Err(Problem::refused(cause)),
        cause => Ok(cause.or_else(|| core.spare_place_warning(&next, &service, state))),
    };
    let no_place = context.query(query).await??;
    let unjudged = unjudged_canary(context, &before.spec, row).await;
    Ok(no_place.into_iter().chain(unjudged).collect())
}

/// Like [`of_rollout`], for a planned update of a service to `spec`.
pub(crate) async fn of_update(context: &Context, spec: &ServiceSpec) -> Result<Vec<String>, Problem> {
    let spec = spec.clone();
    let query = move |core: &Core, now| {
        let (before, _) = core.service(&spec.name).filter(|(before, _)| before.spec.revision() != spec.revision())?;
        Some((before.clone(), before.updated(spec.clone(), core.outcome(&spec.name), now)))
    };
    let Some((before, row)) = context.query(query).await? else { return Ok(Vec::new()) };
    let mut warnings = of_rollout(context, &before, &row, Some(RolloutState::Updating)).await?;
    let next = row.spec.accept().map_err(Problem::refused)?;
    let harms = effects(context, &next, None).await?.into_iter().filter(Effect::is_harm);
    warnings.extend(harms.map(|effect| effect.text));
    Ok(warnings)
}

/// Returns a warning if a release gives a service fewer replicas than it has.
pub(crate) async fn lower_count(context: &Context, spec: &ServiceSpec) -> Result<Option<String>, Problem> {
    let Some(wanted) = spec.replicas().filter(|_| spec.autoscale.is_none() && !spec.mode.is_job()) else {
        return Ok(None);
    };
    let name = spec.name.clone();
    let query = move |core: &Core, _| {
        let (_, service) = core.service(&name)?;
        let count = service.spec.replicas().filter(|count| *count > wanted)?;
        Some(format!(
            "service {name} will fall from {count} to {wanted} replicas; to keep them, deploy it with \
             `deploy.replicas: {count}`"
        ))
    };
    context.query(query).await
}

/// Returns a warning if the canaries of `row` have an error limit that no proxy can check.
async fn unjudged_canary(context: &Context, before: &ServiceSpec, row: &ServiceRow) -> Option<String> {
    let spec = &row.spec;
    let name = &spec.name;
    let gets_first_route = spec.declares_route() && !before.declares_route();
    if row.open_trial().is_none() || spec.rollout.error_limit().is_none() || gets_first_route {
        return None;
    }
    let state = context.traffic.edge.refresh().await.or_else(|| context.traffic.edge.state());
    let is_routed = state.is_some_and(|state| state.plan.routes_to(name).any(|route| route.kind == Kind::Http));
    (!is_routed).then(|| {
        format!(
            "nothing will judge the canary of service {name}, because no HTTP route leads directly to it; its failed \
             requests cause no rollback, and it is not promoted automatically; give it a route, or test it yourself \
             and set `max_error_ratio: 1`"
        )
    })
}
