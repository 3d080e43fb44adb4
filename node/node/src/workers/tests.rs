//! A worker that runs no shoal, and sends a real member whatever it likes.

use crate::host::idle::Idle;
use crate::journal::Journal;
use crate::process::tests::options;
use crate::worker_calls::{Ask, ask};
use crate::{Clock, Process};
use p2p::Mesh;
use p2p::membership::Role;
use p2p::mesh::{Actor, Config, Intent, TokenOptions};
use p2p::table::{Body, Key, Table};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

#[tokio::test]
async fn a_member_gives_a_worker_without_work_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let journal = Arc::new(Journal::new(Clock::start()));
    let process = Process::start(options(folder.path()), None, Arc::new(Idle::default()), journal).await.unwrap();
    let member = process.context().mesh.clone();
    crate::cluster::tables::tests::assert_facts_wait_for_the_role(&member).await;
    let token = member.token_create(TokenOptions { role: Role::Worker, ttl_ms: None, uses: None }, Actor::default());
    let intent = Intent::Join(token.await.unwrap());
    let config = Config { name: "w".to_owned(), intent, ..options(&folder.path().join("w")).mesh };
    let worker = Mesh::start(config).await.unwrap();
    let answered = async {
        while ask(&worker, &Ask::Rows { held: [].into(), waits: false }).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), answered).await.expect("the member answers");

    let file = serde_json::from_value(json!({"kind": "secret", "source": "pw", "version": "1"})).unwrap();
    for request in [Ask::File(file), Ask::Home { volume: "data".to_owned(), slot: 0 }] {
        assert!(ask(&worker, &request).await.unwrap_err().to_string().contains("no instance"));
    }
    assert!(member.rows(Table::VOLUME_HOME).await.unwrap().is_empty());
    assert_an_acknowledged_loss_stays_so(&process, &worker).await;
    let blob = json!({"part": {"digest": "sha256:00", "offset": 0, "bytes": 1}});
    let calls = [
        ("/shoal/blob/1", blob),
        ("/shoal/blob/1", json!({"image": {"image": "a"}})),
        ("/shoal/secret-keys/1", json!([])),
        ("/shoal/scheduler/1", json!({"logs": {"id": "a", "tail": 1}})),
        ("/shoal/volumes/1", json!("list")),
        ("/shoal/proxy/1", json!("kept_ports")),
    ];
    let call = async |(protocol, request): (&str, serde_json::Value)| {
        assert!(worker.call(member.id(), protocol, request.to_string().into_bytes()).await.is_err(), "{protocol}");
    };
    futures::future::join_all(calls.map(call)).await;
    let offer = member.call(worker.id(), "/shoal/secret-keys/1", b"[]".to_vec()).await;
    assert!(offer.unwrap_err().to_string().contains("it is a worker"));
}

/// Lets a worker with a volume announce its leave twice, with an acknowledgement in between.
async fn assert_an_acknowledged_loss_stays_so(process: &Process, worker: &Mesh) {
    let context = process.context();
    let home = json!({"v": 1, "volume": "data", "slot": 0, "node": worker.id().to_string(), "since_ms": 1});
    context.mesh.put(Key::global(Table::VOLUME_HOME, "data/0"), Body::json(&home).unwrap()).await.unwrap();
    for expected in [1, 0] {
        context.handle.barrier.pass().await;
        ask(worker, &Ask::Leave).await.unwrap();
        let losses = context.mesh.rows(Table::LOSS).await.unwrap();
        assert_eq!(losses.len(), expected);
        for loss in losses {
            context.mesh.delete(loss.key, None).await.unwrap();
        }
    }
}
