//! Tests with real nodes that run in one process and connect over loopback.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::handle::Mesh;
use crate::membership::{Liveness, Role};
use crate::mesh::{Actor, Change, Config, Durability, Error, Intent, Refusal, Resolve, TokenOptions};
use crate::table::{Body, Key, Table};

fn config(dir: &Path, name: &str, intent: Intent) -> Config {
    Config {
        dir: dir.join(name),
        name: name.into(),
        listen: vec!["127.0.0.1:0".into()],
        intent,
        version: "test".into(),
        ..Config::default()
    }
}

fn token_options() -> TokenOptions {
    TokenOptions { role: Role::Member, ttl_ms: Some(60_000), uses: None }
}

fn actor() -> Actor {
    Actor { who: "tester".into(), from: "test".into() }
}

/// Timeout for each test step, generous enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);

/// Polls until `check` returns `true`. Panics after [`PATIENCE`].
async fn until<F: Future<Output = bool>>(what: &str, check: impl Fn() -> F) {
    let start = Instant::now();
    while !check().await {
        assert!(start.elapsed() < PATIENCE, "{what} did not happen in {PATIENCE:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn equal(nodes: &[&Mesh]) -> bool {
    let mut roots = Vec::new();
    for node in nodes {
        roots.push(node.status().await.unwrap().root);
    }
    roots.windows(2).all(|pair| pair[0] == pair[1])
}

fn kv(id: &str) -> Key {
    Key::global(Table::KV, id)
}

async fn value(node: &Mesh, id: &str) -> Option<Vec<u8>> {
    node.get(kv(id)).await.unwrap().map(|row| row.body.0)
}

async fn three(dir: &Path) -> [Mesh; 3] {
    let a = Mesh::start(config(dir, "a", Intent::ResumeOrCreate)).await.unwrap();
    let token = a.token_create(token_options(), actor()).await.unwrap();
    let b = Mesh::start(config(dir, "b", Intent::Join(token.clone()))).await.unwrap();
    let c = Mesh::start(config(dir, "c", Intent::Join(token))).await.unwrap();
    let nodes = [a, b, c];
    for node in &nodes {
        until("three members, all alive and linked", || async {
            let members = node.members().await.unwrap();
            members.len() == 3 && members.iter().all(|m| m.liveness == Liveness::Alive && (m.is_self || m.connected))
        })
        .await;
    }
    nodes
}

#[tokio::test]
async fn a_node_that_has_lost_its_table_admits_nobody() {
    let dir = tempfile::tempdir().unwrap();
    let first = config(dir.path(), "a", Intent::ResumeOrCreate);
    let table = first.dir.join("table.redb");
    Mesh::start(first).await.unwrap().stop().await.unwrap();
    std::fs::remove_file(table).unwrap();
    let a = Mesh::start(config(dir.path(), "a", Intent::Resume)).await.unwrap();
    let token = a.token_create(token_options(), actor()).await.unwrap();
    let refusal = Mesh::start(config(dir.path(), "b", Intent::Join(token))).await.err().unwrap();
    assert!(refusal.to_string().contains("damaged table"), "{refusal}");
}

#[tokio::test]
async fn three_nodes_join_converge_and_any_one_of_them_goes_on_alone() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    // Repeat the write until it is reported as replicated. The first attempts may be stored only
    // locally, because the nodes are still connecting to each other.
    until("a write that two peers hold", || async {
        a.put(kv("x"), Body(b"1".to_vec())).await.unwrap().durability == Durability::Replicated
    })
    .await;
    for node in [&b, &c] {
        until("the row everywhere", || async { value(node, "x").await.as_deref() == Some(b"1") }).await;
    }
    until("equal digests", || async { equal(&[&a, &b, &c]).await }).await;

    // Joining still works after the node that created the cluster has stopped.
    a.stop().await.unwrap();
    drop(a);
    let token = b.token_create(token_options(), actor()).await.unwrap();
    let d = Mesh::start(config(dir.path(), "d", Intent::Join(token))).await.unwrap();
    until("the row at the newcomer", || async { value(&d, "x").await.is_some() }).await;
    // The last running node still accepts writes, and reports them as stored only on its own disk.
    for node in [b, d] {
        node.stop().await.unwrap();
    }
    let start = Instant::now();
    let written = c.put(kv("y"), Body(b"2".to_vec())).await.unwrap();
    assert_eq!(written.durability, Durability::Local);
    // Check only that the write does not hang. Exact timing is tested in the simulator.
    assert!(start.elapsed() < PATIENCE, "{:?}", start.elapsed());
    // The stopped nodes resume from their disks and converge.
    let a = Mesh::start(config(dir.path(), "a", Intent::Resume)).await.unwrap();
    let b = Mesh::start(config(dir.path(), "b", Intent::Resume)).await.unwrap();
    for node in [&a, &b] {
        until("what was written alone", || async { value(node, "y").await.is_some() }).await;
    }
    until("equal digests again", || async { equal(&[&a, &b, &c]).await }).await;
    assert_eq!(a.status().await.unwrap().epoch, 2);
}

#[tokio::test]
async fn members_that_all_changed_their_addresses_meet_again_by_a_fresh_token() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = three(dir.path()).await;
    for node in &nodes {
        node.stop().await.unwrap();
    }
    // A restarted node listens on a new random port, so the addresses that the nodes have saved for
    // each other no longer work.
    let a = Mesh::start(config(dir.path(), "a", Intent::Resume)).await.unwrap();
    let token = a.token_create(token_options(), actor()).await.unwrap();
    let b = Mesh::start(config(dir.path(), "b", Intent::Join(token.clone()))).await.unwrap();
    let c = Mesh::start(config(dir.path(), "c", Intent::Join(token))).await.unwrap();
    assert!(!b.joined() && b.id() == nodes[1].id(), "the node keeps its identity");
    for node in [&a, &b, &c] {
        until("everybody is linked with everybody", || async { node.remotes().await.unwrap().len() == 2 }).await;
    }
    assert_eq!(a.members().await.unwrap().len(), 3);

    let other = Mesh::start(config(dir.path(), "other", Intent::ResumeOrCreate)).await.unwrap();
    let foreign = other.token_create(token_options(), actor()).await.unwrap();
    b.stop().await.unwrap();
    let refused = Mesh::start(config(dir.path(), "b", Intent::Join(foreign))).await.unwrap_err().to_string();
    assert!(refused.contains("this node is in cluster") && refused.contains("shoal mesh leave"), "{refused}");
}

#[tokio::test]
async fn a_dead_node_is_noticed_and_its_return_too() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    let id = c.id();
    let mut changes = a.watch_members().await.unwrap();
    c.stop().await.unwrap();
    drop(c);
    for node in [&a, &b] {
        until("down", || async {
            node.members().await.unwrap().iter().any(|m| m.id == id && m.liveness == Liveness::Down)
        })
        .await;
    }
    let mut states = Vec::new();
    while let Ok(change) = changes.try_recv() {
        // Ignore other nodes, which may briefly become suspect on a busy machine.
        if change.id == id {
            states.push(change.liveness);
        }
    }
    assert_eq!(states.last(), Some(&Liveness::Down), "{states:?}");
    let c = Mesh::start(config(dir.path(), "c", Intent::Resume)).await.unwrap();
    for node in [&a, &b, &c] {
        until("alive again", || async { node.members().await.unwrap().iter().all(|m| m.liveness == Liveness::Alive) })
            .await;
    }
}

/// Runs a node on its own thread and returns two control channels. A message on the first freezes
/// the node but leaves its connections open. A message on the second kills it.
fn mute(config: Config) -> [std::sync::mpsc::Sender<()>; 2] {
    let (fall, silent) = std::sync::mpsc::channel();
    let (end, ended) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let node = runtime.block_on(async {
            // Retry, because the previous node releases the database lock asynchronously.
            let node = loop {
                // `Mesh::start` would use a thread of its own, which this one cannot freeze.
                match super::start::prepare(config.clone()).await {
                    Ok((task, inbox, joined)) => break super::start::launch(task, inbox, joined),
                    Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            };
            while silent.try_recv().is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            node
        });
        let _ = ended.recv();
        drop((runtime, node));
    });
    [fall, end]
}

#[tokio::test]
async fn a_peer_that_falls_silent_again_and_again_is_taken_back_each_time() {
    let dir = tempfile::tempdir().unwrap();
    let a = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await.unwrap();
    let token = a.token_create(token_options(), actor()).await.unwrap();
    // A node allows each peer four incoming streams per protocol. Reconnect six times to check that
    // the streams of dead connections do not count towards that limit.
    for round in 0..6 {
        let intent = if round == 0 { Intent::Join(token.clone()) } else { Intent::Resume };
        let [fall, end] = mute(config(dir.path(), "b", intent));
        let state = async |liveness| {
            let members = a.members().await.unwrap();
            members.iter().any(|m| !m.is_self && m.liveness == liveness)
        };
        until(&format!("alive in round {round}"), || state(Liveness::Alive)).await;
        until("linked", || async { a.members().await.unwrap().iter().all(|m| m.is_self || m.connected) }).await;
        fall.send(()).unwrap();
        until("down", || state(Liveness::Down)).await;
        until("hung up", || async { a.status().await.unwrap().connections == 0 }).await;
        end.send(()).unwrap();
    }
}

#[tokio::test]
async fn calls_and_watches_work_between_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    let id = a.id();
    b.serve(
        "/shoal/echo/1",
        Arc::new(move |from, bytes| {
            Box::pin(async move { if from == id { Ok(bytes) } else { Err(Refusal::new(format!("not for {from}"))) } })
        }),
    )
    .await
    .unwrap();
    assert_eq!(a.call(b.id(), "/shoal/echo/1", vec![7; 100_000]).await.unwrap(), vec![7; 100_000]);
    let refusal = c.call(b.id(), "/shoal/echo/1", vec![]).await.unwrap_err();
    assert!(matches!(&refusal, Error::Declined { reason, .. } if reason.contains("not for")), "{refusal}");
    let unserved = a.call(b.id(), "/shoal/nothing/1", vec![]).await;
    assert!(matches!(unserved, Err(Error::Call { .. })));
    let serve_late = async {
        // This round trip outlasts the refusal of the first attempt.
        a.call(b.id(), "/shoal/echo/1", vec![7; 100_000]).await.unwrap();
        b.serve("/shoal/late/1", Arc::new(|_, bytes| Box::pin(async { Ok(bytes) }))).await.unwrap();
    };
    assert_eq!(tokio::join!(a.call(b.id(), "/shoal/late/1", vec![1]), serve_late).0.unwrap(), [1]);
    assert!(a.call(crate::NodeId(1), "/shoal/echo/1", vec![]).await.is_err());
    let mut watch = c.watch(Table::KV).await.unwrap();
    a.put(kv("w"), Body(vec![1])).await.unwrap();
    let Some(Change::Row(row)) = tokio::time::timeout(Duration::from_secs(5), watch.recv()).await.unwrap() else {
        panic!("no row")
    };
    assert_eq!(row.key, kv("w"));
}

#[tokio::test]
async fn streams_that_arrive_together_are_all_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    let mut accepted = a.accept("/shoal/burst/1", Role::Member).await.unwrap();
    let opening = [&b, &c].repeat(20).into_iter().map(|node| node.open(a.id(), Role::Member, "/shoal/burst/1"));
    let opened = futures::future::try_join_all(opening).await.unwrap();
    for count in 0..opened.len() {
        assert!(tokio::time::timeout(PATIENCE, accepted.recv()).await.is_ok(), "only {count} streams arrived");
    }
}

#[tokio::test]
async fn a_node_is_unreachable_until_it_accepts_the_streams() {
    use futures::{AsyncReadExt as _, AsyncWriteExt as _};
    let dir = tempfile::tempdir().unwrap();
    let [a, b, _c] = three(dir.path()).await;
    assert!(matches!(b.open(a.id(), Role::Member, "late").await, Err(Error::Call { .. })));

    let mut accepted = a.accept("late", Role::Member).await.unwrap();
    let mut near = b.open(a.id(), Role::Member, "late").await.unwrap();
    let (_, mut far) = accepted.recv().await.unwrap();
    far.write_all(&[7]).await.unwrap();
    far.flush().await.unwrap();
    let mut first = [0];
    near.read_exact(&mut first).await.unwrap();
    assert_eq!(first, [7]);
}

#[tokio::test]
async fn a_worker_reaches_only_the_protocols_for_workers() {
    let dir = tempfile::tempdir().unwrap();
    let a = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await.unwrap();
    a.serve_workers_too("/shoal/open/1", Arc::new(|_, bytes| Box::pin(async { Ok(bytes) }))).await.unwrap();
    a.serve("/shoal/echo/1", Arc::new(|_, bytes| Box::pin(async { Ok(bytes) }))).await.unwrap();
    let mut accepted = a.accept("/shoal/stream/1", Role::Member).await.unwrap();
    let token = a.token_create(TokenOptions { role: Role::Worker, ..token_options() }, actor()).await.unwrap();
    let worker = Mesh::start(config(dir.path(), "b", Intent::Join(token))).await.unwrap();
    assert_eq!(worker.call(a.id(), "/shoal/open/1", vec![7]).await.unwrap(), [7]);

    assert!(worker.call(a.id(), "/shoal/echo/1", vec![7]).await.is_err());
    assert!(worker.open(a.id(), Role::Member, "/shoal/stream/1").await.is_err());
    assert!(accepted.try_recv().is_err());
}

#[tokio::test]
async fn a_call_is_refused_if_the_handshake_reveals_a_worker() {
    use super::calls::check_callee;
    use super::stream_limits::Admitted;
    let admitted = Admitted::default();
    let [worker, member] = [1, 2].map(crate::id::NodeId);
    let handshakes = async {
        admitted.write().unwrap().linked.extend([(worker, Role::Worker), (member, Role::Member)]);
    };
    // The check begins while the role is still unknown.
    let (checked, ()) = futures::future::join(check_callee(&admitted, worker, Role::Member), handshakes).await;
    assert_eq!(checked, Err("it is a worker".to_owned()));
    assert_eq!(check_callee(&admitted, worker, Role::Worker).await, Ok(()));
    assert_eq!(check_callee(&admitted, member, Role::Member).await, Ok(()));
}

/// Ordinary members are still served while two workers hold many unfinished requests open.
#[tokio::test]
async fn workers_cannot_exhaust_the_call_slots_of_members() {
    use futures::AsyncWriteExt as _;
    let dir = tempfile::tempdir().unwrap();
    let a = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await.unwrap();
    a.serve_workers_too("/shoal/echo/1", Arc::new(|_, bytes| Box::pin(async { Ok(bytes) }))).await.unwrap();
    let token = a.token_create(token_options(), actor()).await.unwrap();
    let b = Mesh::start(config(dir.path(), "b", Intent::Join(token))).await.unwrap();
    let token = a.token_create(TokenOptions { role: Role::Worker, ..token_options() }, actor()).await.unwrap();
    let peer: libp2p::PeerId = a.status().await.unwrap().peer.parse().unwrap();
    let mut begun = Vec::new();
    let mut workers = Vec::new();
    for name in ["c", "d"] {
        let worker = Mesh::start(config(dir.path(), name, Intent::Join(token.clone()))).await.unwrap();
        // The call waits for the connection.
        worker.call(a.id(), "/shoal/echo/1", vec![7]).await.unwrap();
        let control = worker.query(|task| task.control.clone()).await.unwrap();
        // Together, the two workers open more requests than the concurrency limit `CALLS_MAX`.
        for _ in 0..super::calls::CALLS_MAX * 5 / 8 {
            let mut stream = super::calls::begin(control.clone(), peer, "/shoal/echo/1").await.unwrap();
            // Send a length prefix but never the request.
            stream.write_all(&[2]).await.unwrap();
            stream.flush().await.unwrap();
            begun.push(stream);
        }
        workers.push(worker);
    }
    for _ in 0..3 {
        assert_eq!(b.call(a.id(), "/shoal/echo/1", vec![7]).await.unwrap(), [7]);
    }
}

#[tokio::test]
async fn a_project_has_one_share_of_the_handlers_from_all_its_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let a = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await.unwrap();
    let handler: crate::mesh::Handler = Arc::new(|_, bytes| {
        Box::pin(async move { if bytes == b"stall" { std::future::pending().await } else { Ok(bytes) } })
    });
    a.serve("/shoal/echo/1", handler).await.unwrap();
    let token = a.token_create(token_options(), actor()).await.unwrap();
    let b = Mesh::start(config(dir.path(), "b", Intent::Join(token.clone()))).await.unwrap();
    let c = Mesh::start(config(dir.path(), "c", Intent::Join(token))).await.unwrap();
    let party = serve::limiter::Party::named;
    let stall = |from: &Mesh| {
        let (from, to) = (from.clone(), a.id());
        Box::pin(async move {
            from.call_for(party("project:test"), to, Role::Member, "/shoal/echo/1", b"stall".to_vec()).await
        })
    };
    let flood = [&b, &c].into_iter().cycle().take(super::calls::CALLS_MAX).map(stall);
    let (refused, _, _stalled) = futures::future::select_all(flood).await;
    assert!(matches!(refused, Err(Error::Declined { .. })), "{refused:?}");
    for name in ["project:prod", "operators"] {
        assert_eq!(b.call_for(party(name), a.id(), Role::Member, "/shoal/echo/1", vec![7]).await.unwrap(), [7]);
    }
}

#[tokio::test]
async fn a_joining_node_tries_direct_addresses_before_relays() {
    use futures::StreamExt as _;
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let direct = format!("/ip4/127.0.0.1/tcp/{}", listener.local_addr().unwrap().port());
    let addresses = [format!("{direct}/p2p-circuit"), direct].map(|text| text.parse::<libp2p::Multiaddr>().unwrap());
    let order: Vec<_> = super::start::probe(addresses.to_vec()).map(|(address, _)| address).collect().await;
    assert_eq!(order, [addresses[1].clone(), addresses[0].clone()]);
}

#[tokio::test]
async fn invalid_tokens_are_rejected_with_specific_errors() {
    let dir = tempfile::tempdir().unwrap();
    let a = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await.unwrap();
    let once = a.token_create(TokenOptions { uses: Some(1), ..token_options() }, actor()).await.unwrap();
    let _b = Mesh::start(config(dir.path(), "b", Intent::Join(once.clone()))).await.unwrap();
    let refusal = |error: Error| error.to_string();
    let spent = refusal(Mesh::start(config(dir.path(), "c", Intent::Join(once.clone()))).await.unwrap_err());
    assert!(spent.contains("already used"), "{spent}");
    let dead = a.token_create(TokenOptions { ttl_ms: Some(0), ..token_options() }, actor()).await.unwrap();
    let expired = refusal(Mesh::start(config(dir.path(), "d", Intent::Join(dead))).await.unwrap_err());
    assert!(expired.contains("expired"), "{expired}");
    let mut tampered =
        crate::admission::Token::from_text(&a.token_create(token_options(), actor()).await.unwrap()).unwrap();
    tampered.secret = [0; 16];
    let wrong = refusal(Mesh::start(config(dir.path(), "e", Intent::Join(tampered.to_text()))).await.unwrap_err());
    assert!(wrong.contains("secret is wrong"), "{wrong}");
    let other = Mesh::start(config(dir.path(), "other", Intent::ResumeOrCreate)).await.unwrap();
    let foreign = other.token_create(token_options(), actor()).await.unwrap();
    let mut misled = crate::admission::Token::from_text(&foreign).unwrap();
    misled.addresses = a.status().await.unwrap().addresses;
    let foreign = refusal(Mesh::start(config(dir.path(), "f", Intent::Join(misled.to_text()))).await.unwrap_err());
    assert!(foreign.contains("another cluster"), "{foreign}");
    let text = a.token_create(token_options(), actor()).await.unwrap();
    let id = format!("{:016x}", crate::admission::Token::from_text(&text).unwrap().id);
    a.token_revoke(&id, actor()).await.unwrap();
    let revoked = refusal(Mesh::start(config(dir.path(), "g", Intent::Join(text.clone()))).await.unwrap_err());
    assert!(revoked.contains("revoked"), "{revoked}");
    // Simulate another node that counts a use of the token at the same time as the revocation:
    // write back the token's original row. The token must stay revoked.
    let key = Key::global(Table::TOKEN, &id);
    let row = a.get(key.clone()).await.unwrap().unwrap();
    let mut again: crate::admission::TokenRow = row.body.parse().unwrap();
    (again.revoked, again.used) = (false, 1);
    a.put(key, Body::json(&again).unwrap()).await.unwrap();
    let revoked = refusal(Mesh::start(config(dir.path(), "g", Intent::Join(text))).await.unwrap_err());
    assert!(revoked.contains("revoked"), "{revoked}");
    assert!(
        refusal(Mesh::start(config(dir.path(), "h", Intent::Join("shoal1zz".into()))).await.unwrap_err())
            .contains("malformed")
    );
    assert!(refusal(Mesh::start(config(dir.path(), "i", Intent::Resume)).await.unwrap_err()).contains("mesh up"));
}

#[tokio::test]
async fn tokens_of_evicted_nodes_fail_and_members_cannot_admit_operators() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    let of_b = b.token_create(token_options(), actor()).await.unwrap();
    let of_a = a.token_create(TokenOptions { role: Role::Operator, ..token_options() }, actor()).await.unwrap();
    until("every token everywhere", || async {
        equal(&[&a, &b, &c]).await && c.rows(Table::TOKEN).await.unwrap().len() == 3
    })
    .await;
    let folder = crate::disk::Folder::open(&dir.path().join("b")).unwrap();
    assert!(folder.is_in_use(), "b holds the lock on its table");
    a.evict(b.id(), actor()).await.unwrap();
    until("the eviction", || async { c.members().await.unwrap().len() == 2 }).await;
    let join = async |token: &str| {
        let refused = Mesh::start(config(dir.path(), "d", Intent::Join(token.to_owned()))).await;
        refused.err().map(|error| error.to_string()).unwrap_or_default()
    };
    let reply = join(&of_b).await;
    assert!(reply.contains("was evicted since"), "{reply}");
    a.stop().await.unwrap();
    drop(a);
    let member = c.status().await.unwrap().listening.remove(0);
    let reply = join(&format!("{of_a}@{member}")).await;
    assert!(reply.contains("retry when an operator node is reachable"), "{reply}");
}

#[tokio::test]
async fn an_evicted_node_is_dropped_and_does_not_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    let id = c.id();
    a.evict(id, actor()).await.unwrap();
    for node in [&a, &b] {
        until("gone", || async { node.members().await.unwrap().len() == 2 }).await;
    }
    until("the evicted node knows", || async {
        c.status().await.unwrap().alarms.iter().any(|alarm| alarm.kind == "evicted")
            || c.status().await.unwrap().connections == 0
    })
    .await;
    c.stop().await.unwrap();
    drop(c);
    let c = Mesh::start(config(dir.path(), "c", Intent::Resume)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(a.members().await.unwrap().len(), 2);
    assert!(c.call(a.id(), "/shoal/echo/1", vec![]).await.is_err());
}

#[tokio::test]
async fn leaving_is_announced_and_backups_restore() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = three(dir.path()).await;
    a.put(kv("keep"), Body(b"old".to_vec())).await.unwrap();
    let backup = crate::backup::read(&a.backup().await.unwrap()).unwrap();
    assert!(backup.left_out.iter().any(|line| line.contains("join tokens")), "{:?}", backup.left_out);
    a.put(kv("keep"), Body(b"new".to_vec())).await.unwrap();
    a.delete(kv("keep"), Some(actor())).await.unwrap();
    assert_eq!(value(&a, "keep").await, None);
    until("the deletion at the other node", || async { value(&b, "keep").await.is_none() }).await;
    until("equal digests", || async { equal(&[&a, &b]).await }).await;
    assert_eq!(b.restore(backup.rows, actor()).await.unwrap(), 1);
    until("the restored row", || async { value(&a, "keep").await.as_deref() == Some(b"old") }).await;
    assert!(crate::backup::read(b"{}").is_err());
    assert!(a.conflicts().await.unwrap().is_empty());
    assert!(a.resolve_conflict("nothing", Resolve::KeepCurrent, actor()).await.is_err());
    c.leave(actor()).await.unwrap();
    for node in [&a, &b] {
        until("two members", || async { node.members().await.unwrap().len() == 2 }).await;
    }
    let audit = a.rows(Table::AUDIT).await.unwrap();
    assert!(audit.iter().any(|row| String::from_utf8_lossy(&row.body.0).contains("delete kv/keep")));
}

/// Connects a non-member to `a`. Returns its control, the id of `a`, and the task that drives it.
async fn stranger_at(a: &Mesh) -> (libp2p_stream::Control, libp2p::PeerId, tokio::task::JoinHandle<()>) {
    use futures::StreamExt as _;
    use libp2p::swarm::SwarmEvent;
    let address: libp2p::Multiaddr = a.status().await.unwrap().listening[0].parse().unwrap();
    let key = libp2p::identity::Keypair::generate_ed25519();
    let mut stranger = super::behaviour::swarm(key, super::stream_limits::Admitted::default()).unwrap();
    let control = stranger.behaviour().streams.new_control();
    stranger.dial(address).unwrap();
    let peer = loop {
        if let SwarmEvent::ConnectionEstablished { peer_id, .. } = stranger.select_next_some().await {
            break peer_id;
        }
    };
    let is_open = |event| !matches!(event, SwarmEvent::ConnectionClosed { .. });
    (control, peer, tokio::spawn(async move { while is_open(stranger.select_next_some().await) {} }))
}

#[tokio::test]
async fn the_id_of_a_token_without_its_secret_keeps_no_stranger_connected() {
    let dir = tempfile::tempdir().unwrap();
    let a = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await.unwrap();
    let token = a.token_create(token_options(), actor()).await.unwrap();
    let token = crate::admission::Token::from_text(&token).unwrap();
    let (control, peer, polling) = stranger_at(&a).await;
    until("the stranger is disconnected", || async {
        // The proof is for another key, so it is wrong.
        let _ = super::admit::join(control.clone(), peer, [0; 32], &token, "b", [0; 16]).await;
        polling.is_finished()
    })
    .await;
}

/// A non-member opens several streams of the join protocol without completing a request. Only its
/// first stream gets a reply.
#[tokio::test]
async fn a_stranger_gets_only_one_admission_slot() {
    use futures::{AsyncReadExt as _, StreamExt as _};
    let dir = tempfile::tempdir().unwrap();
    let a = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await.unwrap();
    let (mut control, peer, polling) = stranger_at(&a).await;
    let protocol = || libp2p::StreamProtocol::new(crate::wire::ADMIT);
    let mut streams = Vec::new();
    for _ in 0..3 {
        let mut stream = control.open_stream(peer, protocol()).await.unwrap();
        // Write one byte to complete libp2p's protocol negotiation. Ignore errors, because the
        // server may already have closed the stream.
        let _ = futures::AsyncWriteExt::write_all(&mut stream, &[2]).await;
        let _ = futures::AsyncWriteExt::flush(&mut stream).await;
        streams.push(stream);
    }
    let mut ends = futures::stream::FuturesUnordered::new();
    for (number, mut stream) in streams.into_iter().enumerate() {
        ends.push(async move {
            let mut reply = Vec::new();
            let _ = stream.read_to_end(&mut reply).await;
            (number, reply.is_empty())
        });
    }
    let mut order = Vec::new();
    while let Some(end) = tokio::time::timeout(PATIENCE, ends.next()).await.unwrap() {
        order.push(end);
    }
    order[..2].sort_unstable();
    assert_eq!(order, [(1, true), (2, true), (0, false)], "only the first stream gets a reply");
    polling.abort();
}

#[tokio::test]
async fn listen_errors_explain_missing_and_busy_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let a = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await.unwrap();
    let port = a.status().await.unwrap().listening[0].rsplit('/').next().unwrap().to_owned();
    let refused = async |listen: String| {
        let config = Config { listen: vec![listen], ..config(dir.path(), "b", Intent::ResumeOrCreate) };
        Mesh::start(config).await.unwrap_err().to_string()
    };
    let taken = refused(format!("127.0.0.1:{port}")).await;
    assert!(taken.contains("another program listens there"), "{taken}");
    // 192.0.2.77 is in a range reserved for documentation, so the test machine cannot have this
    // address.
    let gone = refused("192.0.2.77:4700".into()).await;
    assert!(gone.contains("no interface of this host has that address"), "{gone}");
}

#[test]
fn only_direct_addresses_count_as_connection_refused() {
    use libp2p::TransportError;
    use libp2p::swarm::DialError;
    let own = || "/ip4/10.0.0.3/tcp/4700".parse::<libp2p::Multiaddr>().unwrap();
    let relayed = || "/ip4/10.0.0.9/tcp/4700/p2p-circuit".parse::<libp2p::Multiaddr>().unwrap();
    let failed = |kind| TransportError::Other(std::io::Error::from(kind));
    let refused = || failed(std::io::ErrorKind::ConnectionRefused);
    let judge = |errors| super::nobody_listens(&DialError::Transport(errors));
    assert!(judge(vec![(own(), refused()), (relayed(), failed(std::io::ErrorKind::Other))]));
    assert!(!judge(vec![(own(), failed(std::io::ErrorKind::TimedOut)), (relayed(), refused())]));
    assert!(!judge(vec![(relayed(), refused())]), "that was the relay");
    assert!(!judge(vec![]));
}

#[tokio::test]
async fn the_mesh_stops_and_names_the_task_when_an_acceptor_exits() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["/shoal/member/2", "/shoal/gossip/2", "/shoal/repair/2", "/shoal/admit/2"];
    for name in names {
        let config = config(dir.path(), "a", Intent::ResumeOrCreate);
        let (task, inbox, joined) = super::start::prepare(config).await.unwrap();
        assert_eq!(task.acceptors.names().collect::<Vec<_>>(), names);
        task.acceptors.abort(name);
        let mesh = super::start::launch(task, inbox, joined);
        let exit = tokio::time::timeout(PATIENCE, mesh.stopped()).await.expect("it ends").unwrap_err();
        assert_eq!(exit.to_string(), format!("the {name} task exited: it was aborted"));
        assert!(mesh.has_stopped() && mesh.status().await == Err(Error::Stopped));
    }
}

#[tokio::test]
async fn the_state_of_an_earlier_build_is_refused_and_not_changed() {
    let identity = format!("shoal-identity/1\n{}\n", "07".repeat(32));
    // A node whose join has failed has a key and a table, but no `cluster.json`.
    for (name, text) in [("cluster.json", r#"{"format": 1}"#), ("identity.key", identity.as_str())] {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("a");
        std::fs::create_dir(&folder).unwrap();
        let files = [(name, text), ("table.redb", "a start would set this aside as damaged")];
        for (name, text) in files {
            std::fs::write(folder.join(name), text).unwrap();
        }
        let Err(error) = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await else {
            panic!("the node has started")
        };
        let expected = format!("{}: an earlier build of shoal wrote it (format 1,", folder.display());
        assert!(error.to_string().contains(&expected), "{error}");
        let steps = crate::disk::Folder::check_format(&folder).unwrap_err().next_steps();
        assert_eq!(steps[0].contains("mesh backup"), name == "cluster.json", "only a member has a mesh to save");
        assert_eq!(std::fs::read_dir(&folder).unwrap().count(), files.len());
        for (name, text) in files {
            assert_eq!(std::fs::read_to_string(folder.join(name)).unwrap(), text);
        }
    }
}

#[tokio::test]
async fn a_blocked_runtime_does_not_stop_the_mesh() {
    let dir = tempfile::tempdir().unwrap();
    let mesh = Mesh::start(config(dir.path(), "a", Intent::ResumeOrCreate)).await.unwrap();
    let (done, answer) = std::sync::mpsc::channel();
    mesh.commands.send(super::commands::Command::Run(Box::new(move |_| done.send(()).unwrap()))).await.unwrap();
    // This wait blocks the only thread of the test's runtime.
    answer.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
}
