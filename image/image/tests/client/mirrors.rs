//! Tests that a failing mirror is skipped quickly, reported once and remembered by later pulls.

use crate::fake::{FakeRegistry, Image, Reply, options, store};
use image::Store;
use image::progress::Silent;
use image::pull::{PullOptions, pull};
use image::remote::Limits;
use std::net::{SocketAddr, TcpListener};
use std::sync::Mutex;
use std::time::Duration;
use tokio::net::TcpSocket;

/// Returns pull options that configure `mirror` for `registry`.
fn mirrored(registry: SocketAddr, mirror: SocketAddr, on_delay: fn(&str)) -> PullOptions {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("registries.conf");
    let rule = format!("[[registry]]\nlocation='{registry}'\n[[registry.mirror]]\nlocation='{mirror}'\n");
    std::fs::write(&path, rule).unwrap();
    let mut options = options();
    options.config.read(&path).unwrap();
    // Use a timeout long enough that working servers do not hit it on a busy machine.
    let patience = Duration::from_secs(2);
    options.limits = Limits { mirror_answer: patience, stall: patience, on_delay: Some(on_delay), ..options.limits };
    options
}

fn honest(image: &Image) -> FakeRegistry {
    let image = image.clone();
    FakeRegistry::start(move |seen| image.answer(seen))
}

/// A reserved port that refuses connections until `open` is called.
struct Closed(TcpSocket);

impl Closed {
    fn new() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        Self(socket)
    }

    fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }

    fn open(self) -> TcpListener {
        self.0.listen(64).unwrap().into_std().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_mirror_is_reported_and_skipped_by_later_pulls() {
    static NOTICES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let one = Image::new(1000);
    let other = Image::new(2000);
    let registry = honest(&one);
    let second = honest(&other);
    let closed = Closed::new();
    let mirror = closed.address();
    let on_delay = |text: &str| NOTICES.lock().unwrap().push(text.to_owned());
    let (folder, store) = store();
    pull(&store, &registry.reference("a:1"), &mirrored(registry.address, mirror, on_delay), &Silent).await.unwrap();
    // The mirror is up again, but a new process reads the recorded failure and skips it.
    let back = closed.open();
    let later = Store::open(&folder.path().join("images")).unwrap();
    pull(&later, &second.reference("a:1"), &mirrored(second.address, mirror, on_delay), &Silent).await.unwrap();
    assert!(back.accept().is_err(), "the mirror was asked");
    let notices = NOTICES.lock().unwrap();
    let line = format!("skipping the mirror {mirror} for 5 minutes: failed to connect to {mirror}: ");
    assert!(notices.len() == 2 && notices.iter().all(|notices| notices.starts_with(&line)), "{notices:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_mirror_times_out_only_once() {
    static NOTICES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let image = Image::new(1000);
    let registry = honest(&image);
    // Simulate a hung mirror with a listener that never serves its connections. The kernel
    // completes the TCP handshake, but no response is ever sent.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let on_delay = |text: &str| NOTICES.lock().unwrap().push(text.to_owned());
    let options = mirrored(registry.address, silent.local_addr().unwrap(), on_delay);
    let (_folder, store) = store();
    pull(&store, &registry.reference("a:1"), &options, &Silent).await.unwrap();
    assert!(silent.accept().is_ok() && silent.accept().is_err(), "it is asked once");
    let notices = NOTICES.lock().unwrap();
    assert!(notices.len() == 1 && notices[0].contains("no byte arrived"), "{notices:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_that_stalls_during_a_blob_is_skipped() {
    static NOTICES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let image = Image::new(200 << 20 >> 10);
    let registry = honest(&image);
    let mirror = FakeRegistry::start({
        let image = image.clone();
        move |seen| Reply { stall: seen.path.contains("/blobs/"), ..image.answer(seen) }
    });
    let on_delay = |text: &str| NOTICES.lock().unwrap().push(text.to_owned());
    let (_folder, store) = store();
    let options = mirrored(registry.address, mirror.address, on_delay);
    pull(&store, &registry.reference("a:1"), &options, &Silent).await.unwrap();
    assert_eq!((registry.count("/manifests/"), mirror.count("/manifests/")), (0, 1));
    let notices = NOTICES.lock().unwrap();
    assert!(notices.len() == 1 && notices[0].contains("no byte arrived"), "{notices:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_mirror_is_retried_if_the_registry_is_unreachable() {
    let image = Image::new(1000);
    let unreachable = Closed::new();
    let mirror = Closed::new();
    let registry = unreachable.address();
    let mut options = mirrored(registry, mirror.address(), |_| {});
    options.limits.attempts = 1;
    let (_folder, store) = store();
    let reference = format!("{registry}/a:1").parse().unwrap();
    assert!(pull(&store, &reference, &options, &Silent).await.is_err());
    let open = mirror.open();
    open.set_nonblocking(false).unwrap();
    let _mirror = FakeRegistry::start_on(open, move |seen| image.answer(seen));
    pull(&store, &reference, &options, &Silent).await.unwrap();
    // A successful pull through the mirror must delete the file that recorded its earlier failure.
    let kept = std::fs::read_dir(store.path().join("mirrors")).unwrap().count();
    assert_eq!(kept, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_that_trickles_is_skipped() {
    static NOTICES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let trickling = async |part: &'static str| {
        let image = Image::new(1000);
        let registry = honest(&image);
        let mirror = FakeRegistry::start(move |seen| Reply { trickle: seen.path.contains(part), ..image.answer(seen) });
        let mut options =
            mirrored(registry.address, mirror.address, |text| NOTICES.lock().unwrap().push(text.to_owned()));
        options.limits.mirror_answer = Duration::from_secs(60);
        let (_folder, store) = store();
        pull(&store, &registry.reference("a:1"), &options, &Silent).await.unwrap();
    };
    trickling("/manifests/").await;
    trickling("/blobs/").await;
    let notices = NOTICES.lock().unwrap();
    assert!(notices.len() == 2 && notices.iter().all(|notices| notices.contains("sends too slowly")), "{notices:?}");
}

/// dockerd 28.5.2 gives up after one timeout of 15 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_that_drops_packets_is_tried_once() {
    // The kernel drops the connection requests for a listener whose queue is full.
    let full = Closed::new().0.listen(0).unwrap();
    let address = full.local_addr().unwrap();
    let _queued = std::net::TcpStream::connect(address).unwrap();
    let mut options = options();
    options.limits =
        Limits { connect: Duration::from_millis(300), on_delay: Some(|retry| panic!("{retry}")), ..options.limits };
    let (_folder, store) = store();
    let error = pull(&store, &format!("{address}/a:1").parse().unwrap(), &options, &Silent).await.unwrap_err();
    assert!(crate::fake::text(&error).contains("no answer within the time limit"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_lists_the_tags_of_an_unreachable_registry() {
    static NOTICES: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let registry = Closed::new();
    let mirror = FakeRegistry::start(|_| Reply::new(200, r#"{"tags":["1"]}"#));
    let mut options =
        mirrored(registry.address(), mirror.address, |text| NOTICES.lock().unwrap().push(text.to_owned()));
    options.limits.attempts = 1;
    let repository = options.repository(&format!("{}/a", registry.address()).parse().unwrap()).unwrap();
    assert_eq!(repository.tags().await.unwrap(), ["1"]);
    assert!(NOTICES.lock().unwrap().iter().any(|text| text.contains("may be incomplete")));
}
