#!/usr/bin/env bash
# A follower of openraft purges its log while the state machine still installs the leader's
# snapshot. The manual (docs::data::log_pointers) gives the invariant `purged <= snapshot`. A store
# that loses power between the two calls has neither the entries nor the snapshot.
#
# Expected: `purge` is called after `install_snapshot` has returned.
# Seen with openraft 0.9.26:
#
#     purged up to 9
#     installed the snapshot
#
# Needs cargo and crates.io. Exits with 0 while the crate behaves so.
set -euo pipefail
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
mkdir src
cat > Cargo.toml <<'TOML'
[package]
name = "purge-order"
edition = "2021"

[dependencies]
openraft = { version = "=0.9.26", features = ["storage-v2"] }
tokio = { version = "1", features = ["rt", "macros", "time"] }

[profile.dev]
debug = false
TOML
cat > src/main.rs <<'RUST'
use openraft::{error::*, network::RPCOption, raft::*, storage::*, *};
use std::io::Cursor;

declare_raft_types!(C);
type Stored<T> = Result<T, StorageError<u64>>;
type Called<T, E = Infallible> = Result<T, RPCError<u64, BasicNode, RaftError<u64, E>>>;
type Data = Box<Cursor<Vec<u8>>>;

/// An empty node whose disk needs a second for a snapshot.
struct S;

impl RaftLogStorage<C> for S {
    type LogReader = S;
    async fn purge(&mut self, last: LogId<u64>) -> Stored<()> {
        println!("purged up to {}", last.index);
        Ok(())
    }
    async fn get_log_state(&mut self) -> Stored<LogState<C>> { Ok(LogState::default()) }
    async fn get_log_reader(&mut self) -> S { S }
    async fn save_vote(&mut self, _: &Vote<u64>) -> Stored<()> { Ok(()) }
    async fn read_vote(&mut self) -> Stored<Option<Vote<u64>>> { Ok(None) }
    async fn append<I>(&mut self, _: I, _: LogFlushed<C>) -> Stored<()> { unreachable!() }
    async fn truncate(&mut self, _: LogId<u64>) -> Stored<()> { unreachable!() }
}
impl RaftStateMachine<C> for S {
    type SnapshotBuilder = S;
    async fn install_snapshot(&mut self, _: &SnapshotMeta<u64, BasicNode>, _: Data) -> Stored<()> {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        println!("installed the snapshot");
        Ok(())
    }
    async fn applied_state(&mut self) -> Stored<(Option<LogId<u64>>, StoredMembership<u64, BasicNode>)> {
        Ok(Default::default())
    }
    async fn apply<I>(&mut self, _: I) -> Stored<Vec<String>> { unreachable!() }
    async fn get_snapshot_builder(&mut self) -> S { S }
    async fn begin_receiving_snapshot(&mut self) -> Stored<Data> { unreachable!() }
    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<C>>> { Ok(None) }
}
impl RaftLogReader<C> for S {
    async fn try_get_log_entries<R>(&mut self, _: R) -> Stored<Vec<Entry<C>>> { Ok(Vec::new()) }
}
impl RaftSnapshotBuilder<C> for S {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<C>> { unreachable!() }
}
impl RaftNetworkFactory<C> for S {
    type Network = S;
    async fn new_client(&mut self, _: u64, _: &BasicNode) -> S { S }
}
impl RaftNetwork<C> for S {
    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption)
        -> Called<AppendEntriesResponse<u64>> { unreachable!() }
    async fn install_snapshot(&mut self, _: InstallSnapshotRequest<C>, _: RPCOption)
        -> Called<InstallSnapshotResponse<u64>, InstallSnapshotError> { unreachable!() }
    async fn vote(&mut self, _: VoteRequest<u64>, _: RPCOption) -> Called<VoteResponse<u64>> { unreachable!() }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let follower = Raft::<C>::new(2, Config::default().into(), S, S, S).await.unwrap();
    let last_log_id = Some(LogId::new(CommittedLeaderId::new(1, 1), 9));
    let last_membership = StoredMembership::new(last_log_id, Membership::new(vec![[1].into()], Some([2].into())));
    let meta = SnapshotMeta { last_log_id, last_membership, snapshot_id: "1".into() };
    let snapshot = Snapshot { meta, snapshot: Data::default() };
    follower.install_full_snapshot(Vote::new_committed(1, 1), snapshot).await.unwrap();
}
RUST
echo openraft 0.9.26
cargo run --quiet | tee output
[ "$(cat output)" = $'purged up to 9\ninstalled the snapshot' ]
