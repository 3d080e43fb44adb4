//! Records in the audit log the actions that write no row of the replicated table.
//!
//! A write to the table records its own entry. The endpoints for containers, images, terminals and
//! remote commands record theirs once they know the target.

use super::Call;
use super::reply::Problem;
use super::route::Op;
use crate::fleet::Fleet;
use std::collections::VecDeque;
use std::sync::Mutex;

/// Number of volume copies that are remembered, so that polling for progress is recorded once.
const COPIES_MAX: usize = 64;

/// The part of the audit log that the dispatcher writes.
#[derive(Debug, Default)]
pub(super) struct Audit {
    /// The actor and the description of the latest volume copies.
    copies: Mutex<VecDeque<(String, String)>>,
}

impl Audit {
    /// Records a request before it is carried out, unless its handler does that.
    pub(super) async fn record(&self, fleet: &Fleet, op: Op, call: &Call) -> Result<(), Problem> {
        match describe(op, call).filter(|what| op != Op::VolumeCopy || self.is_new(&call.actor.who, what)) {
            Some(what) => Ok(fleet.audit(&call.actor, what).await?),
            None => Ok(()),
        }
    }

    fn is_new(&self, who: &str, what: &str) -> bool {
        let (mut copies, copy) = (self.copies.lock().expect("the lock is not poisoned"), (who.into(), what.into()));
        let is_new = !copies.contains(&copy);
        if is_new {
            copies.push_front(copy);
            copies.truncate(COPIES_MAX);
        }
        is_new
    }
}

fn describe(op: Op, call: &Call) -> Option<String> {
    let (node, volume, text) = (call.part("node"), call.part("volume"), |name| call.text(name).unwrap_or_default());
    Some(match op {
        Op::Down if call.flag("reboot") => "stop the node for a reboot".to_owned(),
        Op::Down => "stop the node".to_owned(),
        Op::Backup => "download a backup".to_owned(),
        Op::BackupWithKeys => "download a backup with the keys for secrets".to_owned(),
        Op::Exec => format!("exec in instance {}", call.part("id")),
        Op::VolumeRemove => format!("remove volume {volume} on {node}"),
        Op::VolumeCopy => {
            format!("copy volume {volume} on {node} to {} on {} ({})", text("name"), text("to"), text("id"))
        }
        Op::VolumeContent => format!("export or import volumes on {node}"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::super::route::ROUTES;
    use super::*;

    /// The paths whose handlers write a row with the actor, or call [`Fleet::audit`].
    const RECORDED_BY_HANDLER: &str = "api-tokens certificate-authority certificates commands configs conflicts \
        containers http-routes images kv leave members mirrors nodes proxy/settings restore secrets services tokens \
        key-rotation standbys volume-homes";
    /// The paths that change nothing in the mesh or on a host.
    const NOT_ACTIONS: &str = "proxy/explain pushes session";

    #[test]
    fn every_action_is_recorded() {
        let (path, query, actor) = Default::default();
        let call = Call { path, query, body: Vec::new(), last_event_id: None, actor };
        for route in ROUTES.iter().filter(|route| route.method != "GET") {
            let mut known = RECORDED_BY_HANDLER.split_whitespace().chain(NOT_ACTIONS.split_whitespace());
            let is_known = known.any(|path| route.path.starts_with(&format!("/v1/{path}")));
            assert!(is_known || describe(route.op, &call).is_some(), "{} {} is not audited", route.method, route.path);
        }
    }

    #[test]
    fn a_volume_copy_is_recorded_once() {
        let audit = Audit::default();
        assert!(audit.is_new("ann", "copy") && !audit.is_new("ann", "copy") && audit.is_new("bob", "copy"));
    }
}
