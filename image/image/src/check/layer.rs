//! Verifies a layer on disk by making it again and comparing the two.
//!
//! A directory cannot be compared with the digest of a tar. Unpacking the tar once more needs no
//! stored checksums, and loses exactly the attributes that the file system lost the first time.

use crate::layer::diff::{self, Sink};
use crate::layer::tar::{Entry, Kind, Reader};
use crate::progress::Silent;
use crate::store::built::Layer;
use crate::store::erofs::{self, tree::Tree};
use crate::store::layers::{Form, LayerOnDisk};
use crate::store::{Store, StoreError, stack};
use oci::config::{CONFIG_BYTES_MAX, ImageConfig, chain_ids};
use oci::digest::{Algorithm, Hasher};
use oci::manifest::media;
use oci::{Descriptor, Digest};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;

/// Size of the blocks in which files are hashed.
const BLOCK_BYTES: u64 = 64 << 10;

/// The blobs from which each unpacked directory is made, base first.
pub(super) type Sources = HashMap<(Digest, Form), Vec<Layer>>;

/// The result of verifying one layer.
pub(super) enum Verdict {
    Intact,
    Damaged(String),
    /// The layer could not be made again.
    Unknown(String),
    /// Neither a blob nor a seal said what the layer should hold. It has a seal now.
    Sealed,
}

/// Returns the sources of all directories that the images with these manifests may have.
pub(super) fn sources(store: &Store, manifests: &HashSet<Digest>) -> Sources {
    let mut sources = Sources::new();
    for layers in manifests.iter().filter_map(|manifest| layers_of(store, manifest)) {
        let diff_ids: Vec<Digest> = layers.iter().map(Layer::id).collect();
        for (index, chain_id) in chain_ids(&diff_ids).into_iter().enumerate() {
            sources.insert((diff_ids[index], Form::Directory), vec![layers[index].clone()]);
            if store.layer_path(&chain_id, Form::Merged).exists() {
                sources.insert((chain_id, Form::Merged), layers[..=index].to_vec());
            }
        }
    }
    sources
}

/// Adds the blobs that only a pin keeps, such as those of the build cache.
pub(super) fn add_pinned(store: &Store, sources: &mut Sources) -> Result<(), StoreError> {
    let known: HashSet<Digest> = sources.values().flatten().flat_map(Layer::digests).collect();
    for digest in store.pinned(true)?.difference(&known) {
        if let Ok(Some((_, size))) = store.layout().find_blob(digest)
            && let Ok((diff_id, _)) = crate::archive::plain_digest(store, digest)
        {
            let blob = Descriptor::new(media::OCI_LAYER, *digest, size);
            sources.insert((diff_id, Form::Directory), vec![Layer::blob(blob, diff_id)]);
        }
    }
    Ok(())
}

/// Returns the layers of an image, or `None` for any other manifest.
fn layers_of(store: &Store, manifest: &Digest) -> Option<Vec<Layer>> {
    let manifest = store.manifest(manifest, None).ok()?;
    let image = manifest.image()?;
    let config = ImageConfig::parse(&store.read_blob(&image.config.digest, CONFIG_BYTES_MAX).ok()?).ok()?;
    Some(image.layers.iter().zip(config.rootfs.diff_ids).map(|(blob, id)| Layer::blob(blob.clone(), id)).collect())
}

/// Compares an index with its tar, or a directory with its sources or else with its seal.
pub(super) fn verify(store: &Store, layer: &LayerOnDisk, sources: &Sources) -> Verdict {
    if layer.meta.form == Form::Index {
        return verify_index(layer).unwrap_or_else(|error| Verdict::Damaged(error.to_string()));
    }
    let verdict = match sources.get(&(layer.diff_id, layer.meta.form)) {
        Some(sources) => verify_directory(store, layer, sources),
        None => store.compare_or_seal(layer).map(|is_equal| match is_equal {
            Some(true) => Verdict::Intact,
            Some(false) => Verdict::Damaged("its files were changed".into()),
            None => Verdict::Sealed,
        }),
    };
    verdict.unwrap_or_else(|error| Verdict::Unknown(text::error::chain(&error)))
}

fn verify_index(layer: &LayerOnDisk) -> io::Result<Verdict> {
    let mut hasher = Hasher::new(layer.diff_id.algorithm());
    io::copy(&mut File::open(layer.tar())?.take(layer.meta.plain), &mut hasher)?;
    if hasher.finish() != layer.diff_id {
        return Ok(Verdict::Damaged("its tar has another digest".into()));
    }
    let mut reader = Reader::new(BufReader::new(File::open(layer.tar())?.take(layer.meta.plain)));
    let mut tree = Tree::new();
    while let Some(entry) = reader.next_entry().map_err(io::Error::other)? {
        tree.add(&entry).map_err(|_| io::Error::other("its tar cannot be indexed"))?;
    }
    let mut index = Vec::new();
    erofs::write(&tree, layer.meta.plain, &mut index).map_err(|reason| io::Error::other(reason.0))??;
    let is_intact = index == std::fs::read(layer.index())? && tree.root_entry == layer.meta.root;
    Ok(if is_intact { Verdict::Intact } else { Verdict::Damaged("its index does not match its tar".into()) })
}

fn verify_directory(store: &Store, layer: &LayerOnDisk, sources: &[Layer]) -> Result<Verdict, StoreError> {
    let temporary = store.temporary_dir("verify")?;
    let meta = match (layer.meta.form, sources) {
        (Form::Directory, [Layer::Blob(source)]) => store.make_directory(temporary.path(), |extract| {
            store.read_layer(&source.blob, &source.diff_id, &Silent, |tar| extract(tar))
        })?,
        _ => stack::merge(store, sources, temporary.path(), &Silent)?,
    };
    if meta.root != layer.meta.root {
        return Ok(Verdict::Damaged("the attributes of / were changed".into()));
    }
    let tree = temporary.path().join("fs");
    let expected = Checksums::of(&tree).map_err(StoreError::io("read", &tree))?;
    Ok(match Checksums::of(&layer.tree()) {
        Ok(actual) => expected.difference(&actual).map_or(Verdict::Intact, Verdict::Damaged),
        Err(error) => Verdict::Damaged(error.to_string()),
    })
}

/// A digest of the attributes and the content of each path in a directory.
struct Checksums(BTreeMap<Vec<u8>, Digest>);

impl Checksums {
    fn of(tree: &Path) -> io::Result<Self> {
        let mut checksums = Self(BTreeMap::new());
        diff::visit_changes(tree, &diff::View::default(), &mut checksums)?;
        Ok(checksums)
    }

    /// Describes the first path that differs in `actual`.
    fn difference(&self, actual: &Self) -> Option<String> {
        let path = self.0.keys().chain(actual.0.keys()).find(|path| self.0.get(*path) != actual.0.get(*path))?;
        let change = match (self.0.get(path), actual.0.get(path)) {
            (None, _) => "added",
            (_, None) => "removed",
            _ => "changed",
        };
        Some(format!("/{} was {change}", path.escape_ascii()))
    }
}

impl Sink for Checksums {
    fn take(&mut self, mut entry: Entry, data: Option<File>) -> io::Result<()> {
        // A directory without a tar entry has the time at which it was unpacked.
        if entry.kind == Kind::Directory {
            entry.mtime = (0, 0);
        }
        // The kernel computes this xattr from the inode number.
        entry.xattrs.retain(|(name, _)| name != b"security.evm");
        let mut hasher = Hasher::new(Algorithm::Sha256);
        hasher.update(format!("{entry:?}").as_bytes());
        if let Some(file) = data {
            hash_content(&file, &mut hasher)?;
        }
        self.0.insert(entry.path, hasher.finish());
        Ok(())
    }
}

/// Hashes the blocks that are not all zeros, with their offsets. A huge sparse file takes no time.
fn hash_content(mut file: &File, hasher: &mut Hasher) -> io::Result<()> {
    let mut offset = 0;
    let mut block = Vec::new();
    loop {
        offset = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => return Ok(()),
            data => data? / BLOCK_BYTES * BLOCK_BYTES,
        };
        file.seek(io::SeekFrom::Start(offset))?;
        block.clear();
        file.take(BLOCK_BYTES).read_to_end(&mut block)?;
        if block.iter().any(|byte| *byte != 0) {
            hasher.update(&offset.to_le_bytes());
            hasher.update(&block);
        }
        offset += BLOCK_BYTES;
    }
}
