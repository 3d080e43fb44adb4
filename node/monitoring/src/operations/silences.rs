//! Operations for silences and inhibition rules.

use crate::Context;
use crate::notifications::{INHIBITIONS, SILENCES};
use access::ProjectRole;
use alerts::notify::{Facts, Inhibition, Matcher, Operator, Silence, SilenceState, all_match};
use client::view::{Done, InhibitionView, SilenceAsk, SilenceView};
use client::{Problem, request};
use observe::metrics::names::PROJECT_ID;
use operation::context::durability_name;
use operation::{Call, Operation};
use p2p::mesh::Written;
use service::Ms;
use std::sync::Arc;

/// The most silences that have not expired, and the most expired ones that are kept.
const SILENCES_MAX: usize = 500;
/// The most silences of one project. All projects together get half of [`SILENCES_MAX`].
const PROJECT_SILENCES_MAX: usize = 20;
/// A member's silence ends within this many days, because it also mutes the operators' receivers.
const PROJECT_DAYS_MAX: Ms = 7;
/// The time for which an expired silence is listed.
const KEEP_MS: Ms = 86_400_000;
/// The most inhibition rules. Each is compared with each alert.
const INHIBITIONS_MAX: usize = 100;

impl Operation<Context> for request::SilenceList {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Vec<SilenceView>, Problem> {
        let list = context.with_routing(|facts, _, now| {
            let recent = facts.silences.iter().filter(|silence| !is_old(silence, now));
            recent.map(|silence| view(silence.clone(), facts, now)).collect::<Vec<_>>()
        });
        let mut views = list.await?;
        views.retain(|view| call.rights.mesh.is_some() || has_role(context, call, ProjectRole::Viewer, &view.silence));
        views.sort_by_key(|view| (view.state, view.silence.ends_ms));
        Ok(views)
    }
}

impl Operation<Context> for request::SilenceAdd {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<SilenceView, Problem> {
        let SilenceAsk { id, mut matchers, starts_ms, ends_ms, duration_ms, created_by, comment } = self.body;
        let project_id = confine(context, call, &mut matchers)?;
        let store = context.notifications();
        let now = context.clock.unix_ms();
        let mut silences = store.silences().await?;
        let before = id.map(|id| find(context, call, &silences, &id)).transpose()?;
        let before = before.filter(|before| before.state(now) != SilenceState::Expired);
        let began = before.map(|before| before.starts_ms).filter(|start| *start <= now);
        let starts_ms = starts_ms.filter(|start| *start > now).or(began).unwrap_or(now);
        let ends_ms = match (ends_ms, duration_ms) {
            (Some(end), None) => end,
            (None, Some(duration)) => starts_ms.max(now).saturating_add(duration),
            _ => return Err(Problem::refused("a silence needs either `duration_ms` or `ends_ms`")),
        };
        let id = before.map_or_else(new_id, |before| before.id.clone());
        let created_by = created_by.filter(|_| project_id.is_none()).unwrap_or_else(|| call.actor.who.clone());
        let silence = Silence { id, matchers, starts_ms, ends_ms, updated_ms: now, created_by, comment, project_id };
        silence.check(now).map_err(Problem::refused)?;
        if silence.project_id.is_some() {
            check_share(&silence, &silences, now)?;
            if before.is_none() {
                operation::store_shares::count_addition(call, "silences")?;
            }
        }
        if silences.iter().filter(|other| other.ends_ms > now && other.id != silence.id).count() >= SILENCES_MAX {
            return Err(Problem::refused(format!("the mesh has reached the limit of {SILENCES_MAX} silences")));
        }
        context.write(call, SILENCES.put(&silence.id, &silence)).await?;
        silences.retain(|other| other.ends_ms <= now);
        silences.sort_by_key(|other| std::cmp::Reverse(other.ends_ms));
        for (index, expired) in silences.iter().enumerate() {
            if index >= SILENCES_MAX || is_old(expired, now) {
                store.write(SILENCES.delete(&expired.id)).await?;
            }
        }
        context.with_routing(move |facts, _, now| view(silence, facts, now)).await
    }
}

impl Operation<Context> for request::SilenceExpire {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let now = context.clock.unix_ms();
        let silence = find(context, call, &context.notifications().silences().await?, &self.id)?.clone();
        if silence.ends_ms <= now {
            return Ok(Done { subject: silence.id, durability: None, count: None });
        }
        let silence = Silence { starts_ms: silence.starts_ms.min(now), ends_ms: now, updated_ms: now, ..silence };
        let written = context.write(call, SILENCES.put(&silence.id, &silence)).await?;
        Ok(done(silence.id, &written))
    }
}

/// Ends the silences that the members of a project have made.
pub async fn end_of_project(context: &Arc<Context>, call: &Call, project_id: &str) -> Result<(), Problem> {
    let now = context.clock.unix_ms();
    let mut silences = context.notifications().silences().await?;
    silences.retain(|silence| silence.ends_ms > now && silence.project_id.as_deref() == Some(project_id));
    for silence in silences {
        request::SilenceExpire { id: silence.id }.run(context, call).await?;
    }
    Ok(())
}

impl Operation<Context> for request::InhibitionList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<InhibitionView>, Problem> {
        let built_in = Inhibition::built_in();
        let rules = context.notifications().inhibitions().await?;
        Ok(rules.into_iter().map(|rule| InhibitionView { built_in: built_in.contains(&rule), rule }).collect())
    }
}

impl Operation<Context> for request::InhibitionAdd {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let rule = self.body;
        service::check_name(&rule.name).map_err(Problem::refused)?;
        refuse_built_in(&rule.name)?;
        rule.check().map_err(Problem::refused)?;
        let rules = context.notifications().inhibitions().await?;
        if rules.iter().filter(|other| other.name != rule.name).count() >= INHIBITIONS_MAX {
            return Err(Problem::refused(format!("the mesh has reached the limit of {INHIBITIONS_MAX} inhibitions")));
        }
        let written = context.write(call, INHIBITIONS.put(&rule.name, &rule)).await?;
        Ok(done(rule.name, &written))
    }
}

impl Operation<Context> for request::InhibitionRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let Self { name } = self;
        refuse_built_in(&name)?;
        if !INHIBITIONS.exists(&context.mesh, &name).await? {
            return Err(Problem::not_found(format!("no inhibition {name}; `shoal alert inhibit ls` lists them")));
        }
        let written = context.write(call, INHIBITIONS.delete(&name)).await?;
        Ok(done(name, &written))
    }
}

/// Confines the `matchers` of a member to a project and returns its id, or `None` for an operator.
fn confine(context: &Context, call: &Call, matchers: &mut Vec<Matcher>) -> Result<Option<String>, Problem> {
    if call.rights.is_operator() {
        return Ok(None);
    }
    let refused = || {
        Problem::forbidden("a member's silence needs service=NAME, route=NAME or loss=NAME, and no regular expression")
    };
    if matchers.iter().any(|matcher| matches!(matcher.parts().1, Operator::Matches | Operator::NotMatches)) {
        return Err(refused());
    }
    let value_of = |wanted: &str| {
        let mut parts = matchers.iter().map(Matcher::parts);
        parts.find(|(label, operator, _)| *label == wanted && *operator == Operator::Equal).map(|(_, _, name)| name)
    };
    // An alert must meet all matchers, so one of them is enough to confine the silence.
    let service = value_of("service");
    let name = service.or_else(|| value_of("route")).or_else(|| value_of("loss")).ok_or_else(refused)?;
    call.require(ProjectRole::Developer, name)?;
    let directory = context.fleet.identity().directory();
    let (_, project) = directory.owner(name).ok_or_else(refused)?;
    if service.is_none() {
        // A route can lead to a foreign service, and a loss can be older than the project.
        let own: Matcher = format!("{PROJECT_ID}={}", project.id).parse().map_err(Problem::failed)?;
        matchers.retain(|matcher| *matcher != own);
        matchers.push(own);
    }
    Ok(Some(project.id.clone()))
}

/// Fails if a member's silence is too long, or one too many beside those that are `stored`.
fn check_share(silence: &Silence, stored: &[Silence], now: Ms) -> Result<(), Problem> {
    if silence.ends_ms.saturating_sub(now) > PROJECT_DAYS_MAX * 86_400_000 {
        return Err(Problem::refused(format!("a member's silence must end within {PROJECT_DAYS_MAX} days")));
    }
    let others =
        stored.iter().filter(|other| other.project_id.is_some() && other.ends_ms > now && other.id != silence.id);
    let own = others.clone().filter(|other| other.project_id == silence.project_id).count();
    let shared = SILENCES_MAX / 2;
    if own >= PROJECT_SILENCES_MAX || others.count() >= shared {
        return Err(Problem::refused(format!(
            "a project can have {PROJECT_SILENCES_MAX} silences, and all projects {shared}; end one with \
             `shoal alert silence rm`"
        )));
    }
    Ok(())
}

/// Returns true if the caller has `role` in the project whose member made `silence`.
fn has_role(context: &Context, call: &Call, role: ProjectRole, silence: &Silence) -> bool {
    let Some(id) = &silence.project_id else { return false };
    let directory = context.fleet.identity().directory();
    directory.projects.iter().any(|(name, project)| project.id == *id && call.rights.allows(role, name))
}

/// Finds a silence that the caller may change, by its id or a unique prefix of it.
fn find<'a>(context: &Context, call: &Call, silences: &'a [Silence], id: &str) -> Result<&'a Silence, Problem> {
    let mut found = silences
        .iter()
        .filter(|silence| !id.is_empty() && silence.id.starts_with(id))
        .filter(|silence| call.rights.is_operator() || has_role(context, call, ProjectRole::Developer, silence));
    match (found.next(), found.next()) {
        (Some(silence), None) => Ok(silence),
        (Some(_), Some(_)) => Err(Problem::conflict(format!("more than one silence has an id that begins with {id}"))),
        (None, _) => Err(Problem::not_found(format!("no silence {id}; `shoal alert silence ls` lists them"))),
    }
}

/// Returns a random id in the form of a UUID, as the clients of Alertmanager expect.
fn new_id() -> String {
    let digits = format!("{:032x}", rand::random::<u128>());
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &digits[part]).join("-")
}

fn is_old(silence: &Silence, now: Ms) -> bool {
    now.saturating_sub(silence.ends_ms) > KEEP_MS
}

fn view(silence: Silence, facts: &Facts, now: Ms) -> SilenceView {
    let alerts = facts.firing.values().filter(|alert| all_match(&silence.matchers, &alert.labels)).count();
    SilenceView { state: silence.state(now), alerts, silence }
}

fn refuse_built_in(name: &str) -> Result<(), Problem> {
    if Inhibition::built_in().iter().any(|rule| rule.name == name) {
        return Err(Problem::refused(format!("the inhibition {name} is built in and cannot be changed")));
    }
    Ok(())
}

fn done(subject: String, written: &Written) -> Done {
    Done { subject, durability: Some(durability_name(written.durability)), count: None }
}
