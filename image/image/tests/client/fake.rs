//! A scriptable fake registry on a loopback socket, and a test image for it to serve.

use image::Store;
use image::pull::{PullError, PullOptions};
use image::remote::Limits;
use oci::digest::Digest;
use oci::manifest::media;
use oci::reference::Reference;
use serde_json::json;
use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A recorded request. Header names are lowercase.
#[derive(Debug, Clone)]
pub(crate) struct Seen {
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) headers: HashMap<String, String>,
    pub(crate) body: Vec<u8>,
}

/// A scripted response.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
    /// Close the connection after this many bytes of the body.
    pub(crate) cut_after: Option<usize>,
    /// Stop sending after half of the body.
    pub(crate) stall: bool,
    /// Send the body at ten bytes per second.
    pub(crate) trickle: bool,
    /// Overrides `Content-Length` with a wrong value.
    pub(crate) length: Option<usize>,
}

impl Reply {
    pub(crate) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            headers: Vec::new(),
            body: body.into(),
            cut_after: None,
            stall: false,
            trickle: false,
            length: None,
        }
    }

    pub(crate) fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_owned(), value.into()));
        self
    }
}

/// An HTTP server that answers each request with a closure.
pub(crate) struct FakeRegistry {
    pub(crate) address: SocketAddr,
    pub(crate) seen: Arc<Mutex<Vec<Seen>>>,
    /// Total number of response body bytes sent.
    pub(crate) sent: Arc<AtomicU64>,
}

impl FakeRegistry {
    pub(crate) fn start(act: impl Fn(&Seen) -> Reply + Send + Sync + 'static) -> Self {
        Self::behind_proxy(u64::MAX, act)
    }

    /// Starts a server that imitates nginx's request size limit. It responds with 413 before
    /// reading any body that is larger than `body_max` bytes.
    pub(crate) fn behind_proxy(body_max: u64, act: impl Fn(&Seen) -> Reply + Send + Sync + 'static) -> Self {
        Self::serve(TcpListener::bind("127.0.0.1:0").unwrap(), body_max, act)
    }

    /// Starts a server on an existing listener.
    pub(crate) fn start_on(listener: TcpListener, act: impl Fn(&Seen) -> Reply + Send + Sync + 'static) -> Self {
        Self::serve(listener, u64::MAX, act)
    }

    fn serve(listener: TcpListener, body_max: u64, act: impl Fn(&Seen) -> Reply + Send + Sync + 'static) -> Self {
        let address = listener.local_addr().unwrap();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let sent = Arc::new(AtomicU64::new(0));
        let all = Arc::clone(&seen);
        let bytes = Arc::clone(&sent);
        let act = Arc::new(act);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let all = Arc::clone(&all);
                let bytes = Arc::clone(&bytes);
                let act = Arc::clone(&act);
                std::thread::spawn(move || {
                    let _ = talk(stream, &all, &bytes, body_max, &*act);
                });
            }
        });
        Self { address, seen, sent }
    }

    pub(crate) fn reference(&self, rest: &str) -> Reference {
        format!("{}/{rest}", self.address).parse().unwrap()
    }

    pub(crate) fn seen(&self) -> Vec<Seen> {
        self.seen.lock().unwrap().clone()
    }

    pub(crate) fn count(&self, path: &str) -> usize {
        self.seen().iter().filter(|seen| seen.path.contains(path)).count()
    }
}

fn talk(
    stream: TcpStream,
    all: &Mutex<Vec<Seen>>,
    bytes: &AtomicU64,
    body_max: u64,
    act: &dyn Fn(&Seen) -> Reply,
) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut out = stream.try_clone()?;
    let mut reader = BufReader::new(stream);
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let mut words = line.split_whitespace();
        let method = words.next().unwrap_or("").to_owned();
        let path = words.next().unwrap_or("").to_owned();
        let mut headers = HashMap::new();
        loop {
            let mut line = String::new();
            reader.read_line(&mut line)?;
            let Some((name, value)) = line.trim_end().split_once(": ") else { break };
            headers.insert(name.to_ascii_lowercase(), value.to_owned());
        }
        let length: u64 = headers.get("content-length").and_then(|text| text.parse().ok()).unwrap_or(0);
        if length > body_max {
            all.lock().unwrap().push(Seen { method, path, headers, body: Vec::new() });
            let page = "<html><center>nginx</center></html>";
            let length = page.len();
            let head =
                format!("HTTP/1.1 413 Request Entity Too Large\r\ncontent-length: {length}\r\nconnection: close");
            out.write_all(format!("{head}\r\ncontent-type: text/html\r\n\r\n{page}").as_bytes())?;
            // Read and discard the rest of the request. Closing a socket with unread data resets
            // the connection, and the client might then never see the 413 response.
            out.shutdown(std::net::Shutdown::Write)?;
            return std::io::copy(&mut reader, &mut std::io::sink()).map(drop);
        }
        let mut body = Vec::new();
        reader.by_ref().take(length).read_to_end(&mut body)?;
        let seen = Seen { method, path, headers, body };
        let head = seen.method == "HEAD";
        let what = act(&seen);
        all.lock().unwrap().push(seen);
        let mut text =
            format!("HTTP/1.1 {} X\r\ncontent-length: {}\r\n", what.status, what.length.unwrap_or(what.body.len()));
        for (name, value) in &what.headers {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        out.write_all(text.as_bytes())?;
        out.write_all(b"\r\n")?;
        if head {
            continue;
        }
        let end = what.cut_after.unwrap_or(what.body.len()).min(what.body.len());
        let end = if what.stall { end / 2 } else { end };
        if what.trickle {
            for byte in &what.body {
                out.write_all(&[*byte])?;
                std::thread::sleep(Duration::from_millis(100));
            }
            continue;
        }
        out.write_all(&what.body[..end])?;
        bytes.fetch_add(end as u64, Ordering::Relaxed);
        if what.stall {
            std::thread::sleep(Duration::from_secs(5));
        }
        if what.cut_after.is_some() || what.stall || what.length.is_some() {
            return Ok(());
        }
    }
}

/// The blobs of a single-layer image.
#[derive(Clone)]
pub(crate) struct Image {
    pub(crate) layer: Vec<u8>,
    pub(crate) config: Vec<u8>,
    pub(crate) manifest: Vec<u8>,
}

impl Image {
    pub(crate) fn new(layer_bytes: usize) -> Self {
        // Use pseudo-random bytes so that a range written at the wrong offset changes the digest.
        let layer: Vec<u8> =
            (0..layer_bytes).map(|at| (at.wrapping_mul(2_654_435_761) >> 13).to_le_bytes()[0]).collect();
        let config = json!({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": {"type": "layers",
            "diff_ids": [Digest::sha256(&layer).to_string()]}})
        .to_string()
        .into_bytes();
        let manifest = json!({"schemaVersion": 2, "mediaType": media::OCI_MANIFEST,
            "config": {"mediaType": media::OCI_CONFIG, "digest": Digest::sha256(&config).to_string(), "size": config.len()},
            "layers": [{"mediaType": media::OCI_LAYER, "digest": Digest::sha256(&layer).to_string(), "size": layer.len()}]})
        .to_string()
        .into_bytes();
        Self { layer, config, manifest }
    }

    pub(crate) fn layer_path(&self) -> String {
        format!("/blobs/{}", Digest::sha256(&self.layer))
    }

    /// Returns the response of a well-behaved registry.
    pub(crate) fn answer(&self, seen: &Seen) -> Reply {
        if seen.path.contains("/manifests/") {
            return Reply::new(200, self.manifest.clone()).header("content-type", media::OCI_MANIFEST);
        }
        for blob in [&self.layer, &self.config] {
            if !seen.path.ends_with(&Digest::sha256(blob).to_string()) {
                continue;
            }
            let Some(range) = seen.headers.get("range").and_then(|text| text.strip_prefix("bytes=")) else {
                return Reply::new(200, blob.clone());
            };
            let (first, last) = range.split_once('-').unwrap();
            let first: usize = first.parse().unwrap();
            let last: usize = last.parse().unwrap();
            let act = Reply::new(206, blob[first..=last].to_vec());
            return act.header("content-range", format!("bytes {first}-{last}/{}", blob.len()));
        }
        Reply::new(404, "{}")
    }
}

pub(crate) fn options() -> PullOptions {
    let limits = Limits { connect: Duration::from_secs(2), stall: Duration::from_secs(2), ..Limits::default() };
    PullOptions { limits, platform: Some("linux/amd64".parse().unwrap()), ..PullOptions::default() }
}

pub(crate) fn store() -> (tempfile::TempDir, Store) {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(&folder.path().join("images")).unwrap();
    (folder, store)
}

pub(crate) fn text(error: &PullError) -> String {
    let mut text = error.to_string();
    let mut next = std::error::Error::source(error);
    while let Some(cause) = next {
        text.push_str(" | ");
        text.push_str(&cause.to_string());
        next = cause.source();
    }
    text
}
