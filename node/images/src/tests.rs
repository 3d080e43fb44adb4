//! Tests of the operations on a node that runs inside the test.

use client::{ProblemKind, request};
use service::mirror::Policy;
use testnode::Bench;

fn add(name: &str, from: &str, to: &str) -> request::MirrorAdd {
    let [from, to] = [from, to].map(|host| format!("{host}.example:5000/shop/web"));
    request::MirrorAdd { body: Policy { name: name.to_owned(), from, to, every_ms: 10_000, ..Policy::default() } }
}

#[tokio::test]
async fn a_mirror_keeps_its_name_and_its_direction_until_it_is_removed() {
    let bench = Bench::start().await;
    bench.call(add("out", "a", "b")).await.unwrap();
    assert_eq!(bench.call(add("out", "a", "c")).await.unwrap_err().kind, ProblemKind::Conflict);
    assert!(bench.call(add("back", "b", "a")).await.unwrap_err().detail.contains("--two-way"));
    bench.call(request::MirrorRemove { name: "out".to_owned() }).await.unwrap();
    bench.call(add("back", "b", "a")).await.unwrap();
    assert_eq!(bench.call(request::MirrorList).await.unwrap().len(), 1);
}
