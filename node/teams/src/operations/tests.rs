//! Tests of the operations of this crate on a node that runs no containers.

use base::tables::shared::SERVICES;
use client::request;
use std::sync::Arc;
use testnode::Bench;
use testnode::samples::{create, spec};

async fn start() -> Bench {
    let mut bench = Bench::start().await;
    let registrations = discovery::registrations::start(&mut bench.node).await.unwrap();
    let discovery = Arc::new(discovery::Context {
        shared: Arc::clone(&bench.shared),
        traffic: Arc::clone(&bench.traffic),
        registrations,
        state: Default::default(),
    });
    let monitoring = Arc::new(monitoring::Context {
        shared: Arc::clone(&bench.shared),
        traffic: Arc::clone(&bench.traffic),
        backups: Arc::clone(&bench.services.backups),
        alerts: Default::default(),
    });
    let context = Arc::new(super::Context {
        shared: Arc::clone(&bench.shared),
        images: Arc::clone(&bench.images),
        storage: Arc::clone(&bench.storage),
        traffic: Arc::clone(&bench.traffic),
        monitoring,
        discovery,
        services: Arc::clone(&bench.services),
        state: Default::default(),
    });
    super::serve(&mut bench.operations, &context);
    bench
}

#[tokio::test]
async fn an_image_is_in_use_from_its_resolution_until_its_service_is_gone() {
    let bench = start().await;
    let image = "localhost/a:1";
    let lists = async |wanted: &[&str]| bench.call(request::RegistryInUse).await.is_ok_and(|all| all == wanted);
    bench.call(request::ImagePin { image: image.to_owned() }).await.unwrap();
    bench.eventually(async || lists(&[image]).await).await;
    bench.call(create(spec(image, 0))).await.unwrap();
    assert!(lists(&[image]).await);
    bench.shared.mesh.delete(SERVICES.key("web"), None).await.unwrap();
    assert!(lists(&[]).await);
}
