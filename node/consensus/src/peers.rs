//! Calls to other nodes, and the groups that this node has heard of.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::identity::Known;
use crate::message::{Reply, Report, Request};
use crate::routes::Routes;
use crate::{Host, NodeId, Record};

/// The time that a node has for its report.
pub(crate) const PROBE_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Peers {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) routes: Routes,
    pub(crate) known: watch::Sender<Known>,
}

impl Peers {
    pub(crate) fn learn(&self, records: impl IntoIterator<Item = Record>) {
        for record in records {
            self.known.send_if_modified(|known| known.add(record));
        }
    }

    /// Calls another node, and learns of the groups in its answer.
    pub(crate) async fn call(&self, node: NodeId, request: Request, within: Duration) -> Option<Reply> {
        let seats = self.known.borrow().nodes();
        let answer = timeout(within, self.routes.call(node, request, within, seats)).await.ok()??;
        let reply = postcard::from_bytes(&answer).ok()?;
        if let Reply::Known(known) | Reply::Report(Report { known, .. }) = &reply {
            self.learn(known.iter().cloned());
        }
        Some(reply)
    }

    pub(crate) async fn probe(&self, node: NodeId, within: Duration) -> Option<Report> {
        let known = self.known.borrow().all();
        match self.call(node, Request::Probe(known), within).await? {
            Reply::Report(report) => Some(report),
            _ => None,
        }
    }
}
