//! Tests of the restore of a backup file, where it meets losses, secrets and the registry.

use super::*;
use client::Binary;
use cluster::hosted::{self, Entry};
use oci::Digest;
use operation::losses;
use service::LossRow;

#[tokio::test]
async fn an_acknowledged_loss_does_not_return() {
    let old = Bench::start().await;
    let loss = LossRow::new("data", "event", "a standby was promoted".to_owned(), 1);
    losses::record(&old.context, &loss).await.unwrap();
    let backup = old.call(request::Backup).await.unwrap().0;
    let new = Bench::start().await;
    new.call(restore(Binary(backup.clone()))).await.unwrap();
    for bench in [&old, &new] {
        bench.call(request::LossAcknowledge { name: loss.name.clone() }).await.unwrap();
        bench.call(restore(Binary(backup.clone()))).await.unwrap();
        assert!(bench.context.mesh.rows(Table::LOSS).await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_removed_secret_is_named_when_it_returns() {
    let bench = Bench::start().await;
    let body = serde_json::from_value(serde_json::json!({"name": "key", "data": "YQ=="})).unwrap();
    bench.call(request::SecretCreate { dry_run: false, body }).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(request::SecretRemove { name: "key".to_owned(), dry_run: false }).await.unwrap();
    let warnings = bench.call(restore(body)).await.unwrap().warnings;
    assert!(warnings.iter().any(|line| line.contains("were removed") && line.ends_with(": key")), "{warnings:?}");
}

#[tokio::test]
async fn a_tag_returns_only_with_its_image() {
    let bench = Bench::start().await;
    let mesh = &bench.context.mesh;
    let media_type = "application/vnd.oci.image.index.v1+json";
    let index = format!(r#"{{"schemaVersion":2,"mediaType":"{media_type}","manifests":[]}}"#);
    let store = bench.context.registry.leased_store().await.unwrap();
    store.put(media_type, index.as_bytes()).unwrap();
    let keys = ["held", "lost"].map(|tag| hosted::ENTRIES.key(&hosted::tag_id("shop/api", tag)));
    for (key, content) in keys.iter().zip([index.as_str(), "lost"]) {
        let digest = Digest::sha256(content.as_bytes());
        let size = content.len() as u64;
        let entry = Entry { v: 1, digest, media_type: media_type.to_owned(), size, subject: None, pushed: 1 };
        mesh.put(key.clone(), RowBody::json(&entry).unwrap()).await.unwrap();
    }
    let backup = bench.call(request::Backup).await.unwrap().0;
    for key in keys {
        mesh.delete(key, None).await.unwrap();
    }
    let tags = async || Vec::from_iter(mesh.rows(Table::REGISTRY).await.unwrap().into_iter().map(|row| row.key.id));
    let warnings = bench.call(restore(Binary(backup.clone()))).await.unwrap().warnings;
    assert!(warnings.iter().any(|line| line.starts_with("1 images of registry repository shop/api")), "{warnings:?}");
    assert_eq!(tags().await, ["shop/api:held"]);
    bench.call(request::Restore { all_tags: true, ..restore(Binary(backup)) }).await.unwrap();
    assert_eq!(tags().await.len(), 2);
}

#[tokio::test]
async fn a_restored_service_that_lacks_the_current_value_of_a_secret_is_named() {
    let old = Bench::start().await;
    let body = serde_json::from_value(serde_json::json!({"name": "key", "data": "YQ=="})).unwrap();
    old.call(request::SecretCreate { dry_run: false, body }).await.unwrap();
    let mut web = spec("a:1", 0);
    web.template.files = vec![service::FileRef::new(service::FileKind::Secret, "key")];
    old.call(create(web)).await.unwrap();
    // The rotation has stored its value, and has yet to reach the service.
    let body = serde_json::from_value(serde_json::json!({"data": "Yg=="})).unwrap();
    let rotation = request::SecretUpdate { name: "key".to_owned(), generation: None, dry_run: false, body };
    let call = operation::Call::of_controller("test");
    crate::operations::secrets::update(&old.context, &call, service::FileKind::Secret, rotation, None).await.unwrap();
    let body = old.call(request::Backup).await.unwrap();
    let new = Bench::start().await;
    let warnings = new.call(restore(body)).await.unwrap().warnings;
    assert!(warnings.iter().any(|line| line.contains("web does not use the current value")), "{warnings:?}");
}
