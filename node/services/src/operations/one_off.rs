//! Operations for one-off tasks, and the controller that removes those without a client.

use super::services::view::find;
use crate::Context;
use base::controller::{Controller, Next};
use client::view::{InstanceView, ServiceView, TaskCreate};
use client::{Problem, request};
use operation::{Call, Operation};
use scheduler::core::Core;
use scheduler::one_off::Leases;
use scheduler::placeholder::fill_for_slot;
use service::{NodeId, ONE_OFF_LABEL, Slot};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tracing::warn;

/// Shortest time between two checks of the leases.
const CHECK_EVERY: Duration = Duration::from_secs(1);

impl Operation<Context> for request::TaskStart {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<ServiceView, Problem> {
        let TaskCreate { args, entrypoint, env } = self.body;
        if env.len() > service::LIST_MAX {
            return Err(Problem::refused(format!("env: a task can have at most {} variables", service::LIST_MAX)));
        }
        let service = find(context, &self.name).await?.service;
        operation::confine::check_confined(call, &service.spec)?;
        let own = &service.spec.template.container;
        let is_own_command = match entrypoint {
            None => args.is_empty() || args == own.args,
            Some(_) => entrypoint == own.entrypoint && args == own.args,
        };
        if service.spec.is_single() && is_own_command {
            let advice = if service.spec.schedule.is_some() { "use `shoal job run`" } else { "name another command" };
            let name = &service.spec.name;
            return Err(Problem::refused(format!(
                "{name} is single, so its command runs only under its lease; {advice}"
            )));
        }
        let mut spec = service.spec.one_off(rand::random(), &NodeId::new(context.id()));
        let container = &mut spec.template.container;
        if !call.rights.is_operator() {
            // An operator may have given the service more time than a member can give to a job.
            container.stop_grace_ms = container.stop_grace_ms.map(|ms| ms.min(confinement::STOP_GRACE_MS_MAX));
        }
        // Variables such as `{{.Service.Name}}` must select the service's volumes, not new ones.
        for mount in &mut container.mounts {
            for text in [&mut mount.source, &mut mount.subpath].into_iter().chain(&mut mount.driver_options) {
                if let Some(filled) = fill_for_slot(text, &service.spec, &service.id, &Slot::Number(0)) {
                    *text = filled;
                }
            }
        }
        if !args.is_empty() || entrypoint.is_some() {
            container.args = args;
        }
        container.entrypoint = entrypoint.or_else(|| container.entrypoint.take());
        for entry in env {
            container.env.retain(|old| old.split('=').next() != entry.split('=').next());
            container.env.push(entry);
        }
        request::ServiceCreate { dry_run: false, resolve: Some(false), body: spec }.run(context, call).await
    }
}

/// Renews the lease. That changes nothing in the mesh, so it has no audit entry.
impl Operation<Context> for request::TaskKeep {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Vec<InstanceView>, Problem> {
        let spec = find(context, &self.name).await?.service.spec;
        if spec.labels.get(ONE_OFF_LABEL) != Some(&context.id().to_string()) {
            return Err(Problem::conflict(format!("{} is not a one-off task that this node has started", spec.name)));
        }
        leases(context).renew(&spec.name, context.clock.now());
        request::Instances { service: Some(spec.name), node: None }.run(context, call).await
    }
}

/// Removes the one-off tasks whose client has gone.
pub(super) async fn remove_abandoned(mut controller: Controller, context: Arc<Context>) {
    // A project can abandon many tasks at once.
    controller.pass_within(Duration::from_secs(3_600));
    controller.on(context.handle.version.subscribe()).paced(CHECK_EVERY, 1);
    loop {
        controller.next().await;
        let pass = async {
            let call = Call::of_controller("one-off tasks");
            let shared = Arc::clone(&context);
            let query = move |core: &Core, now| leases(&shared).expired(core, &shared.id().to_string(), now);
            for name in context.query(query).await? {
                if let Err(problem) = (request::ServiceRemove { name: name.clone() }).run(&context, &call).await {
                    warn!("failed to remove the one-off task {name}: {}", problem.detail);
                }
            }
            Ok(if leases(&context).is_empty() { Next::OnWake } else { Next::After(CHECK_EVERY) })
        };
        controller.done(pass.await);
    }
}

fn leases(context: &Context) -> MutexGuard<'_, Leases> {
    context.state.one_offs.lock().expect("the lock is not poisoned")
}
