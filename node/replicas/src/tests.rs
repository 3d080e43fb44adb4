//! The operations on replicas, on a node inside the test.

use client::request::TemplateData;
use client::view::TemplateQuery;
use std::collections::BTreeSet;
use testnode::Bench;

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_templates_is_not_sent_to_a_caller_who_knows_it() {
    let bench = Bench::start().await;
    let request = |known| TemplateData { body: TemplateQuery { reads: BTreeSet::new(), known, wait_ms: 0 } };
    let first = bench.call(request(None)).await.unwrap();
    assert!(first.snapshot.is_some());

    let second = bench.call(request(Some(first.digest))).await.unwrap();
    assert!(second.snapshot.is_none());
    assert_eq!(second.digest, first.digest);
}
