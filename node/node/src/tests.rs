//! A worker that runs no shoal, and sends a real member whatever it likes.

use crate::Process;
use base::Clock;
use base::journal::Journal;
use cluster::worker_calls::{ClaimHome, Leave, ReadFile, ask};
use members::workers::copies::ReadRows;
use p2p::Mesh;
use p2p::membership::Role;
use p2p::mesh::{Actor, Config, Intent, TokenOptions};
use p2p::table::{Body, Key, Table};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use testnode::idle::Idle;
use testnode::options;

#[tokio::test]
async fn a_member_gives_a_worker_without_work_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let journal = Arc::new(Journal::new(Clock::start()));
    let process = Process::start(options(folder.path()), None, Arc::new(Idle::default()), journal).await.unwrap();
    let member = process.features().shared.mesh.clone();
    let token = member.token_create(TokenOptions { role: Role::Worker, ttl_ms: None, uses: None }, Actor::default());
    let intent = Intent::Join(token.await.unwrap());
    let config = Config { name: "w".to_owned(), intent, ..options(&folder.path().join("w")).mesh };
    let worker = Mesh::start(config).await.unwrap();
    let answered = async {
        while ask(&worker, &ReadRows { held: [].into(), waits: false }).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), answered).await.expect("the member answers");

    let file = serde_json::from_value(json!({"kind": "secret", "source": "pw", "version": "1"})).unwrap();
    let home = ClaimHome { volume: "data".to_owned(), slot: 0 };
    for refusal in [ask(&worker, &ReadFile { file }).await.unwrap_err(), ask(&worker, &home).await.unwrap_err()] {
        assert!(refusal.to_string().contains("no instance"));
    }
    assert!(member.rows(Table::VOLUME_HOME).await.unwrap().is_empty());
    assert_an_acknowledged_loss_stays_so(&process, &worker).await;
    let calls = [
        ("blob-queue", r#"Join {"key": {"image": "a", "platform": "", "reach": "Site"}, "leads": true}"#),
        ("blobs", r#"FindImage {"image": "a"}"#),
        ("blobs", r#"FindTag {"image": "a"}"#),
        ("registry-read", "Space {}"),
        ("registry-read", r#"Resolve {"image": "a"}"#),
        ("registry-read", r#"IsPrivate {"image": "a"}"#),
        ("registry-read", r#"IsStored {"image": "a"}"#),
        ("registry-read", r#"Sizes {"repository": "a", "digests": [], "renews": false}"#),
        ("secret-keys", r#"ExchangeKeys {"offered": []}"#),
        ("scheduler", r#"Logs {"id": "a", "tail": 1}"#),
        ("volumes", "List {}"),
        ("proxy", "KeptPorts {}"),
    ];
    let call = async |(channel, request): (&str, &str)| {
        let refusal = worker.call(member.id(), channel, request.into()).await.expect_err(request);
        assert!(!refusal.to_string().contains("does not know"), "{refusal}");
    };
    futures::future::join_all(calls.map(call)).await;
    let offer = member.call(worker.id(), "secret-keys", b"[]".to_vec()).await;
    assert!(offer.unwrap_err().to_string().contains("it is a worker"));
}

/// Lets a worker with a volume announce its leave twice, with an acknowledgement in between.
async fn assert_an_acknowledged_loss_stays_so(process: &Process, worker: &Mesh) {
    let context = &process.features().shared;
    let home = json!({"v": 1, "volume": "data", "slot": 0, "node": worker.id().to_string(), "since_ms": 1});
    context.mesh.put(Key::global(Table::VOLUME_HOME, "data/0"), Body::json(&home).unwrap()).await.unwrap();
    for expected in [1, 0] {
        context.handle.barrier.pass().await;
        ask(worker, &Leave {}).await.unwrap();
        let losses = context.mesh.rows(Table::LOSS).await.unwrap();
        assert_eq!(losses.len(), expected);
        for loss in losses {
            context.mesh.delete(loss.key, None).await.unwrap();
        }
    }
}
