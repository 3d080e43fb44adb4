//! Tests the detection of login pages and proxies that return HTML with status 200.

use crate::fake::{FakeRegistry, Image, Reply, options, store, text};
use image::progress::Silent;
use image::pull::pull;
use image::remote::client::Repository;
use image::remote::transport::{Identity, Transport};
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use oci::manifest::{Manifest, media};
use std::sync::Arc;

const PAGE: &str = "\n<!DOCTYPE html><html><form action=login></form></html>";

fn repository(fake: &FakeRegistry) -> Repository {
    let transport = Transport::new(options().config, Identity::default(), options().limits);
    Repository::open(Arc::new(transport), &fake.address.to_string(), "a", true).unwrap()
}

fn is_named(error: &str, address: &str) {
    assert!(error.contains("a login page or a proxy answered instead of the registry"), "{error}");
    assert!(error.contains(address), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_page_is_never_taken_for_a_registry() {
    for kind in ["text/html; charset=utf-8", "application/json"] {
        let fake = FakeRegistry::start(move |_| Reply::new(200, PAGE).header("content-type", kind));
        let (_folder, store) = store();
        for name in ["a:1", &format!("a@{}", Digest::sha256(b"x"))] {
            let error = pull(&store, &fake.reference(name), &options(), &Silent).await.unwrap_err();
            is_named(&text(&error), &format!("http://{}/v2/a/manifests/", fake.address));
        }
        let repository = repository(&fake);
        is_named(&repository.tags().await.unwrap_err().to_string(), "/v2/a/tags/list ");
        is_named(&repository.ping().await.unwrap_err().to_string(), "/v2/ ");
        let image = Manifest::parse(Image::new(10).manifest, Some(media::OCI_MANIFEST)).unwrap();
        is_named(
            &repository.push_manifest("1", &image, Default::default()).await.unwrap_err().to_string(),
            "/v2/a/manifests/1 ",
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_does_not_mistake_a_login_page_for_an_existing_blob() {
    let fake = FakeRegistry::start(|_| Reply::new(200, PAGE).header("content-type", "text/html"));
    let blob = Descriptor::new(media::OCI_LAYER, Digest::sha256(b"x"), 1);
    let file = Arc::new(tempfile::tempfile().unwrap());
    let error = repository(&fake).push_blob(&blob, file, None, &[], &|_| {}).await.unwrap_err();
    is_named(&error.to_string(), &blob.digest.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_page_instead_of_a_token_is_reported() {
    let fake = FakeRegistry::start(|seen| {
        if seen.path.starts_with("/token") {
            return Reply::new(200, PAGE);
        }
        let realm = format!("Bearer realm=\"http://{}/token\"", seen.headers["host"]);
        Reply::new(401, "{}").header("www-authenticate", realm)
    });
    is_named(&repository(&fake).tags().await.unwrap_err().to_string(), "/token ");
}
