//! The operations on replicas: exec, terminals, leases and the data of templates.

pub(crate) mod connections;
mod leases;
pub mod templates;

use cluster::Startup;
use operation::Operations;
use std::sync::Arc;

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub runner: crate::instances::runner::Runner,
}

operation::extend_context!(Context);

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        TemplateData
    }
}

/// Adds the tasks that run operations without a caller.
pub fn start(node: &Startup, context: &Arc<Context>) {
    node.defer("leases", leases::run(Arc::clone(context)));
}
