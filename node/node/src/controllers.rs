//! Starts the controllers: the tasks that run operations without a caller.
//!
//! Every node runs every controller. A pure state machine in the crate `scheduler` makes the
//! decisions, and [`rank_for`](scheduler::core::Cluster::rank_for) tells it which node acts
//! first.

use base::collector::Collector;
use base::controller::Controller;
use base::tables::shared::{ROLLOUTS, SCALES};
use data::backups::{quiet, schedule};
use images::mirror::ledger::LEDGERS;
use operation::Context;
use p2p::supervisor::Supervisor;
use std::sync::Arc;

/// Starts to answer the calls of other nodes about standbys, releases and autoscaling.
pub(crate) async fn serve(context: &Arc<Context>) -> Result<(), p2p::mesh::Error> {
    data::operations::volume_standby::serve(context).await?;
    services::operations::stacks::serve(context).await?;
    services::operations::autoscale::serve(context).await
}

/// Spawns the controllers. The node exits if one of them ends.
pub(crate) fn start(context: &Arc<Context>, tasks: &mut Supervisor) {
    context.controllers.spawn(tasks, "row collector", |controller| collector(context).run(controller));
    context.control(tasks, "one-off tasks", services::operations::one_off::remove_abandoned);
    tasks.spawn("backup jobs", data::operations::volume_backups::jobs::serve(Arc::clone(context)));
    context
        .controllers
        .spawn(tasks, "backup schedule", |controller| schedule::run(controller, backup_schedule(Arc::clone(context))));
    context.control(tasks, "project quotas", services::operations::quotas::follow_projects);
    context.control(tasks, "forgotten members", operation::losses::record_forgotten);
    tasks.spawn("network checks", traffic::operations::network_check::answer_peers(Arc::clone(context)));
    tasks.spawn("leases", replicas::operations::leases::run(Arc::clone(context)));
    context.control(tasks, "releases", services::operations::stacks::driver::run);
    context.control(tasks, "rotations", services::operations::stacks::lost_records::run);
    context.control(tasks, "unused keys", services::operations::stacks::sweep::delete_keys);
    context.control(tasks, "unused rows", services::operations::stacks::sweep::delete_rows);
    context.control(tasks, "service keys", services::operations::service_keys::delete_unused);
    context.control(tasks, "sessions", discovery::operations::consistent::check_sessions);
    data::operations::volume_standby::start(context, tasks);
    teams::operations::registry::start(context, tasks);
    context.controllers.spawn(tasks, "autoscale", |controller| {
        services::operations::autoscale::Autoscale::new(Arc::clone(context)).run(controller)
    });
    context.control(tasks, "canaries", services::operations::services::promotion::watch_canaries);
}

/// Returns the collector of all records whose rows belong to another row.
pub(crate) fn collector(context: &Context) -> Collector {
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
    pub(crate) fn control<F>(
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
