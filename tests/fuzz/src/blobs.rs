//! Fuzz targets for both ends of a stream of blobs between nodes.

use crate::class;
use futures::future::BoxFuture;
use image::deltas::{Bases, Delta, Whole};
use image::peers::{Blobs, Peer, Peers};
use oci::{Descriptor, Digest};
use std::fs::File;
use std::io::{self, Cursor, Write as _};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::runtime::{Builder, Runtime};

/// The only blob. The seeds have its digest and its size.
const BLOB: &[u8] = b"hello";
/// The time for which a server may answer valid requests.
const SERVED_FOR: Duration = Duration::from_millis(2);

/// Makes a frame of each line, whose first byte gives the kind. Mutations rarely keep a length
/// right.
fn frames(bytes: &[u8]) -> Vec<u8> {
    let lines = bytes.split(|byte| *byte == b'\n').filter_map(<[u8]>::split_first);
    let frame = |(kind, body): (&u8, &[u8])| text::frame::encode(kind % 4, body, usize::MAX).expect("it fits");
    lines.flat_map(frame).collect()
}

struct Holder;

impl Blobs for Holder {
    fn open(&self, blob: Digest) -> BoxFuture<'_, io::Result<File>> {
        Box::pin(async move {
            let mut file = tempfile::tempfile()?;
            file.write_all(BLOB)?;
            (blob == Digest::sha256(BLOB)).then_some(file).ok_or_else(|| io::ErrorKind::NotFound.into())
        })
    }

    fn delta(&self, _: Digest, _: File, _: Bases) -> BoxFuture<'_, Result<Delta, Whole>> {
        Box::pin(std::future::ready(Err(Whole::LittleGain)))
    }
}

/// Serves the requests of a node that then falls silent.
pub(crate) fn requests(bytes: &[u8]) -> String {
    let runtime = Builder::new_current_thread().enable_time().build().expect("a runtime starts");
    let (_open, silence) = tokio::io::duplex(1);
    let mut sent = Vec::new();
    let stream = tokio::io::join(Cursor::new(frames(bytes)).chain(silence), &mut sent);
    let serve = async { tokio::time::timeout(SERVED_FOR, image::peers::serve(stream, &Holder, None)).await };
    let cause = runtime.block_on(serve).map(|cause| cause.to_string()).unwrap_or_default();
    format!("{} | {}", class("ended", &cause), sent.len() / 32)
}

/// A node that answers every stream with the same bytes.
struct Source(Vec<u8>);

impl Peers for Source {
    fn holders(&self, _: Digest) -> BoxFuture<'_, io::Result<Vec<Peer>>> {
        Box::pin(std::future::ready(Ok(vec![Peer { id: 1, name: "n1".into(), is_far: false }])))
    }

    fn open(&self, _: u64) -> BoxFuture<'_, io::Result<Box<dyn serve::Stream>>> {
        let stream = tokio::io::join(Cursor::new(self.0.clone()), tokio::io::sink());
        Box::pin(std::future::ready(Ok(Box::new(stream) as Box<dyn serve::Stream>)))
    }
}

/// Fetches [`BLOB`] from a node that sends these replies. The result is that blob or an error.
pub(crate) fn replies(bytes: &[u8]) -> String {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_time().build().expect("it starts"));
    let folder = tempfile::tempdir().expect("the temporary folder is writable");
    let store = image::Store::open(folder.path()).expect("the folder is empty");
    let blob = Descriptor::new("", Digest::sha256(BLOB), BLOB.len() as u64);
    // After a frame of an unknown kind, the source is given up without a pause.
    let source = Source(frames(&[b"0\n", bytes, b"\n3"].concat()));
    match RUNTIME.block_on(image::peers::fetch_one(&store, &blob, Arc::new(source), &[])) {
        Ok(()) => {
            let stored = store.read_blob(&blob.digest, blob.size).expect("the store has it");
            assert!(stored == BLOB, "the store has other bytes");
            "stored".to_owned()
        }
        Err(error) => class("refused", error.to_string().split_once("n1: ").map_or("", |(_, cause)| cause)),
    }
}
