//! Tests redirects to a second registry that issues anonymous tokens.

use crate::fake::{FakeRegistry, Image, Reply, options, store, text};
use image::progress::Silent;
use image::pull::{PullOptions, pull};
use image::remote::auth::Credentials;
use image::remote::transport::Identity;
use std::sync::{Arc, Mutex};

/// Starts the registry that requests are redirected to. It issues anonymous tokens. If `generous`
/// is `false`, it then rejects those tokens, like a registry that forbids anonymous pulls.
fn second(image: &Image, generous: bool) -> FakeRegistry {
    let image = image.clone();
    let own = Arc::new(Mutex::new(String::new()));
    let registry = FakeRegistry::start({
        let own = Arc::clone(&own);
        move |seen| match seen.headers.get("authorization").map(String::as_str) {
            None if seen.path.starts_with("/token") => {
                assert!(seen.path.contains("scope=repository%3Ab%2Fa%3Apull"), "{}", seen.path);
                Reply::new(200, r#"{"token":"anybody"}"#)
            }
            Some("Bearer anybody") if generous => image.answer(seen),
            None | Some("Bearer anybody") => {
                let realm = format!("Bearer realm=\"{}/token\",service=\"s\"", own.lock().unwrap());
                Reply::new(401, "{}").header("www-authenticate", realm)
            }
            Some(other) => panic!("the second registry got {other}"),
        }
    });
    *own.lock().unwrap() = format!("http://localhost:{}", registry.address.port());
    registry
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redirect_to_another_registry_uses_an_anonymous_token() {
    let image = Image::new(50_000);
    for (status, generous, closed) in [(307, true, false), (302, true, true), (301, false, true)] {
        let second = second(&image, generous);
        let there = format!("http://localhost:{}", second.address.port());
        let first = FakeRegistry::start(move |seen| {
            if closed && seen.headers.get("authorization").is_none_or(|value| value != "Basic bWU6c2VjcmV0") {
                return Reply::new(401, "{}").header("www-authenticate", "Basic realm=\"x\"");
            }
            Reply::new(status, "").header("location", format!("{there}{}", seen.path.replace("/v2/a/", "/v2/b/a/")))
        });
        let explicit = closed.then(|| Credentials::from_pair("me:secret"));
        let options = PullOptions { identity: Identity { explicit, ..Identity::default() }, ..options() };
        let (_folder, store) = store();
        let outcome = pull(&store, &first.reference("a:1"), &options, &Silent).await;
        if generous {
            outcome.unwrap();
            assert_eq!(second.count("/token"), 1, "one token for all requests");
        } else {
            let error = text(&outcome.unwrap_err());
            assert!(error.contains("which does not allow anonymous pulls"), "{error}");
        }
    }
}
