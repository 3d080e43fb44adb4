//! Tests of the operations on a node that runs in this process.

use crate::Context;
use client::request::ConsistentDelete;
use locks::{Command, KeyOperation, NODE_KEYS, Verb};
use std::sync::Arc;
use testnode::Bench;

#[tokio::test]
async fn no_api_lets_an_operator_delete_a_key_of_the_nodes() {
    let mut bench = Bench::start().await;
    let context = Arc::new(Context {
        shared: Arc::clone(&bench.shared),
        traffic: Arc::clone(&bench.traffic),
        registrations: crate::registrations::start(&mut bench.node).await.unwrap(),
        state: Default::default(),
    });
    crate::operations::serve(&mut bench.operations, &context);
    let key = format!("{NODE_KEYS}run");

    let native = bench.call(ConsistentDelete { key: key.clone(), over: None }).await.unwrap_err();
    let command = Command::Key(KeyOperation { key, verb: Verb::Delete });
    let consul = context.change_store(&testnode::operator("me"), command).await.unwrap_err();
    for problem in [native, consul] {
        assert!(problem.detail.starts_with("only nodes change"), "{problem:?}");
    }
}
