//! Writes and reads updates: archives that need an earlier image, and hold only the difference.
//!
//! An update is an OCI archive that begins with [`DOCUMENT`]. It lacks the layers of the earlier
//! image, and has a delta at `deltas/ALG/HEX` in place of each layer that resembles one of those.

use super::import::stored_layer;
use super::save::{collect, write_archive};
use super::{DOCUMENT_BYTES_MAX, refused};
use crate::deltas::{self, Bases, Delta, Earlier, Layer, Scratch, Whole};
use crate::layer::compression;
use crate::layer::write::Writer;
use crate::progress::{Event, Progress};
use crate::store::{ImageRecord, Store, StoreError};
use oci::{Digest, Reference};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek as _, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The name of the file with an update's [`Document`].
pub(super) const DOCUMENT: &str = "shoal-update.json";
/// The folder of the deltas.
pub(super) const DELTAS: &str = "deltas/";
const VERSION: u32 = 1;

/// The demands of an update on the store that loads it.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct Document {
    version: u32,
    /// The name of the earlier image, for messages.
    base: String,
    /// The layers that the archive omits.
    needs: BTreeSet<Digest>,
}

/// Writes `images` as an update for a store that has the image `base`. Returns the number of bytes
/// by which the layers in it are smaller than in a whole archive.
pub fn save_update(
    store: &Store,
    images: &[(ImageRecord, Vec<Reference>)],
    base: &ImageRecord,
    out: &mut dyn Write,
    progress: &dyn Progress,
) -> Result<u64, StoreError> {
    let (index, mut blobs) = collect(store, images)?;
    let earlier = [Earlier { platform: None, layers: base.layers.iter().map(Layer::from).collect() }];
    let described = match base.names.is_empty() {
        true => format!("image {}", base.id.short()),
        false => format!("{} (id {})", base.display_name(), base.id.short()),
    };
    let mut document = Document { version: VERSION, base: described, needs: BTreeSet::new() };
    let mut made = Vec::new();
    let mut saved = 0;
    for (image, _) in images {
        let layers = Vec::from_iter(image.layers.iter().map(Layer::from));
        for (position, layer) in layers.iter().enumerate() {
            let Some(place) = blobs.iter().position(|digest| *digest == layer.digest) else { continue };
            if earlier[0].layers.contains(layer) {
                document.needs.insert(layer.digest);
                saved += layer.size;
                blobs.remove(place);
            } else if deltas::is_worthwhile(&image.layers[position]) {
                let bases = deltas::candidates(&earlier, None, &layers, position).concat();
                match make(store, layer.digest, &bases) {
                    Ok(delta) => {
                        saved += layer.size - delta.size;
                        blobs.remove(place);
                        made.push((layer.digest, delta));
                    }
                    Err(reason) => {
                        let reason = &reason.to_string();
                        progress.event(Event::Whole { digest: &layer.digest, size: layer.size, reason });
                    }
                }
            }
        }
    }
    let is_own = |digest: &&Digest| images.iter().any(|(image, _)| image.layers.iter().any(|it| it.digest == **digest));
    for digest in blobs.iter().filter(|digest| !is_own(digest)) {
        if let Some(size) = store.blob_size(digest)?.filter(|size| *size >= deltas::LAYER_BYTES_MIN) {
            progress.event(Event::Whole { digest, size, reason: "it is no layer of this host's platform" });
        }
    }
    let mut tar = Writer::new(out);
    write_deltas(&mut tar, &document, made).map_err(StoreError::io("write the archive of", store.path()))?;
    write_archive(store, &index, None, &blobs, tar).map(|_| saved)
}

fn make(store: &Store, digest: Digest, bases: &[Layer]) -> Result<Delta, Whole> {
    let bases = open(store, bases.iter().map(|base| base.digest)).map_err(Whole::failed)?;
    let blob = open(store, [digest]).map_err(Whole::failed)?;
    deltas::make(&Scratch::in_store(store), digest, &blob[0].1, &bases)
}

fn open(store: &Store, digests: impl IntoIterator<Item = Digest>) -> Result<Bases, StoreError> {
    let open = |digest| Ok((digest, store.transient_blob(&digest)?.ok_or_else(|| store.missing(&digest))?));
    digests.into_iter().map(open).collect()
}

fn write_deltas(tar: &mut Writer<impl Write>, document: &Document, made: Vec<(Digest, Delta)>) -> io::Result<()> {
    let raw = serde_json::to_vec(document)?;
    tar.plain_file(DOCUMENT, raw.len() as u64, &mut raw.as_slice())?;
    for (digest, delta) in made {
        let mut file = &*delta.file;
        file.rewind()?;
        tar.plain_file(&format!("{DELTAS}{}/{}", digest.algorithm().name(), digest.hex()), delta.size, &mut file)?;
    }
    Ok(())
}

/// Returns true if `path` is an update, or a folder into which one was unpacked.
pub(crate) fn is_update(path: &Path) -> bool {
    // A tar begins with the name of its first entry. A pipe must not lose its bytes.
    let mut name = [0; DOCUMENT.len()];
    let is_read = path.is_file() && File::open(path).is_ok_and(|file| file.read_exact_at(&mut name, 0).is_ok());
    (is_read && name == DOCUMENT.as_bytes()) || path.join(DOCUMENT).exists()
}

/// The reason why no other command reads an update.
pub(crate) const ONLY_LOAD: &str = "it is an update, which only `shoal load -i FILE` reads";

impl Document {
    /// Reads the stored document `digest`, and protects the layers that it needs.
    pub(super) fn accept(store: &Store, digest: &Digest) -> Result<Self, StoreError> {
        let raw = store.read_blob(digest, DOCUMENT_BYTES_MAX)?;
        let value: serde_json::Value = serde_json::from_slice(&raw).map_err(StoreError::document(DOCUMENT, digest))?;
        if value["version"] != VERSION {
            return Err(refused("it is a damaged update or one of a newer shoal: save the image without --base"));
        }
        let document: Self = serde_json::from_value(value).map_err(StoreError::document(DOCUMENT, digest))?;
        document.needs.iter().try_for_each(|layer| document.require(store, layer))?;
        Ok(document)
    }

    /// Protects a layer of the earlier image, or fails if the store lacks it.
    fn require(&self, store: &Store, layer: &Digest) -> Result<(), StoreError> {
        store.hold(layer)?;
        if store.has(layer)? {
            return Ok(());
        }
        // The host that built a layer has it plain, and one that pulled it has it compressed.
        let Some((packed, _)) = stored_layer(store, layer)? else {
            return Err(refused(format!(
                "it is an update of {}, whose layer {layer} is missing here or is compressed differently: \
                 load a whole archive of that image first, or save the new one without --base",
                text::words::one_line(&self.base, 255)
            )));
        };
        let mut ingest = store.ingest(Some(*layer), None)?;
        let plain = compression::plain(store.open_blob(&packed)?);
        let copied = plain.and_then(|(mut plain, _)| io::copy(&mut plain, &mut ingest));
        copied.map_err(StoreError::io("decompress a layer in", store.path()))?;
        ingest.commit().map(drop)
    }

    /// Stores the blob that the stored delta `digest` describes. `path` is its name in the archive.
    pub(super) fn apply(&self, store: &Store, digest: &Digest, path: &str) -> Result<(), StoreError> {
        let failed = |error: io::Error| match kernel::file::is_full(&error) {
            true => StoreError::io("apply a delta in", store.path())(error),
            false => refused(format!(
                "failed to apply {}: {}; copy the file again, or save the image without --base",
                text::words::printable(path),
                text::error::chain(&error)
            )),
        };
        let delta = store.open_blob(digest)?;
        let header = deltas::Header::read(&mut io::BufReader::new(&delta)).map_err(failed)?;
        store.hold(&header.target.digest)?;
        if store.has(&header.target.digest)? {
            return Ok(());
        }
        header.bases.iter().try_for_each(|base| self.require(store, base))?;
        deltas::store_blob(&Scratch::in_store(store), store, &delta, &open(store, header.bases)?).map_err(failed)
    }
}
