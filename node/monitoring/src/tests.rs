//! Tests of the operations on a node that runs in this process.

use crate::Context;
use client::request::{RuleFileGet, RuleFileLoad};
use client::view::RuleFileText;
use std::sync::Arc;
use testnode::Bench;

#[tokio::test]
async fn an_invalid_rule_file_does_not_replace_the_stored_one() {
    let mut bench = Bench::start().await;
    let context = Arc::new(Context {
        shared: Arc::clone(&bench.shared),
        traffic: Arc::clone(&bench.traffic),
        backups: Arc::clone(&bench.services.backups),
        alerts: Default::default(),
    });
    crate::operations::serve(&mut bench.operations, &context);
    let file = |expr: &str| format!("groups:\n- name: web\n  rules:\n  - alert: Down\n    expr: {expr}\n");
    let load = |expr: &str| RuleFileLoad { name: "web".to_owned(), body: RuleFileText { text: file(expr) } };

    assert_eq!(bench.call(load("up == 0")).await.unwrap().groups[0].rules[0].name, "Down");
    assert!(bench.call(load("sum(")).await.unwrap_err().detail.contains("the old rules stay"));
    assert_eq!(bench.call(RuleFileGet { name: "web".to_owned() }).await.unwrap().text, file("up == 0"));
}
