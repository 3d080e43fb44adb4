//! Conformance tests for distribution-spec 1.1. They call the registry's handler without a socket.

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use image::Store;
use image::repositories::Storage;
use oci::digest::{Algorithm, Digest};
use oci::manifest::media;
use registry::{Push, Registry, users::Users};
use serde_json::{Value, json};
use std::sync::Arc;

/// A registry over a fresh store.
struct Fixture {
    folder: tempfile::TempDir,
    registry: Registry,
}

/// A response with its body fully read.
struct Answer {
    status: StatusCode,
    headers: http::HeaderMap,
    body: Bytes,
}

impl Answer {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("not JSON: {:?}", self.body))
    }

    /// Asserts that this is a well-formed error response with the given status and code.
    #[track_caller]
    fn refused(&self, status: u16, code: &str) {
        assert_eq!(self.status.as_u16(), status, "{:?}", self.body);
        assert_eq!(self.header("content-type"), "application/json");
        assert_eq!(self.json()["errors"][0]["code"], code);
        if !["TAG_INVALID", "UNKNOWN"].contains(&code) {
            serde_json::from_slice::<oci_spec::distribution::ErrorResponse>(&self.body).unwrap();
        }
        assert!(self.json()["errors"][0]["message"].as_str().is_some_and(|text| !text.is_empty()));
    }

    #[track_caller]
    fn is(self, status: u16) -> Self {
        assert_eq!(self.status.as_u16(), status, "{:?}", self.body);
        self
    }
}

impl Fixture {
    fn new() -> Self {
        Self::with(None, false)
    }

    fn with(htpasswd: Option<&str>, read_only: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let users = htpasswd.map(|text| {
            let path = folder.path().join("htpasswd");
            std::fs::write(&path, text).unwrap();
            Users::open(&path).unwrap()
        });
        let registry = Registry::new(storage(&folder), users, read_only);
        Self { folder, registry }
    }

    /// Simulates a server restart on the same store.
    fn restart(&mut self) {
        self.registry = Registry::new(storage(&self.folder), None, false);
    }

    async fn ask(&self, method: Method, path: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Answer {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let answer = self.registry.answer(request.body(Full::new(body.into())).unwrap()).await;
        let (parts, body) = answer.into_parts();
        Answer { status: parts.status, headers: parts.headers, body: body.collect().await.unwrap().to_bytes() }
    }

    async fn get(&self, path: &str) -> Answer {
        self.ask(Method::GET, path, &[], "").await
    }

    /// Pushes a blob in one POST; returns its descriptor.
    async fn blob(&self, name: &str, bytes: &[u8], kind: &str) -> Value {
        let digest = Digest::sha256(bytes);
        let path = format!("/v2/{name}/blobs/uploads/?digest={digest}");
        self.ask(Method::POST, &path, &[], bytes.to_vec()).await.is(201);
        json!({"mediaType": kind, "digest": digest.to_string(), "size": bytes.len()})
    }

    /// Pushes an image of one layer; returns its raw manifest and digest.
    async fn image(&self, name: &str, reference: &str, salt: &str) -> (Vec<u8>, Digest) {
        let config = self.blob(name, format!("{{\"salt\":\"{salt}\"}}").as_bytes(), media::OCI_CONFIG).await;
        let layer = self.blob(name, format!("layer {salt}").as_bytes(), media::OCI_LAYER).await;
        let manifest =
            json!({"schemaVersion": 2, "mediaType": media::OCI_MANIFEST, "config": config, "layers": [layer]});
        let raw = manifest.to_string().into_bytes();
        let digest = Digest::sha256(&raw);
        self.put(name, reference, media::OCI_MANIFEST, &raw).await.is(201);
        (raw, digest)
    }

    async fn put(&self, name: &str, reference: &str, kind: &str, raw: &[u8]) -> Answer {
        self.ask(Method::PUT, &format!("/v2/{name}/manifests/{reference}"), &[("content-type", kind)], raw.to_vec())
            .await
    }

    async fn start(&self, name: &str) -> String {
        let answer = self.ask(Method::POST, &format!("/v2/{name}/blobs/uploads/"), &[], "").await.is(202);
        answer.header("location").to_owned()
    }

    async fn chunk(&self, place: &str, range: &str, bytes: &str) -> Answer {
        let length = bytes.len().to_string();
        let headers = [("content-range", range), ("content-length", length.as_str())];
        self.ask(Method::PATCH, place, &headers, bytes.to_owned()).await
    }
}

fn storage(folder: &tempfile::TempDir) -> Storage {
    let store = Store::open(&folder.path().join("images")).unwrap();
    Storage::open(&folder.path().join("images/registry"), Arc::new(store)).unwrap()
}

// Tests of the API version check (endpoint `end-1` in the OCI distribution spec).

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_base_answers_200_and_names_its_version() {
    let fixture = Fixture::new();
    let answer = fixture.get("/v2/").await.is(200);
    assert_eq!(answer.header("docker-distribution-api-version"), "registry/2.0");
}

// Tests of blob pulls (endpoint `end-2` in the OCI distribution spec).

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_blob_is_pulled_with_its_digest_and_length_also_by_head() {
    let fixture = Fixture::new();
    let digest = Digest::sha256(b"0123456789");
    fixture.blob("a/b/c", b"0123456789", "x/y").await;
    let path = format!("/v2/a/b/c/blobs/{digest}");
    let answer = fixture.get(&path).await.is(200);
    assert_eq!(&answer.body[..], b"0123456789");
    assert_eq!(answer.header("docker-content-digest"), digest.to_string());
    let head = fixture.ask(Method::HEAD, &path, &[], "").await.is(200);
    assert_eq!((head.header("content-length"), head.body.len()), ("10", 0));
    assert_eq!(head.header("docker-content-digest"), digest.to_string());
    let etag = answer.header("etag").to_owned();
    fixture.ask(Method::GET, &path, &[("if-none-match", &etag)], "").await.is(304);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn ranges_of_a_blob_are_206_and_impossible_ones_416() {
    let fixture = Fixture::new();
    let digest = Digest::sha256(b"0123456789");
    fixture.blob("a", b"0123456789", "x/y").await;
    let path = format!("/v2/a/blobs/{digest}");
    for (range, body, content_range) in
        [("bytes=2-4", "234", "bytes 2-4/10"), ("bytes=7-", "789", "bytes 7-9/10"), ("bytes=-1", "9", "bytes 9-9/10")]
    {
        let answer = fixture.ask(Method::GET, &path, &[("range", range)], "").await.is(206);
        assert_eq!((&answer.body[..], answer.header("content-range")), (body.as_bytes(), content_range));
        assert_eq!(answer.header("content-length"), body.len().to_string());
    }
    let answer = fixture.ask(Method::GET, &path, &[("range", "bytes=10-20")], "").await;
    assert_eq!((answer.status.as_u16(), answer.header("content-range")), (416, "bytes */10"));
    fixture.ask(Method::GET, &path, &[("range", "bytes=2-4"), ("if-range", "\"other\"")], "").await.is(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn missing_resources_are_404_with_their_code() {
    let fixture = Fixture::new();
    let digest = Digest::sha256(b"nothing");
    fixture.get(&format!("/v2/a/blobs/{digest}")).await.refused(404, "BLOB_UNKNOWN");
    fixture.get("/v2/a/manifests/latest").await.refused(404, "NAME_UNKNOWN");
    fixture.get("/v2/a/tags/list").await.refused(404, "NAME_UNKNOWN");
    fixture.image("a", "v1", "1").await;
    fixture.get("/v2/a/manifests/latest").await.refused(404, "MANIFEST_UNKNOWN");
    fixture.get(&format!("/v2/a/manifests/{digest}")).await.refused(404, "MANIFEST_UNKNOWN");
    fixture.get("/v2/a/blobs/uploads/00000000000000000000000000000000").await.refused(404, "BLOB_UPLOAD_UNKNOWN");
    // A request for a syntactically invalid tag must return 404 (not found) instead of 400.
    fixture.get("/v2/a/manifests/.NOT_A_TAG").await.refused(404, "MANIFEST_UNKNOWN");
    fixture.ask(Method::DELETE, "/v2/a/manifests/-x", &[], "").await.refused(404, "MANIFEST_UNKNOWN");
    fixture.ask(Method::DELETE, "/v2/never/manifests/latest", &[], "").await.refused(404, "NAME_UNKNOWN");
    fixture.ask(Method::DELETE, &format!("/v2/never/blobs/{digest}"), &[], "").await.refused(404, "BLOB_UNKNOWN");
    let head = fixture.ask(Method::HEAD, "/v2/a/manifests/latest", &[], "").await;
    assert_eq!((head.status.as_u16(), head.body.len()), (404, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_blob_of_one_repository_is_not_readable_through_another() {
    let fixture = Fixture::new();
    fixture.blob("secret", b"bytes", "x/y").await;
    fixture.get(&format!("/v2/open/blobs/{}", Digest::sha256(b"bytes"))).await.refused(404, "BLOB_UNKNOWN");
}

// Tests of monolithic blob uploads (endpoint `end-4` in the OCI distribution spec).

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_blob_is_pushed_by_post_then_put() {
    let fixture = Fixture::new();
    let digest = Digest::sha256(b"hello");
    let place = fixture.start("a").await;
    let answer = fixture.ask(Method::PUT, &format!("{place}?digest={digest}"), &[], "hello").await.is(201);
    assert_eq!(answer.header("location"), format!("/v2/a/blobs/{digest}"));
    assert_eq!(answer.header("docker-content-digest"), digest.to_string());
    assert_eq!(&fixture.get(answer.header("location")).await.body[..], b"hello");
    fixture.get(&place).await.refused(404, "BLOB_UPLOAD_UNKNOWN");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_blob_is_pushed_in_a_single_post_also_with_sha512_and_empty() {
    let fixture = Fixture::new();
    for (bytes, algorithm) in [("hello", Algorithm::Sha256), ("hello", Algorithm::Sha512), ("", Algorithm::Sha256)] {
        let digest = Digest::of(algorithm, bytes.as_bytes());
        let answer =
            fixture.ask(Method::POST, &format!("/v2/a/blobs/uploads/?digest={digest}"), &[], bytes).await.is(201);
        assert_eq!(answer.header("docker-content-digest"), digest.to_string());
        assert_eq!(fixture.get(&format!("/v2/a/blobs/{digest}")).await.is(200).body, bytes);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_wrong_or_malformed_digest_is_refused_and_leaves_nothing() {
    let fixture = Fixture::new();
    let wrong = Digest::sha256(b"other");
    let place = fixture.start("a").await;
    fixture.ask(Method::PUT, &format!("{place}?digest={wrong}"), &[], "hello").await.refused(400, "DIGEST_INVALID");
    let post = format!("/v2/a/blobs/uploads/?digest={wrong}");
    fixture.ask(Method::POST, &post, &[], "hello").await.refused(400, "DIGEST_INVALID");
    fixture
        .ask(Method::POST, "/v2/a/blobs/uploads/?digest=sha256:xyz", &[], "hello")
        .await
        .refused(400, "DIGEST_INVALID");
    let place = fixture.start("a").await;
    fixture.ask(Method::PUT, &place, &[], "hello").await.refused(400, "DIGEST_INVALID");
    fixture.ask(Method::PUT, &format!("{place}?digest=md5:abc"), &[], "").await.refused(400, "DIGEST_INVALID");
    fixture.get(&format!("/v2/a/blobs/{wrong}")).await.refused(404, "BLOB_UNKNOWN");
    fixture.ask(Method::DELETE, &place, &[], "").await.is(204);
    assert_eq!(std::fs::read_dir(fixture.folder.path().join("images/registry/uploads")).unwrap().count(), 0);
}

// Tests of chunked uploads (endpoints `end-5`, `end-6` and `end-13` in the OCI distribution spec).

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn chunks_must_be_in_order_and_the_status_reports_the_offset() {
    let fixture = Fixture::new();
    let place = fixture.start("a").await;
    let answer = fixture.chunk(&place, "0-4", "01234").await.is(202);
    assert_eq!(answer.header("range"), "0-4");
    let place = answer.header("location").to_owned();
    // A chunk that leaves a gap, overlaps earlier data or has a malformed range must be rejected
    // with 416. The response must report the bytes received so far.
    for range in ["6-7", "0-1", "4-5", "x-y", "7-6"] {
        let answer = fixture.chunk(&place, range, "ab").await;
        assert_eq!((answer.status.as_u16(), answer.header("range")), (416, "0-4"), "{range}");
        assert_eq!(answer.header("location"), place);
    }
    fixture.chunk(&place, "6-7", "ab").await.refused(416, "BLOB_UPLOAD_INVALID");
    let status = fixture.get(&place).await.is(204);
    assert_eq!((status.header("range"), status.header("location")), ("0-4", place.as_str()));
    fixture.chunk(&place, "5-6", "56").await.is(202);
    let digest = Digest::sha256(b"0123456789");
    let headers = [("content-range", "7-9"), ("content-length", "3")];
    fixture.ask(Method::PUT, &format!("{place}?digest={digest}"), &headers, "789").await.is(201);
    assert_eq!(&fixture.get(&format!("/v2/a/blobs/{digest}")).await.body[..], b"0123456789");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_chunk_whose_length_and_range_disagree_is_refused() {
    let fixture = Fixture::new();
    let place = fixture.start("a").await;
    fixture.chunk(&place, "0-9", "01234").await.refused(400, "SIZE_INVALID");
    let body = fixture.ask(Method::PATCH, &place, &[("content-range", "0-1")], "01234").await;
    body.refused(400, "SIZE_INVALID");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_stream_without_ranges_is_one_chunk() {
    let fixture = Fixture::new();
    let place = fixture.start("a").await;
    fixture.ask(Method::PATCH, &place, &[], "hello ").await.is(202);
    let answer = fixture.ask(Method::PATCH, &place, &[], "world").await.is(202);
    assert_eq!(answer.header("range"), "0-10");
    let digest = Digest::sha256(b"hello world");
    fixture.ask(Method::PUT, &format!("{place}?digest={digest}"), &[], "").await.is(201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_upload_resumes_after_a_server_restart() {
    let mut fixture = Fixture::new();
    let place = fixture.start("a").await;
    fixture.chunk(&place, "0-4", "01234").await.is(202);
    fixture.restart();
    assert_eq!(fixture.get(&place).await.is(204).header("range"), "0-4");
    fixture.chunk(&place, "5-9", "56789").await.is(202);
    let digest = Digest::sha256(b"0123456789");
    fixture.ask(Method::PUT, &format!("{place}?digest={digest}"), &[], "").await.is(201);
    assert_eq!(&fixture.get(&format!("/v2/a/blobs/{digest}")).await.body[..], b"0123456789");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_upload_is_cancelled_and_belongs_to_its_repository() {
    let fixture = Fixture::new();
    let place = fixture.start("a").await;
    let elsewhere = place.replace("/v2/a/", "/v2/b/");
    fixture.get(&elsewhere).await.refused(404, "BLOB_UPLOAD_UNKNOWN");
    fixture.ask(Method::DELETE, &place, &[], "").await.is(204);
    fixture.chunk(&place, "0-0", "x").await.refused(404, "BLOB_UPLOAD_UNKNOWN");
    for odd in ["/v2/a/blobs/uploads/..", "/v2/a/blobs/uploads/%2e%2e", "/v2/a/blobs/uploads/x%2f.."] {
        assert!(fixture.get(odd).await.status.is_client_error(), "{odd}");
    }
}

// Tests of cross-repository blob mounts (endpoint `end-11` in the OCI distribution spec).

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_blob_is_mounted_from_another_repository_or_uploaded() {
    let fixture = Fixture::new();
    let digest = Digest::sha256(b"shared");
    fixture.blob("from", b"shared", "x/y").await;
    let mount = |query: String| format!("/v2/to/blobs/uploads/?mount={query}");
    let answer = fixture.ask(Method::POST, &mount(format!("{digest}&from=from")), &[], "").await.is(201);
    assert_eq!(answer.header("location"), format!("/v2/to/blobs/{digest}"));
    assert_eq!(answer.header("docker-content-digest"), digest.to_string());
    fixture.get(&format!("/v2/to/blobs/{digest}")).await.is(200);
    // If the request names no source repository, the blob is mounted from any repository that has
    // it.
    fixture.ask(Method::POST, &format!("/v2/third/blobs/uploads/?mount={digest}"), &[], "").await.is(201);
    // If the blob cannot be mounted, the registry starts a normal upload instead.
    let other = Digest::sha256(b"other");
    for query in
        [format!("{other}&from=from"), format!("{digest}&from=nowhere"), format!("{other}"), "junk&from=from".into()]
    {
        let answer = fixture.ask(Method::POST, &mount(query), &[], "").await.is(202);
        assert!(answer.header("location").starts_with("/v2/to/blobs/uploads/"));
    }
}

// Tests of manifest pulls and pushes (endpoints `end-3` and `end-7` in the OCI distribution spec).

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_manifest_comes_back_byte_for_byte_by_tag_and_digest() {
    let fixture = Fixture::new();
    let (raw, digest) = fixture.image("a/b", "v1", "1").await;
    for reference in ["v1".to_owned(), digest.to_string()] {
        let path = format!("/v2/a/b/manifests/{reference}");
        let answer = fixture.get(&path).await.is(200);
        assert_eq!(&answer.body[..], raw);
        assert_eq!(answer.header("content-type"), media::OCI_MANIFEST);
        assert_eq!(answer.header("docker-content-digest"), digest.to_string());
        let head = fixture.ask(Method::HEAD, &path, &[], "").await.is(200);
        assert_eq!(head.header("content-length"), raw.len().to_string());
        assert_eq!((head.header("content-type"), head.body.len()), (media::OCI_MANIFEST, 0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_tag_moves_and_the_old_manifest_stays() {
    let fixture = Fixture::new();
    let (_, first) = fixture.image("a", "v1", "1").await;
    let (second, _) = fixture.image("a", "v1", "2").await;
    assert_eq!(&fixture.get("/v2/a/manifests/v1").await.body[..], second);
    fixture.get(&format!("/v2/a/manifests/{first}")).await.is(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn manifests_may_be_named_by_sha512() {
    let fixture = Fixture::new();
    let (raw, _) = fixture.image("a", "v1", "1").await;
    let digest = Digest::of(Algorithm::Sha512, &raw);
    let answer = fixture.put("a", &digest.to_string(), media::OCI_MANIFEST, &raw).await.is(201);
    assert_eq!(answer.header("docker-content-digest"), digest.to_string());
    assert_eq!(&fixture.get(&format!("/v2/a/manifests/{digest}")).await.body[..], raw);
    fixture.put("a", &format!("v2?digest={digest}"), media::OCI_MANIFEST, &raw).await.is(201);
    assert_eq!(fixture.get("/v2/a/manifests/v2").await.header("docker-content-digest"), digest.to_string());
    let answer = fixture.put("a", &format!("{digest}?tag=x&tag=y"), media::OCI_MANIFEST, &raw).await.is(201);
    assert_eq!(answer.headers.get_all("oci-tag").iter().count(), 2);
    fixture.get("/v2/a/manifests/y").await.is(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn bad_manifests_are_refused_with_their_codes() {
    let fixture = Fixture::new();
    let (raw, _) = fixture.image("a", "v1", "1").await;
    let wrong = Digest::sha256(b"other");
    fixture.put("a", &wrong.to_string(), media::OCI_MANIFEST, &raw).await.refused(400, "DIGEST_INVALID");
    fixture.put("a", "v1", media::OCI_MANIFEST, b"{").await.refused(400, "MANIFEST_INVALID");
    fixture.put("a", "v1", media::OCI_INDEX, &raw).await.refused(400, "MANIFEST_INVALID");
    fixture.put("a", "-bad", media::OCI_MANIFEST, &raw).await.refused(400, "TAG_INVALID");
    fixture.put("Bad", "v1", media::OCI_MANIFEST, &raw).await.refused(400, "NAME_INVALID");
    fixture.put("a/../b", "v1", media::OCI_MANIFEST, &raw).await.refused(400, "NAME_INVALID");
    let huge = vec![b' '; 4 * 1024 * 1024 + 1];
    fixture.put("a", "v1", media::OCI_MANIFEST, &huge).await.refused(413, "MANIFEST_INVALID");
    // The push to repository `b` is rejected, because the manifest's blobs were uploaded only to
    // `a`.
    fixture.put("b", "v1", media::OCI_MANIFEST, &raw).await.refused(404, "MANIFEST_BLOB_UNKNOWN");
    fixture.get("/v2/b/manifests/v1").await.refused(404, "NAME_UNKNOWN");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_index_needs_its_children() {
    let fixture = Fixture::new();
    let (raw, digest) = fixture.image("a", "v1", "1").await;
    let child = json!({"mediaType": media::OCI_MANIFEST, "digest": digest.to_string(), "size": raw.len()});
    let index = json!({"schemaVersion": 2, "mediaType": media::OCI_INDEX, "manifests": [child]}).to_string();
    fixture.put("a", "all", media::OCI_INDEX, index.as_bytes()).await.is(201);
    assert_eq!(fixture.get("/v2/a/manifests/all").await.header("content-type"), media::OCI_INDEX);
    fixture.put("b", "all", media::OCI_INDEX, index.as_bytes()).await.refused(404, "MANIFEST_BLOB_UNKNOWN");
}

// Tests of tag and repository listings (endpoint `end-8` in the OCI distribution spec).

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn tags_are_listed_in_order_and_in_pages() {
    let fixture = Fixture::new();
    for tag in ["b", "a", "C", "10", "9"] {
        fixture.image("x/y", tag, "1").await;
    }
    let answer = fixture.get("/v2/x/y/tags/list").await.is(200);
    assert_eq!(answer.json(), json!({"name": "x/y", "tags": ["10", "9", "a", "b", "C"]}));
    let answer = fixture.get("/v2/x/y/tags/list?n=2").await.is(200);
    assert_eq!(answer.json()["tags"], json!(["10", "9"]));
    assert_eq!(answer.header("link"), "</v2/x/y/tags/list?n=2&last=9>; rel=\"next\"");
    let answer = fixture.get("/v2/x/y/tags/list?n=2&last=9").await.is(200);
    assert_eq!(answer.json()["tags"], json!(["a", "b"]));
    let answer = fixture.get("/v2/x/y/tags/list?n=2&last=b").await.is(200);
    assert_eq!((answer.json()["tags"].clone(), answer.header("link")), (json!(["C"]), ""));
    // Pagination edge cases: the page size `n` may be omitted, the `last` tag need not exist, and a
    // final page that is exactly full has no `Link` to a next page.
    assert_eq!(fixture.get("/v2/x/y/tags/list?last=A9").await.is(200).json()["tags"], json!(["b", "C"]));
    assert_eq!(fixture.get("/v2/x/y/tags/list?n=5").await.is(200).header("link"), "");
    let none = fixture.get("/v2/x/y/tags/list?n=0").await.is(200);
    assert_eq!((none.json()["tags"].clone(), none.header("link")), (json!([]), ""));
    assert_eq!(fixture.get("/v2/x/y/tags/list?last=zz").await.is(200).json()["tags"], json!([]));
    fixture.get("/v2/x/y/tags/list?n=many").await.refused(400, "UNSUPPORTED");
    fixture.get("/v2/x/y/tags/list?n=-1").await.refused(400, "UNSUPPORTED");
    // Pagination does not skip tags that differ only in case.
    fixture.image("x/z", "b", "1").await;
    fixture.image("x/z", "B", "1").await;
    assert_eq!(fixture.get("/v2/x/z/tags/list?n=1").await.json()["tags"], json!(["B"]));
    assert_eq!(fixture.get("/v2/x/z/tags/list?n=1&last=B").await.json()["tags"], json!(["b"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_catalog_lists_nested_repositories_in_pages() {
    let fixture = Fixture::new();
    assert_eq!(fixture.get("/v2/_catalog").await.json(), json!({"repositories": []}));
    for name in ["a", "a/b", "a/b/c", "z"] {
        fixture.image(name, "v1", "1").await;
    }
    assert_eq!(fixture.get("/v2/_catalog").await.json(), json!({"repositories": ["a", "a/b", "a/b/c", "z"]}));
    let answer = fixture.get("/v2/_catalog?n=3").await;
    assert_eq!(answer.json()["repositories"], json!(["a", "a/b", "a/b/c"]));
    assert_eq!(answer.header("link"), "</v2/_catalog?n=3&last=a%2Fb%2Fc>; rel=\"next\"");
    assert_eq!(fixture.get("/v2/_catalog?n=3&last=a%2Fb%2Fc").await.json()["repositories"], json!(["z"]));
}

// Tests of deletion (endpoints `end-9` and `end-10` in the OCI distribution spec).

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn tags_manifests_and_blobs_are_deleted() {
    let fixture = Fixture::new();
    let (_, digest) = fixture.image("a", "v1", "1").await;
    fixture.image("a", "v2", "1").await;
    let delete = |path: String| async move { path };
    let path = delete("/v2/a/manifests/v1".into()).await;
    fixture.ask(Method::DELETE, &path, &[], "").await.is(202);
    fixture.ask(Method::DELETE, &path, &[], "").await.refused(404, "MANIFEST_UNKNOWN");
    fixture.get(&format!("/v2/a/manifests/{digest}")).await.is(200);
    fixture.get("/v2/a/manifests/v2").await.is(200);
    let path = format!("/v2/a/manifests/{digest}");
    fixture.ask(Method::DELETE, &path, &[], "").await.is(202);
    fixture.ask(Method::DELETE, &path, &[], "").await.refused(404, "MANIFEST_UNKNOWN");
    // Deleting a manifest also deletes its tags.
    fixture.get("/v2/a/manifests/v2").await.refused(404, "MANIFEST_UNKNOWN");
    assert_eq!(fixture.get("/v2/a/tags/list").await.json()["tags"], json!([]));
    let blob = format!("/v2/a/blobs/{}", Digest::sha256(b"layer 1"));
    fixture.ask(Method::DELETE, &blob, &[], "").await.is(202);
    fixture.ask(Method::DELETE, &blob, &[], "").await.refused(404, "BLOB_UNKNOWN");
    fixture.get(&blob).await.refused(404, "BLOB_UNKNOWN");
}

// Tests of the referrers API (endpoint `end-12` in the OCI distribution spec).

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn referrers_are_kept_filtered_and_deleted() {
    let fixture = Fixture::new();
    let (raw, subject) = fixture.image("a", "v1", "1").await;
    let path = format!("/v2/a/referrers/{subject}");
    let answer = fixture.get(&path).await.is(200);
    assert_eq!(answer.header("content-type"), media::OCI_INDEX);
    assert_eq!(answer.json()["manifests"], json!([]));
    // The referrers API returns 200 even for an unknown repository and digest.
    fixture.get(&format!("/v2/never/referrers/{}", Digest::sha256(b"x"))).await.is(200);
    fixture.get("/v2/a/referrers/latest").await.refused(400, "DIGEST_INVALID");

    let config = fixture.blob("a", b"{}", media::OCI_EMPTY).await;
    let of = json!({"mediaType": media::OCI_MANIFEST, "digest": subject.to_string(), "size": raw.len()});
    let mut digests = Vec::new();
    for kind in ["example/sbom", "example/signature"] {
        let manifest = json!({"schemaVersion": 2, "mediaType": media::OCI_MANIFEST, "artifactType": kind, "config": config,
            "layers": [config], "subject": of, "annotations": {"k": kind}});
        let raw = manifest.to_string();
        let digest = Digest::sha256(raw.as_bytes());
        let answer = fixture.put("a", &digest.to_string(), media::OCI_MANIFEST, raw.as_bytes()).await.is(201);
        assert_eq!(answer.header("oci-subject"), subject.to_string());
        digests.push(digest);
    }
    // Without `artifactType`, the config's media type is used as the artifact type.
    let manifest = json!({"schemaVersion": 2, "mediaType": media::OCI_MANIFEST, "config": {"mediaType": "example/config",
        "digest": config["digest"], "size": 2}, "layers": [], "subject": of});
    fixture.put("a", "third", media::OCI_MANIFEST, manifest.to_string().as_bytes()).await.is(201);

    let all = fixture.get(&path).await.json();
    assert_eq!(all["manifests"].as_array().unwrap().len(), 3);
    let answer = fixture.get(&format!("{path}?artifactType=example/sbom")).await.is(200);
    assert_eq!(answer.header("oci-filters-applied"), "artifactType");
    let found = answer.json();
    assert_eq!(found["manifests"].as_array().unwrap().len(), 1);
    assert_eq!(found["manifests"][0]["digest"], digests[0].to_string());
    assert_eq!(found["manifests"][0]["annotations"]["k"], "example/sbom");
    assert_eq!(found["manifests"][0]["artifactType"], "example/sbom");
    let answer = fixture.get(&format!("{path}?artifactType=example/config")).await;
    assert_eq!(answer.json()["manifests"].as_array().unwrap().len(), 1);

    fixture.ask(Method::DELETE, &format!("/v2/a/manifests/{}", digests[0]), &[], "").await.is(202);
    assert_eq!(fixture.get(&path).await.json()["manifests"].as_array().unwrap().len(), 2);
    // An image's referrers stay listed after the image is deleted, and after it is pushed again.
    fixture.ask(Method::DELETE, &format!("/v2/a/manifests/{subject}"), &[], "").await.is(202);
    assert_eq!(fixture.get(&path).await.is(200).json()["manifests"].as_array().unwrap().len(), 2);
    fixture.image("a", "v1", "1").await;
    assert_eq!(fixture.get(&path).await.is(200).json()["manifests"].as_array().unwrap().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_index_may_have_a_subject_that_is_not_pushed_yet() {
    let fixture = Fixture::new();
    let (raw, digest) = fixture.image("a", "v1", "1").await;
    let subject = Digest::sha256(b"a manifest that nobody pushed yet");
    let of = json!({"mediaType": media::OCI_MANIFEST, "digest": subject.to_string(), "size": 33});
    let child = json!({"mediaType": media::OCI_MANIFEST, "digest": digest.to_string(), "size": raw.len()});
    let index = json!({"schemaVersion": 2, "mediaType": media::OCI_INDEX, "artifactType": "example/all",
        "manifests": [child], "subject": of, "annotations": {"k": "v"}});
    let answer = fixture.put("a", "all", media::OCI_INDEX, index.to_string().as_bytes()).await.is(201);
    assert_eq!(answer.header("oci-subject"), subject.to_string());
    let found = fixture.get(&format!("/v2/a/referrers/{subject}")).await.is(200).json();
    assert_eq!(found["schemaVersion"], 2);
    assert_eq!(found["manifests"][0]["mediaType"], media::OCI_INDEX);
    assert_eq!(
        (&found["manifests"][0]["artifactType"], &found["manifests"][0]["annotations"]["k"]),
        (&json!("example/all"), &json!("v"))
    );
    // The referrer must not be listed in another repository. This request has no filter, so the
    // response must also lack the `OCI-Filters-Applied` header.
    let elsewhere = fixture.get(&format!("/v2/b/referrers/{subject}")).await.is(200);
    assert_eq!((elsewhere.json()["manifests"].clone(), elsewhere.header("oci-filters-applied")), (json!([]), ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_concurrent_request_to_one_upload_gets_429() {
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    let fixture = Fixture::new();
    let place = fixture.start("a").await;
    let (send, wait) = tokio::sync::oneshot::channel::<()>();
    let body = StreamBody::new(Box::pin(futures::stream::once(async move {
        let _ = wait.await;
        Ok::<_, std::io::Error>(Frame::data(Bytes::from_static(b"slow")))
    })));
    let slow = Request::builder().method(Method::PATCH).uri(&place).body(body).unwrap();
    let registry = &fixture.registry;
    let (first, second) = tokio::join!(registry.answer(slow), async {
        let second = fixture.chunk(&place, "0-0", "x").await;
        let _ = send.send(());
        second
    });
    second.refused(429, "TOOMANYREQUESTS");
    assert_eq!(first.status(), StatusCode::ACCEPTED);
    assert_eq!(fixture.get(&place).await.is(204).header("range"), "0-3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_error_is_json_of_the_specified_form() {
    let fixture = Fixture::new();
    fixture.image("a", "v1", "1").await;
    for (method, path) in [
        (Method::GET, "/v2/A/tags/list"),
        (Method::GET, "/v2/a/manifests/none"),
        (Method::PUT, "/v2/a/manifests/v1"),
        (Method::GET, "/v2/a/blobs/sha256:zz"),
        (Method::PATCH, "/v2/a/blobs/uploads/none"),
        (Method::GET, "/v2/never/tags/list"),
        (Method::PATCH, "/v2/a/tags/list"),
        (Method::GET, "/v2/a/nowhere"),
    ] {
        let answer = fixture.ask(method, path, &[], "").await;
        assert!(answer.status.is_client_error(), "{path}");
        assert_eq!(answer.header("content-type"), "application/json", "{path}");
        let document = answer.json();
        let error = &document["errors"][0];
        let code = error["code"].as_str().unwrap();
        assert!(code.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_'), "{code}");
        assert!(error["message"].is_string(), "{path}");
    }
}

// Tests of unsupported HTTP methods, authentication and read-only mode.

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_methods_are_405_with_allow() {
    let fixture = Fixture::new();
    let answer = fixture.ask(Method::POST, "/v2/a/manifests/x", &[], "").await;
    assert_eq!(answer.header("allow"), "GET, HEAD, PUT, DELETE");
    answer.refused(405, "UNSUPPORTED");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_read_only_registry_refuses_every_write() {
    let fixture = Fixture::with(None, true);
    for (method, path) in [
        (Method::POST, "/v2/a/blobs/uploads/".to_owned()),
        (Method::PUT, "/v2/a/manifests/x".to_owned()),
        (Method::DELETE, format!("/v2/a/blobs/{}", Digest::sha256(b"x"))),
    ] {
        fixture.ask(method, &path, &[], "").await.refused(405, "UNSUPPORTED");
    }
    fixture.get("/v2/").await.is(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_endpoint_requires_authentication() {
    let hash = bcrypt::hash("secret", 4).unwrap();
    let fixture = Fixture::with(Some(&format!("me:{hash}\n")), false);
    for path in ["/v2/", "/v2/_catalog", "/v2/a/tags/list"] {
        let answer = fixture.get(path).await;
        assert!(answer.header("www-authenticate").starts_with("Basic realm="), "{path}");
        answer.refused(401, "UNAUTHORIZED");
    }
    let good = [("authorization", "Basic bWU6c2VjcmV0")];
    fixture.ask(Method::GET, "/v2/", &good, "").await.is(200);
    fixture.ask(Method::GET, "/v2/", &[("authorization", "Basic bWU6d3Jvbmc=")], "").await.refused(401, "UNAUTHORIZED");
}

// Tests of garbage collection while the registry is in use.

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gc_never_removes_acknowledged_pushes() {
    let fixture = Fixture::new();
    let store = Store::open(&fixture.folder.path().join("images")).unwrap();
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let collector = std::thread::spawn({
        let store = store.clone();
        let stop = Arc::clone(&stop);
        move || {
            let mut rounds = 0;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                image::gc::run(&store, image::gc::Options::default()).unwrap();
                rounds += 1;
            }
            rounds
        }
    });
    for number in 0..30 {
        let salt = number.to_string();
        fixture.image("a/b", &format!("v{number}"), &salt).await;
        // Push the same image to a second repository and delete it there. The copy in `a/b` must
        // survive.
        let (_, digest) = fixture.image("other", "latest", &salt).await;
        fixture.ask(Method::DELETE, &format!("/v2/other/manifests/{digest}"), &[], "").await.is(202);
    }
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    assert!(collector.join().unwrap() > 0);
    image::gc::run(&store, image::gc::Options::default()).unwrap();
    for number in 0..30 {
        let manifest = fixture.get(&format!("/v2/a/b/manifests/v{number}")).await.is(200).json();
        for blob in [&manifest["config"], &manifest["layers"][0]] {
            let digest = blob["digest"].as_str().unwrap();
            let body = fixture.get(&format!("/v2/a/b/blobs/{digest}")).await.is(200).body;
            assert_eq!(Digest::sha256(&body).to_string(), digest);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreferenced_blobs_are_collected_after_the_grace_period() {
    let fixture = Fixture::new();
    let store = Store::open(&fixture.folder.path().join("images")).unwrap();
    let (_, digest) = fixture.image("a", "v1", "1").await;
    let layer = Digest::sha256(b"layer 1");
    let link = fixture.folder.path().join(format!("images/registry/repositories/a/_blobs/sha256/{}", layer.hex()));
    let age = || {
        std::fs::File::options()
            .write(true)
            .open(&link)
            .unwrap()
            .set_modified(std::time::SystemTime::UNIX_EPOCH)
            .unwrap()
    };
    age();
    image::gc::run(&store, image::gc::Options::default()).unwrap();
    assert!(store.has(&layer).unwrap(), "a referenced blob is kept regardless of age");
    fixture.ask(Method::DELETE, &format!("/v2/a/manifests/{digest}"), &[], "").await.is(202);
    // Check that the registry no longer reports the deleted image's blobs as in use. The test
    // cannot simply run garbage collection and expect them to be gone, because the server protects
    // all recently uploaded blobs for a few minutes.
    let root = fixture.folder.path().join("images/registry");
    let mut needs = |digest: &Digest, declared: Option<&str>| {
        let manifest = store.manifest(digest, declared)?;
        Ok(manifest.children().map(|child| child.digest).collect())
    };
    let kept = image::repositories::roots(&root, &mut needs).unwrap();
    assert!(!kept.contains(&digest) && !kept.contains(&layer), "{kept:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_body_times_out_and_keeps_the_received_data() {
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    let fixture = Fixture::new();
    let registry =
        Registry::new(storage(&fixture.folder), None, false).silence_max(std::time::Duration::from_millis(50));
    let start = Request::builder().method(Method::POST).uri("/v2/a/b/blobs/uploads/").body(Full::default()).unwrap();
    let location = registry.answer(start).await.headers()["location"].to_str().unwrap().to_owned();
    let some = futures::stream::iter([Ok::<_, std::io::Error>(Frame::data(Bytes::from_static(b"half")))]);
    let body = StreamBody::new(futures::StreamExt::chain(some, futures::stream::pending()));
    let patch = Request::builder().method(Method::PATCH).uri(&location).body(body).unwrap();
    assert_eq!(registry.answer(patch).await.status(), StatusCode::REQUEST_TIMEOUT);
    let status = Request::builder().method(Method::GET).uri(&location).body(Full::<Bytes>::default()).unwrap();
    assert_eq!(registry.answer(status).await.headers()["range"], "0-3");
    let body = StreamBody::new(futures::stream::pending::<Result<Frame<Bytes>, std::io::Error>>());
    let put = Request::builder().method(Method::PUT).uri("/v2/a/b/manifests/1").body(body).unwrap();
    assert_eq!(registry.answer(put).await.status(), StatusCode::REQUEST_TIMEOUT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn store_check_reports_missing_repository_content() {
    let fixture = Fixture::new();
    let store = Store::open(&fixture.folder.path().join("images")).unwrap();
    let (_, digest) = fixture.image("a/b", "v1", "1").await;
    assert_eq!(store.check().unwrap().problems, [""; 0]);
    let blob = |digest: &Digest| fixture.folder.path().join(format!("images/blobs/sha256/{}", digest.hex()));
    // Delete a layer's file from disk. The store check must report it as missing, but only until a
    // client also deletes the blob from the repository.
    let layer = Digest::sha256(b"layer 1");
    std::fs::remove_file(blob(&layer)).unwrap();
    assert!(store.check().unwrap().problems.concat().contains("repository a/b: blob"));
    fixture.ask(Method::DELETE, &format!("/v2/a/b/blobs/{layer}"), &[], "").await.is(202);
    assert_eq!(store.check().unwrap().problems, [""; 0]);
    std::fs::remove_file(blob(&digest)).unwrap();
    assert!(store.check().unwrap().problems.concat().contains("manifest"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_very_slow_body_times_out() {
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    let fixture = Fixture::new();
    let limit = std::time::Duration::from_millis(200);
    let registry = Registry::new(storage(&fixture.folder), None, false).silence_max(limit);
    let start = Request::builder().method(Method::POST).uri("/v2/a/b/blobs/uploads/").body(Full::default()).unwrap();
    let location = registry.answer(start).await.headers()["location"].to_str().unwrap().to_owned();
    // Send the request body at one byte per 100 ms. That is frequent enough to avoid the idle
    // timeout, but below the minimum transfer rate, so the server must still abort it.
    let drips = futures::stream::unfold((), |()| async {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        Some((Ok::<_, std::io::Error>(Frame::data(Bytes::from_static(b"x"))), ()))
    });
    let patch = Request::builder().method(Method::PATCH).uri(&location).body(StreamBody::new(Box::pin(drips))).unwrap();
    let answer = tokio::time::timeout(std::time::Duration::from_secs(30), registry.answer(patch)).await.unwrap();
    assert_eq!(answer.status(), StatusCode::REQUEST_TIMEOUT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn immutable_tags_cannot_move_and_every_write_is_logged() {
    use std::sync::Mutex;
    let fixture = Fixture::new();
    let (raw, digest) = fixture.image("a", "v1", "1").await;
    let (other, second) = fixture.image("a", "v2", "2").await;
    let lines = Arc::new(Mutex::new(Vec::new()));
    let kept = Arc::clone(&lines);
    let log = move |line: &str| kept.lock().unwrap().push(serde_json::from_str::<Value>(line).unwrap());
    let registry = Registry::new(storage(&fixture.folder), None, false).fixed_tags(true).logging(log);
    let fixture = Fixture { folder: fixture.folder, registry };
    fixture.put("a", "v1", media::OCI_MANIFEST, &other).await.refused(409, "DENIED");
    fixture.put("a", &format!("{second}?tag=v3&tag=v1"), media::OCI_MANIFEST, &other).await.refused(409, "DENIED");
    fixture.get("/v2/a/manifests/v3").await.refused(404, "MANIFEST_UNKNOWN");
    assert_eq!(fixture.get("/v2/a/manifests/v1").await.is(200).header("docker-content-digest"), digest.to_string());
    // Tags are immutable here, but pushing the manifest that the tag already points to must
    // succeed.
    fixture.put("a", "v1", media::OCI_MANIFEST, &raw).await.is(201);
    let lines = lines.lock().unwrap();
    assert_eq!(lines.len(), 3, "reads are not logged: {lines:?}");
    assert_eq!((&lines[0]["status"], &lines[0]["path"]), (&json!(409), &json!("/v2/a/manifests/v1")));
    assert_eq!((&lines[2]["method"], &lines[2]["digest"]), (&json!("PUT"), &json!(digest.to_string())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_push_is_announced_and_a_full_channel_delays_none() {
    let fixture = Fixture::new();
    let (raw, digest) = fixture.image("a", "v1", "1").await;
    let (sender, mut pushes) = tokio::sync::mpsc::channel(2);
    let registry = Registry::new(storage(&fixture.folder), None, false).announcing(sender);
    let fixture = Fixture { folder: fixture.folder, registry };
    fixture.put("a", "v2", media::OCI_MANIFEST, b"no manifest").await.refused(400, "MANIFEST_INVALID");
    fixture.put("a", "v2", media::OCI_MANIFEST, &raw).await.is(201);
    fixture.put("a", &digest.to_string(), media::OCI_MANIFEST, &raw).await.is(201);
    fixture.put("a", "v3", media::OCI_MANIFEST, &raw).await.is(201);
    let push = |tags: &[&str]| Push {
        repository: "a".to_owned(),
        tags: tags.iter().map(|&tag| tag.to_owned()).collect(),
        digest,
    };
    assert_eq!(pushes.try_recv(), Ok(push(&["v2"])));
    assert_eq!(pushes.try_recv(), Ok(push(&[])));
    assert!(pushes.try_recv().is_err(), "the third found the channel full");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_push_with_too_many_tags_sets_none() {
    let fixture = Fixture::new();
    let (raw, digest) = fixture.image("a", "v1", "1").await;
    let tags: Vec<String> = (0..11).map(|number| format!("tag=t{number}")).collect();
    let path = |count: usize| format!("{digest}?{}", tags[..count].join("&"));
    fixture.put("a", &path(11), media::OCI_MANIFEST, &raw).await.refused(414, "UNSUPPORTED");
    fixture.get("/v2/a/manifests/t0").await.is(404);
    fixture.put("a", &path(10), media::OCI_MANIFEST, &raw).await.is(201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_index_renews_the_protection_of_its_blobs() {
    let fixture = Fixture::new();
    let index = json!({"schemaVersion": 2, "manifests": [fixture.blob("a", b"x", "x/y").await]});
    let links = fixture.folder.path().join("images/registry/repositories/a/_blobs/sha256");
    let link = std::fs::File::open(links.join(Digest::sha256(b"x").hex())).unwrap();
    link.set_modified(std::time::UNIX_EPOCH).unwrap();
    fixture.put("a", "v1", media::OCI_INDEX, index.to_string().as_bytes()).await.is(201);
    assert!(link.metadata().unwrap().modified().unwrap() > std::time::UNIX_EPOCH);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conditional_write_does_not_replace_another_push() {
    let fixture = Fixture::new();
    let (raw, old) = fixture.image("a", "1", "old").await;
    let (_, new) = fixture.image("a", "1", "new").await;
    let [old, new] = [old, new].map(|digest| format!("\"{digest}\""));
    for (method, condition, status) in [
        (Method::PUT, ("if-none-match", "*"), 412),
        (Method::PUT, ("if-match", old.as_str()), 412),
        (Method::DELETE, ("if-match", old.as_str()), 412),
        (Method::PUT, ("if-match", new.as_str()), 201),
        (Method::PUT, ("if-match", new.as_str()), 201),
        (Method::DELETE, ("if-match", old.as_str()), 202),
        (Method::PUT, ("if-none-match", "*"), 201),
        (Method::DELETE, ("if-match", old.as_str()), 202),
    ] {
        let headers = [("content-type", media::OCI_MANIFEST), ("shoal-pushed", "7000000000"), condition];
        fixture.ask(method, "/v2/a/manifests/1", &headers, raw.clone()).await.is(status);
    }
    let deleted = fixture.get("/v2/a/manifests/1").await.is(404);
    assert!(deleted.header("shoal-pushed") == "7000000000" && deleted.header("shoal-deleted").len() > 10);
    assert_eq!(fixture.get("/v2/a/manifests/2").await.header("shoal-deleted"), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_times_of_a_tag_never_go_back() {
    let fixture = Fixture::new();
    let (raw, _) = fixture.image("a", "1", "old").await;
    let path = "/v2/a/manifests/1";
    let mut times: Vec<u64> = Vec::new();
    for header in [("shoal-pushed", "9000000000000000000"), ("accept", "*/*"), ("shoal-pushed", "7")] {
        fixture.ask(Method::PUT, path, &[("content-type", media::OCI_MANIFEST), header], raw.clone()).await.is(201);
        times.push(fixture.get(path).await.header("shoal-pushed").parse().unwrap());
    }
    fixture.ask(Method::DELETE, path, &[], raw).await.is(202);
    times.push(fixture.get(path).await.header("shoal-deleted").parse().unwrap());
    assert!(times.is_sorted_by(|one, next| one < next), "{times:?}");
}
