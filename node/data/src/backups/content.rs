//! Gathers the blobs of images in the folder of a new snapshot of the state.

use base::peers::Channel;
use image::Store;
use image::store::Layout;
use images::blobs::Holders;
use oci::Digest;
use p2p::{Mesh, NodeId};
use snapshot::shadow::receivable_bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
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
    /// The channel on which the holders send the blobs.
    pub(crate) channel: Channel,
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
                    && let Err(error) = self.obtain(mesh, layout, part.channel, *digest, blob).await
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
    async fn obtain(
        &self,
        mesh: &Mesh,
        layout: &Arc<Layout>,
        channel: Channel,
        digest: Digest,
        blob: &Blob,
    ) -> io::Result<()> {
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
        for peer in blob.holders.iter().filter(|peer| **peer != mesh.id()) {
            let downloaded = download(Holders::new(mesh, channel, vec![*peer]), layout, digest, blob.size).await;
            match verified(layout, digest, downloaded).await {
                Ok(()) => return Ok(()),
                Err(error) => cause = error,
            }
        }
        Err(cause)
    }
}

/// Creates the file of a blob, unless it would take the disk's reserve.
fn create(layout: &Layout, digest: &Digest, size: u64) -> io::Result<File> {
    if receivable_bytes(&rustix::fs::statvfs(layout.path())?) < size {
        let size = show_total(size);
        return Err(io::Error::other(format!("the disk of this node lacks {size}; the next backup continues")));
    }
    File::create_new(layout.blob_path(digest))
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
    io::copy(&mut blob, &mut create(layout, digest, size)?).map(drop)
}

async fn download(holder: Holders, layout: &Arc<Layout>, digest: Digest, size: u64) -> io::Result<()> {
    let into = Arc::clone(layout);
    let file = Arc::new(host::spawn_blocking(move || create(&into, &digest, size)).await??);
    let mut offset = 0;
    while offset < size {
        let part = holder.read(digest, offset..size).await.map_err(io::Error::other)?;
        let length = part.len() as u64;
        let file = Arc::clone(&file);
        host::spawn_blocking(move || file.write_all_at(&part, offset)).await??;
        offset += length;
    }
    Ok(())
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
