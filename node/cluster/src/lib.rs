//! Connects the scheduler to the mesh.
//!
//! Changes to the replicated tables become scheduler events. Scheduler actions become table writes.

pub(crate) mod absence;
pub mod capacity;
pub(crate) mod facts;
pub mod naming;
pub(crate) mod policy;
pub mod tables;
pub(crate) mod writer;

use crate::startup::Startup;
use writer::Writer;

/// Starts feeding the scheduler and publishing free capacity. Returns the queue of table writes.
pub(crate) fn start(node: &mut Startup) -> Writer {
    node.tasks.spawn("table watcher", tables::follow(node.mesh.clone(), node.handle.clone()));
    let config = &node.options.mesh;
    node.control("capacity", |controller| {
        capacity::run(controller, node.mesh.clone(), config.site.clone(), config.dir.clone())
    });
    Writer::start(node.mesh.clone(), &mut node.tasks)
}
