//! Creates a container of a service that is not one of its replicas (`compose run`).

use crate::error::Error;
use crate::member::Member;
use crate::session::Session;
use crate::template::Template;
use crate::{converge, order};
use container::ContainerConfig;
use kernel::process::DeferredSignals;

/// Starts the dependencies of `service`, unless `no_deps` is set, and creates a container with the
/// configuration that `configure` returns. If the container is to be removed at its exit, signals
/// are deferred from before its creation, so that the caller can remove it.
pub fn create(
    session: &Session,
    service: &str,
    no_deps: bool,
    options: &converge::Options<'_>,
    configure: &dyn Fn(ContainerConfig) -> Result<ContainerConfig, Error>,
) -> Result<(Member, Option<DeferredSignals>), Error> {
    let needed = session.selection(&[service.to_owned()], no_deps);
    let dependencies = needed.clone().without(service);
    let converge::Converged { members, images } = converge::run_with(session, &dependencies, &needed, options)?;
    let template = Template::of(session, service, &images, &converge::first_ids(&session.members()?))?;
    let config = configure(template.one_off())?;
    order::start(session, &dependencies, &members)?;
    order::await_dependencies(session, &needed, &members, service)?;
    let signals = config.remove.then(DeferredSignals::begin);
    let member = template.create(config, session.progress.dry_run.then_some(["Creating", "Created"]), None)?;
    Ok((member, signals))
}
