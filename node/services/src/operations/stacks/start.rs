//! Lets one release of a stack begin at a time, among the nodes that reach each other.
//!
//! A node writes the stack's row, and then asks every live member whether it has that row. Of two
//! concurrent writes, the table keeps one. The node of the other notices that while it asks, before
//! it has changed anything. No quorum is needed: a member that does not answer is left out.

use super::store::{self, Stored};
use crate::Context;
use base::peers::{self, Channel, Handlers};
use base::poll;
use client::{Problem, ProblemKind};
use operation::Call;
use p2p::membership::{Liveness, Member};
use p2p::mesh::Error;
use scheduler::release::Driver;
use service::stack::{ReleaseOrigin, StackRow};
use service::{Ms, NodeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

/// The time that the members have to confirm a row.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
/// The time for which a command waits for another one on the same stack.
const TURN_WITHIN: Duration = Duration::from_secs(20);
/// A command that has not finished its changes after this time may be interrupted.
const COMMAND_MS_MAX: Ms = 30_000;
const POLL_EVERY: Duration = Duration::from_millis(50);

base::peer_calls! {
    /// Asks whether a member has a row with the definition of this id, and takes no step of an
    /// earlier release.
    struct Question { stack: String, definition: String } -> bool, on Channel::among_members("release");
}

/// Registers the handler for the questions of other nodes.
pub(crate) async fn serve(context: &Arc<Context>) -> Result<(), Error> {
    let handlers = Handlers::<Arc<Context>>::default().on(|context, _, question: Question| async move {
        let has_row = has_row(&context, &question).await.unwrap_or(false);
        let is_idle = context.state.releases.of(&question.stack).try_lock().is_ok();
        Ok(has_row && is_idle)
    });
    handlers.serve_weakly(&context.mesh, context).await
}

/// Locks `stack` on this node once no other command is changing it, and returns its row.
pub(super) async fn turn(context: &Context, stack: &str) -> Result<(OwnedMutexGuard<Driver>, Option<Stored>), Problem> {
    let attempt = || async {
        let driver = context.state.releases.of(stack).lock_owned().await;
        let stored = Stored::read(context, stack).await?;
        match &stored {
            Some(stored) if is_changing(context, &stored.row).await? => Ok(None),
            _ => Ok::<_, Problem>(Some((driver, stored))),
        }
    };
    let wait = poll::until_ok(POLL_EVERY, || async { attempt().await.transpose().ok_or(()) });
    let busy = format!("another command is still changing stack {stack}; try again when it has ended");
    timeout(TURN_WITHIN, wait).await.map_err(|_| Problem::new(ProblemKind::Unavailable, "busy", busy))?
}

/// Fails if a command on another node has begun the release in `row` since [`turn`].
pub(super) async fn check_turn(context: &Context, row: &StackRow) -> Result<(), Problem> {
    if is_changing(context, row).await? { Err(overtaken(&row.name)) } else { Ok(()) }
}

/// Writes `row` on behalf of an operator, unless the stored row differs from `before`. Fails with a
/// conflict if a concurrent write wins.
pub(super) async fn begin(
    context: &Context,
    call: &Call,
    mut row: StackRow,
    before: Option<&Stored>,
) -> Result<Stored, Problem> {
    if before.is_none_or(|before| before.row.current.id != row.current.id) {
        row.current.author = Some(call.actor.who.clone());
        if let Some(restored) = row.past.iter().find(|release| Some(release.number) == row.current.restores) {
            row.current.commit.clone_from(&restored.commit);
        }
    }
    store::fit(&mut row)?;
    let question = Question { stack: row.name.clone(), definition: row.current.definition.id.clone() };
    let stored = match Stored::write(context, Some(call), row, before).await {
        Err(problem) if problem.kind == ProblemKind::Conflict => return Err(overtaken(&question.stack)),
        written => written?,
    };
    let is_peer = |it: &Member| it.id != context.id() && it.liveness == Liveness::Alive && it.role.is_trusted();
    let mut members = context.mesh.members().await?;
    members.retain(is_peer);
    let confirmations: Vec<_> = members.iter().map(|member| confirmation(context, member.id, &question)).collect();
    let defeat = poll::until(POLL_EVERY, || async { !has_row(context, &question).await.unwrap_or(false) });
    tokio::select! {
        _ = timeout(CONFIRM_WITHIN, futures::future::join_all(confirmations)) => {}
        () = defeat => {}
    }
    if !has_row(context, &question).await? {
        return Err(overtaken(&question.stack));
    }
    store::collect(context, before, &stored.row).await?;
    Ok(stored)
}

/// Waits until `peer` answers yes, or fails to answer.
async fn confirmation(context: &Context, peer: p2p::NodeId, question: &Question) {
    poll::until(POLL_EVERY, || async { peers::call(&context.mesh, peer, question).await.unwrap_or(true) }).await;
}

async fn has_row(context: &Context, question: &Question) -> Result<bool, Problem> {
    let stored = Stored::read(context, &question.stack).await?;
    Ok(stored.is_some_and(|it| it.row.releases().any(|release| release.definition.id == question.definition)))
}

/// Returns true if a command on another node has yet to finish the changes that it makes itself.
async fn is_changing(context: &Context, row: &StackRow) -> Result<bool, Problem> {
    let current = &row.current;
    let is_busy = row.is_running()
        && row.driver != NodeId::new(context.id())
        && context.clock.unix_ms().abs_diff(current.created_ms) < COMMAND_MS_MAX
        && (row.prepares || (row.has_steps_left() && !current.staged && current.origin == ReleaseOrigin::Deploy));
    let row = row.clone();
    Ok(is_busy && context.query(move |core, _| core.has_live_driver(&row)).await?)
}

fn overtaken(stack: &str) -> Problem {
    Problem::conflict(format!(
        "failed to begin a release of stack {stack}: another release changed the stack at the same moment; see `shoal \
         stack history {stack}`, and try again"
    ))
}
