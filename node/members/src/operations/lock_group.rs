//! Operations on the consensus group itself, and its part of a backup.

use crate::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::{Problem, request};
use cluster::locks::{Consistency, problem};
use consensus::RecoveryOptions;
use futures::{StreamExt as _, TryStreamExt as _};
use locks::{Command, Content, GroupStatus, KeyOperation, Outcome, RecoveredGroup, State, Verb};
use operation::{Call, Operation, losses};
use serde::{Deserialize, Serialize};
use service::LossRow;
use std::sync::Arc;
use std::time::Duration;

/// The number of keys that a restore writes at once.
const WRITES_MAX: usize = 16;

impl Operation<Context> for request::LockStatus {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<GroupStatus, Problem> {
        context.locks.status().await.map_err(problem)
    }
}

impl Operation<Context> for request::LockRecover {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RecoveredGroup, Problem> {
        let options = RecoveryOptions { wait: self.wait_ms.map(Duration::from_millis), accept_loss: self.accept_loss };
        if options.wait.is_some_and(|wait| wait > locks::limits::MAX_TTL * 3) {
            return Err(Problem::refused("the wait can be at most 72h"));
        }
        let locks = context.locks.clone();
        let recovery = context.tasks().run("lock recovery", async move { locks.recover(options).await });
        let recovered = recovery.await.map_err(|_| Problem::ending())?.map_err(problem)?;
        let RecoveredGroup { generation, source, .. } = &recovered;
        context.audit(call, &format!("recover the group for locks as generation {generation} from {source}")).await?;
        let cause = format!(
            "the group for locks was recovered from {source}; any writes to consistent keys that only other voters had are given up"
        );
        // No project can own this name.
        losses::record(context, &LossRow::new("_locks", &generation.to_string(), cause, context.clock.unix_ms()))
            .await?;
        Ok(recovered)
    }
}

/// A consistent key in a backup.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedKey {
    key: String,
    /// In base64.
    value: String,
    flags: u64,
}

/// Adds the consistent keys to a backup's document, except those that a session holds. If it
/// cannot, it adds the reason instead.
pub async fn add_to_backup(context: &Context, document: Vec<u8>) -> Result<Vec<u8>, Problem> {
    let free = |state: &State| -> Vec<_> {
        state.saved_keys().map(|(key, entry)| (key.clone(), entry.value.clone(), entry.flags)).collect()
    };
    // A backup needs no majority. Without one, it takes the nearest copy, which may be behind.
    let keys = match context.locks.read(Consistency::Linearizable, free).await {
        Err(_) => context.locks.read(Consistency::Stale, free).await,
        current => current,
    };
    let keys = keys.map_err(|error| error.to_string());
    if keys.as_ref().is_ok_and(Vec::is_empty) {
        return Ok(document);
    }
    let add = move || {
        let mut document: serde_json::Value = serde_json::from_slice(&document).expect("a backup is JSON");
        let saved = |(key, value, flags)| SavedKey { key, value: STANDARD.encode::<Vec<u8>>(value), flags };
        match keys {
            Ok(keys) => {
                document["consistent_keys"] = serde_json::json!(keys.into_iter().map(saved).collect::<Vec<_>>())
            }
            Err(error) => document[client::view::BACKUP_LACKS_CONSISTENT_KEYS] = error.into(),
        }
        document.to_string().into_bytes()
    };
    host::spawn_blocking(add).await.map_err(|_| Problem::ending())
}

/// Returns the commands that restore saved keys. They leave existing keys alone, because a client
/// of compare-and-set must not see a key go back.
pub fn restoring(keys: Vec<SavedKey>) -> Result<Vec<Command>, Problem> {
    let command = |SavedKey { key, value, flags }| {
        let invalid =
            |error: &dyn std::error::Error| Problem::refused(format!("not a backup: a consistent key: {error}"));
        let value = STANDARD.decode(value).map_err(|error| invalid(&error))?;
        let command = Command::Key(KeyOperation { key, verb: Verb::Cas(Content { value, flags }, 0) });
        command.validate().map_err(|error| invalid(&error))?;
        Ok(command)
    };
    keys.into_iter().map(command).collect()
}

/// Applies the commands of [`restoring`], and returns the number of keys that were missing.
pub async fn restore(context: &Context, commands: Vec<Command>) -> Result<usize, Problem> {
    let write = |command| async move {
        match context.locks.apply(command).await.map_err(problem)? {
            Outcome::Refused(refusal) => Err(Problem::refused(refusal)),
            outcome => Ok(usize::from(outcome == Outcome::Done(true))),
        }
    };
    let written = futures::stream::iter(commands).map(write).buffer_unordered(WRITES_MAX);
    written.try_fold(0, |sum, count| std::future::ready(Ok(sum + count))).await
}
