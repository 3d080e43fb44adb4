//! Creates, recreates and removes containers until they match the compose file. Nothing is started.

use crate::error::Error;
use crate::frontend::Object;
use crate::images::{self, Images, Pull};
use crate::member::{Member, of_service};
use crate::session::{OneOffs, Session, Timeout, unless_gone};
use crate::template::Template;
use crate::{order, resources};
use compose::graph::{Direction, Graph};
use compose::labels;
use compose::plan::{self, Action, Existing, Recreate, Wanted};
use engine::container::record::Status;
use kernel::sync::locked;
use std::collections::{BTreeMap, HashSet};
use std::sync::Mutex;

/// For each service, the mounts of the anonymous volumes of each replica, starting with replica 1.
pub type Replicas = BTreeMap<String, Vec<Vec<container::Mount>>>;

/// The options of [`run`].
#[derive(Debug)]
pub struct Options<'a> {
    /// The services that the user named, or none for the whole project.
    pub named: &'a [String],
    /// Which containers of the named services are recreated.
    pub recreate: Recreate,
    /// Which containers are recreated for the services that the named ones depend on.
    pub recreate_dependencies: Recreate,
    /// If true, a recreated container gets new anonymous volumes.
    pub renew_volumes: bool,
    /// Existing anonymous volumes that new containers get in place of empty ones.
    pub inherited: Option<&'a Replicas>,
    pub remove_orphans: bool,
    /// If true, a volume whose options have changed is recreated without a prompt.
    pub yes: bool,
    pub timeout: Timeout,
    pub pull: Pull,
}

impl Default for Options<'_> {
    fn default() -> Self {
        Self {
            named: &[],
            recreate: Recreate::Changed,
            recreate_dependencies: Recreate::Changed,
            renew_volumes: false,
            inherited: None,
            remove_orphans: false,
            yes: false,
            timeout: None,
            pull: Pull::default(),
        }
    }
}

/// The result of [`run_with`].
#[derive(Debug)]
pub(crate) struct Converged {
    /// The containers of the services.
    pub(crate) members: Vec<Member>,
    pub(crate) images: Images,
}

/// Creates, recreates and removes containers of the services in `graph` until they match the
/// compose file, and returns the containers.
pub fn run(session: &Session, graph: &Graph, options: &Options<'_>) -> Result<Vec<Member>, Error> {
    Ok(run_with(session, graph, graph, options)?.members)
}

/// Like [`run`], but provides the images, networks and volumes of all services in `needed`, which
/// is a superset of `graph`.
pub(crate) fn run_with(
    session: &Session,
    graph: &Graph,
    needed: &Graph,
    options: &Options<'_>,
) -> Result<Converged, Error> {
    session.files()?.check(needed)?;
    let resources = resources::Needed::of(session, needed)?;
    resources.check_external(session)?;
    let images = images::provide(session, needed, &options.pull)?;
    let _lock = session.lock()?;
    let existing = order::settled_members(session, graph)?;
    let converger = Converger::new(session, graph, options, &images, &existing);
    // Most runs change no container. In that case, skip checking whether the containers could be
    // created, unless `needed` has further services (as in `compose run`).
    let is_unchanged = converger.is_unchanged();
    if !is_unchanged || graph != needed {
        Template::check_all(session, needed)?;
    }
    converger.check_paused()?;
    handle_orphans(session, &existing, options)?;
    declare_names(session, &existing)?;
    let members = match resources.provide(session, graph, options.yes)? {
        resources::Effect::None if is_unchanged => {
            let kept = existing.iter().filter(|member| graph.contains(&member.service) && !member.is_one_off());
            kept.map(|member| converger.keep(member)).collect()
        }
        resources::Effect::None => converger.converge()?,
        resources::Effect::ContainersStopped => {
            Converger::new(session, graph, options, &images, &session.members()?).converge()?
        }
    };
    Ok(Converged { members, images })
}

/// Gives the existing containers the DNS names that the file declares now.
fn declare_names(session: &Session, members: &[Member]) -> Result<(), Error> {
    let list = session.files()?.project.declared_names();
    for member in members.iter().filter(|_| !session.progress.dry_run) {
        if member.container.record.config.annotations.get(container::DECLARED_NAMES) != Some(&list) {
            unless_gone(session.engine.declare_names(member.id(), &list))?;
        }
    }
    Ok(())
}

/// Removes the project's orphans if the user asked for that, and otherwise warns about them. See
/// [`Session::is_orphan`] for which containers are orphans.
fn handle_orphans(session: &Session, members: &[Member], options: &Options<'_>) -> Result<(), Error> {
    let orphans: Vec<&Member> = members.iter().filter(|member| session.is_orphan(member)).collect();
    if session.removes_orphans(options.remove_orphans) {
        return session.each(&orphans, |member| session.stop_and_remove(member, options.timeout, false));
    }
    if !orphans.is_empty() && !session.is_enabled("COMPOSE_IGNORE_ORPHANS") {
        let names = orphans.iter().map(|member| member.name()).collect::<Vec<_>>().join(" ");
        session.frontend.warn(&format!(
            "Found orphan containers ([{names}]) for this project. If you removed or renamed this service in your \
             compose file, you can run this command with the --remove-orphans flag to clean it up."
        ));
    }
    Ok(())
}

struct Converger<'a> {
    session: &'a Session,
    graph: &'a Graph,
    options: &'a Options<'a>,
    images: &'a Images,
    /// The project's containers before any change.
    existing: &'a [Member],
    /// The container id of each service's first replica. Other services use this id to join the
    /// replica's namespaces.
    first_ids: Mutex<BTreeMap<String, String>>,
    /// The ids of containers that were stopped because a dependency was recreated.
    stopped: Mutex<HashSet<String>>,
    /// The containers that the services have once their plans are applied. In a dry run, this
    /// includes containers that were not really created.
    planned: Mutex<Vec<Member>>,
}

/// The changes that one service needs.
struct ServicePlan<'a> {
    template: Template<'a>,
    /// The existing replicas, to which the actions refer by index.
    members: Vec<&'a Member>,
    actions: Vec<Action>,
}

impl<'a> Converger<'a> {
    fn new(
        session: &'a Session,
        graph: &'a Graph,
        options: &'a Options<'a>,
        images: &'a Images,
        existing: &'a [Member],
    ) -> Self {
        let first_ids = Mutex::new(first_ids(existing));
        Self {
            session,
            graph,
            options,
            images,
            existing,
            first_ids,
            stopped: Mutex::default(),
            planned: Mutex::default(),
        }
    }

    /// Returns true if every service already has exactly the containers that it should have.
    fn is_unchanged(&self) -> bool {
        let keeps_all = |plan: ServicePlan<'_>| plan.actions.iter().all(|action| matches!(action, Action::Keep(_)));
        self.graph.services().all(|service| self.plan(service).is_ok_and(keeps_all))
    }

    /// Fails if a container that would be kept is paused, because it could not be started.
    fn check_paused(&self) -> Result<(), Error> {
        let paused = self.existing.iter().filter(|member| member.status() == Status::Paused);
        for member in paused.filter(|member| self.graph.contains(&member.service)) {
            let ServicePlan { members, actions, template: _ } = self.plan(&member.service)?;
            if actions.iter().any(|action| matches!(action, Action::Keep(index) if members[*index].id() == member.id()))
            {
                return Err(Error::new(format!("container {} is paused", member.name()))
                    .hint(format!("`shoal compose unpause {}` resumes it", member.service)));
            }
        }
        Ok(())
    }

    /// Applies the plans of all services and returns their containers.
    fn converge(&self) -> Result<Vec<Member>, Error> {
        self.session.in_order(self.graph, Direction::DependenciesFirst, |service| self.service(service))?;
        if self.session.progress.dry_run {
            return Ok(locked(&self.planned).clone());
        }
        self.session.members_of(self.graph, OneOffs::Exclude)
    }

    fn plan<'b>(&'b self, service: &'b str) -> Result<ServicePlan<'b>, Error> {
        let template = Template::of(self.session, service, self.images, &locked(&self.first_ids))?;
        let mut members = of_service(self.existing, service);
        members.retain(|member| !member.is_one_off());
        let is_named = self.options.named.is_empty() || self.options.named.iter().any(|name| name == service);
        let wanted = Wanted {
            replicas: self.session.replicas(service)?,
            hash: &template.hash,
            image_id: &template.image.id,
            recreate: if is_named { self.options.recreate } else { self.options.recreate_dependencies },
        };
        let actions = plan::actions(&wanted, &members.iter().map(|member| existing(member)).collect::<Vec<_>>());
        Ok(ServicePlan { template, members, actions })
    }

    fn service(&self, service: &str) -> Result<(), Error> {
        let ServicePlan { template, members, actions } = self.plan(service)?;
        // Remove first, because a surplus container may hold a name that a new one needs.
        let (removals, others): (Vec<Action>, Vec<Action>) =
            actions.into_iter().partition(|action| matches!(action, Action::Remove(_)));
        for actions in [removals, others] {
            self.session.each(&actions, |action| self.apply(&template, &members, *action))?;
        }
        let planned = locked(&self.planned);
        let first = of_service(&planned, service).into_iter().min_by_key(|member| member.number);
        let mut first_ids = locked(&self.first_ids);
        match first {
            Some(first) => first_ids.insert(service.to_owned(), first.id().to_owned()),
            None => first_ids.remove(service),
        };
        Ok(())
    }

    fn apply(&self, template: &Template<'_>, members: &[&Member], action: Action) -> Result<(), Error> {
        let member = match action {
            Action::Remove(index) => return self.session.stop_and_remove(members[index], self.options.timeout, false),
            Action::Keep(index) => self.keep(members[index]),
            Action::Recreate(index) => self.recreate(template, members[index])?,
            Action::Create(number) => self.create(template, number)?,
        };
        locked(&self.planned).push(member);
        Ok(())
    }

    fn create(&self, template: &Template<'_>, number: u32) -> Result<Member, Error> {
        let mut config = template.replica(number);
        let replicas = self.options.inherited.and_then(|services| services.get(template.service));
        if let Some(volumes) = replicas.and_then(|replicas| replicas.get(number as usize - 1)) {
            plan::inherit_volumes(volumes, &mut config.mounts, &template.image.defaults.volumes);
        }
        template.create(config, Some(["Creating", "Created"]), None)
    }

    fn keep(&self, member: &Member) -> Member {
        if member.is_up() && !locked(&self.stopped).contains(member.id()) {
            self.session.progress.report(Object::Container, member.name(), "Running");
        }
        member.clone()
    }

    /// Replaces a container. The old one is stopped only after the new one has been created, so an
    /// invalid change leaves it running.
    fn recreate(&self, template: &Template<'_>, old: &Member) -> Result<Member, Error> {
        let mut config = template.replica(old.number.unwrap_or(1));
        if !self.options.renew_volumes {
            plan::inherit_volumes(
                &old.container.record.config.mounts,
                &mut config.mounts,
                &template.image.defaults.volumes,
            );
        }
        let remove_old = || {
            self.stop_dependants(&old.service)?;
            if !locked(&self.stopped).contains(old.id()) {
                self.session.stop_silently(old, self.options.timeout)?;
            }
            unless_gone(self.session.limited(|| self.session.engine.remove(old.id(), true, false))).map_err(Error::from)
        };
        template.create(config, Some(["Recreate", "Recreated"]), Some(&remove_old))
    }

    /// Stops the services that depend directly on `service` with `restart: true`. They start again
    /// with the rest of the project.
    fn stop_dependants(&self, service: &str) -> Result<(), Error> {
        let dependants = self.graph.with_restarted(&[service.to_owned()]).without(service);
        self.session.in_order(&dependants, Direction::DependantsFirst, |dependant| {
            if !self.graph.dependencies(dependant).any(|(name, edge)| name == service && edge.restart) {
                return Ok(());
            }
            let mut running = of_service(self.existing, dependant);
            running.retain(|member| {
                member.is_active() && !member.is_one_off() && locked(&self.stopped).insert(member.id().to_owned())
            });
            self.session.each(&running, |member| self.session.stop(member, self.options.timeout))
        })
    }
}

/// Returns the id of the first replica of each service. `members` must be sorted by replica number.
pub(crate) fn first_ids(members: &[Member]) -> BTreeMap<String, String> {
    let replicas = members.iter().rev().filter(|member| !member.is_one_off());
    replicas.map(|member| (member.service.clone(), member.id().to_owned())).collect()
}

fn existing(member: &Member) -> Existing<'_> {
    Existing {
        number: member.number.unwrap_or(1),
        hash: member.label(labels::CONFIG_HASH),
        image_id: &member.container.record.image_id,
        is_incomplete: plan::is_draft_name(member.name()) || member.status() == Status::Removing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Fixture;

    const FILE: &str = "services: {app: {image: a, depends_on: [db]}, db: {image: d}}";

    fn steps(shop: &Fixture, options: &Options<'_>, existing: &[Member]) -> Result<String, Error> {
        let images = Images::new();
        let converger = Converger::new(&shop.session, &shop.session.graph, options, &images, existing);
        converger.check_paused()?;
        converger.converge()?;
        Ok(shop.events().join(", ").replace("shop-", ""))
    }

    #[test]
    fn surplus_replicas_go_before_missing_ones_are_created() {
        let shop = Fixture::new(FILE);
        let existing = [shop.replica("db", 1, Status::Running), shop.replica("db", 2, Status::Exited)];
        assert_eq!(
            steps(&shop, &Options::default(), &existing).unwrap(),
            "db-2 Removing, db-2 Removed, db-1 Running, app-1 Creating, app-1 Created"
        );
    }

    #[test]
    fn only_changed_or_forced_services_are_recreated() {
        let shop = Fixture::new(FILE);
        let existing = [shop.replica("app", 1, Status::Running), shop.replica("db", 1, Status::Running)];
        let expected = "db-1 Running, app-1 Recreate, app-1 Recreated";
        let forced = Options { named: &["app".to_owned()], recreate: Recreate::Always, ..Options::default() };
        assert_eq!(steps(&shop, &forced, &existing).unwrap(), expected);
        let changed = Fixture::new(&FILE.replace("image: a", "image: a, user: nobody"));
        assert_eq!(steps(&changed, &Options::default(), &existing).unwrap(), expected);
    }

    #[test]
    fn a_paused_container_is_an_error_unless_it_is_replaced() {
        let shop = Fixture::new(FILE);
        let existing = [shop.replica("db", 1, Status::Paused)];
        assert!(steps(&shop, &Options::default(), &existing).is_err());
        assert!(steps(&shop, &Options { recreate: Recreate::Always, ..Options::default() }, &existing).is_ok());
    }
}
