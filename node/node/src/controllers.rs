//! Starts the controllers: the tasks that run operations without a caller.
//!
//! Every node runs every controller. A pure state machine in the crate `scheduler` makes the
//! decisions, and [`rank_for`](scheduler::core::Cluster::rank_for) tells it which node acts
//! first.

use super::context::{Call, Context};
use crate::backups::{quiet, schedule};
use crate::images::mirror::ledger::LEDGERS;
use access::{Rights, Role};
use base::collector::Collector;
use base::controller::Controller;
use base::tables::shared::{ROLLOUTS, SCALES};
use p2p::mesh::Actor;
use p2p::supervisor::Supervisor;
use std::sync::Arc;

/// Starts to answer the calls of other nodes about standbys, releases and autoscaling.
pub(crate) async fn serve(context: &Arc<Context>) -> Result<(), p2p::mesh::Error> {
    super::volume_standby::serve(context).await?;
    super::stacks::serve(context).await?;
    super::autoscale::serve(context).await
}

/// Spawns the controllers. The node exits if one of them ends.
pub(crate) fn start(context: &Arc<Context>, tasks: &mut Supervisor) {
    context.controllers.spawn(tasks, "row collector", |controller| collector(context).run(controller));
    context.control(tasks, "one-off tasks", super::one_off::remove_abandoned);
    tasks.spawn("backup jobs", super::volume_backups::jobs::serve(Arc::clone(context)));
    context
        .controllers
        .spawn(tasks, "backup schedule", |controller| schedule::run(controller, backup_schedule(Arc::clone(context))));
    context.control(tasks, "project quotas", super::quotas::follow_projects);
    context.control(tasks, "forgotten members", super::losses::record_forgotten);
    tasks.spawn("network checks", super::network_check::answer_peers(Arc::clone(context)));
    tasks.spawn("leases", super::leases::run(Arc::clone(context)));
    context.control(tasks, "releases", super::stacks::driver::run);
    context.control(tasks, "rotations", super::stacks::lost_records::run);
    context.control(tasks, "unused keys", super::stacks::sweep::delete_keys);
    context.control(tasks, "unused rows", super::stacks::sweep::delete_rows);
    context.control(tasks, "service keys", super::service_keys::delete_unused);
    context.control(tasks, "sessions", super::consistent::check_sessions);
    super::volume_standby::start(context, tasks);
    super::registry::start(context, tasks);
    context
        .controllers
        .spawn(tasks, "autoscale", |controller| super::autoscale::Autoscale::new(Arc::clone(context)).run(controller));
    context.control(tasks, "canaries", super::services::promotion::watch_canaries);
}

/// Returns the collector of all records whose rows belong to another row.
pub(super) fn collector(context: &Context) -> Collector {
    Collector::new(context.mesh.clone(), vec![&ROLLOUTS, &SCALES, &LEDGERS])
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

impl Context {
    /// Starts a controller that needs only the context.
    pub(super) fn control<F>(
        self: &Arc<Self>,
        tasks: &mut Supervisor,
        name: &'static str,
        run: fn(Controller, Arc<Self>) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        self.controllers.spawn(tasks, name, |controller| run(controller, Arc::clone(self)));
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
