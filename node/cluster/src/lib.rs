//! Connects the scheduler to the mesh, and holds the state on which all features build.
//!
//! Changes to the replicated tables become scheduler events. Scheduler actions become table writes.

pub mod absence;
pub mod accounts;
pub mod acme;
pub mod capacity;
pub mod catalog;
pub mod facts;
mod handle;
pub mod health;
pub mod hosted;
pub mod locks;
pub mod naming;
pub mod options;
pub mod policy;
pub mod project_policies;
pub mod requests;
mod startup;
pub mod tables;
pub mod worker_addresses;
pub mod worker_calls;
pub mod writer;

pub use handle::{Barrier, End, Handle, Input};
pub use options::Options;
pub use startup::Startup;

use writer::Writer;

/// Starts feeding the scheduler and publishing free capacity. Returns the queue of table writes.
pub fn start(node: &mut Startup) -> Writer {
    tables::start(node);
    let config = &node.options.mesh;
    node.control("capacity", |controller| {
        capacity::run(controller, node.mesh.clone(), config.site.clone(), config.dir.clone())
    });
    Writer::start(node)
}
