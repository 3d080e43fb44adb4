//! Tests of the rules that hold for all tables.

use super::*;
use crate::operations::service_keys;
use crate::operations::stacks::sweep::sweep;
use ::locks::{Command, Content, KeyOperation, State, Verb};
use base::tables::shared::{MEMBERS, OVERLAYS};
use cluster::catalog::rows::{EXTERNAL_NODES, REGISTRATIONS};
use images::mirror::ledger::LEDGERS;
use p2p::table::schema::Rule;
use scheduler::condition::report::Symptom;
use serde_json::json;
use std::collections::BTreeSet;

/// Returns the key of a row that has a reader, or `None` if the table has no quarantine.
fn sample_key(table: Table, me: p2p::NodeId) -> Option<Key> {
    let id = match table {
        // Any bytes are a value.
        Table::KV => return None,
        // The mirror reports the failure as its own.
        Table::MIRROR_LEDGER => return None,
        _ if table.has(Rule::Internal) => return None,
        _ if table.is_owned() => return Some(Key::owned(table, me, "x")),
        Table::SECRET | Table::CONFIG => "name/x",
        Table::ROUTE | Table::REGISTRY => "settings",
        Table::ACCOUNT => "user/x",
        Table::MUTING => "silence/x",
        Table::NOTIFICATION => "posted/x",
        Table::REBALANCE => service::RebalanceRow::KEY,
        Table::VOTERS => service::VotersRow::KEY,
        _ => "x",
    };
    Some(Key::global(table, id))
}

/// Reads the tables that no task of the bench follows.
async fn read_on_demand(bench: &Bench) {
    let mesh = &bench.context.mesh;
    bench.call(request::TokenList).await.unwrap();
    bench.call(request::ApiTokenList).await.unwrap();
    bench.call(request::MirrorList).await.unwrap();
    let _ = bench.call(request::RuleFileGet { name: "x".to_owned() }).await;
    data::backups::schedule::read(mesh, &bench.context.handle).await.unwrap();
    monitoring::alerts::rows::read(mesh, "").await.unwrap();
    cluster::capacity::of_all(mesh).await.unwrap();
    cluster::hosted::Settings::read(mesh).await.unwrap();
    traffic::network::rows::ADDRESSES.list(mesh).await.unwrap();
    MEMBERS.list(mesh).await.unwrap();
    OVERLAYS.list(mesh).await.unwrap();
    monitoring::notifications::POSTED.list(mesh).await.unwrap();
    monitoring::notifications::SILENCES.list(mesh).await.unwrap();
    monitoring::operations::panels::PANELS.list(mesh).await.unwrap();
    teams::operations::projects::audit::AUDIT_LOG.list(mesh).await.unwrap();
    traffic::routes::edge::rows::read(mesh).await.unwrap();
    EXTERNAL_NODES.list(mesh).await.unwrap();
    REGISTRATIONS.list(mesh).await.unwrap();
}

#[tokio::test]
async fn a_damaged_row_of_any_table_raises_a_condition_unless_it_is_a_workers() {
    let bench = Bench::start().await;
    let mesh = &bench.context.mesh;
    let mut members = mesh.members().await.unwrap();
    for key in Table::all().filter_map(|table| sample_key(table, mesh.id())) {
        let name = key.to_string();
        let reported = async {
            loop {
                // The scheduler may replace or delete the row.
                if mesh.get(key.clone()).await.unwrap().is_none_or(|row| row.body.0 != b"[") {
                    mesh.put(key.clone(), b"[".to_vec()).await.unwrap();
                }
                Box::pin(read_on_demand(&bench)).await;
                let mut status = mesh.status().await.unwrap();
                status.quarantined.retain(|(listed, _)| *listed == name);
                if !status.quarantined.is_empty() {
                    return status;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let status = tokio::time::timeout(Duration::from_secs(20), reported).await.expect(&name);
        for role in [p2p::membership::Role::Member, p2p::membership::Role::Worker] {
            members[0].role = role;
            let is_raised = cluster::health::membership(&status, &members, 0).contains(&Symptom::RowsUnreadable);
            assert_eq!(is_raised, role.is_trusted() || !key.table.is_owned(), "{name}");
        }
    }
}

#[tokio::test]
async fn an_interrupted_removal_leaves_only_the_rows_that_locate_data() {
    let bench = Bench::start().await;
    let mesh = &bench.context.mesh;
    bench.create_key().await;
    bench.call(releases::deploy(&[("web", "a:1", 0)], json!({}))).await.unwrap();
    bench.end_releases().await;
    let progress = json!({
        "v": 1, "service_id": bench.shown("web").await.unwrap().id, "revision": "r", "generation": 1,
        "state": service::RolloutState::Completed, "started_ms": 0, "changed_ms": 0, "replicas": 0, "reason": "",
    });
    for table in [Table::ROLLOUT, Table::SCALE] {
        mesh.put(Key::global(table, "web"), RowBody::json(&progress).unwrap()).await.unwrap();
    }
    let claim = scheduler::home::claim(None, "data", 0, &service::NodeId::new(mesh.id()), 1);
    let scheduler::home::Claim::Write(home) = claim else { panic!("the volume has no home yet") };
    VOLUME_HOMES.put("data/0", &home).apply(mesh).await.unwrap();
    let body = serde_json::from_value(json!({"name": "page", "data": "YQ=="})).unwrap();
    bench.call(request::ConfigCreate { dry_run: false, body }).await.unwrap();
    // The node that ran this mirror never returns.
    mesh.put(LEDGERS.key("removed/a"), b"{}".to_vec()).await.unwrap();
    let group = &bench.context.locks;
    for key in [scheduler::lease::Starts::key("web"), service_keys::promotions("web")] {
        group.apply(Command::Key(KeyOperation { key, verb: Verb::Set(Content::default()) })).await.unwrap();
    }

    // A node that fails after the first write of each removal leaves this state.
    for key in [
        STACKS.key("shop"),
        SERVICES.key("web"),
        Key::global(Table::SECRET, "name/key"),
        Key::global(Table::CONFIG, "name/page"),
    ] {
        mesh.delete(key, None).await.unwrap();
    }
    bench.context.handle.barrier.pass().await;
    let unused = sweep(&bench.context, &BTreeSet::new()).await.unwrap();
    sweep(&bench.context, &unused).await.unwrap();
    let unused = service_keys::sweep(&bench.context, &Default::default()).await.unwrap();
    service_keys::sweep(&bench.context, &unused).await.unwrap();
    let count = |state: &State| state.list("").count();
    assert_eq!(group.read(cluster::locks::Consistency::Linearizable, count).await.unwrap(), 0);
    let mut collector = node::controllers::collector(&bench.context);
    for days in 0..3 {
        collector.sweep(tokio::time::Instant::now() + Duration::from_secs(days * 24 * 3_600)).await.unwrap();
    }

    let mut left = Vec::new();
    for table in Table::all().filter(|table| table.in_backup().is_saved()) {
        left.extend(mesh.rows(table).await.unwrap().into_iter().map(|row| row.key));
    }
    assert_eq!(left, [VOLUME_HOMES.key("data/0")]);
}
