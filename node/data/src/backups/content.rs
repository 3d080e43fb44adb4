//! Gathers the blobs of images in the folder of a new snapshot of the state.

use image::Store;
use image::store::Layout;
use images::sources::Sources;
use oci::{Descriptor, Digest};
use p2p::{Mesh, NodeId};
use snapshot::shadow::receivable_bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use text::quantity::show_total;

/// The blobs that a snapshot of the state needs, and their sources.
#[derive(Debug, Default)]
pub(crate) struct Content {
    /// The stores of this node.
    pub(crate) stores: Vec<Store>,
    pub(crate) parts: Vec<Part>,
}

/// The image of a service, or a repository of the registry.
#[derive(Debug)]
pub(crate) struct Part {
    /// For example `image app:1`.
    pub(crate) name: String,
    pub(crate) blobs: BTreeMap<Digest, Blob>,
}

#[derive(Debug)]
pub(crate) struct Blob {
    pub(crate) size: u64,
    /// The members that may have the blob.
    pub(crate) holders: Vec<NodeId>,
}

impl Content {
    /// Writes the blobs into `layout`, except for those that are `inherited` from an earlier
    /// snapshot. Returns the blobs that the new snapshot has, and adds the others to `gaps`.
    pub(super) async fn stage(
        &self,
        mesh: &Mesh,
        layout: &Arc<Layout>,
        inherited: &BTreeSet<Digest>,
        gaps: &mut Vec<String>,
    ) -> BTreeSet<Digest> {
        let mut present = BTreeSet::new();
        for part in &self.parts {
            let mut errors = Vec::new();
            for (digest, blob) in &part.blobs {
                if !present.contains(digest)
                    && !inherited.contains(digest)
                    && let Err(error) = self.obtain(mesh, layout, *digest, blob).await
                {
                    errors.push(error);
                    continue;
                }
                present.insert(*digest);
            }
            gaps.extend(errors.first().map(|error| format!("{} blobs of {}: {error}", errors.len(), part.name)));
        }
        present
    }

    /// Takes a blob from the first source whose copy has the right digest.
    async fn obtain(&self, mesh: &Mesh, layout: &Arc<Layout>, digest: Digest, blob: &Blob) -> io::Result<()> {
        let mut cause =
            io::Error::other(format!("no live member has {digest}; start those that are down, or push it again"));
        for store in &self.stores {
            let store = store.clone();
            let into = Arc::clone(layout);
            let copied = host::spawn_blocking(move || copy(&store, &into, &digest)).await?;
            match verified(layout, digest, copied).await {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => cause = error,
            }
        }
        if blob.holders.iter().all(|peer| *peer == mesh.id()) {
            return Err(cause);
        }
        let downloaded = download(Sources::of(mesh, &blob.holders), layout, digest, blob.size).await;
        downloaded.inspect_err(|_| drop(fs::remove_file(layout.blob_path(&digest))))
    }
}

/// Fails if a blob of `size` bytes would take the disk's reserve.
fn check_space(layout: &Layout, size: u64) -> io::Result<()> {
    if receivable_bytes(&rustix::fs::statvfs(layout.path())?) < size {
        let size = show_total(size);
        return Err(io::Error::other(format!("the disk of this node lacks {size}; the next backup continues")));
    }
    Ok(())
}

fn copy(store: &Store, layout: &Layout, digest: &Digest) -> io::Result<()> {
    // A link saves the copy. The layers of a build are no files.
    if fs::hard_link(store.layout().blob_path(digest), layout.blob_path(digest)).is_ok() {
        return Ok(());
    }
    if !store.has(digest).map_err(io::Error::other)? {
        return Err(io::ErrorKind::NotFound.into());
    }
    let (mut blob, size) = store.stream_blob(digest).map_err(io::Error::other)?;
    check_space(layout, size)?;
    io::copy(&mut blob, &mut File::create_new(layout.blob_path(digest))?).map(drop)
}

/// Fetches a blob into a store beside `layout`, and links it into `layout`.
async fn download(sources: Sources, layout: &Arc<Layout>, digest: Digest, size: u64) -> io::Result<()> {
    let layout = Arc::clone(layout);
    let download = move || {
        check_space(&layout, size)?;
        let folder = layout.path().with_extension("fetch");
        let store = Store::open(&folder).map_err(io::Error::other)?;
        let blob = Descriptor::new("", digest, size);
        let fetched = host::block_on(image::peers::fetch_one(&store, &blob, Arc::new(sources), &[]));
        let linked =
            fetched.map_err(io::Error::other)?.map_err(io::Error::other).and_then(|()| copy(&store, &layout, &digest));
        let removed = fs::remove_dir_all(folder);
        linked.and(removed)
    };
    host::spawn_blocking(download).await?
}

/// Checks the digest of a blob that was `written`. Removes its file after any failure, because
/// later snapshots inherit the blob without reading it.
async fn verified(layout: &Arc<Layout>, digest: Digest, written: io::Result<()>) -> io::Result<()> {
    let layout = Arc::clone(layout);
    let verify = move || {
        let outcome = written.and_then(|()| match layout.verify_blob(&digest).map_err(io::Error::other)? {
            true => Ok(()),
            false => Err(io::Error::other(format!("the copy of {digest} is damaged; push it again"))),
        });
        outcome.inspect_err(|_| drop(fs::remove_file(layout.blob_path(&digest))))
    };
    host::spawn_blocking(verify).await?
}
