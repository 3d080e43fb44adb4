//! Tests uploads through proxies that limit the size or duration of requests.

use crate::fake::{FakeRegistry, Reply, Seen, options};
use image::remote::Limits;
use image::remote::client::Repository;
use image::remote::transport::{Identity, Transport};
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use oci::manifest::media;
use std::io::Write as _;
use std::sync::{Arc, Mutex};

const MEBIBYTE: usize = 1 << 20;

/// A fake registry that accepts one chunked upload at a time.
#[derive(Default)]
struct Target {
    upload: Vec<u8>,
    blobs: Vec<Vec<u8>>,
    chunk_min: Option<usize>,
}

impl Target {
    fn answer(&mut self, seen: &Seen) -> Reply {
        let range = format!("0-{}", self.upload.len().saturating_sub(1));
        let upload = |status| Reply::new(status, "").header("location", "/v2/a/blobs/uploads/1");
        match seen.method.as_str() {
            "HEAD" => {
                let has = |blob: &Vec<u8>| seen.path.ends_with(&Digest::sha256(blob).to_string());
                Reply::new(if self.blobs.iter().any(has) { 200 } else { 404 }, "")
            }
            "POST" => {
                self.upload.clear();
                let least = self.chunk_min.map(|least| ("OCI-Chunk-Min-Length".to_owned(), least.to_string()));
                Reply { headers: upload(202).headers.into_iter().chain(least).collect(), ..upload(202) }
            }
            "GET" => upload(204).header("range", range),
            "PATCH" | "PUT" => {
                let first = seen.headers.get("content-range").map_or("0", |range| range.split_once('-').unwrap().0);
                if first != self.upload.len().to_string() {
                    return upload(416).header("range", range);
                }
                self.upload.extend(&seen.body);
                if seen.method == "PATCH" {
                    return upload(202);
                }
                self.blobs.push(std::mem::take(&mut self.upload));
                Reply::new(201, "")
            }
            _ => Reply::new(405, ""),
        }
    }
}

fn repository(fake: &FakeRegistry) -> Repository {
    let limits = Limits { attempts: 3, ..options().limits };
    let transport = Arc::new(Transport::new(options().config, Identity::default(), limits));
    Repository::open(transport, &fake.address.to_string(), "a", true).unwrap()
}

async fn push(repository: &Repository, content: &[u8]) -> Result<(), String> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(content).unwrap();
    let blob = Descriptor::new(media::OCI_LAYER, Digest::sha256(content), content.len() as u64);
    let pushed = repository.push_blob(&blob, Arc::new(file), None, &[], &|_| {}).await;
    pushed.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_shrink_to_fit_a_proxy_body_limit() {
    let target = Arc::new(Mutex::new(Target::default()));
    let fake = FakeRegistry::behind_proxy(MEBIBYTE as u64, {
        let target = Arc::clone(&target);
        move |seen| target.lock().unwrap().answer(seen)
    });
    let repository = repository(&fake);
    let blobs: Vec<Vec<u8>> = (0..2).map(|n| vec![n; 3 * MEBIBYTE + 7]).collect();
    let refused = || {
        let too_large =
            |seen: &Seen| seen.headers.get("content-length").is_some_and(|n| n.parse::<usize>().unwrap() > MEBIBYTE);
        fake.seen().iter().filter(|seen| too_large(seen)).count()
    };
    push(&repository, &blobs[0]).await.unwrap();
    assert_eq!(refused(), 2, "3 and 2 MiB");
    push(&repository, &blobs[1]).await.unwrap();
    assert_eq!(refused(), 2, "the next blob reuses the reduced chunk size");
    assert!(target.lock().unwrap().blobs == blobs);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_limit_below_the_minimum_chunk_is_reported() {
    for (chunk_min, least) in [(None, 512), (Some(2 * MEBIBYTE), 2048)] {
        let target = Mutex::new(Target { chunk_min, ..Target::default() });
        let fake = FakeRegistry::behind_proxy(1000, move |seen| target.lock().unwrap().answer(seen));
        let error = push(&repository(&fake), &vec![0; 3 * MEBIBYTE]).await.unwrap_err();
        let wanted = format!("refuses a request of {least} KiB (status 413)");
        assert!(error.contains(&wanted) && error.contains("client_max_body_size"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_is_not_retried_before_retry_after() {
    let target = Mutex::new(Target::default());
    let fake = FakeRegistry::start(move |seen| {
        let busy = Reply::new(429, "").header("retry-after", "3600");
        if seen.body.is_empty() { target.lock().unwrap().answer(seen) } else { busy }
    });
    let error = push(&repository(&fake), b"x").await.unwrap_err();
    assert!(error.contains("answered 429"), "{error}");
    assert_eq!(fake.seen().iter().filter(|seen| !seen.body.is_empty()).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_timeouts_shrink_chunks_or_are_reported() {
    for (status, passes, works) in [(504, 2 * MEBIBYTE, true), (499, 0, false), (408, 0, false)] {
        let target = Mutex::new(Target::default());
        let fake = FakeRegistry::start(move |seen| {
            if seen.body.len() > passes { Reply::new(status, "") } else { target.lock().unwrap().answer(seen) }
        });
        let outcome = push(&repository(&fake), &vec![0; 3 * MEBIBYTE]).await;
        if works {
            outcome.unwrap();
        } else {
            let error = outcome.unwrap_err();
            assert!(error.contains(&format!("ended an upload with status {status} after ")), "{error}");
        }
    }
}
