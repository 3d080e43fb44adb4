//! Describes the creation, change and removal of a service for the event journal.

use scheduler::core::{Core, Event, Note};
use service::Ms;

/// While a node catches up with its peers, older changes than this are not recorded as events.
const RECENT_MS: Ms = 10_000;

/// Returns the note for an event that `core` has not handled yet, if it changes a service.
pub(crate) fn describe(core: &Core, event: &Event, now: Ms) -> Option<Note> {
    let (name, kind, message) = match event {
        Event::ServiceGone(name) if core.service(name).is_some() => {
            (name, "removed", "the service was removed".to_owned())
        }
        Event::Service(row) if core.settled() || now.saturating_sub(row.updated_ms) < RECENT_MS => {
            let name = &row.spec.name;
            match core.service(name).map(|(before, _)| before).filter(|before| before.id == row.id) {
                None => (name, "created", "the service was created".to_owned()),
                Some(before) if before.generation >= row.generation => return None,
                Some(before) => match before.spec.mode.replicas().zip(row.spec.mode.replicas()) {
                    Some((from, to)) if from != to => (name, "scaled", format!("scaled from {from} to {to} replicas")),
                    _ => (name, "changed", "the service was changed".to_owned()),
                },
            }
        }
        Event::Scale(name, Some(row)) if core.settled() => {
            let (_, service) = core.service(name).filter(|(known, _)| known.id == row.service_id)?;
            let to = service.spec.autoscale.as_ref()?.limit(row.replicas);
            let from = service.spec.replicas().filter(|from| *from != to)?;
            (name, "scaled", format!("scaled from {from} to {to} replicas: {}", host::error::brief(&row.reason)))
        }
        _ => return None,
    };
    core.ready().then(|| Note { kind, subject: name.clone(), message })
}
