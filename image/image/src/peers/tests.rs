//! Tests of transfers over links in memory.

use super::fetcher::{End, Fetcher};
use super::wire::{Reply, Request};
use super::*;
use crate::deltas::{Bases, Delta, Scratch, Whole};
use crate::store::Claim;
use crate::store::testing::{image, scratch};
use futures::future::BoxFuture;
use kernel::sync::locked;
use oci::Digest;
use oci::manifest::{ImageManifest, media};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

#[derive(Clone, Copy)]
enum Manner {
    Honest,
    /// The stream breaks after this many bytes.
    Breaks(u64),
    /// The node is down after this many bytes.
    Dies(u64),
    /// The node says that it has everything, and stays alive, but sends no chunk.
    Promises,
    /// The node sends a chunk that nobody has requested.
    Pushes,
    /// Like `Promises`, but the node sends chunks of a slot that is not open.
    Strays,
}

struct Node {
    _folder: tempfile::TempDir,
    store: Store,
    offers: Offers,
    manner: Manner,
    /// The bytes per second and the delay of its link.
    link: Option<(u64, Duration)>,
    sent: AtomicU64,
    /// The longest wait in the queue of its link.
    queued: Mutex<Duration>,
}

impl Node {
    fn new(manner: Manner, link: Option<(u64, Duration)>) -> Arc<Self> {
        let (_folder, store) = scratch();
        Arc::new(Self {
            _folder,
            store,
            offers: Offers::default(),
            manner,
            link,
            sent: 0.into(),
            queued: Mutex::default(),
        })
    }

    fn with(manner: Manner, link: Option<(u64, Duration)>, bytes: &[u8]) -> Arc<Self> {
        let node = Self::new(manner, link);
        node.store.put(media::OCI_LAYER, bytes).unwrap();
        node
    }

    fn is_down(&self) -> bool {
        matches!(self.manner, Manner::Dies(after) if self.sent() > after)
    }

    fn sent(&self) -> u64 {
        self.sent.load(Ordering::SeqCst)
    }

    /// Carries the node's bytes over its link.
    async fn send(self: Arc<Self>, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let (queue, mut queued) = tokio::sync::mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        let take = async move {
            let mut free_at = Instant::now();
            // A slow link delivers packet by packet.
            let is_slow = self.link.is_some_and(|(rate, _)| rate < 1 << 20);
            let mut buffer = vec![0; if is_slow { 1448 } else { 16 << 10 }];
            let start = self.sent();
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                let mut due = Instant::now();
                if let Some((rate, delay)) = self.link {
                    free_at = free_at.max(due) + Duration::from_secs_f64(length as f64 / rate as f64);
                    let mut longest = locked(&self.queued);
                    *longest = longest.max(free_at - due);
                    due = free_at + delay;
                }
                let sent = self.sent.fetch_add(length as u64, Ordering::SeqCst);
                let _ = queue.send((due, buffer[..length].to_vec()));
                match self.manner {
                    Manner::Breaks(after) if sent - start > after => break,
                    Manner::Dies(after) if sent > after => break,
                    _ => {}
                }
            }
        };
        let give = async {
            while let Some((due, bytes)) = queued.recv().await {
                if due > Instant::now() {
                    tokio::time::sleep_until(due).await;
                }
                let _ = to.write_all(&bytes).await;
            }
            let _ = to.shutdown().await;
        };
        tokio::join!(take, give);
    }

    async fn answer(self: Arc<Self>, mut stream: tokio::io::DuplexStream) -> io::Result<()> {
        if !matches!(self.manner, Manner::Promises | Manner::Pushes | Manner::Strays) {
            return Err(serve(stream, &*self, Some(self.offers.watch()).filter(|_| self.link.is_none())).await);
        }
        loop {
            let frame = match serde_json::from_slice(&wire::read(&mut stream, Duration::from_secs(60)).await?.1)? {
                Request::Want { slot, blob, .. } => {
                    let pieces = pieces::Pieces { held: pieces::Grid::new(blob.size).all(), claimed: 0 };
                    wire::message(&Reply::Has { slot, pieces })?
                }
                Request::Read { slot, range } if matches!(self.manner, Manner::Pushes) => {
                    wire::chunk(wire::CHUNK, slot, range.start + 1, &[0; 4096])?
                }
                Request::Alive if matches!(self.manner, Manner::Strays) => wire::chunk(wire::CHUNK, 99, 0, &[0])?,
                _ => wire::message(&Reply::Alive)?,
            };
            wire::write(&mut stream, &frame).await?;
        }
    }
}

impl Blobs for Node {
    fn open(&self, blob: Digest) -> BoxFuture<'_, io::Result<File>> {
        Box::pin(async move { self.store.open_blob(&blob).map_err(io::Error::other) })
    }

    fn delta(&self, digest: Digest, blob: File, bases: Bases) -> BoxFuture<'_, Result<Delta, Whole>> {
        Scratch::in_store(&self.store).spawn(move |scratch| deltas::make(scratch, digest, &blob, &bases))
    }
}

/// The view of one node. A node with a link is at another site.
struct View {
    nodes: Vec<Arc<Node>>,
    /// The nodes below this index are holders. The others fetch too, and the first of them leads.
    holders: usize,
    own: Option<usize>,
    withheld: Option<Digest>,
}

impl View {
    fn of(holders: &[&Arc<Node>]) -> Arc<Self> {
        Arc::new(Self {
            nodes: holders.iter().copied().cloned().collect(),
            holders: holders.len(),
            own: None,
            withheld: None,
        })
    }

    fn peer(&self, at: usize) -> Peer {
        Peer { id: at as u64, name: format!("n{at}").into(), is_far: self.nodes[at].link.is_some() }
    }
}

impl Peers for View {
    fn holders(&self, blob: Digest) -> BoxFuture<'_, io::Result<Vec<Peer>>> {
        // As in a mesh, the other members of the site may have the blob too.
        let others = (0..self.nodes.len()).filter(|at| Some(*at) != self.own);
        let holders = (self.withheld != Some(blob)).then(|| others.map(|at| self.peer(at)).collect());
        Box::pin(async { holders.ok_or_else(|| io::ErrorKind::NotFound.into()) })
    }

    fn open(&self, peer: u64) -> BoxFuture<'_, io::Result<Box<dyn serve::Stream>>> {
        let node = Arc::clone(&self.nodes[usize::try_from(peer).unwrap()]);
        Box::pin(async move {
            if node.is_down() {
                return Err(io::Error::new(io::ErrorKind::HostUnreachable, "it is down"));
            }
            let [(client, near), (server, far)] = [(); 2].map(|()| tokio::io::duplex(64 << 10));
            let (mut requests, replies_to) = tokio::io::split(near);
            let (replies, mut requests_to) = tokio::io::split(far);
            tokio::spawn(async move {
                tokio::io::copy(&mut requests, &mut requests_to).await.and(requests_to.shutdown().await)
            });
            tokio::spawn(Arc::clone(&node).send(replies, replies_to));
            tokio::spawn(node.answer(server));
            Ok(Box::new(client) as Box<dyn serve::Stream>)
        })
    }

    fn neighbours(&self) -> Neighbours {
        let others = (self.holders..self.nodes.len()).filter(|at| Some(*at) != self.own);
        let first = (self.holders..self.nodes.len()).find(|at| !self.nodes[*at].is_down());
        let leader = first.filter(|first| self.own.is_some_and(|own| own > *first)).map(|first| self.peer(first));
        Neighbours { own: self.own.unwrap_or(0) as u64, peers: others.map(|at| self.peer(at)).collect(), leader }
    }

    fn offers(&self) -> Option<&Offers> {
        Some(&self.nodes[self.own?].offers)
    }
}

/// Returns a holder of `store`, whose repository lacks `withheld`.
pub(crate) fn holder(store: &Store, withheld: Option<Digest>) -> Arc<dyn Peers> {
    let node = Node { store: store.clone(), ..Arc::into_inner(Node::new(Manner::Honest, None)).unwrap() };
    Arc::new(View { nodes: vec![Arc::new(node)], holders: 1, own: None, withheld })
}

const FAR: Option<(u64, Duration)> = Some((1 << 40, Duration::ZERO));

fn noise(length: usize) -> Vec<u8> {
    let mut state = length as u64;
    let next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    };
    std::iter::repeat_with(next).take(length).collect()
}

fn layer(bytes: &[u8]) -> Descriptor {
    Descriptor::new(media::OCI_LAYER, Digest::sha256(bytes), bytes.len() as u64)
}

/// Fetches `bytes` on a paused clock, and returns the seconds that it took.
async fn timed(bytes: &[u8], view: Arc<View>) -> Result<f64, String> {
    let (_folder, store) = scratch();
    let blob = layer(bytes);
    let Ok(Claim::Mine(partial)) = store.claim(&blob.digest, blob.size) else { panic!("the store is new") };
    let partial = Arc::new(partial);
    let holders = view.holders(blob.digest).await.unwrap();
    let order = Order {
        blob: (&blob).into(),
        bases: Vec::new(),
        partial: Some(Arc::clone(&partial)),
        holders,
        scope: Scope::Mesh,
    };
    let began = Instant::now();
    match Fetcher::start(view).run(order).await {
        End::Filled(_) => Arc::into_inner(partial).unwrap().commit().unwrap(),
        end => return Err(format!("{end:?}")),
    }
    Ok(began.elapsed().as_secs_f64())
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_is_full_but_its_queue_stays_short() {
    // The zeros take no time, and must not open the window for the rest.
    let bytes = [vec![0; 4 << 20], noise(640_000)].concat();
    let holder = Node::with(Manner::Honest, Some((16_000, Duration::from_millis(50))), &bytes);
    let seconds = timed(&bytes, View::of(&[&holder])).await.unwrap();
    assert!(seconds < 1.5 * 40.0, "{seconds} s");
    let queued = *locked(&holder.queued);
    assert!(queued < Duration::from_millis(1400), "a heartbeat would have waited for {queued:?}");
}

#[tokio::test(start_paused = true)]
async fn a_long_round_trip_costs_as_much_as_a_slow_start() {
    let bytes = noise(8 << 20);
    let holder = Node::with(Manner::Honest, Some((1 << 30, Duration::from_millis(100))), &bytes);
    let seconds = timed(&bytes, View::of(&[&holder])).await.unwrap();
    assert!(seconds < 1.0, "{seconds} s");
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_keeps_breaking_goes_on_where_it_broke() {
    let bytes = noise(1 << 20);
    let holder = Node::with(Manner::Breaks(100_000), Some((100_000, Duration::ZERO)), &bytes);
    timed(&bytes, View::of(&[&holder])).await.unwrap();
    assert!(holder.sent() < 1_250_000, "{}", holder.sent());
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_does_not_deliver_is_passed_over() {
    let bytes = noise(1 << 20);
    for (manner, cause) in [
        (Manner::Promises, "silent for 20 s"),
        (Manner::Strays, "silent for 20 s"),
        (Manner::Pushes, "not requested"),
        (Manner::Dies(300_000), "it is down"),
    ] {
        for (link, within) in [(None, 4.0), (FAR, 25.0)] {
            let [bad, good] = [manner, Manner::Honest].map(|manner| Node::with(manner, link, &bytes));
            let seconds = timed(&bytes, View::of(&[&bad, &good])).await.unwrap();
            assert!(seconds < within, "{cause}: {seconds} s");
            let error = timed(&bytes, View::of(&[&Node::with(manner, link, &bytes)])).await.unwrap_err();
            assert!(error.contains("n0: ") && error.contains(cause), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_transfer_reuses_what_a_failed_one_got() {
    let bytes = noise(2 << 20);
    let (_folder, store) = scratch();
    let [first, second] = [Manner::Dies(1 << 20), Manner::Honest].map(|manner| Node::with(manner, None, &bytes));
    fetch_one(&store, &layer(&bytes), View::of(&[&first]), &[]).await.unwrap_err();
    fetch_one(&store, &layer(&bytes), View::of(&[&second]), &[]).await.unwrap();
    assert!(second.sent() < 1_250_000, "{}", second.sent());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_copy_is_found_and_named() {
    let bytes = noise(1 << 20);
    let blob = layer(&bytes);
    let [damaged, good] = [(); 2].map(|()| Node::with(Manner::Honest, None, &bytes));
    let path = damaged.store.layout().blob_path(&blob.digest);
    std::fs::remove_file(&path).unwrap();
    File::create(path).unwrap().write_all_at(b"x", blob.size - 1).unwrap();
    let (_folder, store) = scratch();
    let error = fetch_one(&store, &blob, View::of(&[&damaged]), &[]).await.unwrap_err().to_string();
    assert!(error.contains("n0: its copy is damaged") && !store.has(&blob.digest).unwrap(), "{error}");
    fetch_one(&store, &blob, View::of(&[&damaged, &good]), &[]).await.unwrap();
    assert!(store.verify_blob(&blob.digest).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_copy_crosses_to_a_site_even_if_its_leader_dies() {
    let bytes = noise(4 << 20);
    let blob = layer(&bytes);
    for (leader, copies_max) in [(Manner::Honest, 1.1), (Manner::Dies(1 << 20), 2.5)] {
        let holder = Node::with(Manner::Honest, Some((2 << 20, Duration::from_millis(20))), &bytes);
        let site = [leader, Manner::Honest, Manner::Honest, Manner::Honest].map(|manner| Node::new(manner, None));
        let nodes = [&[Arc::clone(&holder)][..], &site].concat();
        let fetch = |own: usize| {
            let view = Arc::new(View { nodes: nodes.clone(), holders: 1, own: Some(own), withheld: None });
            fetch_one(&nodes[own].store, &blob, view, &[])
        };
        futures::future::try_join_all((1..nodes.len()).map(fetch)).await.unwrap();
        let copies = holder.sent() as f64 / blob.size as f64;
        assert!(copies < copies_max, "{copies} copies");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn neighbours_do_not_wait_for_each_other_when_the_holder_is_gone() {
    let bytes = noise(1 << 20);
    let blob = layer(&bytes);
    let holder = Node::with(Manner::Dies(300_000), FAR, &bytes);
    let nodes = vec![holder, Node::new(Manner::Honest, None), Node::new(Manner::Honest, None)];
    let fetch = |own: usize| {
        let view = Arc::new(View { nodes: nodes.clone(), holders: 1, own: Some(own), withheld: None });
        fetch_one(&nodes[own].store, &blob, view, &[])
    };
    let both = tokio::time::timeout(Duration::from_secs(60), futures::future::join_all([1, 2].map(fetch)));
    assert!(both.await.unwrap().iter().all(|outcome| outcome.as_ref().unwrap_err().to_string().contains("it is down")));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_tasks_can_read_one_blob_without_storing_it() {
    let bytes = noise(100_000);
    let blob = layer(&bytes);
    let holder = Node::with(Manner::Honest, None, &bytes);
    let (_folder, store) = scratch();
    futures::future::try_join_all([(); 2].map(|()| fetch_file(&store, &blob, View::of(&[&holder])))).await.unwrap();
    assert!(!store.has(&blob.digest).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_crosses_as_a_delta_unless_its_base_is_gone() {
    let old = noise(1 << 20);
    let new = [&old[..], b"one line"].concat();
    let reference: Reference = "localhost/app:1".parse().unwrap();
    for (has_base, whole) in [(true, None), (false, Some(Whole::BaseGone))] {
        let holder = Node::new(Manner::Honest, FAR);
        let (_folder, store) = scratch();
        let add = |store: &Store, bytes: &[u8]| {
            let layer = store.put(media::OCI_LAYER, bytes).unwrap();
            let rootfs = serde_json::json!({"type": "layers", "diff_ids": [layer.digest]});
            let Platform { os, architecture, .. } = Platform::host();
            let config = serde_json::json!({"architecture": architecture, "os": os, "rootfs": rootfs});
            let config = store.put(media::OCI_CONFIG, config.to_string().as_bytes()).unwrap();
            store
                .put(media::OCI_MANIFEST, &serde_json::to_vec(&ImageManifest::new(config, vec![layer])).unwrap())
                .unwrap()
        };
        store.tag(&reference, &add(&store, &old)).unwrap();
        if has_base {
            add(&holder.store, &old);
        }
        let target = add(&holder.store, &new);
        let traffic = fetch(&store, &reference, &target, View::of(&[&holder]), true).await.unwrap();
        assert_eq!((traffic.far < 10_000, traffic.saved > 1_000_000, traffic.whole), (has_base, has_base, whole));
        assert_eq!(store.image(&reference).unwrap().unwrap().target.digest, target.digest);
        assert!(store.verify_blob(&Digest::sha256(&new)).unwrap());
        assert_eq!(std::fs::read_dir(store.path().join("partial")).unwrap().count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_sends_nothing_beyond_its_credit_and_its_blob() {
    let bytes = noise(1 << 20);
    let blob = Layer::from(&layer(&bytes));
    let node = Node::with(Manner::Honest, FAR, &bytes);
    let want = |slot| Request::Want { slot, blob, bases: Vec::new() };
    let read = |range| Request::Read { slot: 1, range };
    let credit = Request::Credit { total: 10_000, window: 0 };
    for (requests, cause) in [
        (vec![credit, want(1), read(1..u64::MAX), read(0..blob.size)], "silent"),
        ((0..9).map(want).collect(), "too many blobs"),
        (vec![want(1), read(5..5)], "empty"),
    ] {
        let (mut client, server) = tokio::io::duplex(2 << 20);
        client.write_all(&Vec::from_iter(requests.iter().flat_map(|it| wire::message(it).unwrap()))).await.unwrap();
        let error = serve(server, &*node, None).await.to_string();
        assert!(error.contains(cause), "{error}");
        assert!(client.read_to_end(&mut Vec::new()).await.unwrap() < 13_000);
    }
}

#[test]
fn a_host_vouches_only_for_its_own_entry_of_an_index() {
    let (_here, store) = scratch();
    let other = Platform::new("linux", "mips64le", None);
    let own = Descriptor { platform: Some(Platform::base()), ..image(&store, b"own") };
    assert!(is_same_for(&store, &own, &other));
    let private = Descriptor { platform: Some(other.clone()), ..image(&store, b"private") };
    let index = serde_json::to_vec(&oci::manifest::ImageIndex::new(vec![own, private])).unwrap();
    let index = store.put(oci::manifest::media::OCI_INDEX, &index).unwrap();
    assert!(is_same_for(&store, &index, &Platform::base()));
    assert!(!is_same_for(&store, &index, &other));
}
