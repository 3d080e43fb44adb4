//! Tests of the releases that meet after a partition.

use super::*;
use crate::operation::stacks::lost_records::repeat_rotation;
use crate::operation::stacks::merge::merge;
use scheduler::release::Driver;

#[tokio::test]
async fn a_merge_repeats_a_rotation_once_its_rows_have_arrived() {
    let bench = Bench::start().await;
    bench.create_key().await;
    bench.call(with_key("a:1", json!({}))).await.unwrap();
    bench.end_releases().await;
    let mesh = &bench.context.mesh;
    let mut lost: StackRow = mesh.get(Key::global(Table::STACK, "shop")).await.unwrap().unwrap().body.parse().unwrap();
    let file = bench.begin_rotation("Yg==").await;
    lost.add_rotation(file.clone());
    let piece = mesh.rows_with(Table::STACK, "shop/", true).await.unwrap().remove(0);
    mesh.delete(piece.key.clone(), None).await.unwrap();
    let mut driver = Driver::default();
    assert!(merge(&bench.context, &lost, &mut driver).await.is_err());
    mesh.put(piece.key, piece.body).await.unwrap();
    merge(&bench.context, &lost, &mut driver).await.unwrap();
    let release = bench.call(request::StackGet { name: "shop".into() }).await.unwrap().releases.remove(1);
    assert!(release.state == ReleaseState::Running && release.definition.versions.contains(&file.version));
}

#[tokio::test]
async fn services_get_the_rotation_that_has_won_a_conflict_but_not_the_value_of_a_deploy() {
    let bench = Bench::start().await;
    bench.deploy_key("YQ==").await;
    let record = async || bench.context.mesh.get(Key::global(Table::SECRET, "name/key")).await.unwrap().unwrap();
    let lost = record().await;
    let deployed = bench.key_of("web").await;
    let file = bench.begin_rotation("Yg==").await;
    repeat_rotation(&bench.context, &lost).await.unwrap();
    bench.end_releases().await;
    assert_eq!(bench.key_of("web").await, deployed);

    let key = Key::global(Table::STACK, "shop");
    let mut row: StackRow = bench.context.mesh.get(key.clone()).await.unwrap().unwrap().body.parse().unwrap();
    row.add_rotation(file.clone());
    bench.context.mesh.put(key.clone(), RowBody::json(&row).unwrap()).await.unwrap();
    bench.context.handle.barrier.pass().await;
    repeat_rotation(&bench.context, &lost).await.unwrap();
    bench.end_releases().await;
    assert_eq!(bench.key_of("web").await, file.version);
    // An operator's rollback is not undone.
    bench.roll_back(Some(1)).await;
    assert_eq!(bench.key_of("web").await, deployed);
    bench.context.mesh.put(key, RowBody::json(&row).unwrap()).await.unwrap();
    bench.context.handle.barrier.pass().await;
    assert_eq!(repeat_rotation(&bench.context, &lost).await.unwrap(), None);
}
