//! Tests of rights, quotas, immutable tags and retention. They call the handler without a socket.

use access::registry::{Retention, Settings};
use access::{ProjectRole, Rights};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use image::Store;
use image::repositories::Storage;
use oci::Digest;
use oci::manifest::media;
use registry::error::{Code, Refusal};
use registry::route::Name;
use registry::{
    Account, Accounts, Change, Cluster, Credentials, Deletion, Event, InUse, Project, ProjectLock, Registry,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The accounts and the host. The token `PROJECT-ANY` belongs to a developer of `PROJECT`.
/// A suffix after a dot makes another token of the same user.
#[derive(Debug, Default)]
struct World {
    projects: Mutex<Vec<Project>>,
    in_use: Mutex<Option<InUse>>,
    events: Mutex<Vec<String>>,
    /// If it is set, the list of the images in use waits here twice.
    pause: std::sync::OnceLock<tokio::sync::Barrier>,
    /// Makes the host a member of a mesh that fails to replicate.
    is_cut_off: AtomicBool,
    /// The names of the locks that were taken.
    locks: Mutex<BTreeSet<String>>,
}

impl Accounts for World {
    fn is_empty(&self) -> bool {
        self.projects().is_empty()
    }

    fn issues_tokens(&self) -> bool {
        true
    }

    fn authenticate<'a>(&'a self, credentials: Credentials<'a>, _: IpAddr) -> BoxFuture<'a, Result<Account, Refusal>> {
        let (Credentials::Bearer(name) | Credentials::Basic { password: name, .. }) = credentials;
        let account = self.project_of(name).map(|project| Account {
            name: name.split('.').next().unwrap().to_owned(),
            rights: Rights { mesh: None, projects: [(project.name, ProjectRole::Developer)].into() },
        });
        let operator = Account { name: name.to_owned(), rights: Rights::of(access::Role::Operator) };
        let account = if name == "the-operator" { Some(operator) } else { account };
        Box::pin(async { account.ok_or_else(|| Refusal::new(Code::Unauthorized, "wrong")) })
    }

    fn issue_token<'a>(
        &'a self,
        own: Credentials<'a>,
        at: IpAddr,
        _: Duration,
    ) -> BoxFuture<'a, Result<String, Refusal>> {
        Box::pin(async move { Ok(self.authenticate(own, at).await?.name) })
    }

    fn project_of(&self, repository: &str) -> Option<Project> {
        self.projects().into_iter().find(|project| access::rights::owns(&project.name, repository))
    }

    fn projects(&self) -> Vec<Project> {
        self.projects.lock().unwrap().clone()
    }
}

impl Cluster for World {
    fn writes_tags(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }

    fn lock_project<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<ProjectLock>> {
        self.locks.lock().unwrap().insert(name.to_owned());
        Box::pin(async { Ok(ProjectLock::default()) })
    }

    fn commit<'a>(&'a self, _: &'a Change) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async {
            if self.is_cut_off.load(Ordering::Relaxed) { Err(io::Error::other("cut off")) } else { Ok(()) }
        })
    }

    fn in_use(&self) -> BoxFuture<'_, io::Result<InUse>> {
        Box::pin(async {
            if let Some(pause) = self.pause.get() {
                pause.wait().await;
                pause.wait().await;
            }
            self.in_use.lock().unwrap().clone().ok_or_else(|| io::Error::other("a node is away"))
        })
    }

    fn audit(&self, event: &Event) {
        self.events.lock().unwrap().push(format!("{} {} {}", event.user, event.kind.name(), event.image()));
    }
}

struct Fixture {
    folder: tempfile::TempDir,
    store: Store,
    world: Arc<World>,
    registry: Arc<Registry>,
}

impl Fixture {
    /// Creates the private projects `test` and `prod`, and the public one `open`.
    fn new(quota_bytes: Option<u64>, settings: Settings) -> Arc<Self> {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let storage = Storage::open(&folder.path().join("registry"), Arc::new(store.clone())).unwrap();
        let project = |name: &str| Project {
            name: name.into(),
            created_ms: 0,
            is_public: name == "open",
            quota_bytes,
            settings: settings.clone(),
        };
        let world =
            Arc::new(World { projects: Mutex::new(["test", "prod", "open"].map(project).into()), ..World::default() });
        let registry = Registry::new(storage, None, false).with_accounts(world.clone()).with_cluster(world.clone());
        Arc::new(Self { folder, store, world, registry: Arc::new(registry.open_without_accounts()) })
    }

    /// Sends `METHOD PATH` with a token, and returns the status and the challenge or else the body.
    async fn ask(&self, token: &str, line: &str, body: impl Into<Bytes>) -> (u16, String) {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(path).header("host", "inner:80");
        request = request.header("x-forwarded-host", "r.example").header("x-forwarded-proto", "https");
        if !token.is_empty() {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let (parts, body) = self.registry.answer(request.body(Full::new(body.into())).unwrap()).await.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let text = parts.headers.get("www-authenticate").map_or(&body[..], |value| value.as_bytes());
        (parts.status.as_u16(), String::from_utf8_lossy(text).into_owned())
    }

    async fn status(&self, token: &str, line: &str) -> u16 {
        self.ask(token, line, "").await.0
    }

    /// Pushes an image whose first blob is its configuration. Returns its digest, or the refusal.
    async fn push(&self, token: &str, image: &str, blobs: &[&str]) -> Result<Digest, u16> {
        let (repository, tag) = image.split_once(':').unwrap();
        for blob in blobs {
            let line = format!("POST /v2/{repository}/blobs/uploads/?digest={}", digest(blob));
            match self.ask(token, &line, blob.to_string()).await {
                (201, _) => {}
                (status, _) => return Err(status),
            }
        }
        self.put(token, repository, tag, manifest(blobs)).await
    }

    async fn put(&self, token: &str, repository: &str, tag: &str, manifest: Value) -> Result<Digest, u16> {
        let raw = manifest.to_string();
        match self.ask(token, &format!("PUT /v2/{repository}/manifests/{tag}"), raw.clone()).await {
            (201, _) => Ok(digest(&raw)),
            (status, _) => Err(status),
        }
    }
}

fn digest(text: &str) -> Digest {
    Digest::sha256(text.as_bytes())
}

fn descriptor(kind: &str, text: &str) -> Value {
    json!({"mediaType": kind, "digest": digest(text), "size": text.len()})
}

fn manifest(blobs: &[&str]) -> Value {
    let layers: Vec<Value> = blobs[1..].iter().map(|blob| descriptor(media::OCI_LAYER, blob)).collect();
    let config = descriptor(media::OCI_CONFIG, blobs[0]);
    json!({"schemaVersion": 2, "mediaType": media::OCI_MANIFEST, "config": config, "layers": layers})
}

fn index(blobs: &[&str]) -> Value {
    let child = descriptor(media::OCI_MANIFEST, &manifest(blobs).to_string());
    json!({"schemaVersion": 2, "mediaType": media::OCI_INDEX, "manifests": [child]})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_push_to_a_mesh_neither_adds_nor_moves_a_tag() {
    let fixture = Fixture::new(None, Settings::default());
    let old = fixture.push("test-1", "test/a:1", &["config", "layer"]).await.unwrap();
    fixture.world.is_cut_off.store(true, Ordering::Relaxed);
    assert_eq!(fixture.put("test-1", "test/a", "1?tag=2", manifest(&["config"])).await, Err(503));
    assert_eq!(digest(&fixture.ask("test-1", "GET /v2/test/a/manifests/1", "").await.1), old);
    assert_eq!(fixture.status("test-1", "GET /v2/test/a/manifests/2").await, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_takes_one_of_the_few_locks_of_its_project() {
    let fixture = Fixture::new(None, Settings::default());
    let taken = || std::mem::take(&mut *fixture.world.locks.lock().unwrap());
    fixture.push("test-1", "test/a:1", &["config"]).await.unwrap();
    let of_push = taken();
    assert_eq!(of_push.len(), 1);
    assert_eq!(fixture.status("test-1", "DELETE /v2/test/a/manifests/1").await, 202);
    assert_eq!(taken(), of_push);

    let locks_of = async |project: &str| {
        for number in 0..20 {
            let line = format!("DELETE /v2/{project}/r{number}/manifests/1");
            assert_eq!(fixture.status("the-operator", &line).await, 404);
        }
        taken()
    };
    let of_test = locks_of("test").await;
    assert!((2..=8).contains(&of_test.len()), "{of_test:?}");
    assert!(locks_of("prod").await.is_disjoint(&of_test));
    fixture.world.projects.lock().unwrap()[0].quota_bytes = Some(1 << 30);
    let mut with_quota = locks_of("test").await;
    assert!(with_quota.remove("test"), "a quota depends on all repositories");
    assert_eq!(with_quota, of_test, "a change that began before the quota must still be waited for");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blob_is_deleted_only_after_its_image() {
    let fixture = Fixture::new(None, Settings::default());
    let image = fixture.push("test-1", "test/a:1", &["config", "layer"]).await.unwrap();
    let line = format!("DELETE /v2/test/a/blobs/{}", digest("layer"));
    assert_eq!(fixture.status("test-1", &line).await, 409);
    assert_eq!(fixture.status("test-1", &format!("DELETE /v2/test/a/manifests/{image}")).await, 202);
    assert_eq!(fixture.status("test-1", &line).await, 202);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_project_reads_no_blob_of_an_earlier_one() {
    let fixture = Fixture::new(None, Settings::default());
    fixture.push("test-1", "test/image:1", &["config", "marker"]).await.unwrap();
    fixture.push("test-1", "test/a:1", &["config", "layer"]).await.unwrap();
    let push = format!("POST /v2/test/a/blobs/uploads/?digest={}", digest("marker"));
    assert_eq!(fixture.ask("test-1", &push, "marker").await.0, 201);
    fixture.world.projects.lock().unwrap()[0].created_ms = u64::from(u32::MAX) * 1000;
    let storage = Storage::open(&fixture.folder.path().join("registry"), Arc::new(fixture.store.clone())).unwrap();
    let registry = Arc::new(Registry::new(storage, None, false).with_accounts(fixture.world.clone()));
    let get = |name: &str| format!("GET /v2/test/{name}/blobs/{}", digest("marker"));
    let gone = async {
        while fixture.status("test-1", &get("a")).await != 404 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = registry.maintain() => {}
        outcome = tokio::time::timeout(Duration::from_secs(30), gone) => outcome.unwrap(),
    }
    assert_eq!(fixture.status("test-1", &get("image")).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_ends_with_a_project_that_is_created_again_at_once() {
    let fixture = Fixture::new(None, Settings::default());
    for project in ["test", "prod"] {
        assert_eq!(fixture.status(project, &format!("POST /v2/{project}/a/blobs/uploads/")).await, 202);
    }
    let uploads = || std::fs::read_dir(fixture.folder.path().join("registry/uploads")).unwrap().count();
    let mut upkeep = Box::pin(fixture.registry.maintain());
    // The first poll reads the projects.
    assert!(upkeep.as_mut().now_or_never().is_none());
    assert_eq!(uploads(), 2);
    fixture.world.projects.lock().unwrap()[0].created_ms = 1;
    let gone = async {
        while uploads() == 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = upkeep => {}
        outcome = tokio::time::timeout(Duration::from_secs(30), gone) => outcome.unwrap(),
    }
    assert_eq!(uploads(), 1, "the other project keeps its upload");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manifest_is_refused_if_its_account_ends_before_the_body_arrives() {
    let fixture = Fixture::new(None, Settings::default());
    fixture.push("test-1", "test/a:1", &["config", "layer"]).await.unwrap();
    for (removed, status) in [("prod", 201), ("test", 401)] {
        let body = Full::new(Bytes::from(manifest(&["config", "layer"]).to_string())).map_frame(|frame| {
            fixture.world.projects.lock().unwrap().retain(|project| project.name != removed);
            frame
        });
        let request = Request::put("/v2/test/a/manifests/2").header("authorization", "Bearer test-1");
        assert_eq!(fixture.registry.answer(request.body(body).unwrap()).await.status().as_u16(), status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_challenge_names_the_outer_address_and_both_forms_give_a_token() {
    let fixture = Fixture::new(None, Settings::default());
    let challenge = r#"Bearer realm="https://r.example/v2/token",service="shoal""#;
    assert_eq!(fixture.ask("", "GET /v2/", "").await, (401, challenge.to_owned()));
    let scoped = format!("{challenge},scope=\"repository:open/a:pull,push\"");
    assert_eq!(fixture.ask("anonymous", "POST /v2/open/a/blobs/uploads/", "").await, (401, scoped));
    let form = "grant_type=password&username=u&password=test-1";
    assert!(fixture.ask("", "POST /v2/token", form).await.1.contains(r#""access_token":"test-1""#));
    assert!(fixture.ask("", "GET /v2/token", "").await.1.contains(r#""token":"anonymous""#));
    assert_eq!(fixture.ask("", "POST /v2/token", "grant_type=password&username=u&password=x").await.0, 401);
    assert_eq!(fixture.status("", "POST /v2/token").await, 400);
    fixture.world.projects.lock().unwrap().clear();
    assert_eq!(fixture.status("", "GET /v2/").await, 401, "a registry that had accounts stays closed");
    let unasked = Fixture::new(None, Settings::default());
    unasked.world.projects.lock().unwrap().clear();
    assert_eq!(unasked.status("", "GET /v2/").await, 401, "it had them only before its first request");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_project_reveals_nothing_not_even_by_digest() {
    let fixture = Fixture::new(None, Settings::default());
    let image = fixture.push("prod-1", "prod/a:1", &["{}", "secret"]).await.unwrap();
    fixture.push("open-1", "open/a:1", &["{}", "shared"]).await.unwrap();
    fixture.push("test-1", "test/a:1", &["{}", "own"]).await.unwrap();
    let secret = digest("secret");
    let paths = format!("blobs/{secret} manifests/1 manifests/{image} tags/list referrers/{image} blobs/uploads/1");
    for (path, method) in paths.split(' ').flat_map(|path| ["GET", "HEAD"].map(|method| (path, method))) {
        for repository in ["prod/a", "prod/none", "nobody"] {
            let line = format!("{method} /v2/{repository}/{path}");
            assert_eq!((fixture.status("test-1", &line).await, fixture.status("", &line).await), (403, 401), "{line}");
        }
    }
    for line in ["DELETE /v2/open/a/manifests/1", "PUT /v2/open/a/manifests/2", "POST /v2/open/a/blobs/uploads/"] {
        assert_eq!(fixture.status("test-1", line).await, 403, "{line}");
    }
    for path in [format!("blobs/{secret}"), format!("manifests/{image}")] {
        assert_eq!(fixture.status("test-1", &format!("GET /v2/test/a/{path}")).await, 404);
    }
    for (blob, from, status) in [("secret", "&from=prod/a", 202), ("secret", "", 202), ("shared", "&from=open/a", 201)]
    {
        let line = format!("POST /v2/test/a/blobs/uploads/?mount={}{from}", digest(blob));
        assert_eq!(fixture.status("test-1", &line).await, status, "{line}");
    }
    let mut external = manifest(&["{}", "secret"]);
    external["layers"][0]["urls"] = json!(["https://example.com/layer"]);
    for foreign in [manifest(&["{}", "secret"]), index(&["{}", "secret"]), external] {
        assert_eq!(fixture.put("test-1", "test/a", "2", foreign).await, Err(404));
    }
    assert_eq!(fixture.ask("test-1", "GET /v2/_catalog", "").await.1, r#"{"repositories":["open/a","test/a"]}"#);
    let found = fixture.ask("anonymous", "GET /v1/search?q=a", "").await.1;
    assert!(found.contains("open/a") && found.contains(r#""num_results":1"#), "{found}");
    assert_eq!(fixture.status("", "GET /v2/open/a/manifests/1").await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_over_the_quota_leaves_nothing_but_the_layers_of_others() {
    let fixture = Fixture::new(Some(10_000), Settings::default());
    let [kept, early, shared, large] = ["k", "e", "s", "l"].map(|letter| letter.repeat(3000));
    fixture.push("test-1", "test/a:1", &["{}", &kept]).await.unwrap();
    let used = fixture.registry.usage("test").await.unwrap();
    assert_eq!(used, 3002 + manifest(&["{}", &kept]).to_string().len() as u64);
    let take_back = || fixture.registry.take_back_idle_pushes(Instant::now() + Duration::from_secs(10));
    // The first refusal comes at the end of a blob, the second within one, the third at a manifest.
    for last in [large.repeat(2), large.repeat(9), "m".repeat(3400)] {
        assert_eq!(fixture.push("test-2", "test/b:1", &["{}", &kept, &early, &last]).await, Err(403));
        // docker checks each layer after its upload, and would report a loss instead of the quota.
        assert_eq!(fixture.status("test-2", &format!("HEAD /v2/test/b/blobs/{}", digest(&early))).await, 200);
        take_back().await;
        assert_eq!(fixture.ask("test-2", "GET /v2/_catalog", "").await.1, r#"{"repositories":["test/a"]}"#);
        fixture.registry.collect(false).await.unwrap();
        assert!(!fixture.store.has(&digest(&early)).unwrap() && fixture.store.has(&digest(&kept)).unwrap());
        assert_eq!(std::fs::read_dir(fixture.folder.path().join("registry/uploads")).unwrap().count(), 0);
    }
    let upload = format!("POST /v2/test/a/blobs/uploads/?digest={}", digest(&shared));
    assert_eq!(fixture.ask("test-3", &upload, shared.clone()).await.0, 201);
    assert_eq!(fixture.status("test-4", &format!("HEAD /v2/test/a/blobs/{}", digest(&shared))).await, 200);
    assert_eq!(fixture.push("test-3", "test/a:2", &["{}", &large.repeat(2)]).await, Err(403));
    take_back().await;
    fixture.put("test-4", "test/a", "3", manifest(&["{}", &shared])).await.unwrap();
    let events = fixture.world.events.lock().unwrap().clone();
    assert_eq!(events.iter().filter(|event| event.contains(" quota ")).count(), 2, "{events:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pushing_and_deleting_does_not_fill_the_disk() {
    let fixture = Fixture::new(Some(10_000), Settings::default());
    for number in 0..12 {
        let image = fixture.push("test-1", "test/a:1", &["{}", &format!("{number:09000}")]).await.unwrap();
        assert_eq!(fixture.status("test-1", &format!("DELETE /v2/test/a/manifests/{image}")).await, 202);
    }
    assert_eq!(fixture.push("test-1", "test/b:1", &["{}", "more"]).await, Err(403));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_pusher_keeps_a_blob_from_the_garbage_collection() {
    let fixture = Fixture::new(None, Settings::default());
    let image = fixture.push("open-1", "open/a:1", &["{}", "leaked"]).await.unwrap();
    assert_eq!(fixture.status("open-1", &format!("DELETE /v2/open/a/manifests/{image}")).await, 202);
    for (token, blob, is_kept) in [("", digest("leaked"), false), ("open-1", digest("{}"), true)] {
        let link = fixture.folder.path().join("registry/repositories/open/a/_blobs/sha256").join(blob.hex());
        std::fs::File::open(link).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(fixture.status(token, &format!("HEAD /v2/open/a/blobs/{blob}")).await, 200);
        fixture.registry.collect(false).await.unwrap();
        assert_eq!(fixture.store.has(&blob).unwrap(), is_kept);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_pushes_never_exceed_the_quota() {
    let fixture = Fixture::new(Some(10_000), Settings::default());
    let pushes = (0..12).map(|number| {
        let fixture = Arc::clone(&fixture);
        let layer = format!("{number:02000}");
        tokio::spawn(async move {
            fixture.push(&format!("test-{number}"), &format!("test/r{number}:1"), &["{}", &layer]).await
        })
    });
    let outcomes = futures::future::try_join_all(pushes).await.unwrap();
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 4, "{outcomes:?}");
    assert!(fixture.registry.usage("test").await.unwrap() <= 10_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_immutable_tag_keeps_its_manifest_platforms_and_layers() {
    let fixture = Fixture::new(None, Settings { immutable_tags: vec!["v*".into()], ..Settings::default() });
    let platform = fixture.push("test-1", "test/a:p", &["{}", "one"]).await.unwrap();
    let top = fixture.put("test-1", "test/a", "v1", index(&["{}", "one"])).await.unwrap();
    assert_eq!(fixture.put("test-1", "test/a", "v1", index(&["{}", "one"])).await, Ok(top));
    assert_eq!(fixture.push("test-1", "test/a:v1", &["{}", "two"]).await, Err(409));
    for path in format!("manifests/v1 manifests/{top} manifests/{platform} blobs/{}", digest("one")).split(' ') {
        assert_eq!(fixture.status("test-1", &format!("DELETE /v2/test/a/{path}")).await, 409, "{path}");
    }
    assert!(fixture.registry.delete("root", "test/a", &Deletion::Repository, true).await.is_err());
    assert_eq!(fixture.status("test-1", "DELETE /v2/test/a/manifests/p").await, 202);
    assert_eq!(fixture.world.events.lock().unwrap().last().unwrap(), "test-1 delete test/a:p");
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_deletes_only_with_a_complete_list_of_the_images_in_use() {
    let retention = Some(Retention { keep_tags: vec!["3".into()], ..Retention::default() });
    let fixture = Fixture::new(None, Settings { retention, ..Settings::default() });
    let mut images = Vec::new();
    for tag in ["1", "2", "3"] {
        images.push(fixture.push("test-1", &format!("test/a:{tag}"), &["{}", tag]).await.unwrap());
    }
    let count = async || fixture.registry.tags("test/a").await.unwrap().len();
    assert!(fixture.registry.retain("root", "test", false).await.is_err());
    *fixture.world.in_use.lock().unwrap() = Some(InUse { digests: [images[0]].into(), ..InUse::default() });
    let planned = fixture.registry.retain("root", "test", true).await.unwrap();
    assert!(planned.len() == 2 && planned.iter().all(|expired| expired.digest == images[1]), "{planned:?}");
    assert_eq!(count().await, 3);
    assert_eq!(fixture.registry.retain("root", "test", false).await.unwrap(), planned);
    assert_eq!(count().await, 2);
    let used = Deletion::Image(Name::Digest(images[0]));
    assert_eq!(fixture.registry.delete("root", "test/a", &used, false).await.unwrap_err().status, 409);
    fixture.registry.delete("root", "test/a", &used, true).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn retention_and_collection_break_no_concurrent_push() {
    let retention = Some(Retention { keep_last: Some(1), ..Retention::default() });
    let fixture = Fixture::new(Some(1 << 20), Settings { retention, ..Settings::default() });
    *fixture.world.in_use.lock().unwrap() = Some(InUse::default());
    let own = Arc::clone(&fixture);
    let pushes = tokio::spawn(async move {
        for number in 0..20 {
            let layer = number.to_string();
            own.push("test-1", &format!("test/a:t{number:02}"), &["{}", "base", &layer]).await.unwrap();
            for path in [format!("manifests/t{number:02}"), format!("blobs/{}", digest(&layer))] {
                assert_eq!(own.status("test-1", &format!("GET /v2/test/a/{path}")).await, 200, "{path}");
            }
        }
    });
    while !pushes.is_finished() {
        fixture.registry.retain("root", "test", false).await.unwrap();
        fixture.registry.collect(false).await.unwrap();
    }
    pushes.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_gives_a_project_only_repositories_below_its_name() {
    let fixture = Fixture::new(None, Settings::default());
    assert_eq!(fixture.push("the-operator", "test-tools:1", &["{}"]).await, Err(403));
    fixture.push("test", "test-tools:1", &["{}"]).await.unwrap();
    for image in ["test-tools:2", "test/tools:1", "testing:1"] {
        fixture.push("the-operator", image, &["{}"]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_creates_a_limited_number_of_repositories() {
    let fixture = Fixture::new(None, Settings::default());
    fixture.push("test-1", "test/2/3/4/5/6/7/8:1", &["{}"]).await.unwrap();
    assert_eq!(fixture.push("test-1", "test/2/3/4/5/6/7/8/9:1", &["{}"]).await, Err(403));
    let root = fixture.folder.path().join("registry/repositories");
    for number in 1..1000 {
        std::fs::create_dir_all(root.join(format!("test-{number}/_blobs"))).unwrap();
    }
    let mount = format!("POST /v2/test/new/blobs/uploads/?mount={}&from=test/2/3/4/5/6/7/8", digest("{}"));
    for line in [mount.as_str(), "POST /v2/test/new/blobs/uploads/"] {
        assert_eq!(fixture.status("test-1", line).await, 403, "{line}");
    }
    let empty = json!({"schemaVersion": 2, "mediaType": media::OCI_INDEX, "manifests": []});
    assert_eq!(fixture.put("test-1", "test/new", "1", empty).await, Err(403));
    for (token, image) in [("test-1", "test-1:1"), ("prod-1", "prod/a:1"), ("the-operator", "test/b:1")] {
        fixture.push(token, image, &["{}"]).await.unwrap();
    }
    for folder in ["test-1", "test-2", "test-2/_blobs", "test-3", "test-3/_blobs"] {
        std::fs::File::open(root.join(folder)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    fixture.registry.sweep();
    assert_eq!(["test-1", "test-2", "test-4"].map(|name| root.join(name).exists()), [true, false, true]);
    assert_eq!(fixture.status("test-1", &mount).await, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tag_is_not_resolved_while_retention_decides_to_delete_it() {
    let retention = Some(Retention { keep_tags: vec!["2".into()], ..Retention::default() });
    let fixture = Fixture::new(None, Settings { retention, ..Settings::default() });
    *fixture.world.in_use.lock().unwrap() = Some(InUse::default());
    fixture.push("test-1", "test/a:1", &["{}"]).await.unwrap();
    let pause = fixture.world.pause.get_or_init(|| tokio::sync::Barrier::new(2));
    let [one, other] = [(); 2].map(|()| Arc::clone(&fixture));
    tokio::spawn(async move { one.registry.retain("root", "test", false).await.unwrap() });
    pause.wait().await;
    let mut status = tokio::spawn(async move { other.status("test-1", "HEAD /v2/test/a/manifests/1").await });
    let early = tokio::time::timeout(Duration::from_millis(100), &mut status).await;
    pause.wait().await;
    assert!(early.is_err());
    assert_eq!(status.await.unwrap(), 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_push_loses_its_platforms_and_spares_the_other_pushes_of_its_user() {
    let fixture = Fixture::new(Some(10_000), Settings::default());
    *fixture.world.in_use.lock().unwrap() = Some(InUse::default());
    let platform = |layer: &str| digest(&manifest(&["{}", layer]).to_string());
    let pushes = [("good", "other", 200), ("bad", "listed", 200), ("bad", "found", 200), ("bad", "lost", 404)];
    for (run, layer, _) in pushes {
        fixture.push(&format!("test-1.{run}"), &format!("test/a:{}", platform(layer)), &["{}", layer]).await.unwrap();
    }
    fixture.put("test-1.bad", "test/a", "1", index(&["{}", "listed"])).await.unwrap();
    let upload = format!("POST /v2/test/a/blobs/uploads/?digest={}", digest("slow"));
    assert_eq!(fixture.ask("test-1.good", &upload, "slow").await.0, 201);
    assert_eq!(fixture.push("test-1.bad", "test/a:2", &["{}", &"x".repeat(10_000)]).await, Err(403));
    let pause = fixture.world.pause.get_or_init(|| tokio::sync::Barrier::new(2));
    let find = async {
        pause.wait().await;
        assert_eq!(fixture.status("test-2", &format!("HEAD /v2/test/a/manifests/{}", platform("found"))).await, 200);
        pause.wait().await;
    };
    futures::future::join(fixture.registry.take_back_idle_pushes(Instant::now() + Duration::from_secs(10)), find).await;
    fixture.put("test-1.good", "test/a", "3", manifest(&["{}", "slow"])).await.unwrap();
    for (_, layer, status) in pushes {
        for path in [format!("manifests/{}", platform(layer)), format!("blobs/{}", digest(layer))] {
            assert_eq!(fixture.status("test-3", &format!("GET /v2/test/a/{path}")).await, status, "{layer} {path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_that_waits_for_a_node_delays_no_change() {
    let retention = Some(Retention { keep_tags: vec!["2".into()], ..Retention::default() });
    let fixture = Fixture::new(None, Settings { retention, ..Settings::default() });
    fixture.push("test-1", "test/a:1", &["{}"]).await.unwrap();
    let pause = fixture.world.pause.get_or_init(|| tokio::sync::Barrier::new(2));
    let [one, other] = [(); 2].map(|()| Arc::clone(&fixture));
    tokio::spawn(async move { one.registry.retain("root", "test", true).await.is_ok() });
    pause.wait().await;
    let status = tokio::spawn(async move { other.status("test-1", "DELETE /v2/test/a/manifests/1").await });
    let status = tokio::time::timeout(Duration::from_secs(20), status).await;
    pause.wait().await;
    assert_eq!(status.unwrap().unwrap(), 202);
}

/// Returns two versions of a layer.
fn versions() -> [String; 2] {
    let lines: String = (0..100).map(|number| digest(&number.to_string()).hex()).collect();
    ["old", "new"].map(|version| format!("{lines}{version}"))
}

impl Fixture {
    /// Asks for the delta from `old` to `new`, and returns the status and the body.
    async fn delta(&self, token: &str, repository: &str, [old, new]: &[String; 2]) -> (u16, Bytes) {
        let path = format!("/v2/{repository}/_shoal/deltas/{}?base={}", digest(new), digest(old));
        let request = Request::get(path).header("authorization", format!("Bearer {token}"));
        let (parts, body) = self.registry.answer(request.body(Full::new(Bytes::new())).unwrap()).await.into_parts();
        (parts.status.as_u16(), body.collect().await.unwrap().to_bytes())
    }

    /// Uploads a delta that should give `blob`, and returns the status and the body.
    async fn push_delta(&self, token: &str, repository: &str, delta: &Bytes, blob: &str) -> (u16, String) {
        let request = Request::post(format!("/v2/{repository}/blobs/uploads/"));
        let request = request.header("authorization", format!("Bearer {token}")).body(Full::new(Bytes::new()));
        let answer = self.registry.answer(request.unwrap()).await;
        let line =
            format!("PUT {}?digest={}&shoal-delta=1", answer.headers()["location"].to_str().unwrap(), digest(blob));
        let mut reply = self.ask(token, &line, delta.clone()).await;
        while reply.0 == 202 {
            reply = self.ask(token, &line, "").await;
        }
        reply
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delta_uses_only_the_blobs_of_its_repository() {
    let fixture = Fixture::new(None, Settings::default());
    let pair = versions();
    let [old, new] = &pair;
    fixture.push("prod-1", "prod/a:1", &["config", old, new]).await.unwrap();
    let (status, delta) = fixture.delta("prod-1", "prod/a", &pair).await;
    assert!(status == 200 && delta.len() < 400, "{status} {delta:?}");
    assert_eq!(fixture.delta("test-1", "prod/a", &pair).await.0, 403);
    assert_eq!(fixture.status("test-1", "GET /v2/prod/a/_shoal/deltas/bases").await, 403);

    // The registry has the delta and both blobs, but not for this project.
    fixture.push("test-1", "test/old:1", &["config", old]).await.unwrap();
    fixture.push("test-1", "test/new:1", &["config", new]).await.unwrap();
    fixture.push("test-1", "test/none:1", &["config"]).await.unwrap();
    assert_eq!(fixture.delta("test-1", "test/old", &pair).await.0, 404);
    assert_eq!(fixture.delta("test-1", "test/new", &pair).await, (204, Bytes::new()));
    let (status, refusal) = fixture.push_delta("test-1", "test/none", &delta, new).await;
    assert!(status == 400 && refusal.contains("is missing"), "{status} {refusal}");

    assert_eq!(fixture.push_delta("test-1", "test/old", &delta, "another blob").await.0, 400);
    assert_eq!(fixture.push_delta("test-1", "test/old", &delta.slice(..delta.len() - 3), new).await.0, 400);
    assert_eq!(fixture.status("test-1", &format!("GET /v2/test/old/blobs/{}", digest(new))).await, 404);
    assert_eq!(fixture.push_delta("test-1", "test/old", &delta, new).await.0, 201);
    assert_eq!(fixture.ask("test-1", &format!("GET /v2/test/old/blobs/{}", digest(new)), "").await.1, *new);
    assert_eq!(std::fs::read_dir(fixture.folder.path().join("registry/uploads")).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_counts_the_blob_and_not_its_delta() {
    let fixture = Fixture::new(Some(10_000), Settings::default());
    let pair = versions();
    fixture.push("the-operator", "tools:1", &["config", &pair[0], &pair[1]]).await.unwrap();
    let (_, delta) = fixture.delta("the-operator", "tools", &pair).await;
    fixture.push("test-1", "test/a:1", &["config", &pair[0]]).await.unwrap();
    let (status, refusal) = fixture.push_delta("test-1", "test/a", &delta, &pair[1]).await;
    assert!(status == 403 && refusal.contains("quota"), "{status} {refusal}");

    let header = json!({"target": {"digest": digest("x"), "size": u64::MAX}, "bases": [], "method": "plain"});
    fixture.push("prod-1", "prod/a:1", &["config"]).await.unwrap();
    assert_eq!(
        fixture.ask("prod-1", &format!("POST /v2/prod/a/blobs/uploads/?digest={}", digest("y")), "y").await.0,
        201
    );
    assert_eq!(fixture.push_delta("prod-1", "prod/a", &format!("shoal-delta 1\n{header}\n").into(), "x").await.0, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn more_data_for_an_upload_removes_its_rebuilt_blob() {
    let fixture = Fixture::new(Some(10_000), Settings::default());
    assert_eq!(fixture.status("test-1", "POST /v2/test/a/blobs/uploads/").await, 202);
    let upload = std::fs::read_dir(fixture.folder.path().join("registry/uploads")).unwrap().next().unwrap().unwrap();
    // A client that disconnects during the rebuild leaves this file.
    std::fs::write(upload.path().join("blob"), "rebuilt").unwrap();
    let line = format!("PATCH /v2/test/a/blobs/uploads/{}", upload.file_name().display());
    assert_eq!(fixture.ask("test-1", &line, "x").await.0, 202);
    assert!(!upload.path().join("blob").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_image_with_the_tag_is_offered_first_and_a_signature_never() {
    let fixture = Fixture::new(None, Settings::default());
    fixture.push("test-1", "test/a:stable", &["config", "stable"]).await.unwrap();
    let signed = fixture.push("test-1", "test/a:next", &["config", "next"]).await.unwrap();
    fixture.push("test-1", &format!("test/a:sha256-{}.sig", signed.hex()), &["config", "signature"]).await.unwrap();
    let (_, listed) = fixture.ask("test-1", "GET /v2/test/a/_shoal/deltas/bases?tag=stable", "").await;
    let image = |layer: &str| json!({"layers": [{"digest": digest(layer), "size": layer.len()}]});
    assert_eq!(serde_json::from_str::<Value>(&listed).unwrap(), json!([image("stable"), image("next")]));
}
