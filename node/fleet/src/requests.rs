//! Serves the requests of other nodes.

use super::error::{ErrorKind, FleetError};
use super::{Caller, Fleet, Request, containers, exposition, history, images, link, logs, metrics, summaries, targets};
use base::peers;
use p2p::Mesh;
use p2p::supervisor::Supervisor;
use serve::limiter::Party;

/// Maximum number of requests from members in progress.
pub(crate) const REQUESTS_MAX: usize = 64;
/// Maximum number of streams, including those that have yet to name their party.
const STREAMS_MAX: usize = 2 * REQUESTS_MAX;

/// Answers the request of the given kind. Every [`Request`] needs a line here.
async fn answer(fleet: &Fleet, caller: Caller, kind: &str, body: &[u8]) -> Result<Vec<u8>, FleetError> {
    let busy = || FleetError::new(ErrorKind::Busy, "your share of its queries is in use; try again");
    let _permit = fleet.0.requests.try_acquire(&fleet.1).ok_or_else(busy)?;
    match kind {
        containers::List::KIND => run::<containers::List>(fleet, caller, body).await,
        containers::Inspect::KIND => run::<containers::Inspect>(fleet, caller, body).await,
        containers::Change::KIND => run::<containers::Change>(fleet, caller, body).await,
        images::List::KIND => run::<images::List>(fleet, caller, body).await,
        images::Remove::KIND => run::<images::Remove>(fleet, caller, body).await,
        super::registry::UsedImages::KIND => run::<super::registry::UsedImages>(fleet, caller, body).await,
        super::registry::RefusedPush::KIND => run::<super::registry::RefusedPush>(fleet, caller, body).await,
        super::networks::List::KIND => run::<super::networks::List>(fleet, caller, body).await,
        super::forwarding::Report::KIND => run::<super::forwarding::Report>(fleet, caller, body).await,
        super::events::List::KIND => run::<super::events::List>(fleet, caller, body).await,
        history::MapAt::KIND => run::<history::MapAt>(fleet, caller, body).await,
        metrics::Evaluate::KIND => run::<metrics::Evaluate>(fleet, caller, body).await,
        super::promql::Select::KIND => run::<super::promql::Select>(fleet, caller, body).await,
        summaries::Keep::KIND => run::<summaries::Keep>(fleet, caller, body).await,
        super::backfill::Recall::KIND => run::<super::backfill::Recall>(fleet, caller, body).await,
        logs::Find::KIND => run::<logs::Find>(fleet, caller, body).await,
        logs::Continue::KIND => run::<logs::Continue>(fleet, caller, body).await,
        exposition::Expose::KIND => run::<exposition::Expose>(fleet, caller, body).await,
        targets::Discover::KIND => run::<targets::Discover>(fleet, caller, body).await,
        super::rules::List::KIND => run::<super::rules::List>(fleet, caller, body).await,
        _ => Err(FleetError::failed("the node does not know this request")),
    }
}

async fn run<R: Request>(fleet: &Fleet, caller: Caller, body: &[u8]) -> Result<Vec<u8>, FleetError> {
    let answer = link::decode::<R>(body)?.answer(fleet, caller).await?;
    host::spawn_blocking(move || link::encode(&answer)).await.map_err(FleetError::failed)
}

/// Starts the task that accepts the requests of other nodes.
pub(crate) async fn serve(fleet: &Fleet, mesh: &Mesh, tasks: &mut Supervisor) -> Result<(), p2p::mesh::Error> {
    let streams = peers::accept(mesh, link::CHANNEL).await?;
    let fleet = fleet.clone();
    // If a stream is closed at the limit, the caller names this node in a warning.
    let server = peers::serve_streams(streams, STREAMS_MAX, tasks.spawner(), move |peer, stream| {
        let fleet = fleet.clone();
        async move {
            let _ = tokio::time::timeout(link::REQUEST_WITHIN, handle(&fleet, peer, stream)).await;
        }
    });
    tasks.spawn("query server", server);
    Ok(())
}

async fn handle(fleet: &Fleet, peer: p2p::NodeId, mut stream: peers::PeerStream) -> Result<(), FleetError> {
    let (head, body) = link::read_request(&mut stream).await?;
    let caller = Caller { peer: Some(peer), offset_ms: head.offset_ms(super::now_ms()) };
    let fleet = fleet.for_party(Party::named(&head.party));
    link::respond(&mut stream, answer(&fleet, caller, &head.kind, &body)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unknown_requests_are_named() {
        let fleet = Fleet::new(None, None, identity::Identity::of_host("/nonexistent".as_ref()));
        assert_eq!(answer(&fleet, Caller::default(), "tomorrow", b"{}").await.unwrap_err().kind, ErrorKind::Failed);
    }

    #[tokio::test]
    async fn a_project_leaves_requests_and_threads_to_others() {
        let fleet = Fleet::new(None, None, identity::Identity::of_host("/nonexistent".as_ref()));
        let [test, prod] = ["test", "prod"].map(|name| fleet.for_party(Party::Project(name.to_owned())));
        let class = crate::Work::Search;
        let _taken = [&fleet.0.requests, &fleet.0.threads[class as usize]]
            .map(|limiter| Vec::from_iter(std::iter::from_fn(|| limiter.try_acquire(&test.1))));
        for (fleet, kind) in [(&test, ErrorKind::Busy), (&prod, ErrorKind::Failed)] {
            assert_eq!(answer(fleet, Caller::default(), "tomorrow", b"{}").await.unwrap_err().kind, kind);
        }
        assert_eq!(prod.compute(class, || 1).await.unwrap(), 1);
    }

    #[tokio::test]
    async fn without_projects_readers_get_all_threads() {
        let fleet =
            Fleet::new(None, None, identity::Identity::of_host("/nonexistent".as_ref())).for_party(Party::Readers);
        let threads = &fleet.0.threads[crate::Work::Queries as usize];
        let _taken = Vec::from_iter(std::iter::from_fn(|| threads.try_acquire(&fleet.1)));
        assert!(threads.try_acquire(&Party::Operators).is_none());
    }
}
