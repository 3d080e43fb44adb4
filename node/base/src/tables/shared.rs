//! The records that the scheduler and several features read. All others live in their feature.

use super::{Damage, Format, Ids, Owner, Record, Table, require, split_owned_id};
use container::overlay::{NETWORK, Overlay};
use p2p::Mesh;
use p2p::admission::Revocation;
use p2p::mesh::Error;
use scheduler::condition::report::Report;
use serde_json::Value;
use service::stack::StackRow;
use service::{
    InstanceRow, LossRow, MemberRow, NodeFacts, NodePolicy, QuotaRow, RebalanceRow, RolloutRow, ScaleRow, ServiceRow,
    StandbyRow, VolumeHome, VotersRow, WorkerRow, check_name,
};
use std::time::Duration;

/// The row of a new service reaches every member well within this time.
const SCALE_GRACE: Duration = Duration::from_secs(30);
/// A restore writes the results of jobs long before the jobs, which would run again without them.
const ROLLOUT_GRACE: Duration = Duration::from_secs(24 * 3_600);

/// The services, by name.
pub static SERVICES: Record<ServiceRow> = Record {
    table: Table::SERVICE,
    ids: Ids::All,
    format: Format::JSON,
    check: |id, row| require(row.spec.name == id, "it names another service"),
    owner: Owner::User,
};

/// The progress of updates and the results of jobs, by the name of the service.
pub static ROLLOUTS: Record<RolloutRow> = Record {
    table: Table::ROLLOUT,
    ids: Ids::All,
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Row { is_gone: |name, _| SERVICES.absent(name), grace: ROLLOUT_GRACE },
};

/// The counts of autoscaled services, by name.
pub static SCALES: Record<ScaleRow> = Record {
    table: Table::SCALE,
    ids: Ids::All,
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Row {
        is_gone: |name, row| {
            let id = row.service_id.clone();
            SERVICES.when(name, move |found| found.is_none_or(|found| found.id != id || found.spec.autoscale.is_none()))
        },
        grace: SCALE_GRACE,
    },
};

/// The instances, by `NODE/INSTANCE`.
pub static INSTANCES: Record<InstanceRow> = Record {
    table: Table::INSTANCE,
    ids: Ids::All,
    format: Format::JSON,
    check: |id, row| require(is_owned_as(id, &row.node, &row.id), "it names another node or instance"),
    owner: Owner::Node,
};

/// The releases of stacks, by name. The other rows of the table are parts of definitions.
pub static STACKS: Record<StackRow> = Record {
    table: Table::STACK,
    ids: Ids::Matching(|id| !id.contains('/')),
    format: Format::JSON,
    check: |id, row| {
        require(row.is_valid(id), "it has another version or name, so this node cannot continue its release")
    },
    owner: Owner::User,
};

/// The quotas, by the name of the stack.
pub static QUOTAS: Record<QuotaRow> =
    Record { table: Table::QUOTA, ids: Ids::All, format: Format::JSON, check: |_, _| Ok(()), owner: Owner::User };

/// The values of `shoal kv`, by key.
pub static KV: Record<Vec<u8>> =
    Record { table: Table::KV, ids: Ids::All, format: Format::BYTES, check: |_, _| Ok(()), owner: Owner::User };

/// The overlay networks apart from `mesh`, by name.
pub static OVERLAYS: Record<Overlay> = Record {
    table: Table::NETWORK,
    ids: Ids::Matching(|id| !id.contains('/')),
    format: Format::JSON,
    check: |id, overlay| {
        require(overlay.name == id && id != NETWORK && check_name(id).is_ok(), "it has a wrong name")?;
        require(overlay.v == 1 && overlay.check_subnets().is_ok(), "it has another version or invalid subnets")
    },
    owner: Owner::User,
};

/// The containers on overlay networks, by `NODE/CONTAINER`.
pub static MEMBERS: Record<MemberRow> = Record {
    table: Table::NETWORK_MEMBER,
    ids: Ids::All,
    format: Format::JSON,
    check: |_, row| require(row.v == 1, "it has another version"),
    owner: Owner::Node,
};

/// The descriptions of nodes, by node id.
pub static NODE_FACTS: Record<NodeFacts> =
    Record { table: Table::NODE_FACTS, ids: Ids::All, format: Format::JSON, check: |_, _| Ok(()), owner: Owner::Node };

/// The availability of a node under `NODE`, and its labels under `NODE/labels`.
pub static NODE_POLICIES: Record<NodePolicy> =
    Record { table: Table::NODE_POLICY, ids: Ids::All, format: Format::JSON, check: |_, _| Ok(()), owner: Owner::User };

/// The accepted claims of a worker under `NODE`, and its instances under `NODE/INSTANCE`.
pub static ASSIGNMENTS: Record<WorkerRow> =
    Record { table: Table::ASSIGNMENT, ids: Ids::All, format: Format::JSON, check: |_, _| Ok(()), owner: Owner::Mesh };

/// The nodes that store volumes, by [`VolumeHome::key`].
pub static VOLUME_HOMES: Record<VolumeHome> = Record {
    table: Table::VOLUME_HOME,
    ids: Ids::All,
    format: Format::JSON,
    check: |id, row| require(VolumeHome::key(&row.volume, row.slot) == id, "it names another volume or slot"),
    owner: Owner::User,
};

/// The standby copies of volumes, by node and [`StandbyRow::key`].
pub static VOLUME_STANDBYS: Record<StandbyRow> = Record {
    table: Table::VOLUME_STANDBY,
    ids: Ids::All,
    format: Format::JSON,
    check: |id, row| require(is_owned_as(id, &row.node, &row.key()), "it names another node or copy"),
    owner: Owner::Node,
};

/// The losses of data that nobody has acknowledged, by name.
pub static LOSSES: Record<LossRow> =
    Record { table: Table::LOSS, ids: Ids::All, format: Format::JSON, check: |_, _| Ok(()), owner: Owner::User };

/// The latest request to rebalance, under [`RebalanceRow::KEY`].
pub static REBALANCE: Record<RebalanceRow> = Record {
    table: Table::REBALANCE,
    ids: Ids::Matching(|id| id == RebalanceRow::KEY),
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Mesh,
};

/// The nodes that count for a majority, under [`VotersRow::KEY`].
pub static VOTERS: Record<VotersRow> = Record {
    table: Table::VOTERS,
    ids: Ids::Matching(|id| id == VotersRow::KEY),
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Mesh,
};

/// The nodes that have left or were evicted, by node id. The mesh checks the signatures.
pub static REVOCATIONS: Record<Revocation> = Record {
    table: Table::REVOKED,
    ids: Ids::All,
    format: Format {
        decode: |bytes| Revocation::from_bytes(bytes).map_err(|_| Damage::Invalid("it is no revocation")),
        encode: Revocation::to_bytes,
        is_slow: false,
    },
    check: |_, _| Ok(()),
    owner: Owner::Mesh,
};

/// A damaged account reads as `null` and is not omitted: a registry without accounts is open.
const ACCOUNT_FORMAT: Format<Value> =
    Format { decode: |bytes| Ok(serde_json::from_slice(bytes).unwrap_or_default()), ..Format::JSON };

/// The rows of the directory of users and projects, which checks them.
pub static ACCOUNTS: Record<Value> =
    Record { table: Table::ACCOUNT, ids: Ids::All, format: ACCOUNT_FORMAT, check: |_, _| Ok(()), owner: Owner::User };

/// The projects among the [`ACCOUNTS`], by name.
pub static PROJECTS: Record<Value> = Record {
    table: Table::ACCOUNT,
    ids: Ids::Below("project/"),
    format: ACCOUNT_FORMAT,
    check: |_, _| Ok(()),
    owner: Owner::User,
};

/// Returns true if `id` has these parts, so that no node publishes a row on behalf of another.
fn is_owned_as(id: &str, node: &service::NodeId, rest: &str) -> bool {
    split_owned_id(id).is_some_and(|(owner, own)| service::NodeId::new(owner) == *node && own == rest)
}

/// The problems that each node observes, by node id.
pub static REPORTS: Record<Report> =
    Record { table: Table::NODE_REPORT, ids: Ids::All, format: Format::JSON, check: |_, _| Ok(()), owner: Owner::Node };

/// Applies `change` to the `NodeFacts` record that describes this node to its peers, and waits for
/// the write to be confirmed (see [`Mesh::put`]). Does nothing if the record does not exist yet.
pub async fn change_facts(mesh: &Mesh, change: impl FnOnce(&mut NodeFacts)) -> Result<(), Error> {
    let id = mesh.id().to_string();
    let turn = mesh.lock_own_rows().await;
    let Some(mut facts) = NODE_FACTS.get(mesh, &id).await? else { return Ok(()) };
    change(&mut facts);
    let written = NODE_FACTS.put(&id, &facts).begin(mesh).await?;
    drop(turn);
    written.await.map(drop)
}
