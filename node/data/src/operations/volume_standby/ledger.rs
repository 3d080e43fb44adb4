//! Orders the starts of a `single` replica and the promotions of its standby, through one key of
//! the consensus group.
//!
//! A home writes the key after it got the lease, and before it starts the replica. A holder reads
//! the key together with the free lease, and then records its promotion. Both writes are
//! compare-and-set, so either the home sees the promotion, or the promotion fails.

use super::Declined;
use crate::Context;
use cluster::locks::Consistency;
use locks::{Command, Content, KeyOperation, LockKind, LockName, Outcome, State, Verb};
use scheduler::core::volume_standby::supersedes;
use serde::{Deserialize, Serialize};
use service::VolumeHome;
use services::operations::service_keys;

const VERSION: u32 = 1;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Value {
    v: u32,
    /// The instance that was last allowed to start. It makes each start change the value.
    started: String,
    /// The home records that the last promotion has decided.
    promoted: Vec<VolumeHome>,
}

/// The key of one service, as it was read.
pub(super) struct Ledger {
    key: String,
    index: u64,
    value: Value,
    /// The holder of the service's lease at that moment.
    pub(super) lease_holder: Option<String>,
}

impl Ledger {
    pub(super) async fn read(context: &Context, service: &str) -> Result<Self, Declined> {
        let key = service_keys::promotions(service);
        let lock = LockName { kind: LockKind::Service, name: service.to_owned() };
        let read = |state: &State| (state.get(&key).cloned(), state.lock(&lock).map(|lock| lock.claim.holder.clone()));
        let (entry, lease_holder) = context.locks.read(Consistency::Linearizable, read).await.map_err(unavailable)?;
        let Some(entry) = entry else { return Ok(Self { key, index: 0, value: Value::default(), lease_holder }) };
        let value = serde_json::from_slice(&entry.value).ok().filter(|value: &Value| value.v == VERSION);
        let value = value.ok_or_else(|| Declined::of(format!("failed to read the key {key}; upgrade this node")))?;
        Ok(Self { key, index: entry.modify_index, value, lease_holder })
    }

    /// Returns each of `homes` that a recorded promotion has replaced, with its successor.
    pub(super) fn replacements(&self, homes: &[VolumeHome]) -> Vec<(VolumeHome, VolumeHome)> {
        let later = |home| self.value.promoted.iter().find(|later| supersedes(later, home));
        homes.iter().filter_map(|home| Some((home.clone(), later(home)?.clone()))).collect()
    }

    pub(super) async fn record_start(mut self, context: &Context, instance: &str) -> Result<(), Declined> {
        instance.clone_into(&mut self.value.started);
        self.write(context).await
    }

    pub(super) async fn record_promotion(mut self, context: &Context, homes: Vec<VolumeHome>) -> Result<(), Declined> {
        self.value.promoted = homes;
        self.write(context).await
    }

    async fn write(self, context: &Context) -> Result<(), Declined> {
        let value = serde_json::to_vec(&Value { v: VERSION, ..self.value }).expect("the value serializes to JSON");
        let verb = Verb::Cas(Content { value, flags: 0 }, self.index);
        match context.locks.apply(Command::Key(KeyOperation { key: self.key, verb })).await.map_err(unavailable)? {
            Outcome::Done(true) => Ok(()),
            Outcome::Refused(refusal) => Err(Declined::of(refusal)),
            _ => Err(Declined::Early("the replica is starting on its home".to_owned())),
        }
    }
}

fn unavailable(error: cluster::locks::Error) -> Declined {
    Declined::of(format!("the consensus group cannot confirm that the lease has ended: {error}"))
}
