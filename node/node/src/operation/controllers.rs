//! Starts the controllers: the tasks that run operations without a caller.
//!
//! Every node runs every controller. A pure state machine in the crate `scheduler` makes the
//! decisions, and [`Core::rank_for`](scheduler::core::Core::rank_for) tells it which node acts
//! first.

use super::context::{Call, Context};
use crate::backups::{quiet, schedule};
use access::{Rights, Role};
use base::tables::Collector;
use base::tables::shared::{ROLLOUTS, SCALES};
use p2p::mesh::Actor;
use p2p::supervisor::Supervisor;
use std::sync::Arc;

/// Spawns the controllers. The node exits if one of them ends.
pub(crate) fn start(context: &Arc<Context>, tasks: &mut Supervisor) {
    context.controllers.spawn(tasks, Collector::new(context.mesh.clone(), vec![&ROLLOUTS, &SCALES]));
    tasks.spawn("one-off tasks", super::one_off::remove_abandoned(Arc::clone(context)));
    tasks.spawn("backup jobs", super::volume_backups::jobs::serve(Arc::clone(context)));
    context.controllers.spawn(tasks, schedule::Schedule::new(backup_schedule(Arc::clone(context))));
    tasks.spawn("project quotas", super::quotas::follow_projects(Arc::clone(context)));
    tasks.spawn("forgotten members", super::losses::follow_forgotten(Arc::clone(context)));
    tasks.spawn("network checks", super::network_check::answer_peers(Arc::clone(context)));
    tasks.spawn("leases", super::leases::run(Arc::clone(context)));
    tasks.spawn("service keys", super::service_keys::run(Arc::clone(context)));
    tasks.spawn("sessions", super::consistent::end_failed_sessions(Arc::clone(context)));
    tasks.spawn("releases", super::stacks::driver::run(Arc::clone(context)));
    tasks.spawn("sweep", super::stacks::sweep::run(Arc::clone(context)));
    super::volume_standby::start(context, tasks);
    super::registry::start(context, tasks);
    tasks.spawn("autoscale", super::autoscale::run(Arc::clone(context)));
    let notifier = crate::notifications::run(context.notifications(), context.alerts.clone(), context.handle.clone());
    tasks.spawn("notifications", notifier);
    tasks.spawn("canaries", super::services::promotion::read_proxies(Arc::clone(context)));
}

fn backup_schedule(context: Arc<Context>) -> schedule::Context {
    schedule::Context {
        backups: context.backups.clone(),
        store_state: Box::new(move |repository| {
            let context = Arc::clone(&context);
            Box::pin(async move { context.back_up_state(&repository, &quiet()).await })
        }),
    }
}

impl Call {
    /// Returns the call of the controller `name`, which the audit log shows as the user.
    pub(super) fn of_controller(name: &str) -> Self {
        let actor = Actor { who: name.to_owned(), from: "node".to_owned() };
        Self {
            actor,
            rights: Rights::of(Role::Operator),
            credential: None,
            progress: None,
            is_checked_release: false,
            ignores_quotas: false,
            objects: Vec::new(),
        }
    }
}
