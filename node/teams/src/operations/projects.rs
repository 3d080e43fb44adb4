//! Operations for projects, their members and their robot accounts.

mod adoption;
pub(super) mod audit;
mod objects;
mod withdrawal;

use super::users::{change, change_one, own_name};
use crate::Context;
use access::directory::{Directory, Limits, Project, ROBOT_LIFETIME_MS, ROBOT_PREFIX, Refusal, Write, covers_host};
use client::permission::role_name;
use client::view::{
    CreatedProject, Done, IssuedToken, NewProject, NewRobot, ProjectLimits, ProjectSettings, ProjectView, RobotView,
};
use client::{Problem, request};
use fleet::Fleet;
use kernel::time::now_ms;
use monitoring::operations::silences;
use objects::Objects;
use operation::accounts::{current, refused, store_problem};
use operation::{Call, FleetOperation, Operation};
use routes::Route;
use routes::route::Source;
use std::sync::Arc;

/// Number of objects that an error names.
const NAMED_MAX: usize = 10;

fn view(name: &str, project: &Project) -> ProjectView {
    let Project {
        id: _,
        created_ms,
        members,
        is_public,
        hosts,
        former_hosts: _,
        ports,
        former_ports: _,
        egress,
        relaxed,
        quota,
        mut registry,
    } = project.clone();
    registry.hide_secrets();
    ProjectView {
        name: name.to_owned(),
        created_ms,
        members,
        is_public,
        hosts,
        ports,
        egress,
        relaxed,
        quota,
        used: None,
        registry,
    }
}

/// Fails unless each of `ranges` is a network address with a prefix length.
fn check_egress(ranges: &[String]) -> Result<(), Problem> {
    let is_valid = |text: &str| text.parse::<ipnet::IpNet>().is_ok_and(|range| range == range.trunc());
    let Some(text) = ranges.iter().find(|text| !is_valid(text)) else { return Ok(()) };
    Err(Problem::refused(format!("invalid egress range {text:?}: expected a form like 10.1.0.0/16 or 10.1.2.3/32")))
}

/// Changes the project `name`, and returns its new state.
async fn update(
    fleet: &Fleet,
    call: &Call,
    name: &str,
    action: String,
    plan: impl FnOnce(&Directory) -> Result<Vec<Write>, Refusal>,
) -> Result<ProjectView, Problem> {
    let action = format!("update project {name}: {action}");
    let ((), directory) = change(fleet, &call.about([name]), action, |directory| Ok(((), plan(directory)?))).await?;
    Ok(view(name, directory.project(name).map_err(refused)?))
}

impl FleetOperation<Context> for request::ProjectList {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<Vec<ProjectView>, Problem> {
        Ok(current(fleet).await?.projects.iter().map(|(name, project)| view(name, project)).collect())
    }
}

impl FleetOperation<Context> for request::ProjectGet {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<ProjectView, Problem> {
        Ok(view(&self.project, current(fleet).await?.project(&self.project).map_err(refused)?))
    }
}

impl Operation<Context> for request::ProjectGet {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<ProjectView, Problem> {
        let project = FleetOperation::run(self, &context.fleet, call).await?;
        let query = move |core: &scheduler::core::Core, _| ProjectView {
            used: Some(scheduler::quota::Usage::of(&core.project_demands(&project.name))),
            ..project
        };
        context.query(query).await
    }
}

impl Operation<Context> for request::ProjectCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<CreatedProject, Problem> {
        let mut objects = Objects::of_mesh(context, call, &self.body.name).await?;
        objects.add_remains(context).await?;
        objects.add_images(&context.fleet, call, |image| context.images.registry.repository_of(image)).await?;
        let project = self.body.name.clone();
        let query = move |core: &scheduler::core::Core, _| -> Vec<String> {
            core.services().filter_map(|(row, _)| operation::confine::unconfined_warning(&project, &row.spec)).collect()
        };
        objects.warnings.extend(context.query(query).await?);
        if let Some(state) = context.traffic.edge.state() {
            objects.warnings.extend(state.plan.narrowed_by_new_project());
            objects.warnings.extend(state.plan.routes.iter().filter_map(|route| host_warning(&self.body, route)));
        }
        let adoptions = if self.dry_run { Vec::new() } else { objects.adoptions.clone() };
        let mut created = create(&context.fleet, call, self, objects).await?;
        for adoption in adoptions {
            created.warnings.extend(Operation::run(adoption, context, call).await.err().map(not_adopted));
        }
        Ok(created)
    }
}

impl FleetOperation<Context> for request::ProjectCreate {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<CreatedProject, Problem> {
        let mut objects = Objects::of_host(fleet, call, &self.body.name).await?;
        objects.add_images(fleet, call, |_| None).await?;
        let adoptions = if self.dry_run { Vec::new() } else { objects.adoptions.clone() };
        let mut created = create(fleet, call, self, objects).await?;
        for adoption in adoptions {
            created.warnings.extend(FleetOperation::run(adoption, fleet, call).await.err().map(not_adopted));
        }
        Ok(created)
    }
}

/// Returns a warning if a new project gets `route` without one of the route's hosts.
fn host_warning(project: &NewProject, route: &Route) -> Option<String> {
    let NewProject { name, hosts, .. } = project;
    let owner = match &route.source {
        Source::Command => &route.name,
        Source::Compose(owner) | Source::Traefik(owner) => owner,
    };
    if !access::rights::owns(name, owner) {
        return None;
    }
    let host = route.rule.hosts().into_iter().find(|host| !hosts.iter().any(|own| covers_host(own, host)))?;
    Some(format!(
        "members cannot change route {}, because {host} is not a host name of project {name}; add it to the list of \
         `shoal project update {name} --domains`",
        route.name
    ))
}

fn not_adopted(problem: Problem) -> String {
    format!("failed to give a volume to the project: {}; see `shoal project adopt --help`", problem.detail)
}

async fn create(
    fleet: &Fleet,
    call: &Call,
    request: request::ProjectCreate,
    objects: Objects,
) -> Result<CreatedProject, Problem> {
    let NewProject { name, is_public, hosts, ports, egress, relaxed, quota } = request.body;
    check_egress(&egress)?;
    let limits = Limits { hosts, ports, egress, relaxed, quota };
    let may_own = request.adopt || request.dry_run || objects.found.is_empty();
    let plan = |directory: &Directory| {
        let writes = directory.create_project(&name, limits, is_public, now_ms())?;
        if may_own {
            return Ok(writes);
        }
        Err(Refusal::Conflict(format!(
            "the members of project {name} would get existing objects ({}): {}; remove them, choose another name, or \
             hand them over with --adopt; --dry-run lists all",
            objects.found.len(),
            objects.named()
        )))
    };
    if request.dry_run {
        plan(&*current(fleet).await?).map_err(refused)?;
    } else {
        // The entry follows the change, because it stores the id of the new project.
        fleet.identity().change(plan).await.map_err(store_problem)?;
        fleet.audit_about(&call.actor, format!("create project {name}"), std::slice::from_ref(&name)).await?;
    }
    Ok(CreatedProject { name, adopted: objects.found.into_iter().collect(), warnings: objects.warnings })
}

impl Operation<Context> for request::ProjectRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let mut objects = Objects::of_mesh(context, call, &self.project).await?;
        let directory = current(&context.fleet).await?;
        let id = directory.project(&self.project).map_err(refused)?.id.clone();
        // A later project of this name would get the keys and the volumes that are left.
        if let Some(problem) = objects.failure.take().filter(|_| directory.overlapping(&self.project).is_none()) {
            return Err(problem);
        }
        objects.add_stopping_replicas(context).await?;
        let ends_locks = objects.found.is_empty() && directory.overlapping(&self.project).is_none();
        // Without a majority, this fails while the project still exists.
        if ends_locks {
            withdrawal::end_locks(context, &self.project).await?;
        }
        let done = remove(&context.fleet, call, &self.project, objects).await?;
        silences::end_of_project(&context.monitoring, call, &id).await.map_err(|problem| {
            Problem::failed(format!(
                "failed to end the silences of the removed project {}: {}; use `shoal alert silence rm`",
                self.project, problem.detail
            ))
        })?;
        // Members could take locks until the removal.
        if ends_locks {
            withdrawal::end_locks(context, &self.project).await.map_err(|problem| {
                Problem::failed(format!(
                    "failed to end the locks of the removed project {}: {}; use `shoal lock break --force`",
                    self.project, problem.detail
                ))
            })?;
        }
        Ok(done)
    }
}

impl FleetOperation<Context> for request::ProjectRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        remove(fleet, call, &self.project, Objects::of_host(fleet, call, &self.project).await?).await
    }
}

async fn remove(fleet: &Fleet, call: &Call, name: &str, objects: Objects) -> Result<Done, Problem> {
    let plan = |directory: &Directory| {
        let writes = directory.remove_project(name)?;
        // The removal of one of two overlapping projects leaves the objects to the other.
        if objects.found.is_empty() || directory.overlapping(name).is_some() {
            return Ok(writes);
        }
        let named = objects.named();
        let count = objects.found.len();
        Err(Refusal::Conflict(format!("the project {name} still owns objects ({count}); remove them first: {named}")))
    };
    change_one(fleet, call, format!("remove project {name}"), name, plan).await
}

impl Operation<Context> for request::ProjectLimitsSet {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<ProjectView, Problem> {
        if let Some(kept) = &self.body.ports {
            withdrawal::check_ports(context, &self.project, kept).await?;
        }
        FleetOperation::run(self, &context.fleet, call).await
    }
}

impl FleetOperation<Context> for request::ProjectLimitsSet {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ProjectView, Problem> {
        let name = &self.project;
        let mut changes = serde_json::to_value(&self.body).unwrap_or_default();
        changes.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
        let ProjectLimits { hosts, ports, egress, relaxed, quota } = self.body;
        check_egress(egress.as_deref().unwrap_or_default())?;
        let plan = |directory: &Directory| {
            let old = directory.project(name)?.clone();
            let limits = Limits {
                hosts: hosts.unwrap_or(old.hosts),
                ports: ports.unwrap_or(old.ports),
                egress: egress.unwrap_or(old.egress),
                relaxed: relaxed.unwrap_or(old.relaxed),
                quota: quota.unwrap_or(old.quota),
            };
            Ok(vec![directory.set_limits(name, limits)?])
        };
        update(fleet, call, name, format!("set limits {changes}"), plan).await
    }
}

impl FleetOperation<Context> for request::ProjectSettingsGet {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<ProjectSettings, Problem> {
        let project = current(fleet).await?.project(&self.project).map_err(refused)?.clone();
        Ok(ProjectSettings { is_public: Some(project.is_public), registry: Some(project.registry) })
    }
}

impl FleetOperation<Context> for request::ProjectSettingsSet {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ProjectView, Problem> {
        let name = &self.project;
        let ProjectSettings { is_public, registry } = self.body;
        registry.iter().try_for_each(access::registry::Settings::validate).map_err(Problem::refused)?;
        let changes = [
            is_public.map(|is_public| if is_public { "make it public" } else { "make it private" }.to_owned()),
            registry.clone().map(|mut shown| {
                shown.hide_secrets();
                format!("set registry settings {}", serde_json::to_string(&shown).unwrap_or_default())
            }),
        ];
        let plan = |directory: &Directory| {
            let old = directory.project(name)?.clone();
            Ok(vec![directory.set_settings(
                name,
                is_public.unwrap_or(old.is_public),
                registry.unwrap_or(old.registry),
            )?])
        };
        update(fleet, call, name, Vec::from_iter(changes.into_iter().flatten()).join(", "), plan).await
    }
}

impl FleetOperation<Context> for request::ProjectMemberSet {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ProjectView, Problem> {
        operation::store_shares::count_addition(call, "members")?;
        let Self { project, member, body } = self;
        if let Some(robot) = member.strip_prefix(ROBOT_PREFIX) {
            // Otherwise the answer would reveal the robots of other projects.
            call.require(access::ProjectRole::Administrator, robot)?;
        }
        let action = format!("make {member} {}", role_name(body.role));
        update(fleet, call, &project, action, |it| it.set_member(&project, &member, body.role, now_ms())).await
    }
}

impl FleetOperation<Context> for request::ProjectMemberRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ProjectView, Problem> {
        let Self { project, member } = self;
        update(fleet, call, &project, format!("remove member {member}"), |it| it.remove_member(&project, &member)).await
    }
}

impl FleetOperation<Context> for request::ProjectLeave {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let project = &self.project;
        let user = own_name(&fleet.identity().directory(), call);
        let user = user.ok_or_else(|| Problem::forbidden("only a user can leave a project"))?;
        let plan = |directory: &Directory| {
            if !directory.projects.get(project).is_some_and(|own| own.members.contains_key(&user)) {
                return Err(Refusal::NotFound(format!(
                    "{user} is not a member of {project:?}, or only through a group; `shoal whoami` lists your projects"
                )));
            }
            directory.remove_member(project, &user)
        };
        let action = format!("update project {project}: remove member {user}");
        change_one(fleet, &call.about([project]), action, project, plan).await
    }
}

impl FleetOperation<Context> for request::RobotList {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<Vec<RobotView>, Problem> {
        let mut views = Vec::from_iter(current(fleet).await?.robots.values().map(|robot| RobotView {
            project: robot.project.clone(),
            name: robot.name.clone(),
            role: robot.role,
            created_ms: robot.created_ms,
            expires_ms: robot.expires_ms,
        }));
        views.sort_by(|a, b| (&a.project, &a.name).cmp(&(&b.project, &b.name)));
        Ok(views)
    }
}

impl FleetOperation<Context> for request::RobotCreate {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<IssuedToken, Problem> {
        operation::store_shares::count_addition(call, "robots")?;
        call.check_may_issue()?;
        let Self { project, body: NewRobot { name, role, ttl_ms } } = self;
        let ttl_ms = ttl_ms.unwrap_or(ROBOT_LIFETIME_MS);
        let action = format!("update project {project}: create robot {name} as {}", role_name(role));
        let plan = |directory: &Directory| directory.create_robot(&project, &name, role, ttl_ms, now_ms());
        let (token, directory) = change(fleet, call, action, plan).await?;
        let expires_ms = directory.robots.get(token.id()).map_or(0, |robot| robot.expires_ms);
        Ok(IssuedToken { token: token.expose(), expires_ms })
    }
}

impl FleetOperation<Context> for request::RobotRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let Self { project, robot } = self;
        let action = format!("update project {project}: remove robot {robot}");
        change_one(fleet, call, action, &format!("{project}/{robot}"), |it| it.remove_robot(&project, &robot)).await
    }
}
