//! Tests of tokens, authorization and the audit log, and of what a caller gets to see.

use super::start;
use access::Role;
use base::Clock;
use base::tables::shared::KV;
use client::view::{ApiTokenAsk, BackupAsk, TokenMade};
use client::{ProblemKind, request};
use futures::StreamExt as _;
use operation::{Event, Principal, tokens};
use p2p::table::{Body, Key, Table};
use serde_json::{Value, from_value, json};
use service::Level;
use std::time::Duration;
use testnode::samples::{create, spec};
use testnode::{Bench, operator};

fn api_token(ttl_ms: Option<u64>) -> request::ApiTokenCreate {
    request::ApiTokenCreate { body: ApiTokenAsk { role: Role::Operator, ttl_ms } }
}

#[tokio::test]
async fn tokens_expire_by_the_system_clock_and_revocation_ends_watches() {
    // Simulate a system clock that was two hours slow at startup and has since been corrected.
    let late = Clock::start_at(Clock::start().unix_ms() - 7_200_000);
    let bench = Bench::start_with(late, Level::OWN).await;
    let TokenMade { token, id } = bench.call(api_token(Some(3_600_000))).await.unwrap();
    let authenticate =
        || tokens::authenticate(&bench.shared, tokens::Credentials::Bearer(&token), [10, 0, 0, 1].into());
    let caller = Principal::of(authenticate().await.unwrap(), "here".to_owned());
    assert!(caller.actor.who == format!("api token {id}") && caller.rights.is_operator());
    let events = bench.shared.events(&caller, &Default::default(), None).unwrap();
    let row = bench.shared.mesh.get(Key::global(Table::API_TOKEN, &id)).await.unwrap().unwrap();
    let row: Value = row.body.parse().unwrap();
    assert!(row["expires_ms"].as_u64().unwrap() > Clock::start().unix_ms() + 3_000_000, "an hour from now, everywhere");
    bench.call(request::ApiTokenRevoke { id: id.clone() }).await.unwrap();
    tokio::time::timeout(Duration::from_secs(20), events.count()).await.expect("the stream ends");
    assert!(authenticate().await.is_err());
}

#[tokio::test]
async fn a_caller_whose_token_is_revoked_waits_for_no_lock() {
    let (bench, _) = start().await;
    let acquire = |number: u8, wait_ms| {
        let id = format!("8f14e45f-ceea-467f-a0e6-{number:012}");
        let body = client::view::LockClaim { id, holder: "test".to_owned(), ttl_ms: 600_000 };
        request::LockAcquire { name: "deploy".to_owned(), wait_ms, body }
    };
    assert!(bench.call(acquire(1, None)).await.unwrap().acquired);
    let id = bench.call(api_token(None)).await.unwrap().id;
    let credential = Some(access::Credential::of(access::Subject::ApiToken { id: id.clone() }));
    let waiter = Principal { credential, ..operator("ben") };
    assert!(!bench.call_as(&waiter, acquire(2, None)).await.unwrap().acquired);
    bench.call(request::ApiTokenRevoke { id }).await.unwrap();
    let refusal = bench.call_as(&waiter, acquire(2, Some(20_000))).await.unwrap_err();
    assert!(refusal.detail.contains("ended during the wait"), "{refusal}");
}

#[tokio::test]
async fn api_token_cannot_grant_a_higher_role_than_its_node() {
    let (bench, _) = start().await;
    let ask = async |role: &str, id: Option<&str>| {
        let credential = id.map(|id| access::Credential::of(access::Subject::ApiToken { id: id.to_owned() }));
        let body = from_value(json!({"role": role})).unwrap();
        bench
            .call_as(&Principal { credential, ..operator("me") }, request::TokenCreate { body })
            .await
            .map(drop)
            .map_err(|problem| problem.kind)
    };
    // Create two API tokens: one issued by a node that has left the mesh, and one issued by this
    // node (role: operator).
    let row = json!({
        "v": 1, "role": "operator", "expires_ms": 0, "verifier": "", "created_ms": 1, "issuer": "uid 0",
        "node": "00000000000000aa",
    });
    bench.shared.mesh.put(Key::global(Table::API_TOKEN, "of-a-member"), Body::json(&row).unwrap()).await.unwrap();
    let own = bench.call(api_token(None)).await.unwrap().id;
    assert_eq!(ask("operator", Some("of-a-member")).await, Err(ProblemKind::Forbidden));
    assert_eq!(ask("member", Some("of-a-member")).await, Ok(()));
    assert_eq!(ask("operator", Some(&own)).await, Ok(()));
    assert_eq!(ask("operator", None).await, Ok(()));
}

#[tokio::test]
async fn table_watch_resumes_from_the_last_event_id() {
    let (bench, _) = start().await;
    let put = async |key: &str| drop(bench.shared.mesh.put(KV.key(key), Body(vec![b'1'])).await.unwrap());
    put("a").await;
    put("b").await;
    // Watches the key-value store until the `synced` event. Returns each event as "TYPE KEY", and
    // the id of the last event.
    let watch = async |last: Option<String>| {
        let mut events = bench.shared.watch_keys(&operator("me"), Default::default(), last).await.unwrap();
        let mut kinds = Vec::new();
        loop {
            let event = tokio::time::timeout(Duration::from_secs(20), events.next()).await.expect("in time");
            let Event::Data { id, kind, json } = event.unwrap() else { continue };
            let data: Value = serde_json::from_str(&json).unwrap();
            kinds.push(format!("{kind} {}", data["key"].as_str().unwrap_or_default()).trim().to_owned());
            if kind == "synced" {
                return (kinds, id.unwrap());
            }
        }
    };
    let (first, id) = watch(None).await;
    assert_eq!(first, ["row a", "row b", "synced"]);
    bench.shared.mesh.delete(KV.key("a"), None).await.unwrap();
    put("c").await;
    let (since, _) = watch(Some(id)).await;
    assert_eq!(since, ["gone a", "row c", "synced"]);
    let (anew, _) = watch(Some("1-1".to_owned())).await;
    assert_eq!(anew, ["reset", "row b", "row c", "synced"]);
}

#[tokio::test]
async fn operations_authorize_their_callers() {
    let (bench, _) = start().await;
    let reader = Principal { rights: access::Rights::of(Role::Reader), ..operator("me") };
    assert_eq!(bench.call_as(&reader, create(spec("a:1", 1))).await.unwrap_err().kind, ProblemKind::Forbidden);
    assert_eq!(bench.call_as(&reader, request::ServiceList).await, Ok(Vec::new()));
    let page = Principal { is_page: true, ..operator("me") };
    assert_eq!(bench.call_as(&page, api_token(None)).await.unwrap_err().kind, ProblemKind::Forbidden);
}

#[tokio::test]
async fn actions_without_a_row_are_audited_even_if_they_fail() {
    let (bench, _) = start().await;
    let _ = bench.call(request::Backup).await;
    let _ = bench.call(request::BackupWithKeys { body: BackupAsk { passphrase: String::new() } }).await;
    let _ = bench.call(request::VolumeRemove::default()).await;
    let _ = bench.call(request::VolumeCopy::default()).await;
    let _ = bench.storage.volume_content(&operator("me"), Default::default()).await;
    let _ = bench.replicas.exec(&operator("me"), Default::default()).await;
    let _ = bench.call(request::Down::default()).await;
    let rows = bench.shared.mesh.rows(Table::AUDIT).await.unwrap();
    assert_eq!(rows.iter().filter(|row| row.body.parse::<Value>().unwrap()["who"] == "me").count(), 7);
}

#[tokio::test]
async fn no_form_of_an_answer_shows_a_reader_a_password() {
    let (bench, _) = start().await;
    let mut spec = spec("a:1", 0);
    spec.template.container.env.push("PASSWORD=hunter2".to_owned());
    bench.call(create(spec)).await.unwrap();
    for role in [Role::Reader, Role::Operator] {
        let caller = Principal { rights: access::Rights::of(role), ..operator("me") };
        let answer = async || bench.operations.answer(&caller, request::ServiceList).await.unwrap();
        let rows = request::Rows { table: "service".to_owned(), prefix: None, watch: true };
        let mut events = bench.shared.watch_rows(&caller, rows, None).await.unwrap();
        for text in [
            String::from_utf8(answer().await.into_bytes()).unwrap(),
            format!("{:?}", answer().await.into_value().unwrap()),
            format!("{:?}", events.next().await),
        ] {
            assert!(text.contains("PASSWORD"), "{text}");
            assert_eq!(text.contains("hunter2"), role == Role::Operator, "{text}");
        }
    }
}
