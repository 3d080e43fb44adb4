//! Tests of the restore of a backup into stacks that have releases.

use super::start;
use crate::operations::backup::{Robots, Saved, select_rows, write_rows};
use client::{Binary, request};
use operation::Call;
use serde_json::{from_value, json};
use service::ServiceSpec;
use service::stack::ReleaseState;
use testnode::Bench;
use testnode::releases::{deploy, round, with_key};
use testnode::samples::{create, restore, spec, update};

#[tokio::test]
async fn a_restored_release_does_not_continue() {
    let (bench, _) = start().await;
    bench.call(deploy(&[("web", "a:1", 0)], json!({"on_failure": "rollback"}))).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(request::StackRemove { name: "shop".into(), dry_run: false, progress: false }).await.unwrap();
    bench.call(restore(body)).await.unwrap();
    assert!(!round(&bench.services, "shop").await);
    assert_eq!(bench.release_states().await, [ReleaseState::Failed]);
}

#[tokio::test]
async fn a_restore_keeps_to_the_quota_of_a_stack() {
    let (bench, _) = start().await;
    bench.call(deploy(&[("web", "a:1", 3)], json!({}))).await.unwrap();
    let body = bench.call(request::Backup).await.unwrap();
    bench.call(deploy(&[("api", "a:1", 0)], json!({}))).await.unwrap();
    let quota = service::Quota { replicas: Some(2), ..Default::default() };
    bench.call(request::QuotaSet { stack: "shop".into(), body: quota }).await.unwrap();
    let problem = bench.call(restore(body)).await.unwrap_err();
    assert!(problem.detail.contains("would exceed its quota"), "{problem}");
    assert!(bench.shown("web").await.is_none());
}

#[tokio::test]
async fn a_restore_and_its_dry_run_ignore_the_quota_that_they_replace() {
    let (bench, _) = start().await;
    let limit = |replicas: u32| {
        let body: service::Quota = from_value(json!({"replicas": replicas})).unwrap();
        request::QuotaSet { stack: "shop".into(), body }
    };
    bench.call(deploy(&[("web", "a:1", 0)], json!({}))).await.unwrap();
    bench.end_releases().await;
    bench
        .call(update(ServiceSpec { mode: spec("a:1", 3).mode, ..bench.shown("web").await.unwrap().spec }))
        .await
        .unwrap();
    bench.call(limit(3)).await.unwrap();
    let backup = bench.call(request::Backup).await.unwrap().0;
    bench
        .call(update(ServiceSpec { mode: spec("a:1", 0).mode, ..bench.shown("web").await.unwrap().spec }))
        .await
        .unwrap();
    bench.call(limit(1)).await.unwrap();
    for dry_run in [true, false] {
        let request = request::Restore { dry_run, ..restore(Binary(backup.clone())) };
        assert_eq!(bench.call(request).await.unwrap().failures, [""; 0]);
    }
    assert_eq!(bench.shown("web").await.unwrap().spec.replicas(), Some(3));
}

/// Deploys `a:1`, backs up, rotates the secret and deploys `a:2`. Returns the backup, and the
/// versions of the secret.
async fn back_up_and_go_on(bench: &Bench) -> (Vec<u8>, [String; 2]) {
    bench.create_key().await;
    bench.call(with_key("a:1", json!({}))).await.unwrap();
    bench.end_releases().await;
    let saved = bench.key_of("web").await;
    let backup = bench.call(request::Backup).await.unwrap().0;
    let rotated = bench.rotate("Yg==").await;
    bench.end_releases().await;
    bench.call(with_key("a:2", json!({}))).await.unwrap();
    bench.end_releases().await;
    (backup, [saved, rotated])
}

#[tokio::test]
async fn a_restore_is_a_release_and_takes_a_rotation_back_only_on_request() {
    let (bench, _) = start().await;
    let (backup, [saved, rotated]) = back_up_and_go_on(&bench).await;
    let run = async |dry_run: bool, replace: bool| {
        let request = request::Restore { dry_run, replace, ..restore(Binary(backup.clone())) };
        let restored = bench.call(request).await.unwrap();
        assert_eq!(restored.failures, [""; 0]);
        restored
    };
    let image = async || bench.shown("web").await.unwrap().spec.template.container.image;
    let versions = async || {
        [bench.key_of("web").await, bench.call(request::SecretGet { name: "key".into() }).await.unwrap().version]
    };
    let names = |warnings: &[String], text: &str| warnings.iter().any(|it| it.contains(text) && it.ends_with(" key"));

    let plan = run(true, false).await;
    assert_eq!(plan.planned, ["service/web"]);
    assert!(names(&plan.warnings, "keep their present values"), "{:?}", plan.warnings);
    assert_eq!((image().await.as_str(), bench.release_states().await.len()), ("a:2", 3));

    run(false, false).await;
    assert_eq!((image().await.as_str(), bench.release_states().await.len()), ("a:1", 4));
    assert_eq!(versions().await, [rotated.as_str(); 2]);
    assert_eq!(run(false, false).await.done.count, Some(0));
    bench.roll_back(None).await;
    assert_eq!(image().await, "a:2");

    let warnings = run(false, true).await.warnings;
    assert!(names(&warnings, "replace the present ones"), "{warnings:?}");
    assert_eq!(versions().await, [saved.as_str(); 2]);
}

#[tokio::test]
async fn a_restore_leaves_a_scheduled_job_alone_after_a_rotation() {
    let (bench, _) = start().await;
    bench.create_key().await;
    let mut job = with_key("a:1", json!({})).body.services.remove(0);
    job.mode = service::Schedule::MODE;
    job.schedule = Some(service::Schedule { cron: vec!["@yearly".to_owned()], ..service::Schedule::default() });
    bench.call(create(job)).await.unwrap();
    let backup = bench.call(request::Backup).await.unwrap();
    let rotated = bench.rotate("Yg==").await;
    assert_eq!(bench.key_of("web").await, rotated);
    let plan = bench.call(request::Restore { dry_run: true, ..restore(backup) }).await.unwrap();
    assert_eq!(plan.failures, [""; 0]);
    assert!(plan.planned.iter().all(|entry| entry != "service/web"), "{:?}", plan.planned);
}

#[tokio::test]
async fn a_rotation_continues_after_a_restore_that_interrupts_it() {
    let (bench, _) = start().await;
    let (backup, _) = back_up_and_go_on(&bench).await;
    let latest = bench.rotate("Yw==").await;
    bench.call(restore(Binary(backup))).await.unwrap();
    bench.end_releases().await;
    assert_eq!(bench.shown("web").await.unwrap().spec.template.container.image, "a:1");
    assert_eq!(bench.key_of("web").await, latest);
}

#[tokio::test]
async fn a_restore_ends_on_a_value_that_was_rotated_after_its_selection() {
    let (bench, context) = start().await;
    let (backup, _) = back_up_and_go_on(&bench).await;
    let tables = Saved::read(backup).await.unwrap().tables;
    let wanted = tables.rows.iter().map(|row| row.key.clone()).collect();
    let selection = select_rows(&context, tables, wanted, Robots::LeftOut, false).await.unwrap();
    let latest = bench.rotate("Yw==").await;
    bench.end_releases().await;
    let call = Call::of_controller("test");
    write_rows(&context, &call, selection.rows, Vec::new(), &selection.secrets, false).await.unwrap();
    bench.end_releases().await;
    assert_eq!(bench.shown("web").await.unwrap().spec.template.container.image, "a:1");
    assert_eq!(bench.key_of("web").await, latest);
}

#[tokio::test]
async fn a_removed_stack_returns_with_the_rotated_value_and_its_rollback_keeps_that() {
    let (bench, _) = start().await;
    let (backup, [_, rotated]) = back_up_and_go_on(&bench).await;
    bench.call(request::StackRemove { name: "shop".into(), dry_run: false, progress: false }).await.unwrap();
    bench.call(restore(Binary(backup))).await.unwrap();
    assert_eq!(bench.key_of("web").await, rotated);
    bench.roll_back(Some(1)).await;
    assert_eq!(bench.key_of("web").await, rotated);
}

#[tokio::test]
async fn a_restore_gives_a_service_no_value_that_it_was_rolled_back_from() {
    let (bench, _) = start().await;
    bench.create_key().await;
    bench.call(with_key("a:1", json!({}))).await.unwrap();
    bench.end_releases().await;
    let used = bench.key_of("web").await;
    bench.rotate("Yg==").await;
    bench.end_releases().await;
    bench.roll_back(None).await;
    let backup = bench.call(request::Backup).await.unwrap();
    bench.call(request::StackRemove { name: "shop".into(), dry_run: false, progress: false }).await.unwrap();
    let warnings = bench.call(restore(backup)).await.unwrap().warnings;
    bench.end_releases().await;
    assert_eq!(bench.key_of("web").await, used);
    assert!(warnings.iter().any(|text| text.contains("does not use the current value of secret key")), "{warnings:?}");
}

#[tokio::test]
async fn a_stack_that_was_saved_during_a_rotation_returns_with_the_new_value() {
    let (bench, _) = start().await;
    bench.create_key().await;
    bench.call(with_key("a:1", json!({}))).await.unwrap();
    bench.end_releases().await;
    let rotated = bench.rotate("Yg==").await;
    assert_ne!(bench.key_of("web").await, rotated);
    let backup = bench.call(request::Backup).await.unwrap().0;
    for is_secret_gone in [false, true] {
        bench.call(request::StackRemove { name: "shop".into(), dry_run: false, progress: false }).await.unwrap();
        if is_secret_gone {
            bench.call(request::SecretRemove { name: "key".into(), dry_run: false }).await.unwrap();
        }
        bench.call(restore(Binary(backup.clone()))).await.unwrap();
        bench.end_releases().await;
        assert_eq!(bench.key_of("web").await, rotated);
    }
}

#[tokio::test]
async fn a_repetition_spares_a_service_that_is_restored_before_it_prunes() {
    let (bench, _) = start().await;
    let winner = bench.deploy_on_both_sides(async || {}, &["api", "db", "web"]).await;
    let backup = bench.call(request::Backup).await.unwrap();
    bench.call(request::ServiceRemove { name: "stuck".into() }).await.unwrap();
    bench.call(restore(backup)).await.unwrap();
    bench.shared.handle.barrier.pass().await;
    bench.heal(&winner).await;
    bench.end_releases().await;
    assert_eq!(bench.image_of("web").await.unwrap(), "a:2");
    assert!(bench.shown("stuck").await.is_some());
}
