//! Tests of the operations on nodes, where they meet services and volumes.

use super::start;
use base::tables::shared::VOLUME_HOMES;
use client::request;
use p2p::table::{Body, Table};
use serde_json::{Value, from_value, json};
use std::sync::atomic::Ordering;
use testnode::samples::{create, spec, update};

fn patch(body: Value) -> request::NodePatch {
    request::NodePatch { node: "n1".to_owned(), body: from_value(body).unwrap() }
}

#[tokio::test]
async fn api_writes_reach_the_scheduler_only_through_the_table() {
    let (bench, _) = start().await;
    bench.call(create(spec("a:1", 1))).await.unwrap();
    assert_eq!(bench.shown("web").await.unwrap().generation, 1, "the answer shows what was written");
    bench.call(update(spec("a:2", 1))).await.unwrap();
    assert_eq!(bench.shown("web").await.unwrap().generation, 2);

    bench.eventually(async || operation::nodes::find(&bench.shared, "n1").await.is_ok()).await;
    bench.call(patch(json!({"availability": "drain"}))).await.unwrap();
    let node = operation::nodes::find(&bench.shared, "n1").await.unwrap();
    assert_eq!(node.availability, service::Availability::Drain);
    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    assert_eq!(bench.shown("web").await, None);
    assert_eq!(bench.pushed.load(Ordering::Relaxed), 0, "a row pushed in late would undo a newer one");
}

#[tokio::test]
async fn the_node_refuses_harm_that_its_caller_has_not_confirmed() {
    let (bench, _) = start().await;
    let node = bench.shared.id().to_string();
    let home = json!({"v": 1, "volume": "data", "slot": 0, "node": node, "since_ms": 0});
    bench.shared.mesh.put(VOLUME_HOMES.key("data/0"), Body::json(&home).unwrap()).await.unwrap();
    let mut web = spec("a:1", 1);
    let mount = r#"{"kind": "volume", "source": "data", "target": "/data"}"#;
    web.template.container.mounts.push(serde_json::from_str(mount).unwrap());
    bench.call(create(web)).await.unwrap();
    bench.eventually(async || operation::nodes::find(&bench.shared, "n1").await.is_ok()).await;
    assert!(bench.call(request::Leave { dry_run: true, confirm: false }).await.unwrap().has_harm());
    let refusal = bench.call(request::Leave::default()).await.unwrap_err().detail;
    assert!(refusal.contains("volume data has its only data on n1"), "{refusal}");
    let refusal = bench.call(patch(json!({"availability": "drain"}))).await.unwrap_err().detail;
    assert!(refusal.contains("volume data (web.1)"), "{refusal}");
    bench.call(patch(json!({"availability": "drain", "volumes": "leave"}))).await.unwrap();
    assert!(!bench.call(request::Down { dry_run: true, ..Default::default() }).await.unwrap().has_harm());

    bench.call(request::ServiceRemove { name: "web".to_owned() }).await.unwrap();
    let drain = request::NodeDrainPlan { node: "n1".to_owned(), volumes: Some(client::view::VolumesAtDrain::Move) };
    let effects = bench.call(drain).await.unwrap().effects;
    assert!(effects.iter().any(|effect| effect.text.starts_with("volume data stays on n1")), "{effects:?}");
}

#[tokio::test]
async fn a_node_shows_its_stop_to_other_members_but_not_a_dry_run() {
    let (bench, _) = start().await;
    for (dry_run, count) in [(true, 0), (false, 1)] {
        bench.call(request::Down { dry_run, ..Default::default() }).await.unwrap();
        assert_eq!(bench.call(request::Status).await.unwrap().departing.len(), count);
    }
}

#[tokio::test]
async fn labels_and_availability_use_separate_rows() {
    let (bench, _) = start().await;
    bench.eventually(async || operation::nodes::find(&bench.shared, "n1").await.is_ok()).await;
    let patch = async |request: Value| {
        bench.call(patch(request)).await.unwrap();
    };
    patch(json!({"availability": "pause", "label_add": {"rack": "1", "disk": "ssd"}})).await;
    patch(json!({"label_add": {"rack": "2"}, "label_rm": ["disk"]})).await;
    patch(json!({"availability": "drain"})).await;
    let node = operation::nodes::find(&bench.shared, "n1").await.unwrap();
    assert_eq!((node.availability, node.labels), (service::Availability::Drain, [("rack".into(), "2".into())].into()));
    let rows = bench.shared.mesh.rows(Table::NODE_POLICY).await.unwrap();
    assert_eq!(rows.len(), 2);
    assert!(bench.shared.mesh.conflicts().await.unwrap().is_empty());
}
