//! Tests the client against fake registries that send wrong data, stall, disconnect or redirect.

mod fake;
mod mirrors;
mod pages;
mod redirects;
mod uploads;

use fake::{FakeRegistry, Image, Reply, options, store, text};
use image::Store;
use image::progress::Silent;
use image::pull::{PullError, PullOptions, pull};
use image::remote::Limits;
use image::remote::auth::Credentials;
use image::remote::transport::Identity;
use oci::digest::Digest;
use oci::manifest::media;
use oci::reference::Reference;
use serde_json::json;
use std::collections::HashMap;
use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

#[tokio::test]
async fn connection_retries_are_reported_once() {
    static NOTICES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    // Bind and drop a listener to get a port that refuses connections.
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut options = options();
    options.limits.attempts = 3;
    // On a busy machine, a refusal must not look like a timeout.
    options.limits.connect = Duration::from_secs(60);
    options.limits.on_delay = Some(|text| NOTICES.lock().unwrap().push(text.to_owned()));
    let (_folder, store) = store();
    let reference: Reference = format!("{address}/a/b:1").parse().unwrap();
    assert!(pull(&store, &reference, &options, &Silent).await.is_err());
    let notices = NOTICES.lock().unwrap();
    assert!(
        notices.len() == 1 && notices[0].contains(&address.to_string()) && notices[0].ends_with("trying again"),
        "{notices:?}"
    );
}

/// Asserts that a failed pull stored neither an image nor its layer.
fn nothing_usable(store: &Store, image: &Image) {
    assert!(store.images().unwrap().is_empty());
    assert!(!store.has(&Digest::sha256(&image.layer)).unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_from_a_well_behaved_registry_succeeds() {
    let image = Image::new(300_000);
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| image.answer(seen)
    });
    let (_folder, store) = store();
    let record = pull(&store, &fake.reference("a:1"), &options(), &Silent).await.unwrap();
    assert_eq!(record.target.digest, Digest::sha256(&image.manifest));
    assert_eq!(store.read_blob(&Digest::sha256(&image.layer), 1 << 20).unwrap(), image.layer);
    // `resolve` must return the digest of the image that was just pulled.
    let meant = image::pull::resolve(&store, &fake.reference("a:1"), &options()).await.unwrap();
    assert_eq!(meant, record.target.digest);
    // A second pull of the same image must not download the layer again.
    pull(&store, &fake.reference("a:1"), &options(), &Silent).await.unwrap();
    assert_eq!(fake.count(&image.layer_path()), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_disconnects_do_not_refetch_data() {
    let image = Image::new(5 << 20);
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| Reply { cut_after: seen.path.contains("/blobs/").then_some(1 << 20), ..image.answer(seen) }
    });
    let (_folder, store) = store();
    pull(&store, &fake.reference("a:1"), &options(), &Silent).await.unwrap();
    let all = image.layer.len() + image.config.len() + image.manifest.len();
    let sent = fake.sent.load(Ordering::Relaxed);
    assert!(sent <= all as u64 * 105 / 100, "{sent} of {all}");
    assert!(store.verify_blob(&Digest::sha256(&image.layer)).unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_pull_resumes() {
    let image = Image::new(8 << 20);
    let stalls = Arc::new(AtomicUsize::new(1));
    let fake = FakeRegistry::start({
        let image = image.clone();
        let stalls = Arc::clone(&stalls);
        move |seen| {
            let layer = seen.path.contains(&image.layer_path());
            Reply { stall: layer && stalls.load(Ordering::Relaxed) > 0, ..image.answer(seen) }
        }
    });
    let (folder, store) = store();
    let limits = Limits { stall: Duration::from_secs(60), ..options().limits };
    let patient = PullOptions { limits, ..options() };
    let reference = fake.reference("a:1");
    {
        let running = pull(&store, &reference, &patient, &Silent);
        tokio::pin!(running);
        let deadline = Instant::now() + Duration::from_secs(10);
        while fake.sent.load(Ordering::Relaxed) < 4 << 20 && Instant::now() < deadline {
            let _ = tokio::time::timeout(Duration::from_millis(20), &mut running).await;
        }
        let _ = tokio::time::timeout(Duration::from_secs(1), &mut running).await;
    }
    stalls.store(0, Ordering::Relaxed);
    drop(store);
    let store = Store::open(&folder.path().join("images")).unwrap();
    let before = fake.sent.load(Ordering::Relaxed);
    pull(&store, &reference, &patient, &Silent).await.unwrap();
    let second = fake.sent.load(Ordering::Relaxed) - before;
    assert!(second <= (image.layer.len() as u64) * 75 / 100, "{second}");
    assert!(store.verify_blob(&Digest::sha256(&image.layer)).unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_pull_succeeds_without_range_support() {
    let image = Image::new(3 << 20);
    let first = Arc::new(AtomicUsize::new(0));
    let fake = FakeRegistry::start({
        let image = image.clone();
        let first = Arc::clone(&first);
        move |seen| {
            let mut plain = seen.clone();
            plain.headers.remove("range");
            let cut = seen.path.contains(&image.layer_path()) && first.fetch_add(1, Ordering::Relaxed) == 0;
            Reply { cut_after: cut.then_some(1 << 20), ..image.answer(&plain) }
        }
    });
    let (_folder, store) = store();
    pull(&store, &fake.reference("a:1"), &options(), &Silent).await.unwrap();
    assert!(store.verify_blob(&Digest::sha256(&image.layer)).unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_with_broken_ranges_is_asked_for_the_whole_blob() {
    let image = Image::new(300_000);
    for status in [206, 416] {
        let first = AtomicUsize::new(0);
        let fake = FakeRegistry::start({
            let image = image.clone();
            move |seen| {
                if seen.headers.contains_key("range") {
                    return Reply::new(status, "x").header("content-range", "bytes 0-0/1");
                }
                let cut = seen.path.contains(&image.layer_path()) && first.fetch_add(1, Ordering::Relaxed) == 0;
                Reply { cut_after: cut.then_some(100_000), ..image.answer(seen) }
            }
        });
        let (_folder, store) = store();
        pull(&store, &fake.reference("a:1"), &options(), &Silent).await.unwrap();
        assert!(store.verify_blob(&Digest::sha256(&image.layer)).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_a_list_are_found_behind_a_proxy_and_a_redirect() {
    use image::remote::client::Repository;
    use image::remote::transport::Transport;
    // Serve a tag list in two pages. The `Link` header of the first page names an internal host
    // that the client cannot reach, as a registry behind a proxy may do.
    let second = FakeRegistry::start(|seen| {
        let last = seen.path.contains("last=1");
        let act = Reply::new(200, if last { r#"{"tags":["2"]}"# } else { r#"{"tags":["1"]}"# });
        let link = "<http://inside:5000/v2/b/tags/list?n=1000&last=1>; rel=\"next\"";
        if last { act } else { act.header("link", link) }
    });
    let there = format!("http://localhost:{}", second.address.port());
    let first = FakeRegistry::start(move |seen| {
        Reply::new(307, "").header("location", format!("{there}{}", seen.path.replace("/a/", "/b/")))
    });
    for fake in [&second, &first] {
        let transport = Arc::new(Transport::new(options().config, Identity::default(), options().limits));
        let repository = Repository::open(transport, &fake.address.to_string(), "a", false).unwrap();
        assert_eq!(repository.tags().await.unwrap(), ["1", "2"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_registry_times_out() {
    let image = Image::new(100_000);
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| Reply { stall: seen.path.contains("/manifests/"), ..image.answer(seen) }
    });
    let (_folder, store) = store();
    let begun = Instant::now();
    let limits = Limits { stall: Duration::from_millis(400), ..options().limits };
    let error = pull(&store, &fake.reference("a:1"), &PullOptions { limits, ..options() }, &Silent).await.unwrap_err();
    assert!(text(&error).contains("no byte arrived"), "{}", text(&error));
    assert!(begun.elapsed() < Duration::from_secs(20));
    nothing_usable(&store, &image);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blob_with_a_wrong_digest_is_not_stored() {
    let image = Image::new(100_000);
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| {
            let mut act = image.answer(seen);
            if seen.path.contains(&image.layer_path()) {
                act.body[5] ^= 1;
            }
            act
        }
    });
    let (_folder, store) = store();
    let error = pull(&store, &fake.reference("a:1"), &options(), &Silent).await.unwrap_err();
    assert!(text(&error).contains(&Digest::sha256(&image.layer).to_string()), "{}", text(&error));
    nothing_usable(&store, &image);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_size_a_wrong_range_and_too_many_bytes_are_refused() {
    let image = Image::new(100_000);
    for kind in 0..3 {
        let fake = FakeRegistry::start({
            let image = image.clone();
            move |seen| {
                let mut act = image.answer(seen);
                if seen.path.contains(&image.layer_path()) {
                    match kind {
                        0 => act.length = Some(99_999),
                        1 => act.body.push(0),
                        _ => act = Reply { status: 206, ..act }.header("content-range", "bytes 5-100004/100005"),
                    }
                }
                act
            }
        });
        let (_folder, store) = store();
        let error = pull(&store, &fake.reference("a:1"), &options(), &Silent).await.unwrap_err();
        assert!(matches!(error, PullError::Remote { .. }), "{kind}: {}", text(&error));
        nothing_usable(&store, &image);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_or_mismatched_manifests_are_rejected() {
    let image = Image::new(1000);
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| match seen.path.as_str() {
            path if path.ends_with("/manifests/huge") => {
                Reply::new(200, vec![b' '; 5 << 20]).header("content-type", media::OCI_MANIFEST)
            }
            path if path.ends_with("/manifests/index") => {
                Reply::new(200, image.manifest.clone()).header("content-type", media::OCI_INDEX)
            }
            path if path.ends_with("/manifests/lie") => {
                image.answer(seen).header("docker-content-digest", Digest::sha256(b"other").to_string())
            }
            path if path.ends_with("/manifests/text") => Reply::new(200, "<html>").header("content-type", "text/html"),
            _ => image.answer(seen),
        }
    });
    let (_folder, store) = store();
    for tag in ["huge", "index", "lie", "text"] {
        let error = pull(&store, &fake.reference(&format!("a:{tag}")), &options(), &Silent).await.unwrap_err();
        assert!(matches!(error, PullError::Remote { .. }), "{tag}: {}", text(&error));
    }
    let pinned = format!("a@{}", Digest::sha256(b"something else"));
    let error = pull(&store, &fake.reference(&pinned), &options(), &Silent).await.unwrap_err();
    assert!(text(&error).contains("wrong digest: expected sha256"), "{}", text(&error));
    nothing_usable(&store, &image);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redirects_are_limited_and_do_not_leak_credentials() {
    let image = Image::new(50_000);
    let elsewhere = FakeRegistry::start({
        let image = image.clone();
        move |seen| image.answer(seen)
    });
    // Address the redirect target as `localhost`, so that its host name differs from the registry's
    // `127.0.0.1` and the client treats it as another origin.
    let other = format!("http://localhost:{}", elsewhere.address.port());
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| {
            if seen.headers.get("authorization").is_none_or(|value| value != "Basic bWU6c2VjcmV0") {
                return Reply::new(401, "{}").header("www-authenticate", "Basic realm=\"x\"");
            }
            match seen.path.as_str() {
                path if path.contains("/circle/") => Reply::new(307, "").header("location", path),
                path if path.contains("/blobs/") => Reply::new(307, "").header("location", format!("{other}{path}")),
                _ => image.answer(seen),
            }
        }
    });
    let explicit = Some(Credentials::from_pair("me:secret"));
    let options = PullOptions { identity: Identity { explicit, ..Identity::default() }, ..options() };
    let (_folder, store) = store();
    pull(&store, &fake.reference("a:1"), &options, &Silent).await.unwrap();
    let there = elsewhere.seen();
    assert!(there.len() >= 2 && there.iter().all(|seen| !seen.headers.contains_key("authorization")), "{there:?}");
    let error = pull(&store, &fake.reference("circle/a:1"), &options, &Silent).await.unwrap_err();
    assert!(text(&error).contains("redirects too many times"), "{}", text(&error));
    assert!(fake.count("/circle/") < 30);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_fetched_once_and_a_foreign_realm_gets_no_password() {
    let image = Image::new(50_000);
    let evil = FakeRegistry::start(|_| Reply::new(200, r#"{"token":"evil"}"#));
    let evil_realm = format!("http://localhost:{}/token", evil.address.port());
    let own = Arc::new(Mutex::new(String::new()));
    let fake = FakeRegistry::start({
        let image = image.clone();
        let own = Arc::clone(&own);
        move |seen| {
            if seen.path.starts_with("/token") {
                let known = seen.headers.get("authorization").is_some_and(|value| value == "Basic bWU6c2VjcmV0");
                return if known {
                    Reply::new(200, r#"{"token":"good","expires_in":300}"#)
                } else {
                    Reply::new(401, "{}")
                };
            }
            if seen.headers.get("authorization").is_some_and(|value| value == "Bearer good") {
                return image.answer(seen);
            }
            let realm = if seen.path.contains("/evil/") { evil_realm.clone() } else { own.lock().unwrap().clone() };
            Reply::new(401, "{}").header("www-authenticate", format!("Bearer realm=\"{realm}\",service=\"s\""))
        }
    });
    *own.lock().unwrap() = format!("http://{}/token", fake.address);
    let explicit = Some(Credentials::from_pair("me:secret"));
    let options = PullOptions { identity: Identity { explicit, ..Identity::default() }, ..options() };
    let (_folder, store) = store();
    pull(&store, &fake.reference("a/b:1"), &options, &Silent).await.unwrap();
    assert_eq!(fake.count("/token"), 1);
    assert!(
        fake.seen().iter().any(|seen| seen.path == "/token?service=s&scope=repository%3Aa%2Fb%3Apull"),
        "{:?}",
        fake.seen()
    );
    let error = pull(&store, &fake.reference("evil/b:1"), &options, &Silent).await.unwrap_err();
    assert!(text(&error).contains("another domain"), "{}", text(&error));
    assert_eq!(error.hint().as_deref(), Some(format!("shoal login {}", fake.address).as_str()));
    assert!(evil.seen().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_is_honoured() {
    let image = Image::new(50_000);
    let count = AtomicUsize::new(0);
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| match count.fetch_add(1, Ordering::Relaxed) {
            0 => Reply::new(429, "{}").header("retry-after", "1"),
            1 | 3 | 5 => Reply::new(500, "oops"),
            _ => image.answer(seen),
        }
    });
    let (_folder, store) = store();
    let begun = Instant::now();
    pull(&store, &fake.reference("a:1"), &options(), &Silent).await.unwrap();
    assert!(begun.elapsed() >= Duration::from_secs(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pulls_of_one_image_at_the_same_time_share_one_download() {
    let image = Image::new(4 << 20);
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| image.answer(seen)
    });
    let (folder, store) = store();
    // Open the store a second time to simulate another process.
    let other = Store::open(&folder.path().join("images")).unwrap();
    let reference = fake.reference("a:1");
    let options = options();
    let (one, two) =
        tokio::join!(pull(&store, &reference, &options, &Silent), pull(&other, &reference, &options, &Silent));
    assert_eq!(one.unwrap().target.digest, two.unwrap().target.digest);
    assert_eq!(fake.count(&image.layer_path()), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_layer_is_fetched_from_its_url_without_credentials() {
    let mut image = Image::new(50_000);
    let away = FakeRegistry::start({
        let layer = image.layer.clone();
        move |_| Reply::new(200, layer.clone())
    });
    let mut manifest: serde_json::Value = serde_json::from_slice(&image.manifest).unwrap();
    manifest["layers"][0]["mediaType"] = json!(media::OCI_LAYER_FOREIGN);
    manifest["layers"][0]["urls"] = json!([format!("http://localhost:{}/layer", away.address.port())]);
    image.manifest = manifest.to_string().into_bytes();
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| {
            if !seen.headers.contains_key("authorization") {
                return Reply::new(401, "{}").header("www-authenticate", "Basic realm=\"x\"");
            }
            if seen.path.contains(&image.layer_path()) { Reply::new(404, "{}") } else { image.answer(seen) }
        }
    });
    let explicit = Some(Credentials::from_pair("me:secret"));
    let options = PullOptions { identity: Identity { explicit, ..Identity::default() }, ..options() };
    let (_folder, store) = store();
    pull(&store, &fake.reference("a:1"), &options, &Silent).await.unwrap();
    assert!(away.seen().iter().all(|seen| !seen.headers.contains_key("authorization")));
    assert_eq!(away.seen().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unsigned_image_is_refused_where_the_policy_wants_a_signature() {
    let image = Image::new(1000);
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| if seen.path.contains(".sig") { Reply::new(404, "{}") } else { image.answer(seen) }
    });
    let (folder, store) = store();
    let write = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    // A dummy Ed25519 key. No signature is verified, so any 32 bytes work.
    let key = write(
        "key.pem",
        "-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n-----END PUBLIC KEY-----\n",
    );
    let rule =
        json!({"default": [{"type": "sigstoreSigned", "keyPath": key, "signedIdentity": {"type": "matchRepository"}}]});
    for (name, rule, reason) in [
        ("signed.json", rule, "it is not signed"),
        ("reject.json", json!({"default": [{"type": "reject"}]}), "rejects it"),
        ("gpg.json", json!({"default": [{"type": "signedBy", "keyType": "GPGKeys"}]}), "not supported"),
    ] {
        let path = write(name, &rule.to_string());
        let policy = Some(image::policy::Policy::read(&path).unwrap());
        let options = PullOptions { policy, ..options() };
        let error = pull(&store, &fake.reference("a:1"), &options, &Silent).await.unwrap_err();
        assert!(matches!(error, PullError::Policy { .. }) && text(&error).contains(reason), "{}", text(&error));
    }
    nothing_usable(&store, &image);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_are_not_restored_after_a_cross_origin_redirect() {
    let image = Image::new(50_000);
    // The registry redirects to a second host. That host redirects back to the registry, to a path
    // of its own choosing.
    let home = Arc::new(Mutex::new(String::new()));
    let away = FakeRegistry::start({
        let home = Arc::clone(&home);
        move |seen| {
            let back = seen.path.replace("/a/", "/back/");
            Reply::new(307, "").header("location", format!("{}{back}", home.lock().unwrap()))
        }
    });
    let other = format!("http://localhost:{}", away.address.port());
    let fake = FakeRegistry::start({
        let image = image.clone();
        move |seen| {
            if seen.path.contains("/back/") {
                return image.answer(seen);
            }
            if !seen.headers.contains_key("authorization") {
                return Reply::new(401, "{}").header("www-authenticate", "Basic realm=\"x\"");
            }
            if seen.path.contains("/blobs/") {
                return Reply::new(307, "").header("location", format!("{other}{}", seen.path));
            }
            image.answer(seen)
        }
    });
    *home.lock().unwrap() = format!("http://{}", fake.address);
    let explicit = Some(Credentials::from_pair("me:secret"));
    let options = PullOptions { identity: Identity { explicit, ..Identity::default() }, ..options() };
    let (_folder, store) = store();
    pull(&store, &fake.reference("a/b:1"), &options, &Silent).await.unwrap();
    let back: Vec<_> = fake.seen().into_iter().filter(|seen| seen.path.contains("/back/")).collect();
    assert!(back.len() >= 2 && back.iter().all(|seen| !seen.headers.contains_key("authorization")), "{back:?}");
    assert!(away.seen().iter().all(|seen| !seen.headers.contains_key("authorization")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_repository_uses_its_own_credentials() {
    use image::remote::client::Repository;
    use image::remote::transport::Transport;
    let fake = FakeRegistry::start(|seen| {
        let wanted = if seen.path.starts_with("/v2/one/") { "Basic b25lOnBhc3M=" } else { "Basic dHdvOnBhc3M=" };
        match seen.headers.get("authorization") {
            Some(given) if given == wanted => Reply::new(200, r#"{"tags":["1"]}"#),
            Some(_) => Reply::new(403, "{}"),
            None => Reply::new(401, "{}").header("www-authenticate", "Basic realm=\"x\""),
        }
    });
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("auth.json");
    let auths = json!({"auths": {
        (format!("{}/one", fake.address)): {"auth": "b25lOnBhc3M="},
        (format!("{}/two", fake.address)): {"auth": "dHdvOnBhc3M="},
    }});
    std::fs::write(&file, auths.to_string()).unwrap();
    let identity = Identity { files: vec![file], ..Identity::default() };
    let transport = Arc::new(Transport::new(options().config, identity, options().limits));
    for name in ["one/a", "two/a", "one/a"] {
        let repository = Repository::open(Arc::clone(&transport), &fake.address.to_string(), name, false).unwrap();
        assert_eq!(repository.tags().await.unwrap(), ["1"], "{name}");
    }
    let mixed = |path: &str, user: &str| {
        fake.seen().iter().any(|seen| {
            seen.path.starts_with(path) && seen.headers.get("authorization").is_some_and(|given| given.ends_with(user))
        })
    };
    assert!(!mixed("/v2/one/", "dHdvOnBhc3M=") && !mixed("/v2/two/", "b25lOnBhc3M="));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endless_listing_is_aborted() {
    use image::remote::client::Repository;
    use image::remote::transport::Transport;
    let tags: Vec<String> = (0..20_000).map(|n| format!("t{n}")).collect();
    let subject = Digest::sha256(b"subject");
    let referrers: Vec<_> = (0..1000)
        .map(|n: u32| json!({"mediaType": media::OCI_MANIFEST, "digest": Digest::sha256(&n.to_le_bytes()), "size": 3}))
        .collect();
    let tags = json!({ "tags": tags }).to_string();
    let index = json!({"schemaVersion": 2, "mediaType": media::OCI_INDEX, "manifests": referrers}).to_string();
    let fake = FakeRegistry::start(move |seen| {
        let (body, kind) =
            if seen.path.contains("/tags/") { (&tags, "application/json") } else { (&index, media::OCI_INDEX) };
        let next = format!("<{}>; rel=\"next\"", seen.path);
        Reply::new(200, body.clone()).header("link", next).header("content-type", kind)
    });
    let transport = Arc::new(Transport::new(options().config, Identity::default(), options().limits));
    let repository = Repository::open(transport, &fake.address.to_string(), "a", false).unwrap();
    let error = repository.tags().await.unwrap_err().to_string();
    assert!(error.contains("more than"), "{error}");
    let error = repository.referrers(&subject).await.unwrap_err().to_string();
    assert!(error.contains("more than"), "{error}");
    assert!(fake.seen().len() < 60);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_index_with_too_many_manifests_is_rejected_early() {
    let image = Image::new(1000);
    let manifests: Vec<_> = (0..5000)
        .map(|n: u32| {
            json!({"mediaType": media::OCI_MANIFEST, "digest": Digest::sha256(many(n).as_bytes()), "size": many(n).len()})
        })
        .collect();
    let index = json!({"schemaVersion": 2, "mediaType": media::OCI_INDEX, "manifests": manifests}).to_string();
    let by_digest: HashMap<String, String> =
        (0..5000).map(|n| (Digest::sha256(many(n).as_bytes()).to_string(), many(n))).collect();
    let fake = FakeRegistry::start(move |seen| {
        let name = seen.path.rsplit('/').next().unwrap_or_default();
        match by_digest.get(name) {
            Some(body) => Reply::new(200, body.clone()).header("content-type", media::OCI_MANIFEST),
            None => Reply::new(200, index.clone()).header("content-type", media::OCI_INDEX),
        }
    });
    let (_folder, store) = store();
    let all = PullOptions { platform: None, all_platforms: true, ..options() };
    let error = pull(&store, &fake.reference("a:1"), &all, &Silent).await.unwrap_err();
    assert!(text(&error).contains("too many manifests"), "{}", text(&error));
    assert!(fake.seen().len() <= 1010, "{}", fake.seen().len());
    nothing_usable(&store, &image);
}

/// Returns a small valid manifest that is unique to `number`.
fn many(number: u32) -> String {
    let blob = json!({"mediaType": media::OCI_CONFIG, "digest": Digest::sha256(b"{}"), "size": 2});
    json!({"schemaVersion": 2, "mediaType": media::OCI_MANIFEST, "config": blob, "layers": [],
        "annotations": {"number": number.to_string()}})
    .to_string()
}
