//! Tests of the rules that hold for all tables.

use super::{Upper, start};
use base::tables::shared::{MEMBERS, OVERLAYS, SERVICES, STACKS, VOLUME_HOMES};
use client::request;
use cluster::catalog::rows::{EXTERNAL_NODES, REGISTRATIONS};
use images::mirror::ledger::LEDGERS;
use locks::{Command, Content, KeyOperation, NODE_KEYS, State, Verb};
use p2p::table::schema::Rule;
use p2p::table::{Body, Key, Table};
use scheduler::condition::report::Symptom;
use serde_json::{from_value, json};
use services::operations::service_keys;
use std::collections::BTreeSet;
use std::time::Duration;
use testnode::releases::{deploy, sweep};
use testnode::samples::{create, spec};
use testnode::{Bench, operator};

/// Returns the key of a row that has a reader, or `None` if the table has no quarantine.
fn sample_key(table: Table, me: p2p::NodeId) -> Option<Key> {
    let id = match table {
        // Any bytes are a value, so no reader can find damage.
        Table::KV => return None,
        // A quarantine would let the mirror run without the row. The run fails instead, which is
        // the mirror's condition. See `a_damaged_record_fails_the_whole_ledger` in `image`.
        Table::MIRROR_LEDGER => return None,
        // Only `p2p` can write these tables, so damage has to come from a peer. See its test
        // `each_internal_table_withstands_a_damaged_row`.
        _ if table.has(Rule::Internal) => return None,
        _ if table.is_owned() => return Some(Key::owned(table, me, "x")),
        Table::SECRET | Table::CONFIG => "name/x",
        Table::ROUTE | Table::REGISTRY => "settings",
        Table::ACCOUNT => "user/x",
        Table::ACCEPTED_RISK => "mesh/x",
        Table::MUTING => "silence/x",
        Table::NOTIFICATION => "posted/x",
        Table::REBALANCE => service::RebalanceRow::KEY,
        Table::VOTERS => service::VotersRow::KEY,
        _ => "x",
    };
    Some(Key::global(table, id))
}

/// Reads the tables that no task of the bench follows.
async fn read_on_demand(bench: &Bench, upper: &Upper) {
    let mesh = &bench.shared.mesh;
    bench.call(request::TokenList).await.unwrap();
    bench.call(request::ApiTokenList).await.unwrap();
    bench.call(request::MirrorList).await.unwrap();
    let _ = bench.call(request::RuleFileGet { name: "x".to_owned() }).await;
    operation::BackupReports::statuses(&upper.data.backups).await.unwrap();
    bench.call(request::RuleFileList).await.unwrap();
    cluster::capacity::of_all(mesh).await.unwrap();
    cluster::hosted::Settings::read(mesh).await.unwrap();
    traffic::network::rows::ADDRESSES.list(mesh).await.unwrap();
    MEMBERS.list(mesh).await.unwrap();
    OVERLAYS.list(mesh).await.unwrap();
    bench.call(request::FiringList).await.unwrap();
    bench.call(request::SilenceList).await.unwrap();
    bench.call(request::PanelList).await.unwrap();
    bench.call(request::RiskList).await.unwrap();
    bench.call(request::ProjectAudit { project: "shop".to_owned() }).await.unwrap();
    traffic::routes::edge::rows::read(mesh).await.unwrap();
    EXTERNAL_NODES.list(mesh).await.unwrap();
    REGISTRATIONS.list(mesh).await.unwrap();
}

#[tokio::test]
async fn a_damaged_row_of_any_table_raises_a_condition_unless_it_is_a_workers() {
    let (bench, upper) = start().await;
    // The audit log is read for a project.
    let identity = bench.shared.fleet.identity();
    identity.change(|directory| directory.create_project("shop", Default::default(), false, 1)).await.unwrap();
    let mesh = &bench.shared.mesh;
    for table in Table::all().filter(|table| table.has(Rule::Internal)) {
        let key = if table.is_owned() { Key::owned(table, mesh.id(), "x") } else { Key::global(table, "x") };
        assert!(mesh.put(key, b"[".to_vec()).await.is_err(), "{table}");
    }
    let mut members = mesh.members().await.unwrap();
    for key in Table::all().filter_map(|table| sample_key(table, mesh.id())) {
        let name = key.to_string();
        let reported = async {
            loop {
                // The scheduler may replace or delete the row.
                if mesh.get(key.clone()).await.unwrap().is_none_or(|row| row.body.0 != b"[") {
                    mesh.put(key.clone(), b"[".to_vec()).await.unwrap();
                }
                Box::pin(read_on_demand(&bench, &upper)).await;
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
    let (bench, _) = start().await;
    let mesh = &bench.shared.mesh;
    bench.create_key().await;
    bench.call(deploy(&[("web", "a:1", 0)], json!({}))).await.unwrap();
    bench.end_releases().await;
    let progress = json!({
        "v": 1, "service_id": bench.shown("web").await.unwrap().id, "revision": "r", "generation": 1,
        "state": service::RolloutState::Completed, "started_ms": 0, "changed_ms": 0, "replicas": 0, "reason": "",
    });
    for (table, name) in [(Table::ROLLOUT, "web"), (Table::ROLLOUT, "removed"), (Table::SCALE, "web")] {
        mesh.put(Key::global(table, name), Body::json(&progress).unwrap()).await.unwrap();
    }
    let claim = scheduler::home::claim(None, "data", 0, &service::NodeId::new(mesh.id()), 1);
    let scheduler::home::Claim::Write(home) = claim else { panic!("the volume has no home yet") };
    VOLUME_HOMES.put("data/0", &home).apply(mesh).await.unwrap();
    let body = from_value(json!({"name": "page", "data": "YQ=="})).unwrap();
    bench.call(request::ConfigCreate { dry_run: false, body }).await.unwrap();
    // The node that ran this mirror never returns.
    mesh.put(LEDGERS.key("removed/a"), b"{}".to_vec()).await.unwrap();
    let group = &bench.shared.locks;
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
    bench.shared.handle.barrier.pass().await;
    let unused = sweep(&bench.services, &BTreeSet::new()).await.unwrap();
    sweep(&bench.services, &unused).await.unwrap();
    let unused = service_keys::sweep(&bench.services, &Default::default()).await.unwrap();
    service_keys::sweep(&bench.services, &unused).await.unwrap();
    let count = |state: &State| state.list("").count();
    assert_eq!(group.read(cluster::locks::Consistency::Linearizable, count).await.unwrap(), 0);
    let mut collector = crate::features::collector(&bench.shared);
    for days in 0..3 {
        collector.sweep(tokio::time::Instant::now() + Duration::from_secs(days * 24 * 3_600)).await.unwrap();
    }

    let mut left = Vec::new();
    for table in Table::all().filter(|table| table.in_backup().is_saved()) {
        left.extend(mesh.rows(table).await.unwrap().into_iter().map(|row| row.key));
    }
    assert_eq!(left, [VOLUME_HOMES.key("data/0")]);
}

/// Seed 59 of the simulator found this: a job's run began while another node removed the job.
#[tokio::test]
async fn a_node_takes_back_its_rollout_when_it_learns_that_the_service_is_gone() {
    let (bench, _) = start().await;
    let mesh = &bench.shared.mesh;
    bench.call(create(spec("a:1", 0))).await.unwrap();
    let progress = json!({
        "v": 1, "service_id": bench.shown("web").await.unwrap().id, "revision": "r", "generation": 1,
        "state": service::RolloutState::Completed, "started_ms": 0, "changed_ms": 0,
    });
    let rollout = Key::global(Table::ROLLOUT, "web");
    mesh.put(rollout.clone(), Body::json(&progress).unwrap()).await.unwrap();
    mesh.delete(SERVICES.key("web"), None).await.unwrap();
    bench.eventually(async || mesh.get(rollout.clone()).await.unwrap().is_none()).await;
}

#[tokio::test]
async fn the_keys_of_a_service_are_safe_from_clients_and_go_after_it() {
    let (bench, upper) = start().await;
    let context = &bench.services;
    let command = |key: &str, verb| Command::Key(KeyOperation { key: key.to_owned(), verb });
    let count = async || {
        let count = |state: &State| state.list(NODE_KEYS).count();
        context.locks.read(cluster::locks::Consistency::Linearizable, count).await.unwrap()
    };
    bench.call(create(spec("a:1", 0))).await.unwrap();
    let starts = scheduler::lease::Starts::key("web");
    for key in [&starts, &service_keys::promotions("web")] {
        context.locks.apply(command(key, Verb::Set(Content::default()))).await.unwrap();
    }
    context.locks.apply(command("own", Verb::Set(Content::default()))).await.unwrap();
    assert_eq!(count().await, 2);
    let effects = bench.call(request::Leave { dry_run: true, confirm: false }).await.unwrap().effects;
    assert!(effects.iter().any(|effect| effect.text.contains("(services: 1, consistent keys: 1)")), "{effects:?}");
    let client = operator("me");
    assert!(upper.discovery.change_store(&client, command(&starts, Verb::Delete)).await.is_err());
    assert!(upper.discovery.change_store(&client, command(NODE_KEYS, Verb::DeleteTree)).await.is_err());
    assert!(bench.call(request::ConsistentDelete { key: starts, over: None }).await.is_err());
    upper.discovery.change_store(&client, command("", Verb::DeleteTree)).await.unwrap();
    let none = service_keys::sweep(context, &Default::default()).await.unwrap();
    assert_eq!((none.len(), count().await), (0, 2));

    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    let unused = service_keys::sweep(context, &none).await.unwrap();
    assert_eq!(count().await, 2);
    service_keys::sweep(context, &unused).await.unwrap();
    assert_eq!(count().await, 0);
}
