//! Operations for consistent keys, sessions, locks and registered services.

pub(crate) mod consistent;
mod locks;
pub(crate) mod registrations;
mod routine_audit;

use cluster::Startup;
use operation::Operations;
use std::sync::Arc;

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub traffic: Arc<traffic::Context>,
    pub registrations: crate::registrations::Registrations,
    pub state: State,
}

operation::extend_context!(Context);

/// The state that operations keep between calls.
#[derive(Debug, Default)]
pub struct State {
    routine_audit: routine_audit::RoutineAudit,
}

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        ConsistentList, ConsistentGet, ConsistentPut, ConsistentDelete, LockList, LockAcquire, LockRenew, LockRelease,
        LockBreak
    }
}

/// Adds the tasks that run operations without a caller.
pub fn start(node: &Startup, context: &Arc<Context>) {
    node.control_with("sessions", context, consistent::check_sessions);
}
