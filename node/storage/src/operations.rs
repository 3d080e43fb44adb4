//! The operations on volumes and their homes.

pub mod drain;
pub mod homes;
mod transfer_slots;
mod volume_content;
pub mod volume_users;
mod volumes;

use operation::Operations;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub volumes: crate::volumes::Volumes,
    pub backups: Arc<dyn operation::BackupReports>,
    pub state: State,
}

operation::extend_context!(Context);

/// The state that operations keep between calls.
#[derive(Debug, Default)]
pub struct State {
    transfers: transfer_slots::Transfers,
    /// The actor and the description of the latest volume copies.
    copies: Mutex<VecDeque<(String, String)>>,
}

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        HomeAdopt, HomeForget, VolumeCreate, VolumeGet, VolumeList, VolumeRemove, VolumeCopies, VolumeCopy
    }
}

/// Adds the operations that also work without a node.
pub fn serve_fleet(operations: &mut Operations) {
    operation::add! { operations:
        VolumeList, VolumeRemove
    }
}
