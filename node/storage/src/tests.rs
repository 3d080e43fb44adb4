//! The operations on volumes, on a node inside the test.

use client::{ProblemKind, request};
use testnode::Bench;

#[tokio::test(flavor = "multi_thread")]
async fn an_absent_volume_is_not_found_and_has_no_home_to_forget() {
    let bench = Bench::start().await;
    let get = request::VolumeGet { node: "self".to_owned(), volume: "data".to_owned() };
    let problem = bench.call(get).await.unwrap_err();
    assert_eq!(problem.kind, ProblemKind::NotFound);
    assert!(problem.detail.starts_with("no such volume"), "{problem}");

    let forget = request::HomeForget { volume: "data".to_owned(), node: Some("self".to_owned()) };
    assert_eq!(bench.call(forget).await.unwrap().count, Some(0));
}
